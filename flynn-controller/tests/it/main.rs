//! The controller over a memory backend, a real cell and real schedulers.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test that fails panics"
)]

mod api;
mod bootstrap;
#[cfg(feature = "cli")]
mod cli;
mod crons;
mod databases;
mod deploy;
#[cfg(feature = "cli")]
mod drains;
#[cfg(feature = "cli")]
mod explain;
mod faulty;
mod guards;
#[cfg(feature = "cli")]
mod metrics;
mod openapi;
mod outage;
mod platform;
mod postgres;
mod releases;
mod replay;
#[cfg(feature = "cli")]
mod resources;
#[cfg(feature = "cli")]
mod route_commands;
mod routes;
mod scale;
mod store;
mod streams;
mod top;
mod volumes;
mod wire;
mod workflows;
mod world;
