#![doc = include_str!("../README.md")]
#![cfg_attr(
    not(feature = "http"),
    expect(
        dead_code,
        reason = "some helpers serve only the operations that need HTTP"
    )
)]

#[cfg(feature = "http")]
pub mod alert;
pub mod auth;
mod autoscale;
pub mod bootstrap;
#[cfg(feature = "cli")]
pub mod cli;
mod controller;
pub mod deploy;
mod error;
#[cfg(feature = "http")]
pub mod http;
mod job_view;
#[cfg(feature = "http")]
pub mod metrics;
pub mod model;
pub mod platform;
pub mod provider;
pub mod reconcile;
pub mod secret;
pub mod store;
pub mod streams;
mod task;

pub use controller::{Controller, Running};
pub use error::{Error, Result};
#[doc(inline)]
pub use platform::Platform;
#[doc(inline)]
pub use store::{Catalog, Store};
