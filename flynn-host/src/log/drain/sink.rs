//! Where batches of lines go.

mod file;
mod http;
mod syslog;

use std::{path::Path, sync::Arc, time::Duration};

use async_trait::async_trait;
use flynn_discovery::Backend;
use flynn_sched::remote::log_drain::{LogDrain, Target};

pub(super) use self::file::delete_old_files;
use self::{
    file::FileSink,
    http::{Api, HttpSink},
    syslog::SyslogSink,
};
use super::format::{Batch, Format};
use crate::{
    dial::{Dialer, TIMEOUT},
    host::HostHandle,
};

/// A receiver of lines. An error is a sentence for the drain's owner: it holds no credential, and no text of the receiver.
#[async_trait]
pub(super) trait Sink: Send + 'static {
    fn terms(&self) -> Terms;

    /// Sends a batch, within a bounded time. After an error, any part of the batch may have arrived.
    async fn send(&mut self, batch: Batch) -> Result<Outcome, String>;

    /// Returns when a connection ends on which unconfirmed lines were sent. Cancel safe.
    async fn closed(&mut self) -> Closed {
        std::future::pending().await
    }
}

/// What a receiver did with a batch.
#[derive(Debug, Clone, Copy)]
pub(super) enum Outcome {
    /// It took the batch, except for so many lines that it will never take.
    Taken { refused: u64 },
    /// It will never take this batch, but may take parts of it.
    Refused(::http::StatusCode),
}

/// How a sink takes lines.
#[derive(Debug, Clone, Copy)]
pub(super) struct Terms {
    pub(super) format: Format,
    /// A batch ends with the line that reaches one of these limits.
    pub(super) max_bytes: usize,
    pub(super) max_lines: usize,
    /// The pause after a batch, while few lines wait.
    pub(super) linger: Duration,
    /// Have the lines arrived when `send` succeeds?
    pub(super) confirms: bool,
}

impl Terms {
    pub(super) fn is_full(&self, batch: &Batch) -> bool {
        batch.bytes.len() >= self.max_bytes || batch.sequences.len() >= self.max_lines
    }
}

/// How a connection ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum Closed {
    /// The receiver read everything before.
    #[error("the receiver closed the connection")]
    Orderly,
    #[error("the connection broke: {0}")]
    Broken(std::io::Error),
}

/// The sink of a drain; it connects when it has something to send. File drains write into `files`.
pub(super) fn open(
    drain: &LogDrain,
    host: &HostHandle,
    store: &Arc<dyn Backend>,
    files: &Path,
) -> Result<Box<dyn Sink>, String> {
    // A request from root could command a local API, such as Docker's. Syslog frames cannot pass for one.
    let is_fenced = drain.app.is_some() || !matches!(drain.target, Target::Syslog(_));
    let dialer = |server| Dialer::new(server, is_fenced, host.addr(), store);
    let (resource, api) = match &drain.target {
        Target::Syslog(server) => return Ok(Box::new(SyslogSink::new(dialer(server)))),
        Target::File { name } if drain.app.is_none() && Target::is_file_name(name) => {
            return Ok(Box::new(FileSink::new(files, name)));
        }
        Target::File { .. } => return Err("this drain may not write that file".to_owned()),
        Target::Logplex(resource) => (resource, Api::logplex(&drain.id)),
        Target::Elasticsearch(resource) => (resource, Api::Bulk),
        Target::S3 { resource, region } => (resource, Api::s3(resource, region, host.id())?),
    };
    let dialer = dialer(&resource.server);
    Ok(Box::new(HttpSink::new(dialer, resource.clone(), api)))
}

async fn within_timeout<T>(send: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let late = |_| format!("the receiver took no batch for {} s", TIMEOUT.as_secs());
    tokio::time::timeout(TIMEOUT, send).await.map_err(late)?
}
