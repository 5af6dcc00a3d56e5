//! Where the cell's blobs are: on the disks of its servers, or in a bucket of S3 if an operator says so.

use std::{collections::BTreeSet, env, net::IpAddr, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, ensure};
use flynn_appliance::Archive;
use flynn_discovery::{
    Backend, Identity, Registry,
    backend::{Condition, Key},
    cli::output::note,
};
use flynn_host::{
    blob::{
        self, BlobName, BlobStore, Bucket, CapabilityKey, DeleteOptions, Digest, FsBlobStore,
        HttpBlobStore, ListOptions, Peer, Peers as _, PutOptions, RegistryPeers, S3BlobStore,
        body_of, copy_newer,
    },
    operator::Operator,
};
use flynn_receive::garbage::is_build_cache;
use tokio::time::sleep;

use crate::{
    components::job_env::JobEnv,
    settings::{HOST_PORT, at},
};

/// Which bucket, and where.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// The bucket, which no other cell has. It must be there.
    #[arg(value_name = "s3://BUCKET", value_parser = bucket)]
    bucket: String,
    /// The URL of its server, unless that is Amazon's.
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// Its region.
    #[arg(long, default_value = "us-east-1")]
    region: String,
    /// Give up the cell's present bucket with all its blobs, and go on with this empty one.
    #[arg(long)]
    old_is_lost: bool,
}

fn bucket(text: &str) -> Result<String, &'static str> {
    let name = text
        .strip_prefix("s3://")
        .map(|it| it.trim_end_matches('/'));
    let name = name.filter(|name| !name.is_empty() && !name.contains('/'));
    Ok(name.ok_or("a bucket is like s3://my-blobs")?.to_owned())
}

/// Copies all blobs into a bucket, and has the hosts use it from then on. Nothing is copied from a bucket that is lost.
///
/// # Errors
///
/// When the bucket is another cell's, or cannot be written to and read. The blobs stay where they are then.
pub async fn keep_in_bucket(operator: &Operator, cell: &str, options: Options) -> Result<()> {
    let bucket = Bucket {
        name: options.bucket,
        endpoint: options.endpoint,
        region: options.region,
        access_key_id: secret("AWS_ACCESS_KEY_ID")?,
        secret_access_key: secret("AWS_SECRET_ACCESS_KEY")?,
    };
    let (key, backend) = (Key::parse(BUCKET)?, operator.backend());
    let dir = crate::tempdir_on_disk()?;
    let staging = FsBlobStore::open(dir.path()).await?;
    let store = S3BlobStore::new(&bucket, staging.clone())?;
    let name = &bucket.name;
    let unusable = || format!("bucket {name} cannot be used, and the blobs stay where they are");
    let stored = backend.get(&key).await?;
    // The copy takes long, and another command may choose another bucket meanwhile.
    let unchanged = stored
        .as_ref()
        .map_or(Condition::Absent, |it| Condition::Version(it.version));
    let done = if let Some(present) = stored {
        let present: Bucket = serde_json::from_slice(&present.value)?;
        let (old, mark) = (&present.name, BlobName::parse(MARK)?);
        if options.old_is_lost {
            let old_store = S3BlobStore::new(&present, staging)?;
            ensure!(
                old_store.head(&mark).await.is_err(),
                "bucket {old} answers and is not lost, so the blobs stay there: to change only its key, leave out --old-is-lost"
            );
            fork_and_claim(&store, cell).await.with_context(unusable)?;
            format!(
                "The cell keeps its blobs in bucket {name} now; none were copied. Deploy each app again, and make a backup."
            )
        } else {
            // Hosts that have not seen the change yet would go on uploading to the old bucket.
            ensure!(
                old == name,
                "the blobs are in bucket {old} for good: only the key to it can be changed. If it is gone, {SEE_RECOVERY}"
            );
            // A bucket of that name on another server lacks the mark. The hosts are not asked: their key may be revoked.
            let marked = store.head(&mark).await;
            ensure!(
                !matches!(marked, Err(blob::Error::NotFound { .. })),
                "this bucket {name} lacks the cell's blobs: check --endpoint. If they are gone, {SEE_RECOVERY}"
            );
            marked.with_context(unusable)?;
            claim(&store, cell).await.with_context(unusable)?;
            format!("The hosts use this key to bucket {name} now.")
        }
    } else {
        claim(&store, cell).await.with_context(unusable)?;
        note(&format!(
            "Copying blobs into bucket {name}. This can be interrupted and repeated."
        ));
        let copied = copy_newer(&of_cell(operator).await?, &store).await;
        let mut copied = copied.with_context(unusable)?;
        // That server lists only its own copies, and may be behind. These passes also copy what was written during the first.
        for Peer { id, store: own } in replicas(operator).await? {
            let more = copy_newer(&*own, &store).await;
            copied += more.with_context(|| format!("the blobs of {id} cannot be copied, and all stay where they are: mend or stop that server, and type this again"))?;
        }
        format!("The cell keeps its blobs in bucket {name} now; {copied} were copied.")
    };
    let value = serde_json::to_vec(&bucket)?;
    let written = backend.put(&key, value.into(), unchanged).await;
    ensure!(
        !matches!(written, Err(flynn_discovery::Error::Conflict { .. })),
        "another command has set the cell's bucket meanwhile: type this again"
    );
    written?;
    note(&done);
    Ok(())
}

