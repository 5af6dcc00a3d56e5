//! A request body that can be offered to several endpoints.

use std::sync::Arc;

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use futures::{StreamExt, stream};
use tokio::time::Instant;

use crate::mutex::Mutex;

/// A request's body, which may have to be sent more than once.
pub(super) enum Payload {
    Whole(Bytes),
    /// A body that can be read once.
    Streaming(Arc<Upload>),
}

/// The state of a body that is sent as it comes.
pub(super) struct Upload {
    /// The body, until a connection begins to read it. After a refused connection it is still here for the next
    /// endpoint.
    body: Mutex<Option<Body>>,
    /// When a part of it came last.
    progress: Mutex<Instant>,
}

impl Payload {
    pub(super) fn streaming(body: Body) -> Self {
        if body.is_end_stream() {
            return Self::Whole(Bytes::new());
        }
        Self::Streaming(Arc::new(Upload {
            body: Mutex::new(Some(body)),
            progress: Mutex::new(Instant::now()),
        }))
    }

    pub(super) fn body(&self) -> Body {
        let upload = match self {
            Self::Whole(bytes) => return Body::from(bytes.clone()),
            Self::Streaming(upload) => Arc::clone(upload),
        };
        let body = Arc::clone(&upload);
        let parts = stream::once(async move { body.body.lock().take().unwrap_or_default() })
            .flat_map(Body::into_data_stream)
            .inspect(move |_| *upload.progress.lock() = Instant::now());
        Body::from_stream(parts)
    }

    pub(super) fn can_be_sent(&self) -> bool {
        match self {
            Self::Whole(_) => true,
            Self::Streaming(upload) => upload.body.lock().is_some(),
        }
    }

    /// Since when an attempt that began at `start` has made no progress.
    pub(super) fn waiting_since(&self, start: Instant) -> Instant {
        match self {
            Self::Whole(_) => start,
            Self::Streaming(upload) => start.max(*upload.progress.lock()),
        }
    }
}
