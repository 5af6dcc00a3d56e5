//! Events: a list for a client that accepts exactly JSON, a stream for all others. And the audit log.

use axum::{
    extract::{Path, Query},
    response::{IntoResponse, Response},
};
use flynn_discovery::http::{Json, events_with_id, wants_events};
use futures::{StreamExt as _, stream};
use http::{HeaderMap, header};

use super::{For, error::failure, header_text};
use crate::{
    Error, Result,
    model::{AuditQuery, Event, EventQuery},
};

pub(in crate::http) async fn all(
    For(platform): For,
    Query(mut filter): Query<EventQuery>,
    headers: HeaderMap,
) -> Result<Response> {
    filter.app.take_if(|app| app.is_empty());
    filter.object_id.take_if(|id| id.is_empty());
    if header_text(&headers, header::ACCEPT) == "application/json" {
        return Ok(Json(platform.events(filter).await?).into_response());
    }
    let (past, after) = match (last_seen(&headers)?, filter.past, filter.count) {
        // Taken up again: everything after the last one seen.
        (Some(seen), ..) => (Vec::new(), Some(seen)),
        (None, true, None) => (Vec::new(), Some(filter.since.unwrap_or(0))),
        (None, _, Some(_)) => {
            // The newest so many, then what follows the newest of all at this moment.
            let head = platform.store().last_event().await?;
            let mut filter = filter.clone();
            filter.before = Some(filter.before.unwrap_or(i64::MAX).min(head + 1));
            let mut past = platform.events(filter).await?;
            past.reverse();
            (past, Some(head))
        }
        (None, false, None) => (Vec::new(), filter.since),
    };
    let live = platform.watch_events(filter, after).await?;
    let all = stream::iter(past.into_iter().map(Ok)).chain(live);
    Ok(events_with_id(all.map(|event| match event {
        Ok(event) => Ok((event.id, event)),
        Err(error) => Err(failure(error)),
    })))
}

pub(in crate::http) async fn one(
    For(platform): For,
    Path(id): Path<String>,
) -> Result<Json<Event>> {
    let number = id.parse();
    let number = number.map_err(|_| Error::missing(format_args!("event {id}")))?;
    Ok(Json(platform.event(number).await?))
}

pub(in crate::http) async fn audit(
    For(platform): For,
    Query(query): Query<AuditQuery>,
    headers: HeaderMap,
) -> Result<Response> {
    if !wants_events(&headers) {
        return Ok(Json(platform.audit(query).await?).into_response());
    }
    let records = platform.watch_audit(query, last_seen(&headers)?).await?;
    Ok(events_with_id(records.map(|it| it.map_err(failure))))
}

/// The last event that a client has seen before its connection broke.
fn last_seen(headers: &HeaderMap) -> Result<Option<i64>> {
    let Some(id) = headers.get("last-event-id").filter(|id| !id.is_empty()) else {
        return Ok(None);
    };
    match id.to_str().unwrap_or_default().parse::<i64>() {
        Ok(id) => Ok(Some(id).filter(|id| *id > 0)),
        Err(_) => Err(Error::refused(
            "the header Last-Event-Id must be the number of an event",
        )),
    }
}
