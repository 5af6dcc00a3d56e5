//! The reference distribution: every program of the platform as a function, so that the binaries in `src/bin` are one line each.
//!
//! | module | what it is |
//! |---|---|
//! | [`cli`], [`daemon`], [`bootstrap`], [`backup`], [`blobs`] | `flynn-host` |
//! | `identity`, `access` | who is in the cell, and who may do what: joining, certificates, rights |
//! | [`settings`], `upgrade` | what a host has in its data directory, and how it takes a new release |
//! | [`components`] | controller, scheduler, router, receiver and databases, as jobs of the platform |

mod access;
pub mod backup;
pub mod blobs;
pub mod bootstrap;
pub mod cli;
pub mod components;
pub mod daemon;
mod identity;
mod metrics;
pub mod settings;
mod upgrade;

use std::{env, io::ErrorKind, net::IpAddr, path::PathBuf};

use anyhow::{Context as _, Result};
use tempfile::TempDir;
use tokio::net::TcpListener;

/// Binds a port. The error names `what` was to listen, and the likely cause.
async fn listen(addr: IpAddr, port: u16, what: &str) -> Result<TcpListener> {
    let listener = TcpListener::bind((addr, port)).await;
    listener.map_err(|error| {
        let why = match error.kind() {
            ErrorKind::AddrNotAvailable => "this machine does not have that address",
            ErrorKind::AddrInUse => "another daemon or job uses it",
            _ => "the system refuses",
        };
        let addr = settings::at(addr, port);
        anyhow::Error::new(error).context(format!("the {what} cannot listen on {addr}: {why}"))
    })
}

/// A temporary directory for large files, in `$TMPDIR` or else in `/var/tmp`: `/tmp` may be in memory.
fn tempdir_on_disk() -> Result<TempDir> {
    let parent = PathBuf::from(env::var_os("TMPDIR").unwrap_or_else(|| "/var/tmp".into()));
    tempfile::tempdir_in(&parent).with_context(|| {
        let parent = parent.display();
        format!("no directory can be made in {parent}: name another place in TMPDIR")
    })
}
