//! The backups of a cluster, as encrypted blobs.
//!
//! | below `databases/<service>/` | what |
//! |---|---|
//! | `bases/<series>/<ms>/<part>` | a full copy, begun at that time, in parts: a `tar.gz` of PostgreSQL's files, or a dump with gzip |
//! | `log/<series>/<file>` | PostgreSQL's log of writes, as the servers finish its files, with gzip |
//! | `good/<ms>/<series>/<ms>` | what was found in a copy that was restored on trial as of the first time |
//! | `restores/<hash of the database>` | a restore from a dump that has not ended |
//! | `ended/<id>` | empty; that restore has ended, even if its record comes back |
//! | `held/<ms>` | empty; keeps the dump of that time during a restore and for some hours after it |
//! | `undo/<hash of the database>` | the time that undoes a recent restore |
//!
//! Each blob is encrypted with AES-256-GCM and a key that is made of the cluster's secret. A nonce of 12 bytes is at
//! its end. Beside the directories of services, `databases/_forks/` has an empty blob for each [fork](Archive::fork).

use std::{collections::BTreeSet, fmt, sync::Arc};

use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, Nonce, RandomizedNonceKey},
    digest::{SHA1_FOR_LEGACY_USE_ONLY as SHA1, digest},
    hmac,
};
use flynn_discovery::{ServiceName, http::Secret};
use flynn_host::blob::{
    self, BlobInfo, BlobName, BlobStore, DeleteOptions, ListOptions, PutOptions, body_of,
};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::{Error, Result};

/// The backups of a cluster in a store of blobs, which all members reach.
#[derive(Clone)]
pub struct Archive {
    pub(crate) blobs: Arc<dyn BlobStore>,
    /// All names begin with this.
    dir: String,
    pub(crate) secret: Secret,
    key: Arc<RandomizedNonceKey>,
}

/// A full copy that was restored on trial.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Good {
    /// The time as of which it was restored. With a log of writes, every later time can be restored, too.
    pub(crate) at_ms: u64,
    pub(crate) base: Base,
}

/// A full copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Base {
    /// PostgreSQL's system identifier, which all copies of a server share, and the time of the last [fork](Archive::fork). Dumps have `dump` here.
    pub(crate) series: String,
    /// When it was begun.
    pub(crate) begun_ms: u64,
}

/// The findings of a trial restore.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Trial {
    /// The names of the databases; none if a server is one database.
    pub(crate) databases: BTreeSet<String>,
    /// The databases that a dump lacks, or has only in part.
    #[serde(default)]
    pub(crate) left_out: BTreeSet<String>,
    /// The last file of the log that was replayed.
    pub(crate) log: String,
    /// The latest time of the backups that existed before this one. It gives their order when a clock was wrong.
    #[serde(default)]
    pub(crate) follows_ms: u64,
}

impl Archive {
    /// Where the backups of all clusters are among other blobs.
    pub const DIR: &str = "databases/";

    /// The backups of the cluster `service`, whose members have this secret.
    #[must_use]
    pub fn new(blobs: Arc<dyn BlobStore>, service: &ServiceName, secret: Secret) -> Self {
        Self {
            blobs,
            dir: format!("{}{service}/", Self::DIR),
            key: Arc::new(key_of(&secret)),
            secret,
        }
    }

    /// Has every PostgreSQL with backups in `blobs` begin a new series of backups.
    ///
    /// Call it when servers may go on from older data, as after the recovery of a store that lagged. In the old series, a restore would follow the writes that were given up.
    ///
    /// # Errors
    ///
    /// When the store does not answer.
    pub async fn fork(blobs: &dyn BlobStore) -> Result<()> {
        // The clock may be behind that of the last fork.
        let forks = blob::list_all(blobs, ListOptions::prefix(FORKS)).await?;
        let times = forks
            .iter()
            .filter_map(|it| it.name.as_str().strip_prefix(FORKS)?.parse().ok());
        let time = times.fold(now_ms(), |time, last: u64| time.max(last.saturating_add(1)));
        let name = BlobName::parse(format!("{FORKS}{time:014}"))?;
        blobs.put(&name, body_of(""), PutOptions::new()).await?;
        Ok(())
    }

