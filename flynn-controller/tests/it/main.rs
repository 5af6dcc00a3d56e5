//! The controller over a memory backend, a real cell and real schedulers.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test that fails panics"
)]

#[cfg(all(feature = "alerts", feature = "cli"))]
mod alerts;
mod api;
#[cfg(feature = "cli")]
mod attacks;
mod bootstrap;
#[cfg(feature = "cli")]
mod cli;
mod crons;
mod databases;
#[cfg(feature = "cli")]
mod deleted;
mod deploy;
#[cfg(feature = "cli")]
mod deploy_commands;
#[cfg(feature = "cli")]
mod drains;
#[cfg(feature = "cli")]
mod explain;
mod faulty;
mod guards;
#[cfg(feature = "cli")]
mod https;
#[cfg(feature = "cli")]
mod metrics;
mod openapi;
mod outage;
#[cfg(feature = "cli")]
mod people;
mod platform;
mod postgres;
#[cfg(feature = "cli")]
mod quotas;
mod releases;
#[cfg(feature = "cli")]
mod removed;
mod replay;
#[cfg(feature = "cli")]
mod resources;
#[cfg(feature = "cli")]
mod rights;
#[cfg(feature = "cli")]
mod route_commands;
mod routes;
mod scale;
#[cfg(feature = "cli")]
mod secrets;
mod store;
mod streams;
mod top;
#[cfg(feature = "cli")]
mod volume_commands;
mod volumes;
mod wire;
mod workflows;
mod world;
