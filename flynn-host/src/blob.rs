//! Blobs: large data such as slugs, sources and caches, written atomically and verified by checksum.
//!
//! Implement [`BlobStore`] to keep blobs elsewhere. A blob has a name, a version and a SHA-256; writers replace it as
//! one step, and of two versions of a name the higher one stays.

mod capability;
mod client;
mod copy;
mod error;
mod fs;
mod name;
mod peers;
mod registry_peers;
mod replicated;
#[cfg(feature = "s3")]
mod s3;
mod server;
mod wire;

use std::fmt;

use async_trait::async_trait;
use bytes::Bytes;
use futures::{
    StreamExt,
    stream::{BoxStream, try_unfold},
};
use serde::{Deserialize, Serialize};

use crate::clock::wall_ms;

pub use capability::{Capability, CapabilityKey, Grant};
pub use client::HttpBlobStore;
pub use copy::{copy_newer, list_all};
pub use error::{Error, Result};
pub use fs::{FsBlobStore, MEMORY_OF_DELETED, remove_leftovers};
pub use name::BlobName;
pub use peers::{Peer, Peers, StaticPeers};
pub use registry_peers::RegistryPeers;
pub use replicated::{PUT_DEADLINE, ReplicatedBlobStore, SYNC_INTERVAL};
#[cfg(feature = "s3")]
pub use s3::{Bucket, S3BlobStore};
pub use server::BlobServer;

/// The bytes of a blob on their way. An `Err` item is the last: what came before it must not be used.
pub type BlobStream = BoxStream<'static, Result<Bytes>>;

/// A store of blobs.
///
/// # Contract
///
/// Each sentence below is a case of the conformance suite.
#[async_trait]
pub trait BlobStore: fmt::Debug + Send + Sync + 'static {
    /// Stores `body` as `name`, replacing what was there as one step.
    ///
    /// When it returns, the blob survives a crash; when it fails, what was there before is there still. The exception is
    /// [`Error::Unavailable`] from a store with several copies, which may keep the new blob. A put whose version
    /// is not higher than the one stored changes nothing and returns what is stored.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] when `body` is not what `options` says; [`Error::TooLarge`] over its limit;
    /// [`Error::Storage`] when the disk failed or is full; the error of `body` if it ends with one.
    async fn put(&self, name: &BlobName, body: BlobStream, options: PutOptions)
    -> Result<BlobInfo>;

    /// Opens `name` for reading. The bytes are checked as they are read: a damaged blob ends in an error, never in
    /// wrong bytes followed by a normal end.
    ///
    /// # Errors
    ///
    /// [`Error::NotFound`]; [`Error::Corrupt`] when damage is seen at once.
    async fn get(&self, name: &BlobName) -> Result<Blob>;

    /// The metadata of `name`.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get).
    async fn head(&self, name: &BlobName) -> Result<BlobInfo>;

    /// Gives `name` a new version without changing its bytes: the current time, or `version` if that is higher than the stored one. A
    /// delete that names an earlier version then has no effect.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get).
    async fn renew(&self, name: &BlobName, version: Option<Version>) -> Result<BlobInfo>;

    /// Deletes `name`. Deleting an absent blob succeeds. A delete whose version is not higher than the one stored
    /// changes nothing.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`] when the disk failed.
    async fn delete(&self, name: &BlobName, options: DeleteOptions) -> Result<()>;

    /// One page of what is stored, in the order of the names.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`] when the disk failed.
    async fn list(&self, options: ListOptions) -> Result<Page>;
}

/// The options of a put.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct PutOptions {
    /// The SHA-256 the body must have.
    pub sha256: Option<Digest>,
    /// The size the body must have.
    pub size: Option<u64>,
    /// The most bytes to accept; [`MAX_BLOB_BYTES`] if absent.
    pub limit: Option<u64>,
    /// The version to store it as; the next one if absent.
    pub version: Option<Version>,
}

impl PutOptions {
    /// No checks, and the next version.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// The body must have this SHA-256.
    #[must_use]
    pub fn with_sha256(mut self, sha256: Digest) -> Self {
        self.sha256 = Some(sha256);
        self
    }

    /// The body must have this size.
    #[must_use]
    pub const fn with_size(mut self, size: u64) -> Self {
        self.size = Some(size);
        self
    }

    /// No more bytes than this are accepted.
    #[must_use]
    pub const fn with_limit(mut self, limit: u64) -> Self {
        self.limit = Some(limit);
        self
    }