    /// The end of the present [`Base::series`]: `-` and the time of the last fork, or nothing. A later one sorts after an earlier one.
    pub(crate) async fn last_fork(&self) -> Result<String> {
        let forks = blob::list_all(&*self.blobs, ListOptions::prefix(FORKS)).await?;
        let last = forks
            .last()
            .and_then(|it| it.name.as_str().strip_prefix(FORKS));
        Ok(last.map(|time| format!("-{time}")).unwrap_or_default())
    }

    /// The time that undoes the restore of `database` to `to`. That is `undo`, unless the same restore ran within [`REPEAT_MS`] before `begun_ms`:
    /// a user who got no answer repeats the command, and needs the time from before the first one.
    pub(crate) async fn first_undo(
        &self,
        database: &str,
        to: &str,
        undo: &str,
        begun_ms: u64,
    ) -> Result<String> {
        let noted = match self.get(&undo_name(database)).await {
            Err(Error::Blobs(blob::Error::NotFound { .. }) | Error::Backup { .. }) => None,
            noted => serde_json::from_slice::<(String, String, u64)>(&noted?).ok(),
        };
        if let Some((noted_to, first, at_ms)) = noted
            && noted_to == to
            && begun_ms.abs_diff(at_ms) < REPEAT_MS
        {
            return Ok(first);
        }
        self.note_undo(database, to, undo).await?;
        Ok(undo.to_owned())
    }

    /// Has [`first_undo`](Self::first_undo) answer `undo` for the next [`REPEAT_MS`].
    pub(crate) async fn note_undo(&self, database: &str, to: &str, undo: &str) -> Result<()> {
        let noted = serde_json::to_vec(&(to, undo, now_ms())).expect("plain data is always JSON");
        self.put(&undo_name(database), noted).await
    }

    /// The time of the newest verified backup, in milliseconds since 1970, if that backup has this database.
    ///
    /// # Errors
    ///
    /// When the store does not answer.
    pub async fn verified_at(&self, database: &str) -> Result<Option<u64>> {
        // A backup that is dated in the future would hide that later ones fail.
        let newest = match self.newest_until(now_ms()).await? {
            None => self.newest().await?,
            found => found,
        };
        let Some(newest) = newest else {
            return Ok(None);
        };
        let is_in = self.trial_of(&newest).await?.has(database);
        Ok(is_in.then_some(newest.at_ms))
    }

    /// The backups that passed their trial restore, the newest last.
    pub(crate) async fn good(&self) -> Result<Vec<Good>> {
        let listed = self.list("good/").await?;
        let names = listed
            .iter()
            .filter_map(|it| it.name.as_str().strip_prefix(&self.dir));
        Ok(names.filter_map(Good::parse).collect())
    }

    /// The backup that was made last. One that is dated in the future is passed over only for one that was made after it:
    /// our own clock may be behind.
    pub(crate) async fn newest(&self) -> Result<Option<Good>> {
        let Some(last) = self.good().await?.pop() else {
            return Ok(None);
        };
        let now_ms = now_ms();
        if last.at_ms > now_ms + MARGIN_MS
            && let Some(good) = self.newest_until(now_ms).await?
            && self.trial_of(&good).await?.follows_ms >= last.at_ms
        {
            return Ok(Some(good));
        }
        Ok(Some(last))
    }

    /// The newest backup that is not dated after `now_ms`, as those are that were made while a clock was ahead.
    pub(crate) async fn newest_until(&self, now_ms: u64) -> Result<Option<Good>> {
        let mut all = self.good().await?.into_iter();
        Ok(all.rfind(|good| good.at_ms <= now_ms + MARGIN_MS))
    }

