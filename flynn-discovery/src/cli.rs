//! Shared parts of command lines and services: running and exiting, printing, and attaching the terminal to a remote
//! program.

pub mod interactive;
pub mod output;
pub mod program;
