//! `flynn-chaos` against real hosts.
#![allow(clippy::unwrap_used, clippy::print_stderr, reason = "these are tests")]

mod airline;
mod commands;

/// Each test has a cluster, and two of them would starve each other.
static ONE_AT_A_TIME: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