    pub(crate) async fn add_good(&self, good: &Good, mut trial: Trial) -> Result<()> {
        trial.follows_ms = self.good().await?.last().map_or(0, |last| last.at_ms);
        let trial = serde_json::to_vec(&trial).expect("names are always JSON");
        self.put(&good.to_string(), trial).await
    }

    pub(crate) async fn trial_of(&self, good: &Good) -> Result<Trial> {
        let trial = self.get(&good.to_string()).await?;
        serde_json::from_slice(&trial).map_err(|error| Error::backup(format!("{good}: {error}")))
    }

    /// The last one of these backups that has a database.
    pub(crate) async fn last_with<'a>(
        &self,
        all: &'a [Good],
        database: &str,
    ) -> Result<Option<&'a Good>> {
        for good in all.iter().rev() {
            if self.trial_of(good).await?.has(database) {
                return Ok(Some(good));
            }
        }
        Ok(None)
    }

    /// The databases that a backup has left out, each with the last backup that has it.
    pub(crate) async fn substitutes(&self, good: &Good) -> Result<Vec<(String, Good)>> {
        let (mut all, mut found) = (self.good().await?, Vec::new());
        // Those with a later date were made earlier, by a clock that was ahead.
        all.sort_by_key(|it| it.at_ms <= good.at_ms);
        for database in self.trial_of(good).await?.left_out {
            if let Some(earlier) = self.last_with(&all, &database).await? {
                found.push((database, earlier.clone()));
            }
        }
        Ok(found)
    }

    /// Stores all that `files` has as the content of a base.
    pub(crate) async fn put_base(
        &self,
        base: &Base,
        mut files: impl AsyncRead + Send + Unpin,
    ) -> Result<()> {
        for part in 0.. {
            let mut content = Vec::new();
            let read = (&mut files).take(PART).read_to_end(&mut content).await;
            read.map_err(|error| Error::backup(format!("the full copy cannot be read: {error}")))?;
            let is_last = (content.len() as u64) < PART;
            self.put(&format!("{base}{part:06}"), content).await?;
            if is_last {
                break;
            }
        }
        Ok(())
    }

    /// Writes the content of a base.
    pub(crate) async fn get_base(
        &self,
        base: &Base,
        mut files: impl AsyncWrite + Send + Unpin,
    ) -> Result<()> {
        let parts = self.list(&base.to_string()).await?;
        for part in 0..parts.len() {
            let content = self.get(&format!("{base}{part:06}")).await?;
            // The reader has failed, and reports its own error.
            if files.write_all(&content).await.is_err() {
                break;
            }
        }
        let _ = files.shutdown().await;
        Ok(())
    }

    /// The blobs that make up a backup, with the log of writes since then, if there is one.
    pub(crate) async fn blobs_of(&self, good: &Good) -> Result<Vec<BlobName>> {
        let parts = self.list(&good.base.to_string()).await?;
        let begun_ms = good.begun_ms_among(&parts);
        let mut names: Vec<_> = parts.into_iter().map(|blob| blob.name).collect();
        names.push(self.name(&good.to_string())?);
        let series = &good.base.series;
        if let Some((_, fork)) = series.split_once('-') {
            names.push(BlobName::parse(format!("{FORKS}{fork}"))?);
        }
        let log = self.list(&format!("log/{series}/")).await?.into_iter();
        let log = log.filter(|blob| blob.version.0 + MARGIN_MS >= begun_ms);
        names.extend(log.map(|blob| blob.name));
        Ok(names)
    }

    /// Fails unless `blobs` has all parts of `base`. A replica whose disk is nearly full may list only some, but it asks the others
    /// for a blob that it lacks.
    pub(crate) async fn check_parts(&self, base: &Base, blobs: &[BlobName]) -> Result<()> {
        let dir = format!("{}{base}", self.dir);
        let listed: BTreeSet<&str> = blobs
            .iter()
            .filter_map(|it| it.as_str().strip_prefix(&dir))
            .collect();
        let count = listed.len();
        let has_no_hole = (0..count).all(|part| listed.contains(format!("{part:06}").as_str()));
        let next = format!("{base}{count:06}");
        if count > 0 && has_no_hole && !self.has(&next).await? {
            return Ok(());
        }
        Err(Error::backup(
            "the newest backup lacks its full copy, or a part of it: make room if a server's disk is full, or else try again when there is a new backup, within a day",
        ))
    }

    /// The blobs of the newest full copy that was restored on trial, of the log since then, and of earlier copies for the databases that it lacks.
    /// None if there is no such copy.
    ///
    /// # Errors
    ///
    /// When the store does not answer.
    pub async fn newest_blobs(&self) -> Result<Vec<BlobName>> {
        let Some(newest) = self.newest().await? else {
            return Ok(Vec::new());
        };
        let mut blobs = BTreeSet::from_iter(self.blobs_of(&newest).await?);
        for (_, earlier) in self.substitutes(&newest).await? {
            blobs.extend(self.blobs_of(&earlier).await?);
        }
        Ok(blobs.into_iter().collect())
    }

    /// Deletes all backups.
    ///
    /// # Errors
    ///
    /// When the store does not answer.
    pub async fn clear(&self) -> Result<()> {
        self.delete("", |_| true).await
    }

    pub(crate) async fn delete_base(&self, base: &Base) -> Result<()> {
        self.delete(&base.to_string(), |_| true).await
    }

    /// Deletes the chosen blobs among those whose names begin with `prefix`.
    pub(crate) async fn delete(
        &self,
        prefix: &str,
        is_chosen: impl Fn(&BlobInfo) -> bool + Send,
    ) -> Result<()> {
        // Backwards, so that `good/` never names a base that is gone.
        for blob in self.list(prefix).await?.into_iter().rev() {
            if is_chosen(&blob) {
                self.blobs
                    .delete(&blob.name, DeleteOptions::default())
                    .await?;
            }
        }
        Ok(())
    }

    pub(crate) async fn has(&self, name: &str) -> Result<bool> {
        match self.blobs.head(&self.name(name)?).await {
            Err(blob::Error::NotFound { .. }) => Ok(false),
            found => Ok(found.map(|_| true)?),
        }
    }

    /// Is the blob damaged, or has it another content?
    pub(crate) async fn differs(&self, name: &str, content: &[u8]) -> Result<bool> {
        match self.get(name).await {
            Err(Error::Backup { .. }) => Ok(true),
            stored => Ok(stored? != content),
        }
    }

    pub(crate) async fn put(&self, name: &str, mut content: Vec<u8>) -> Result<()> {
        let name = self.name(name)?;
        let nonce = self
            .key
            .seal_in_place_append_tag(Aad::from(name.as_str()), &mut content);
        content.extend(nonce.expect("it is not too long").as_ref());
        self.blobs
            .put(&name, body_of(content), PutOptions::new())
            .await?;
        Ok(())
    }

    pub(crate) async fn get(&self, name: &str) -> Result<Vec<u8>> {
        let name = self.name(name)?;
        let sealed = self.blobs.get(&name).await?.bytes(2 * PART).await?;
        let damaged = || {
            Error::backup(format!(
                "{name} is damaged, or was encrypted with another secret"
            ))
        };
        let (content, nonce) = sealed.split_last_chunk::<12>().ok_or_else(damaged)?;
        let (mut content, nonce) = (content.to_vec(), Nonce::from(nonce));
        let opened = self
            .key
            .open_in_place(nonce, Aad::from(name.as_str()), &mut content);
        let length = opened.map_err(|_| damaged())?.len();
        content.truncate(length);
        Ok(content)
    }

    pub(crate) fn name(&self, name: &str) -> Result<BlobName> {
        Ok(BlobName::parse(format!("{}{name}", self.dir))?)
    }

    pub(crate) async fn list(&self, dir: &str) -> Result<Vec<BlobInfo>> {
        self.list_after(dir, None).await
    }

    pub(crate) async fn list_after(
        &self,
        dir: &str,
        after: Option<BlobName>,
    ) -> Result<Vec<BlobInfo>> {
        let mut options = ListOptions::prefix(format!("{}{dir}", self.dir));
        options.after = after;
        Ok(blob::list_all(&*self.blobs, options).await?)
    }
}

