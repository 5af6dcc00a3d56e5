//! What the jobs of an app wrote.

use axum::{
    extract::{Path, Query},
    response::Response,
};
use flynn_discovery::http::{events, ndjson, wants_events};
use futures::{StreamExt as _, stream};
use http::{HeaderMap, HeaderValue, header};
use serde::Serialize;

use super::{For, error::failure};
use crate::{Error, Result, model::LogLine, streams::LogQuery};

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
    Query(mut query): Query<LogQuery>,
    headers: HeaderMap,
) -> Result<Response> {
    if *query.lines.get_or_insert(LogQuery::MAX_LINES) > LogQuery::MAX_LINES {
        return Err(Error::invalid(
            "lines",
            format!("must be at most {}", LogQuery::MAX_LINES),
        ));
    }
    query.job = query.job.filter(|job| !job.is_empty());
    let lines = platform.log(&app, query).await?;
    let lines = lines.map(|line| line.map_err(failure));
    if wants_events(&headers) {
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
