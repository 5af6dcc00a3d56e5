//! Artifacts behind HTTP.

use std::io;

use ::http::{HeaderMap, Method};
use async_trait::async_trait;
use axum::body::Body;
use flynn_discovery::http::{Client, ClientError};
use futures::TryStreamExt;
use http_body_util::BodyExt;
use tokio_util::io::StreamReader;

use super::{ArtifactReader, ArtifactSource};
use crate::{Error, Result};

/// Reads `http://host:port/path`.
#[derive(Debug, Clone, Copy, Default)]
pub struct HttpSource;

#[async_trait]
impl ArtifactSource for HttpSource {
    async fn open(&self, uri: &str) -> Result<ArtifactReader> {
        let rest = uri.strip_prefix("http://").unwrap_or_default();
        let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let client = Client::new(vec![format!("http://{host}")]).map_err(|e| failed(uri, &e))?;
        let path = if path.is_empty() { "/" } else { path };
        let response = client
            .bytes(Method::GET, path, HeaderMap::new(), Body::empty())
            .await
            .map_err(|e| failed(uri, &e))?;
        let bytes = response
            .into_body()
            .into_data_stream()
            .map_err(io::Error::other);
        Ok(Box::new(StreamReader::new(Box::pin(bytes))))
    }
}

fn failed(uri: &str, error: &ClientError) -> Error {
    // What is not there yet may be there soon.
    let is_transient = error.is_transient() || error.is_not_found();
    Error::artifact(uri, error.to_string(), is_transient)
}
