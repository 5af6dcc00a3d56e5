#![doc = include_str!("../README.md")]

mod flynn;

mod control;
mod error;
mod helper;
mod host;
mod streams;
mod threads;

pub use error::{Error, Result};
pub use flynn::{Builder, Flynn};
pub use flynn_controller as controller;
pub use flynn_discovery as discovery;