/// Prepares a bucket that replaces a lost one.
async fn fork_and_claim(store: &dyn BlobStore, cell: &str) -> Result<()> {
    check_owner(store, cell).await?;
    // PostgreSQL's servers remember the last fork, which the new bucket lacks. Without a later one, they would store
    // their log where no trial looks for it.
    Archive::fork(store).await?;
    // The mark comes last: with it, a bucket of the old name no longer counts as lost, and a repeat would not fork.
    claim(store, cell).await
}

/// Marks the bucket as this cell's, and reads the mark back.
async fn claim(store: &dyn BlobStore, cell: &str) -> Result<()> {
    check_owner(store, cell).await?;
    let owner = BlobName::parse(MARK)?;
    let body = body_of(cell.to_owned());
    store.put(&owner, body, PutOptions::new()).await?;
    let read = store.get(&owner).await?.bytes(1024).await?;
    ensure!(read == cell, "it does not return what was written");
    Ok(())
}

/// Refuses another cell's bucket. Two cells in one bucket would collect each other's blobs.
async fn check_owner(store: &dyn BlobStore, cell: &str) -> Result<()> {
    let owner = BlobName::parse(MARK)?;
    let digest = Digest::of(cell.as_bytes());
    match store.head(&owner).await {
        Err(blob::Error::NotFound { .. }) => {}
        known => ensure!(
            known?.sha256 == digest,
            "it has the blobs of another cell: name one that is empty"
        ),
    }
    Ok(())
}

/// From the environment or the terminal: arguments are seen by every user of the machine.
fn secret(name: &str) -> Result<String> {
    if let Ok(value) = env::var(name) {
        return Ok(value);
    }
    let answer = rpassword::prompt_password(format!("{name}: "));
    answer.with_context(|| format!("{name} is not set, and no terminal is here to ask for it"))
}

/// The cell's blobs, as its operators reach them.
pub(crate) async fn of_cell(operator: &Operator) -> Result<HttpBlobStore> {
    let store = servers_of(operator).store().await?;
    store.context("no server serves blobs: `flynn-host list` says which hosts are up")
}

/// The servers that are up, each with its own copies of blobs.
pub(crate) async fn replicas(operator: &Operator) -> Result<Vec<Peer>> {
    Ok(servers_of(operator).peers().await?)
}

fn servers_of(operator: &Operator) -> RegistryPeers {
    let registry = Registry::new(Arc::clone(operator.backend()));
    RegistryPeers::new(registry, "", operator.credentials().clone())
}

/// Gives each server that is up the blobs of the others now, or only those of `source`. An upload waits only for a majority.
pub(crate) async fn copy_to_all(operator: &Operator, source: Option<IpAddr>) -> Result<()> {
    let source = source.map(|addr| at(addr, HOST_PORT));
    let mut failures = 0;
    loop {
        match copy_once(operator, source.as_deref()).await {
            Err(_) if failures < RETRIES => failures += 1,
            copied => return copied,
        }
        sleep(Duration::from_secs(1)).await;
    }
}

async fn copy_once(operator: &Operator, source: Option<&str>) -> Result<()> {
    let servers = replicas(operator).await?;
    let mut sources = servers.clone();
    if let Some(source) = source {
        sources.retain(|it| it.id == source);
        ensure!(
            !sources.is_empty() && servers.len() > 1,
            "{source} is down or not upgraded yet, or all other servers are: `flynn-host list` says which"
        );
    }
    for to in &servers {
        for from in sources.iter().filter(|it| it.id != to.id) {
            let copied = tokio::select! {
                copied = copy_newer(&*from.store, &*to.store) => copied.map_err(anyhow::Error::from),
                () = until_down(operator, &from.id, &to.id) => Err(anyhow::anyhow!("one of them is down")),
            };
            let (from, to) = (&from.id, &to.id);
            copied.with_context(|| format!("blobs cannot be copied from {from} to {to}, so mend or stop the server that fails"))?;
        }
    }
    Ok(())
}

/// Returns when one of two servers has left discovery. A request to a frozen server would wait for minutes.
async fn until_down(operator: &Operator, one: &str, other: &str) {
    loop {
        sleep(Duration::from_secs(1)).await;
        if let Ok(mut up) = replicas(operator).await {
            up.retain(|it| it.id == one || it.id == other);
            if up.len() < 2 {
                return;
            }
        }
    }
}

