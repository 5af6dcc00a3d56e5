//! Unfinished uploads of layers: files that grow until the client sends their digest.

use std::{io, path::PathBuf};

use axum::extract::Request;
use flynn_host::host::check_room;
use futures::StreamExt as _;
use http::header;
use tempfile::TempPath;
use tokio::{fs::OpenOptions, io::AsyncWriteExt as _};
use uuid::Uuid;

use crate::{
    Error, Result,
    blob::{MAX_BLOB_BYTES, remove_leftovers},
};

#[derive(Debug, Clone)]
pub(super) struct Uploads {
    dir: PathBuf,
}

impl Uploads {
    pub(super) const fn new(dir: PathBuf) -> Self {
        Self { dir }
    }

    /// Begins an upload and returns its name. Removes uploads that were not touched for a day.
    pub(super) async fn begin(&self) -> Result<String> {
        let failed = || Error::storage("begin an upload");
        tokio::fs::create_dir_all(&self.dir)
            .await
            .map_err(failed())?;
        remove_leftovers(&self.dir).await?;
        check_room(&self.dir, 0).map_err(failed())?;
        let name = Uuid::new_v4().to_string();
        tokio::fs::write(self.dir.join(&name), "")
            .await
            .map_err(failed())?;
        Ok(name)
    }

    /// Appends the request's body, and returns the upload's size. An upload that does not fit is removed: its client begins anew.
    pub(super) async fn add(&self, name: &str, request: Request) -> Result<u64> {
        let added = self.append(name, request).await;
        if matches!(added, Err(Error::TooLarge { .. } | Error::Storage { .. })) {
            let _ = tokio::fs::remove_file(self.path(name)?).await;
        }
        added
    }

    async fn append(&self, name: &str, request: Request) -> Result<u64> {
        let failed = || Error::storage("write an upload");
        let path = self.path(name)?;
        let mut file = OpenOptions::new();
        let file = file.append(true).open(path).await;
        let mut file = file.map_err(|e| match e.kind() {
            io::ErrorKind::NotFound => unknown(name),
            _ => failed()(e),
        })?;
        let mut size = file.metadata().await.map_err(failed())?.len();
        let range = request.headers().get(header::CONTENT_RANGE);
        let begin = range.and_then(|range| range.to_str().ok()?.split('-').next()?.parse().ok());
        if begin.is_some_and(|begin: u64| begin != size) {
            let why = format!("{size} bytes are here: go on from there");
            return Err(Error::invalid("Content-Range", why));
        }
        let mut parts = request.into_body().into_data_stream();
        while let Some(part) = parts.next().await {
            let part = part.map_err(|e| Error::upstream("the upload broke off", e))?;
            size += part.len() as u64;
            if size > MAX_BLOB_BYTES {
                return Err(Error::TooLarge {
                    what: "the layer".to_owned(),
                    limit: MAX_BLOB_BYTES,
                });
            }
            check_room(&self.dir, part.len() as u64).map_err(failed())?;
            file.write_all(&part).await.map_err(failed())?;
        }
        file.flush().await.map_err(failed())?;
        Ok(size)
    }

    /// The file of a finished upload. It is deleted when the returned value is dropped.
    pub(super) fn take(&self, name: &str) -> Result<TempPath> {
        TempPath::try_from_path(self.path(name)?).map_err(Error::storage("finish an upload"))
    }

    fn path(&self, name: &str) -> Result<PathBuf> {
        let id = Uuid::parse_str(name).map_err(|_| unknown(name))?;
        Ok(self.dir.join(id.to_string()))
    }
}

fn unknown(name: &str) -> Error {
    let why = "it does not exist: begin anew";
    Error::invalid(format!("upload {name}"), why)
}
