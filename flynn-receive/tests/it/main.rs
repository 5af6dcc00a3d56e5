//! The receiver against real git, ssh, pip, npm and disks.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::print_stdout,
    clippy::clone_on_ref_ptr,
    clippy::missing_panics_doc,
    reason = "these are tests"
)]

mod bad_input;
mod builds;
mod classic;
mod exports;
mod failures;
mod garbage;
mod host;
mod images;
mod interruptions;
mod languages;
mod over_http;
mod process;
mod pulls;
mod pushes;
mod refusals;
mod roles;
mod settings;
mod static_files;
mod tiny;
mod town;
mod uploads;
mod webhooks;
