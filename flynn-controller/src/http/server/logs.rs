//! What the jobs of an app wrote.

use axum::{
    extract::{Path, Query},
    response::Response,
};
use flynn_discovery::http::{events, ndjson};
use futures::{StreamExt as _, stream};
use http::{HeaderMap, HeaderValue, header};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{For, accepts_events, error::failure};
use crate::{
    Error, Result,
    model::{LogLine, Time},
    streams::LogQuery,
};

/// The most lines that can be asked for.
const MAX_LINES: usize = 10_000;

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct Which {
    /// Go on with what is written from now on.
    follow: bool,
    /// Only this job.
    job_id: Option<String>,
    /// At most so many lines, the newest.
    lines: Option<usize>,
    /// Only jobs of this type.
    process_type: Option<String>,
    /// Only `stdout` or `stderr`; both with a comma between them.
    stream_types: Option<String>,
    /// Only lines that contain this text.
    text: Option<String>,
    /// Only lines of this time or later.
    since: Option<Time>,
    /// Only lines before this time.
    until: Option<Time>,
}

/// The event form of a line.
#[derive(Debug, Serialize)]
struct Message {
    event: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    data: Option<LogLine>,
}

/// Lines of JSON, or events for a client that accepts them.
pub(in crate::http) async fn log(
    For(platform): For,
    Path(app): Path<String>,
    Query(which): Query<Which>,
    headers: HeaderMap,
) -> Result<Response> {
    if which.lines.is_some_and(|lines| lines > MAX_LINES) {
        return Err(Error::invalid(
            "lines",
            format!("must be at most {MAX_LINES}"),
        ));
    }
    let streams = which.stream_types.unwrap_or_default();
    let query = LogQuery {
        follow: which.follow,
        lines: Some(which.lines.unwrap_or(MAX_LINES)),
        job: which.job_id.filter(|job| !job.is_empty()),
        process_type: which.process_type,
        streams: streams
            .split(',')
            .filter(|name| !name.is_empty())
            .map(str::to_owned)
            .collect(),
        text: which.text,
        since: which.since,
        until: which.until,
    };
    let lines = platform.log(&app, query).await?;
    let lines = lines.map(|line| line.map_err(failure));
    if accepts_events(&headers) {
        let messages = lines.map(|line| {
            line.map(|line| Message {
                event: "message",
                data: Some(line),
            })
        });
        let end = stream::once(async {
            Ok(Message {
                event: "eof",
                data: None,
            })
        });
        return Ok(events(messages.chain(end)));
    }
    let mut response = ndjson(lines);
    let text = HeaderValue::from_static("text/plain");
    response.headers_mut().insert(header::CONTENT_TYPE, text);
    Ok(response)
}
