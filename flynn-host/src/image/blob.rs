//! Artifacts in blob stores.

use std::{io, sync::Arc};

use async_trait::async_trait;
use futures::TryStreamExt;
use tokio_util::io::StreamReader;

use super::{ArtifactReader, ArtifactSource};
use crate::{
    Error, Result,
    blob::{self, BlobName, Peers},
};

/// Reads `blob:name` from the first store that has it.
#[derive(Debug, Clone)]
pub struct BlobSource(Arc<dyn Peers>);

impl BlobSource {
    /// Asks these `stores` in turn.
    #[must_use]
    pub fn new(stores: Arc<dyn Peers>) -> Self {
        Self(stores)
    }
}

#[async_trait]
impl ArtifactSource for BlobSource {
    async fn open(&self, uri: &str) -> Result<ArtifactReader> {
        let failed = |error: &blob::Error| Error::Artifact {
            uri: uri.to_owned(),
            why: match error {
                blob::Error::Upstream {
                    what,
                    source: Some(cause),
                } => format!("{what}: {cause}"),
                _ => error.to_string(),
            },
            // What is not there yet may be there soon: blobs are copied between hosts.
            is_transient: error.is_transient() || matches!(error, blob::Error::NotFound { .. }),
        };
        let name = BlobName::parse(uri.strip_prefix("blob:").unwrap_or_default());
        let name = name.map_err(|e| failed(&e))?;
        let mut last = blob::Error::Unavailable {
            what: "the blob store",
            why: "no host serves it".to_owned(),
        };
        for peer in self.0.peers().await.map_err(|e| failed(&e))? {
            match peer.store.get(&name).await {
                Ok(blob) => {
                    let bytes = blob.body.map_err(io::Error::other);
                    return Ok(Box::new(StreamReader::new(bytes)));
                }
                Err(error) => last = error,
            }
        }
        Err(failed(&last))
    }
}