    /// Stores the blob with this version, as replication does.
    #[must_use]
    pub const fn with_version(mut self, version: Version) -> Self {
        self.version = Some(version);
        self
    }
}

/// The options of a delete.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct DeleteOptions {
    /// The version to store it as; the next one if absent.
    pub version: Option<Version>,
}

impl DeleteOptions {
    /// Deletes with this version, as replication does.
    #[must_use]
    pub const fn with_version(mut self, version: Version) -> Self {
        self.version = Some(version);
        self
    }
}

/// Which page of a list.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ListOptions {
    /// Only names that begin with this text.
    pub prefix: String,
    /// Only names after this one.
    pub after: Option<BlobName>,
    /// At most so many. A store may make shorter pages.
    pub limit: usize,
    /// Include tombstones. They are kept for a while, so that a replica that was down learns of deletes.
    pub deleted: bool,
}

impl ListOptions {
    /// The largest page. A bucket may have to read the whole directory for each page, so few pages are much faster.
    pub const MAX_LIMIT: usize = 100_000;

    /// The first page of the names that begin with `prefix`.
    #[must_use]
    pub fn prefix(prefix: impl Into<String>) -> Self {
        Self {
            prefix: prefix.into(),
            ..Self::default()
        }
    }
}

impl Default for ListOptions {
    fn default() -> Self {
        Self {
            prefix: String::new(),
            after: None,
            limit: Self::MAX_LIMIT,
            deleted: false,
        }
    }
}

/// One page of a list.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Page {
    /// The blobs, in the order of their names.
    pub blobs: Vec<BlobInfo>,
    /// Are there names after the last?
    pub more: bool,
    /// The names that `blobs` leaves out, because their metadata cannot be read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub damaged: Vec<BlobName>,
}

/// The metadata of a blob.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobInfo {
    /// Its name.
    pub name: BlobName,
    /// Its version.
    pub version: Version,
    /// Its size in bytes.
    pub size: u64,
    /// The SHA-256 of its bytes.
    pub sha256: Digest,
    /// Is this the tombstone of a deleted blob?
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deleted: bool,
}

impl BlobInfo {
    /// The tombstone of a blob that this version deletes.
    fn deleted(name: &BlobName, version: Version) -> Self {
        Self {
            name: name.clone(),
            version,
            size: 0,
            sha256: Digest::of(b""),
            deleted: true,
        }
    }

    /// Is this a tombstone older than [`MEMORY_OF_DELETED`]?
    fn is_expired(&self) -> bool {
        let age_ms = wall_ms().saturating_sub(self.version.0);
        self.deleted && u128::from(age_ms) > MEMORY_OF_DELETED.as_millis()
    }
}

/// A blob opened for reading.
pub struct Blob {
    /// Its metadata.
    pub info: BlobInfo,
    /// Its bytes.
    pub body: BlobStream,
}

impl Blob {
    /// A blob whose `body` ends in an error unless it is what `info` says. The last bytes are passed on only after the check, because a
    /// reader that knows the size may not wait for the end.
    fn checked(info: BlobInfo, body: BlobStream) -> Self {
        let state = (body, Hasher::default(), 0_u64, info.clone());
        let body = try_unfold(state, |(mut body, mut hasher, mut size, info)| async move {
            let chunk = body.next().await.transpose()?;
            if let Some(chunk) = &chunk {
                hasher.update(chunk);
                size += chunk.len() as u64;
            }
            let is_last = chunk.is_none() || size >= info.size;
            if is_last && (size != info.size || hasher.clone().finish() != info.sha256) {
                return Err(Error::Corrupt {
                    name: info.name,
                    why: format!("the {size} bytes that were read do not match its SHA-256"),
                });
            }
            Ok(chunk.map(|chunk| (chunk, (body, hasher, size, info))))
        });
        let body = body.boxed();
        Self { info, body }
    }

    /// Reads all of it into memory.
    ///
    /// # Errors
    ///
    /// [`Error::TooLarge`] over `limit`; what the stream ends with.
    pub async fn bytes(mut self, limit: u64) -> Result<Bytes> {
        let mut all = Vec::new();
        while let Some(chunk) = self.body.next().await {
            let chunk = chunk?;
            if all.len() as u64 + chunk.len() as u64 > limit {
                return Err(Error::TooLarge {
                    what: format!("blob {}", self.info.name),
                    limit,
                });
            }
            all.extend_from_slice(&chunk);
        }
        Ok(all.into())
    }
}

impl fmt::Debug for Blob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Blob").field("info", &self.info).finish()
    }
}

