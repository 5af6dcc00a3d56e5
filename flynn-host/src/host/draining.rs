//! Whether the host is draining. The state survives restarts.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::{Error, Result, durable};

/// A request to move all jobs off a host, and to place no new ones there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Drain {
    /// How long jobs that end by themselves may stay, in milliseconds since the Unix epoch; `None`: until they end. See
    /// [`Host::drain_by_ms`](flynn_sched::Host::drain_by_ms).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by_ms: Option<u64>,
}

/// Remembers in a file of the data directory that the host drains.
#[derive(Debug)]
pub(super) struct Draining {
    dir: PathBuf,
    file: PathBuf,
    /// Serializes changes, so that the file and the channel agree.
    changing: Mutex<()>,
    drain: watch::Sender<Option<Drain>>,
}

impl Draining {
    /// Reads the saved state.
    pub(super) fn open(dir: &Path) -> Result<Self> {
        let file = dir.join(FILE);
        let drain = match fs::read(&file) {
            // Any file means draining, even an unreadable one.
            Ok(json) => Some(serde_json::from_slice(&json).unwrap_or_default()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(Error::file("read", &file, error)),
        };
        Ok(Self {
            dir: dir.to_owned(),
            file,
            changing: Mutex::default(),
            drain: watch::Sender::new(drain),
        })
    }

    pub(super) fn get(&self) -> Option<Drain> {
        *self.drain.borrow()
    }

    pub(super) fn watch(&self) -> watch::Receiver<Option<Drain>> {
        self.drain.subscribe()
    }

    /// Changes the state, and returns once it is on the disk.
    ///
    /// # Errors
    ///
    /// [`Error::File`], [`Error::DiskFull`]; watchers then see no change.
    pub(super) fn set(&self, drain: Option<Drain>) -> Result<()> {
        let _changing = self.changing.lock();
        let written = self.write(drain);
        written.map_err(|e| Error::file("write", &self.file, e))?;
        self.drain.send_replace(drain);
        Ok(())
    }

    fn write(&self, drain: Option<Drain>) -> io::Result<()> {
        if let Some(drain) = drain {
            return durable::replace(&self.file, &serde_json::to_vec(&drain)?).map(drop);
        }
        match fs::remove_file(&self.file) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => File::open(&self.dir)?.sync_all(),
        }
    }
}

const FILE: &str = "draining";
