//! Syslog over TCP or TLS. The protocol confirms nothing.

use std::{io, time::Duration};

use async_trait::async_trait;
use futures::FutureExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{Batch, Closed, Format, Outcome, Sink, Terms, within_timeout};
use crate::dial::{Connection, Dialer};

pub(super) struct SyslogSink {
    dialer: Dialer,
    connection: Option<Box<dyn Connection>>,
}

impl SyslogSink {
    pub(super) fn new(dialer: Dialer) -> Self {
        let connection = None;
        Self { dialer, connection }
    }
}

#[async_trait]
impl Sink for SyslogSink {
    fn terms(&self) -> Terms {
        Terms {
            format: Format::Syslog,
            max_bytes: 256 * 1024,
            max_lines: usize::MAX,
            linger: Duration::ZERO,
            confirms: false,
        }
    }

    async fn send(&mut self, batch: Batch) -> Result<Outcome, String> {
        // The first write to a closed connection would succeed.
        if let Some(closed) = self.closed().now_or_never() {
            return Err(closed.to_string());
        }
        let broken = |error| Closed::Broken(error).to_string();
        within_timeout(async {
            let mut connection = match self.connection.take() {
                Some(connection) => connection,
                None => self.dialer.connect().await?,
            };
            connection.write_all(&batch.bytes).await.map_err(broken)?;
            connection.flush().await.map_err(broken)?;
            self.connection = Some(connection);
            Ok(Outcome::Taken { refused: 0 })
        })
        .await
    }

    async fn closed(&mut self) -> Closed {
        let Some(connection) = &mut self.connection else {
            return std::future::pending().await;
        };
        let closed = match connection.read(&mut [0]).await {
            Ok(0) => Closed::Orderly,
            // Many servers close without saying so in TLS.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Closed::Orderly,
            Err(error) => Closed::Broken(error),
            Ok(_) => Closed::Broken(io::Error::other("the receiver is no syslog server")),
        };
        self.connection = None;
        closed
    }
}
