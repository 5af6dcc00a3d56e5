#![doc = include_str!("../README.md")]

pub mod host;
pub mod runtime;

pub mod attach;
#[cfg(feature = "blob")]
pub mod blob;
mod clock;
#[cfg(feature = "dial")]
pub mod dial;
mod durable;
mod error;
#[cfg(feature = "http")]
pub mod http;
pub mod image;
pub mod journal;
pub mod log;
pub mod network;
#[cfg(feature = "operator")]
pub mod operator;
mod supervisor;
mod tree;
mod volume;

#[cfg(feature = "conformance")]
pub mod conformance;

pub use error::{BoxError, Error, Result};
#[doc(inline)]
pub use host::{Host, HostBuilder, HostHandle};
