//! Reading streams: bytes to lines, lines to server-sent events or JSON.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{
    Stream, StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use http_body_util::BodyDataStream;
use hyper::body::Incoming;
use serde::de::DeserializeOwned;
use tokio_util::{
    codec::{FramedRead, LinesCodec, LinesCodecError},
    io::{ReaderStream, StreamReader},
    task::AbortOnDropHandle,
};

use super::{ClientError, Failure, client_error::root_cause};

/// The longest line of a stream.
pub const MAX_LINE_BYTES: usize = 16 * 1024 * 1024;

/// A stream without even a keep-alive for this long counts as lost.
pub const STREAM_SILENCE: Duration = Duration::from_secs(75);

/// How many bytes of a watch are read before its reader asks for them.
const READ_AHEAD_BYTES: usize = 256 * 1024;

/// The server and the request, for error messages.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    pub(crate) noun: Arc<str>,
    pub(crate) endpoint: String,
    pub(crate) request: String,
}

impl Target {
    pub(crate) fn lost(&self, why: impl Into<String>) -> ClientError {
        ClientError::Lost {
            noun: self.noun.to_string(),
            endpoint: self.endpoint.clone(),
            request: self.request.clone(),
            why: why.into(),
        }
    }

    pub(crate) fn protocol(&self, why: impl Into<String>) -> ClientError {
        ClientError::Protocol {
            noun: self.noun.to_string(),
            request: self.request.clone(),
            why: why.into(),
        }
    }
}

/// The lines of a body.
struct Lines {
    lines: BoxStream<'static, Result<String, LinesCodecError>>,
    target: Target,
    silence: Duration,
}

impl Lines {
    /// The next line, without its end; `None` at the end.
    async fn next(&mut self) -> Result<Option<String>, ClientError> {
        let Ok(line) = tokio::time::timeout(self.silence, self.lines.next()).await else {
            let why = format!("silence for {} s", self.silence.as_secs());
            return Err(self.target.lost(why));
        };
        line.transpose().map_err(|error| match error {
            LinesCodecError::MaxLineLengthExceeded => self.target.protocol("a line without end"),
            LinesCodecError::Io(error) => self.target.lost(root_cause(&error)),
        })
    }

    /// The data of the next server-sent event.
    async fn next_event(&mut self) -> Result<Option<String>, ClientError> {
        let mut data: Option<String> = None;
        let mut is_error = false;
        while let Some(line) = self.next().await? {
            if line.is_empty() {
                match data.take() {
                    None => is_error = false,
                    Some(text) if is_error => {
                        let status = http::StatusCode::INTERNAL_SERVER_ERROR;
                        return Err(Failure::new(status, "stream_error", text).received());
                    }
                    Some(text) => return Ok(Some(text)),
                }
            } else if let Some(text) = line.strip_prefix("data:") {
                let text = text.strip_prefix(' ').unwrap_or(text);
                match &mut data {
                    None => data = Some(text.to_owned()),
                    Some(data) => {
                        data.push('\n');
                        data.push_str(text);
                    }
                }
            } else if let Some(kind) = line.strip_prefix("event:") {
                is_error = kind.trim() == "error";
            }
            // Comments, ids and whatever else there is say nothing to us.
        }
        Ok(None)
    }

    /// The next line that is not empty; an error line is an error.
    async fn next_json(&mut self) -> Result<Option<String>, ClientError> {
        while let Some(line) = self.next().await? {
            if line.is_empty() {
                continue;
            }
            if line.starts_with("{\"error\":{")
                && let Ok(ErrorLine { error }) = serde_json::from_str(&line)
            {
                return Err(error.received());
            }
            return Ok(Some(line));
        }
        Ok(None)
    }
}

#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct ErrorLine {
    error: Failure,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Events,
    Lines,
    /// Lines that are [read ahead](read_ahead).
    Watch,
}

/// The items of a stream; it ends after the first error, or when the server ends it.
pub(crate) fn items<T: DeserializeOwned + Send + 'static>(
    body: Incoming,
    target: Target,
    format: Format,
    silence: Duration,
) -> BoxStream<'static, Result<T, ClientError>> {
    let chunks = BodyDataStream::new(body).map_err(io::Error::other).boxed();
    let bytes = StreamReader::new(match format {
        Format::Events | Format::Lines => chunks,
        Format::Watch => read_ahead(chunks).boxed(),
    });
    let codec = LinesCodec::new_with_max_length(MAX_LINE_BYTES);
    let lines = Lines {
        lines: FramedRead::new(bytes, codec).boxed(),
        target,
        silence,
    };
    stream::try_unfold(lines, move |mut lines| async move {
        let next = match format {
            Format::Events => lines.next_event().await?,
            Format::Lines | Format::Watch => lines.next_json().await?,
        };
        let Some(text) = next else { return Ok(None) };
        match serde_json::from_str(&text) {
            Ok(item) => Ok(Some((item, lines))),
            Err(e) => Err(lines.target.protocol(format!("{e} in the stream"))),
        }
    })
    .boxed()
}

/// The same bytes, read by a task of their own. hyper has only one chunk ready at a time, however many wait in the socket. A reader
/// that handles all ready items together would then handle them one by one.
fn read_ahead(
    chunks: BoxStream<'static, io::Result<Bytes>>,
) -> impl Stream<Item = io::Result<Bytes>> {
    let (reader, mut writer) = tokio::io::duplex(READ_AHEAD_BYTES);
    let copied = AbortOnDropHandle::new(tokio::spawn(async move {
        tokio::io::copy_buf(&mut StreamReader::new(chunks), &mut writer).await
    }));
    // Without the error of a broken connection, half a line would pass for the last one.
    let end = async { copied.await?.map(|_| Bytes::new()) };
    ReaderStream::new(reader).chain(stream::once(end))
}
