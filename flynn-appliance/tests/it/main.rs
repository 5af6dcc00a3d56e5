//! Replicated databases on three hosts, while those fail: real servers, and `flynn-datastore` as its users run it.
#![allow(
    clippy::unwrap_used,
    clippy::print_stderr,
    reason = "a test that cannot go on ends, and says why"
)]

#[cfg(feature = "cli")]
mod alone;
mod backups;
#[cfg(feature = "cli")]
mod checker;
#[cfg(feature = "cli")]
mod client;
#[cfg(feature = "cli")]
mod dumps;
#[cfg(feature = "cli")]
mod faults;
#[cfg(feature = "cli")]
mod hosts;
#[cfg(feature = "cli")]
mod mariadb;
#[cfg(feature = "cli")]
mod mongodb;
mod postgres;
#[cfg(feature = "cli")]
mod redis;
mod simulation;
#[cfg(feature = "cli")]
mod upgrades;
#[cfg(feature = "cli")]
#[path = "../../src/mongodb/wire.rs"]
mod wire;