/// The version of a blob: its time in milliseconds since 1970, raised where needed to exceed the previous version.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Version(pub u64);

impl Version {
    /// The version of a change made now to what has version `present`.
    fn next(present: Option<Self>) -> Self {
        Self(wall_ms().max(present.map_or(0, |v| v.0 + 1)))
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A SHA-256.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Digest([u8; 32]);

impl Digest {
    /// The digest of `bytes`.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        let mut hasher = Hasher::default();
        hasher.update(bytes);
        hasher.finish()
    }

    /// Parses 64 hexadecimal digits.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] when `text` is not that.
    pub fn parse(text: &str) -> Result<Self> {
        let mut digest = [0; 32];
        hex::decode_to_slice(text, &mut digest)
            .map_err(|_| Error::invalid("SHA-256", "64 hexadecimal digits are needed"))?;
        Ok(Self(digest))
    }
}

/// Computes a [`Digest`] piece by piece.
// On processors without SHA instructions, AWS-LC is more than twice as fast as the crate sha2.
#[derive(Clone)]
pub struct Hasher(aws_lc_rs::digest::Context);

impl Hasher {
    /// Adds `bytes`.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// The digest of all that was added.
    #[must_use]
    pub fn finish(self) -> Digest {
        let mut digest = [0; 32];
        digest.copy_from_slice(self.0.finish().as_ref());
        Digest(digest)
    }
}

impl Default for Hasher {
    fn default() -> Self {
        Self(aws_lc_rs::digest::Context::new(&aws_lc_rs::digest::SHA256))
    }
}

impl fmt::Debug for Hasher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hasher").finish_non_exhaustive()
    }
}

impl From<[u8; 32]> for Digest {
    fn from(digest: [u8; 32]) -> Self {
        Self(digest)
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl TryFrom<String> for Digest {
    type Error = Error;

    fn try_from(text: String) -> Result<Self> {
        Self::parse(&text)
    }
}

impl From<Digest> for String {
    fn from(digest: Digest) -> Self {
        digest.to_string()
    }
}

/// The body of a put that is in memory already.
pub fn body_of(bytes: impl Into<Bytes>) -> BlobStream {
    let bytes = bytes.into();
    futures::stream::once(async move { Ok(bytes) }).boxed()
}

/// The file at `path` as the body of a put.
///
/// # Errors
///
/// [`Error::Storage`] when it cannot be opened.
pub async fn body_of_file(path: &std::path::Path) -> Result<BlobStream> {
    let operation = format!("read {}", path.display());
    let file = tokio::fs::File::open(path)
        .await
        .map_err(Error::storage(operation.clone()))?;
    Ok(chunks(file, move |error| {
        Error::storage(operation.as_str())(error)
    }))
}

/// The rest of a file.
fn chunks(
    file: tokio::fs::File,
    failed: impl Fn(std::io::Error) -> Error + Send + 'static,
) -> BlobStream {
    tokio_util::io::ReaderStream::with_capacity(file, CHUNK)
        .map(move |chunk| chunk.map_err(&failed))
        .boxed()
}

/// The name of the blob whose presence permits the app with this id to use `images/<digest>`.
///
/// All apps share the parts of images, and a digest is no secret. So an app needs a link, which it gets by uploading the bytes.
///
/// # Errors
///
/// [`Error::Invalid`] when `app` cannot be part of a name.
pub fn link_name(app: &str, digest: Digest) -> Result<BlobName> {
    BlobName::parse(format!("{LINKS}/{app}/{digest}"))
}

/// The blob that holds the SHA-256 of the last upload with [`Grant::PutByDigest`] during the blob `during`. Only the server writes
/// it, so it proves that the uploader had the bytes.
///
/// # Errors
///
/// [`Error::Invalid`] when the name is too long.
pub fn receipt_name(during: &BlobName) -> Result<BlobName> {
    BlobName::parse(format!("{during}.receipt"))
}

/// The directory of the blobs that [`link_name`] names.
pub const LINKS: &str = "links";

/// The largest blob unless a put says otherwise: 4 GiB.
pub const MAX_BLOB_BYTES: u64 = 4 << 30;

/// The directories of what jobs are made of: slugs, the sources of builds, and the parts of images.
///
/// The names there are hashes and random ids, which only hosts that run such a job know. So the right to read blobs suffices to read one
/// by name.
pub const FOR_JOBS: [&str; 3] = ["slugs", "sources", "images"];

/// How much of a blob is in memory at a time.
const CHUNK: usize = 64 << 10;