/// Without the key.
impl fmt::Debug for Archive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { blobs, dir, .. } = self;
        write!(f, "Archive({dir} in {blobs:?})")
    }
}

impl Trial {
    pub(crate) fn has(&self, database: &str) -> bool {
        self.databases.is_empty() || self.databases.contains(database)
    }
}

impl Good {
    /// Its time, as a restore takes it.
    pub(crate) fn time(&self) -> String {
        let time = Timestamp::from_millisecond(self.at_ms.cast_signed());
        time.unwrap_or(Timestamp::MAX).to_string()
    }

    /// When its base was begun, for comparing with the versions of blobs. The clock that dated the base may have been ahead,
    /// so this is no later than the trial, or than the base's first part among `blobs`.
    pub(crate) fn begun_ms_among(&self, blobs: &[BlobInfo]) -> u64 {
        let dir = self.base.to_string();
        let parts = blobs.iter().filter(|it| it.name.as_str().contains(&dir));
        let versions = parts.map(|part| part.version.0);
        versions.fold(self.base.begun_ms.min(self.at_ms), u64::min)
    }

    pub(crate) fn parse(name: &str) -> Option<Self> {
        let mut parts = name.strip_prefix("good/")?.split('/');
        Some(Self {
            at_ms: parts.next()?.parse().ok()?,
            base: Base {
                series: parts.next()?.to_owned(),
                begun_ms: parts.next()?.parse().ok()?,
            },
        })
    }
}

