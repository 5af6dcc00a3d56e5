//! A health check that expects a status for an HTTP request.

use async_trait::async_trait;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

use super::{HealthCheck, Unhealthy, tcp::connect};
use crate::{Error, Result};

/// Sends `GET` and looks at the status.
#[derive(Debug, Clone)]
pub struct HttpCheck {
    addr: String,
    path: String,
    status: u16,
}

impl HttpCheck {
    /// Expects status 200 from `path` at `addr`, `host:port`.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] when they cannot be part of a request.
    pub fn new(addr: impl Into<String>, path: impl Into<String>) -> Result<Self> {
        let (addr, path) = (addr.into(), path.into());
        let is_visible = |text: &str| text.bytes().all(|b| b.is_ascii_graphic());
        if !path.starts_with('/') || !is_visible(&path) || !is_visible(&addr) {
            return Err(Error::Invalid {
                what: format!("health check of {path:?} at {addr:?}"),
                why: "a path begins with '/', and both are visible ASCII: encode the rest"
                    .to_owned(),
            });
        }
        Ok(Self {
            addr,
            path,
            status: 200,
        })
    }

    /// Expects another status.
    #[must_use]
    pub fn with_status(mut self, status: u16) -> Self {
        self.status = status;
        self
    }
}

#[async_trait]
impl HealthCheck for HttpCheck {
    async fn check(&self) -> Result<(), Unhealthy> {
        let Self { addr, path, status } = self;
        let failed = |why: String| Unhealthy::new(format!("GET http://{addr}{path}: {why}"));
        let mut stream = connect(addr).await?;
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: {addr}\r\nUser-Agent: flynn-health\r\nAccept: */*\r\nConnection: close\r\n\r\n"
        );
        let written = stream.write_all(request.as_bytes()).await;
        written.map_err(|error| failed(error.to_string()))?;
        let mut lines = BufReader::new(stream.take(HEAD_BYTES)).split(b'\n');
        loop {
            let line = lines.next_segment().await;
            let line = line.map_err(|error| failed(error.to_string()))?;
            let line = line.ok_or_else(|| failed("no answer".to_owned()))?;
            // Only status lines matter. A 1xx status is followed by another one.
            match status_of(&line) {
                Some(answered) if answered == *status => return Ok(()),
                Some(answered) if answered >= 200 => {
                    return Err(failed(format!("status {answered} instead of {status}")));
                }
                _ => {}
            }
        }
    }
}

fn status_of(line: &[u8]) -> Option<u16> {
    let line = std::str::from_utf8(line).ok()?.strip_prefix("HTTP/1.")?;
    line.split_ascii_whitespace().nth(1)?.parse().ok()
}

/// How much of an answer is read.
const HEAD_BYTES: u64 = 16 * 1024;