/// The names of the cell's blobs.
#[derive(Debug, Default)]
pub(crate) struct Names {
    pub(crate) listed: BTreeSet<BlobName>,
    /// Those that a server could not list. Another one may have a sound copy.
    pub(crate) damaged: BTreeSet<BlobName>,
}

impl Names {
    /// Each server lists only its own copies, and may be behind, so all that answer are asked.
    pub(crate) async fn of_cell(operator: &Operator) -> Result<Self> {
        let mut names = Self::default();
        names.add(&of_cell(operator).await?).await?;
        for server in replicas(operator).await? {
            let _ = names.add(&*server.store).await;
        }
        Ok(names)
    }

    async fn add(&mut self, store: &dyn BlobStore) -> Result<()> {
        let mut options = ListOptions::default();
        loop {
            let page = store.list(options.clone()).await?;
            options.after = page.blobs.last().map(|blob| blob.name.clone());
            self.listed
                .extend(page.blobs.into_iter().map(|blob| blob.name));
            self.damaged.extend(page.damaged);
            if !page.more {
                return Ok(());
            }
        }
    }
}

/// The names that begin with `prefix`, on all servers that are up. Unlike [`Names::of_cell`], it fails if one does not answer.
pub(crate) async fn names_below(operator: &Operator, prefix: &str) -> Result<BTreeSet<BlobName>> {
    let store = of_cell(operator).await?;
    let mut all = blob::list_all(&store, ListOptions::prefix(prefix)).await?;
    for server in replicas(operator).await? {
        let listed = blob::list_all(&*server.store, ListOptions::prefix(prefix)).await;
        all.extend(listed.with_context(|| format!("{} does not list its blobs", server.id))?);
    }
    Ok(all.into_iter().map(|info| info.name).collect())
}

/// Deletes the build caches of all apps. A build's host can put programs into them, and nothing records where an app was built.
pub(crate) async fn delete_build_caches(operator: &Operator) -> Result<()> {
    let store = of_cell(operator).await?;
    // The sources first: without them, builds that are under way cannot store a cache again.
    let kinds: [fn(&BlobName) -> bool; 2] =
        [|name| name.as_str().starts_with("sources/"), is_build_cache];
    for is_of_kind in kinds {
        for name in Names::of_cell(operator).await?.listed {
            if is_of_kind(&name) {
                store.delete(&name, DeleteOptions::default()).await?;
            }
        }
    }
    Ok(())
}

/// How often a copy to all servers is repeated, a second apart: for longer than a dead server stays registered.
const RETRIES: u32 = 15;
const SEE_RECOVERY: &str = "see \"The bucket is gone\" in docs/recovery.md";
/// The blob that says which cell a bucket belongs to.
pub(crate) const MARK: &str = "cell";

/// Where a part of the platform asks for the cell's blobs: this host first.
pub(crate) fn servers(job: &JobEnv) -> Vec<String> {
    let hosts = job.hosts.iter();
    let urls = hosts.map(|host| format!("https://{host}:{HOST_PORT}{}", HttpBlobStore::PATH));
    urls.collect()
}

/// The cell's blobs, as a part of the platform reaches them.
pub(crate) fn of_part(job: &JobEnv) -> Result<HttpBlobStore> {
    let blobs = HttpBlobStore::new(servers(job))?;
    Ok(blobs.with_credentials(job.certificate.clone(), Identity::HOST))
}

/// The key that signs what builds may do with blobs, made by the receiver that asks first.
pub(crate) async fn make_capability_key(store: &dyn Backend) -> Result<CapabilityKey> {
    let key = Key::parse(CAPABILITIES)?;
    let new = rand::random::<[u8; 32]>().to_vec();
    match store.put(&key, new.into(), Condition::Absent).await {
        Ok(_) | Err(flynn_discovery::Error::Conflict { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    let stored = store.get(&key).await?;
    let stored = stored.context("the key that signs builds' uploads vanished")?;
    Ok(CapabilityKey::derive(&stored.value))
}

/// The prefix of the blob store's settings. Workers cannot read it.
pub(crate) const SETTINGS: &str = "blobs/";
pub(crate) const CAPABILITIES: &str = "blobs/capabilities";
pub(crate) const BUCKET: &str = "blobs/bucket";

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_owner_of_a_bucket_writes_a_fork_into_it() {
        let dir = tempfile::tempdir().unwrap();
        let store = FsBlobStore::open(dir.path()).await.unwrap();
        claim(&store, "one").await.unwrap();
        for (cell, count) in [("other", 1), ("one", 2)] {
            assert_eq!(fork_and_claim(&store, cell).await.is_ok(), cell == "one");
            let all = blob::list_all(&store, ListOptions::default()).await;
            assert_eq!(all.unwrap().len(), count, "{cell}");
        }
    }
}