impl fmt::Display for Good {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Base { series, begun_ms } = &self.base;
        write!(f, "good/{:014}/{series}/{begun_ms}", self.at_ms)
    }
}

impl fmt::Display for Base {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "bases/{}/{}/", self.series, self.begun_ms)
    }
}

/// Stands for a database in the name of a blob.
pub(crate) fn hash(database: &str) -> String {
    hex::encode(digest(&SHA1, database.as_bytes()))
}

pub(crate) fn now_ms() -> u64 {
    Timestamp::now().as_millisecond().unsigned_abs()
}

fn key_of(secret: &Secret) -> RandomizedNonceKey {
    let secret = hmac::Key::new(hmac::HMAC_SHA256, secret.expose().as_bytes());
    let key = hmac::sign(&secret, b"backups");
    RandomizedNonceKey::new(&AES_256_GCM, key.as_ref()).expect("it has 32 bytes")
}

/// Has an empty blob for each [fork](Archive::fork), named after its time.
const FORKS: &str = "databases/_forks/";
/// For so long, the same restore counts as a repeat.
const REPEAT_MS: u64 = 15 * 60 * 1000;
/// The size of one part of a base, which is held in memory.
const PART: u64 = 16 << 20;
/// The most that the clocks of hosts may differ.
pub(crate) const MARGIN_MS: u64 = 3600 * 1000;
/// Seven days.
pub(crate) const KEPT_MS: u64 = 7 * 24 * 3600 * 1000;
/// How long a blob is kept that belongs to no known backup. A new host may still be fetching the blob that names its backup.
pub(crate) const STRAY_MS: u64 = 2 * KEPT_MS;
/// How much of a full copy waits in a pipe.
pub(crate) const BLOCK: usize = 256 << 10;

fn undo_name(database: &str) -> String {
    format!("undo/{}", hash(database))
}
