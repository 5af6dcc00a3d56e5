//! `flynn-host backup` and `flynn-host restore`: the whole platform as one encrypted file.
//!
//! | in the file, in this order | what |
//! |---|---|
//! | `backup.json` | the version of the format, and the groups that were down |
//! | `store.json` | the transactions that make the store's keys, as `keys` chooses them |
//! | `services.json` | the services that `flynn-host run` keeps up |
//! | `images/<sha256>` | the images of these services, as `docker save` writes them |
//! | `blobs/<name>` | all blobs but build caches and those in `LEFT_OUT`, then the newest backups of apps' databases |
//! | `volumes/<owner>/<name>.tar` | what the volumes hold |
//! | `broken/volumes/…` | nothing: it follows a volume that could not be read to its end |
//! | `problems.json` | only in an incomplete backup: what it lacks, as sentences |

mod databases;
mod file;
mod keys;
mod restore;
mod running;
mod volume_hosts;
mod workers;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    fs::{self, File},
    io::{self, IsTerminal as _, Write},
    os::fd::{AsFd as _, AsRawFd},
    path::{Path, PathBuf},
    sync::Arc,
};

use age::secrecy::SecretString;
use anyhow::{Context as _, Result, bail, ensure};
use flynn_appliance::Archive;
use flynn_controller::model::{App, Artifact, Provider, Release, Resource, Time, Volume};
use flynn_discovery::{
    backend::{Key, Op, Prefix, Revision, WatchEvent},
    cli::{
        output::{Format, note},
        program,
    },
};
use flynn_host::{
    blob::{self, BlobName, BlobStore as _, HttpBlobStore},
    http::Client,
    image::skopeo,
    operator::{Operator, run::OWNER},
};
use flynn_receive::garbage::is_build_cache;
use flynn_sched::{Bytes, ClusterState, Group, GroupKind, HostId, placement::HostState};
use futures::{StreamExt as _, TryStreamExt as _};
use serde::{Serialize, de::DeserializeOwned};
use tempfile::NamedTempFile;
use tokio::time::Instant;
use tokio_util::io::ReaderStream;

use self::{
    file::{Head, VERSION, Writer},
    keys::{Class, class},
};
use crate::{blobs, settings::Network};

pub use self::restore::{RestoreOptions, restore};

/// What to back up, and where to.
#[derive(Debug, clap::Args)]
pub struct BackupOptions {
    /// The file to write; `-` for standard output.
    file: PathBuf,
    /// The file with the passphrase; it is asked for at the terminal if this is left out.
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
}

/// What is in a backup, or was restored from one.
#[derive(Debug, Default, Serialize)]
struct Summary {
    apps: usize,
    releases: usize,
    slugs: usize,
    images: usize,
    volumes: usize,
    databases: usize,
    bytes: u64,
    seconds: f64,
    /// The ids of the volumes that a restore did not find in the file.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    lacking_volumes: Vec<String>,
    /// Data of apps that the file lacks, or has only in an older copy.
    #[serde(skip)]
    problems: Vec<String>,
}

impl Summary {
    /// Counts a blob that a release runs.
    fn count(&mut self, name: &BlobName) {
        match name.as_str().starts_with(IMAGE_PARTS) {
            true => self.images += 1,
            false => self.slugs += 1,
        }
    }

    fn check(&self) -> Result<()> {
        let problems = self.problems.join("; ");
        ensure!(
            problems.is_empty(),
            "the backup was written, but {problems}"
        );
        Ok(())
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = [
            ("apps", self.apps),
            ("releases", self.releases),
            ("slugs", self.slugs),
            ("images", self.images),
            ("volumes", self.volumes),
            ("databases", self.databases),
        ];
        let counts = counts.map(|(what, count)| format!("{what}: {count}"));
        let (counts, bytes) = (counts.join(", "), Bytes(self.bytes));
        write!(f, "{counts}; {bytes} in {:.1} s", self.seconds)
    }
}

/// Writes a backup while the platform goes on.
///
/// # Errors
///
/// When a part of the platform cannot be read, or the file not be written. No file is left then.
/// Also when data of an app are missing or old. The file is written then, but as `FILE.incomplete` if `FILE` exists.
pub async fn backup(
    operator: &Operator,
    network: Network,
    options: &BackupOptions,
    format: Format,
) -> Result<()> {
    let path = &*options.file;
    let is_stdout = path == Path::new("-");
    ensure!(
        !(is_stdout && io::stdout().is_terminal()),
        "a terminal keeps no backup: name a file, or send the output to one"
    );
    // The finished file is renamed to `path`, which would replace a device or a link, such as `/dev/stdout`.
    ensure!(
        is_stdout
            || fs::symlink_metadata(path)
                .ok()
                .is_none_or(|it| it.is_file()),
        "{} is not a regular file: name one, or `-` for standard output",
        path.display()
    );
    let passphrase = passphrase(options.passphrase_file.as_deref(), true)?;
    let stop = program::shutdown()?;
    let written = async {
        if is_stdout {
            // From here on, no program that we start can write into the backup.
            let stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
            rustix::stdio::dup2_stdout(io::stderr())?;
            let (stdout, summary) = write(operator, network, stdout, passphrase).await?;
            if stdout.metadata()?.is_file() {
                stdout.sync_all().context("the output cannot be written")?;
            }
            note(&format!("Backed up: {summary}."));
            return summary.check();
        }
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
        let dir = dir.unwrap_or_else(|| Path::new("."));
        let cannot = || format!("{} cannot be written", path.display());
        let unfinished = NamedTempFile::new_in(dir).with_context(cannot)?;
        let (unfinished, summary) = write(operator, network, unfinished, passphrase).await?;
        unfinished.as_file().sync_all().with_context(cannot)?;
        let mut path = path.to_owned();
        // The file that is there may be the only complete backup.
        if !summary.problems.is_empty() && path.exists() {
            path.as_mut_os_string().push(".incomplete");
            note(&format!(
                "This backup is incomplete, so it replaces no complete one: it is {}.",
                path.display()
            ));
        }
        unfinished.persist(&path).with_context(cannot)?;
        File::open(dir)?.sync_all()?;
        format.print(&summary, |it| {
            format!("Backed up to {}: {it}.", path.display())
        })?;
        summary.check()
    };
    tokio::select! {
        written = written => written?,
        () = stop => bail!("the backup was stopped, and nothing is left of it"),
    }
    let store = flynn_controller::Store::new(Arc::clone(operator.backend()));
    if let Err(error) = store.note_backup().await {
        note(&format!(
            "The backup is complete, but alerts will not know of it: {error}."
        ));
    }
    Ok(())
}

async fn write<W: Write + AsRawFd + Send>(
    operator: &Operator,
    network: Network,
    to: W,
    passphrase: SecretString,
) -> Result<(W, Summary)> {
    let started = Instant::now();
    let state = operator.state().await?;
    // The store still lacks the apps' counts and crons then.
    crate::bootstrap::refuse_during_restore(operator).await?;
    let mut store = read_store(operator).await?;
    // The running platform cannot use these either, so the backup lacks nothing that works.
    let unusable = [
        damaged::<App>(&store, APPS),
        damaged::<Release>(&store, RELEASES),
        damaged::<Artifact>(&store, ARTIFACTS),
    ];
    for key in unusable.concat() {
        note(&format!("{key} is damaged, and is backed up as it is."));
    }
    let of_data = [
        damaged::<Vec<Volume>>(&store, VOLUMES),
        damaged::<Provider>(&store, PROVIDERS),
        damaged::<Resource>(&store, RESOURCES),
    ];
    let lacks = |key| format!("it may lack the data that the damaged record {key} names");
    let mut summary = Summary {
        problems: of_data.iter().flatten().map(lacks).collect(),
        ..Summary::default()
    };
    let apps: Vec<App> = values(&store, APPS);
    ensure!(
        !apps.is_empty(),
        "there is no platform here: `flynn-host bootstrap` makes one"
    );
    let releases: Vec<Release> = values(&store, RELEASES);
    let volumes = volumes_on_hosts(&mut store, &state)?;
    let head = Head {
        version: VERSION,
        made_at: Some(Time::now()),
        down: running::down(&state, Time::now().as_millis()),
        had_own_network: network != Network::Host,
    };
    let output = PathBuf::from(format!("/proc/self/fd/{}", to.as_raw_fd()));
    let mut file = Writer::begin(to, passphrase, &head).await?;
    file.path = output.is_file().then_some(output);
    file.json("store.json", &store).await?;
    let services = services(&state);
    file.json("services.json", &services).await?;
    for (sha256, uri) in images_of(&services) {
        // As for blobs: a failure may come with the last byte.
        let checked = async {
            let mut image = skopeo::open(uri, sha256).await?;
            tokio::io::copy(&mut image, &mut tokio::io::sink()).await?;
            anyhow::Ok(skopeo::open(uri, sha256).await?)
        };
        let image = match checked.await {
            Ok(image) => ReaderStream::new(image),
            Err(why) => {
                summary
                    .problems
                    .push(format!("it lacks the image {uri} ({why:#})"));
                continue;
            }
        };
        file.add(&format!("{IMAGES}{sha256}"), image)
            .await
            .with_context(|| format!("image {uri}"))?;
        summary.images += 1;
    }
    let blobs = blobs::of_cell(operator).await?;
    let deployed = deployed_blobs(&store);
    let mut current = current_blobs(&store, &apps, &releases);
    for (name, app) in current.clone() {
        let image = name.as_str().strip_prefix(IMAGE_PARTS);
        let image = image.and_then(|digest| blob::Digest::parse(digest).ok());
        match flynn_receive::parts_of(&blobs, image).await {
            Ok(parts) => current.extend(parts.iter().filter_map(|it| Some((part(it)?, app)))),
            Err(why) => summary.problems.push(format!(
                "it may lack layers of the current release of {app} ({:#})",
                anyhow::Error::new(why)
            )),
        }
    }
    // The store and the volumes are worth a backup also while a bucket is gone.
    let listing = blobs::Names::of_cell(operator).await;
    if let Err(why) = &listing {
        summary.problems.push(format!(
            "it lacks the slugs and images of all apps ({why:#}): back up again when the blobs can be listed"
        ));
    }
    let has_blobs = listing.is_ok();
    let blobs::Names {
        listed: mut names,
        damaged,
    } = listing.unwrap_or_default();
    for name in damaged.difference(&names) {
        if !is_left_out(name) || name.as_str().starts_with(Archive::DIR) {
            summary.problems.push(format!(
                "it lacks the damaged blob {name}: put its file back into `blobs/blobs` of a server's data directory, or delete it there (the file's name has % for each /)"
            ));
        }
    }
    names.retain(|name| !is_left_out(name));
    if has_blobs {
        names.extend(deployed.iter().chain(current.keys()).cloned());
    }
    // Backwards: after the tag `v1`, a tag `v1.000001` would be read as its second part.
    for name in names.iter().rev() {
        if add_blob(&mut file, &blobs, name, &mut summary.problems).await? {
            if deployed.contains(name) {
                summary.count(name);
            }
        } else if let Some(app) = current.get(name) {
            let lacks = format!(
                "it lacks {name}, needed by the current release of {app}: deploy that app again"
            );
            summary.problems.push(lacks);
        } else if deployed.contains(name) {
            note(&format!(
                "The backup lacks {name}, the slug or image of an earlier release: no app can roll back to that release."
            ));
        }
    }
    let databases = databases::all(&store);
    let failed = "the databases of apps cannot be backed up";
    let added = databases::add(
        &mut file,
        &databases,
        operator,
        &blobs,
        &apps,
        &releases,
        &mut summary.problems,
    );
    added.await.context(failed)?;
    for volume in &volumes {
        let mut lacks = |why: &str| {
            let app = apps.iter().find(|app| app.id == volume.app);
            let app = app.map_or(&volume.app, |app| &app.name);
            let path = &volume.path;
            summary
                .problems
                .push(format!("it lacks volume {path} of {app}, {why}"));
        };
        let id = &volume.host_id;
        if host_of(&state, id).is_none() {
            lacks(&format!(
                "whose host {id} is down or removed: start that host, or remove the volume"
            ));
            continue;
        }
        let failed = || format!("volume {} on {id}", volume.path);
        let content = async {
            // A worker writes its own record, and may leave its URL out.
            let host = client(operator, &state, id)?;
            anyhow::Ok(match host.has_volume(&volume.app, &volume.id).await? {
                true => Some(host.read_volume(&volume.app, &volume.id).await?),
                false => None,
            })
        };
        let is_worker = host_of(&state, id).is_some_and(|it| it.host.is_worker);
        let content = match content.await {
            Ok(Some(content)) if is_worker => workers::bounded(content, volume.size_bytes),
            Ok(Some(content)) => content,
            // To remove a volume is how a person accepts its loss.
            _ if volume.decommissioned_at.is_some() => {
                note_removed(volume, "is missing or cannot be read");
                continue;
            }
            Ok(None) => {
                lacks(&format!(
                    "which is missing on {id}: see \"A volume is gone\" in docs/recovery.md"
                ));
                continue;
            }
            Err(why) => {
                lacks(&format!("which cannot be read ({why})"));
                continue;
            }
        };
        // The file can take nothing back, so it gets what has come.
        let mut failure = None;
        let content = content.map(|chunk| {
            io::Result::Ok(chunk.map_err(|why| failure = Some(why)).unwrap_or_default())
        });
        file.add(&path_of(volume), content)
            .await
            .with_context(failed)?;
        match failure {
            Some(why) => {
                if volume.decommissioned_at.is_some() {
                    note_removed(volume, "cannot be read to its end");
                } else {
                    lacks(&format!("or a part of it ({why})"));
                }
                file.json(&format!("{BROKEN}{}", path_of(volume)), &())
                    .await?;
            }
            None => summary.volumes += 1,
        }
    }
    if !summary.problems.is_empty() {
        file.json(PROBLEMS, &summary.problems).await?;
    }
    let summary = Summary {
        apps: apps.len(),
        releases: releases.len(),
        databases: databases.len(),
        bytes: file.bytes,
        seconds: started.elapsed().as_secs_f64(),
        ..summary
    };
    Ok((file.finish()?, summary))
}

/// Copies a blob into the file. `false` if it is gone, or if it is damaged, which is added to `problems`.
async fn add_blob<W: Write + Send>(
    file: &mut Writer<W>,
    blobs: &HttpBlobStore,
    name: &BlobName,
    problems: &mut Vec<String>,
) -> Result<bool> {
    // Damage may show only with the last byte, and the file can take nothing back. Reading twice needs no room for a copy.
    let checked = async {
        let mut body = blobs.get(name).await?.body;
        while body.try_next().await?.is_some() {}
        blobs.get(name).await
    };
    match checked.await {
        Ok(blob) => {
            let added = file.add(&format!("{BLOBS}{name}"), blob.body).await;
            added.with_context(|| format!("blob {name}"))?;
            Ok(true)
        }
        Err(blob::Error::NotFound { .. }) => Ok(false),
        // A server that finds the damage itself answers with an error, or breaks off.
        Err(error @ (blob::Error::Corrupt { .. } | blob::Error::Upstream { .. })) => {
            let why = anyhow::Error::new(error);
            problems.push(format!("it lacks a blob ({why:#})"));
            Ok(false)
        }
        Err(error) => Err(error.into()),
    }
}

/// The transactions that recreate a store's keys, in the order of their creation: the API sorts its lists by that order.
type Store = Vec<Vec<Op>>;

/// The store's keys that belong into a backup, all as of one moment.
async fn read_store(operator: &Operator) -> Result<Store> {
    let mut events = operator.backend().watch(&Prefix::root());
    let Some(WatchEvent::Reset { entries, .. }) = events.next().await.transpose()? else {
        bail!("the store did not say what it holds");
    };
    let mut made: BTreeMap<Revision, Vec<Op>> = BTreeMap::new();
    for entry in entries.into_iter().filter(|entry| entry.lease.is_none()) {
        match class(&entry.key) {
            Some(Class::Kept | Class::Starts) => {
                let ops = made.entry(entry.created).or_default();
                ops.push(Op::put(entry.key, entry.value));
            }
            Some(Class::Left) => {}
            None => note(&format!(
                "Left out: {}, which this version does not know.",
                entry.key
            )),
        }
    }
    Ok(made.into_values().collect())
}

/// The values below a prefix, without the damaged ones.
fn values<T: DeserializeOwned>(store: &Store, prefix: &str) -> Vec<T> {
    let values = below(store, prefix).map(|(_, json)| serde_json::from_slice(json));
    values.filter_map(Result::ok).collect()
}

/// The keys below a prefix whose values are no `T`.
fn damaged<T: DeserializeOwned>(store: &Store, prefix: &str) -> Vec<Key> {
    let all = below(store, prefix);
    let damaged = all.filter(|(_, json)| serde_json::from_slice::<T>(json).is_err());
    damaged.map(|(key, _)| key.clone()).collect()
}

fn below<'s>(store: &'s Store, prefix: &str) -> impl Iterator<Item = (&'s Key, &'s [u8])> {
    store.iter().flatten().filter_map(move |op| match op {
        Op::Put { key, value, .. } if key.as_str().starts_with(prefix) => Some((key, &**value)),
        _ => None,
    })
}

/// Changes each app's volumes in `store`; the function is told the app's name. Damaged records stay as they are.
fn change_volumes(
    store: &mut Store,
    mut change: impl FnMut(&str, &mut Vec<Volume>) -> Result<()>,
) -> Result<()> {
    for op in store.iter_mut().flatten() {
        if let Op::Put { key, value, .. } = op
            && let Some(app) = key.as_str().strip_prefix(VOLUMES)
            && let Ok(mut volumes) = serde_json::from_slice::<Vec<Volume>>(value)
        {
            change(app, &mut volumes)?;
            *value = serde_json::to_vec(&volumes)?.into();
        }
    }
    Ok(())
}

/// The volumes to back up. Those that were removed and are on lost hosts are forgotten in `store`.
fn volumes_on_hosts(store: &mut Store, state: &ClusterState) -> Result<Vec<Volume>> {
    let now = Time::now();
    let mut all = Vec::new();
    change_volumes(store, |_, volumes| {
        volumes.retain(|volume| volume.is_kept(now));
        volumes.retain(|volume| {
            let is_removed = volume.decommissioned_at.is_some();
            let is_lost = is_removed && host_of(state, &volume.host_id).is_none();
            if is_lost {
                note_removed(volume, "is on a host that is down or removed");
            }
            !is_lost
        });
        all.extend_from_slice(volumes);
        Ok(())
    })?;
    Ok(all)
}

/// Says that the backup lacks a removed volume. The volumes of a deleted app count as removed, too.
fn note_removed(volume: &Volume, why: &str) {
    let Volume {
        path, app, host_id, ..
    } = volume;
    note(&format!(
        "The backup lacks volume {path} of the app with id {app}, which {why}. The volume was removed or its app deleted: if you still need it, look at {host_id}, and back up again."
    ));
}

/// The slugs that releases run, and the manifests of their images.
fn deployed_blobs(store: &Store) -> BTreeSet<BlobName> {
    let releases: Vec<Release> = values(store, RELEASES);
    let needed = releases.iter().flat_map(|release| &release.artifacts);
    let needed: BTreeSet<&String> = needed.collect();
    let artifacts: Vec<Artifact> = values(store, ARTIFACTS);
    let artifacts = artifacts.iter().filter(|it| needed.contains(&it.id));
    artifacts.filter_map(blob_of).collect()
}

/// The slugs and images of current releases, each with the name of its app.
fn current_blobs<'a>(
    store: &Store,
    apps: &'a [App],
    releases: &[Release],
) -> BTreeMap<BlobName, &'a str> {
    let artifacts: Vec<Artifact> = values(store, ARTIFACTS);
    let mut blobs = BTreeMap::new();
    for app in apps {
        let current = releases
            .iter()
            .find(|it| app.release.as_ref() == Some(&it.id));
        let is_used =
            |it: &&Artifact| current.is_some_and(|release| release.artifacts.contains(&it.id));
        for name in artifacts.iter().filter(is_used).filter_map(blob_of) {
            blobs.insert(name, &*app.name);
        }
    }
    blobs
}

fn blob_of(artifact: &Artifact) -> Option<BlobName> {
    match artifact.image_digest() {
        Some(digest) => part(digest),
        None => BlobName::parse(artifact.uri.strip_prefix("blob:")?).ok(),
    }
}

/// The blob of an image's manifest, configuration or layer.
fn part(digest: impl fmt::Display) -> Option<BlobName> {
    BlobName::parse(format!("{IMAGE_PARTS}{digest}")).ok()
}

fn is_left_out(name: &BlobName) -> bool {
    let kind = name.as_str().split_inclusive('/').next();
    is_build_cache(name) || kind.is_some_and(|kind| LEFT_OUT.contains(&kind))
}

/// The services of `flynn-host run`. The groups of apps are left out: the controller makes them from formations.
fn services(state: &ClusterState) -> Vec<Arc<Group>> {
    let is_service = |group: &&Arc<Group>| {
        group.owner == OWNER && matches!(group.kind, GroupKind::Service { .. })
    };
    state.groups().filter(is_service).cloned().collect()
}

/// The images of services, by their digests.
fn images_of(services: &[Arc<Group>]) -> BTreeMap<&str, &str> {
    let artifacts = services.iter().flat_map(|group| &group.spec.artifacts);
    let images = artifacts.filter(|artifact| skopeo::is_image(&artifact.uri));
    let images = images.filter_map(|image| Some((image.sha256.as_deref()?, &*image.uri)));
    images.collect()
}

fn host_of<'s>(state: &'s ClusterState, id: &str) -> Option<&'s HostState> {
    let host = state.host(&HostId::parse(id).ok()?)?;
    host.lost_since_ms.is_none().then_some(host)
}

fn client(operator: &Operator, state: &ClusterState, host: &str) -> Result<Client> {
    let host = host_of(state, host).with_context(|| format!("host {host} is down"))?;
    Ok(Client::of(&host.host, operator.credentials().clone())?)
}

/// Where a volume is in a backup.
fn path_of(volume: &Volume) -> String {
    format!("volumes/{}/{}.tar", volume.app, volume.id)
}

/// The passphrase in a file, or from the terminal; asked for twice if it `is_new`.
fn passphrase(file: Option<&Path>, is_new: bool) -> Result<SecretString> {
    let ask = |prompt: &str| {
        let answer = rpassword::prompt_password(prompt);
        answer.context("no terminal is here to ask for the passphrase: name a file with it, as in --passphrase-file FILE")
    };
    let passphrase = match file {
        Some(path) => {
            let text = fs::read_to_string(path);
            let text = text.with_context(|| format!("{} cannot be read", path.display()))?;
            text.trim_end_matches(['\r', '\n']).to_owned()
        }
        None => {
            let passphrase = ask("Passphrase of the backup: ")?;
            ensure!(
                !is_new || ask("Once more: ")? == passphrase,
                "the two are not the same"
            );
            passphrase
        }
    };
    ensure!(!passphrase.is_empty(), "the passphrase is empty");
    Ok(passphrase.into())
}

/// There while a restore goes on, or when it was interrupted.
pub(crate) const RESTORING: &str = "controller/restoring";
const APPS: &str = "controller/state/apps/";
const RELEASES: &str = "controller/state/releases/";
const ARTIFACTS: &str = "controller/state/artifacts/";
const VOLUMES: &str = "controller/state/volumes/";
const PROVIDERS: &str = "controller/providers/";
const RESOURCES: &str = "controller/resources/";
const IMAGES: &str = "images/";
const BLOBS: &str = "blobs/";
/// Where the registry keeps manifests, configurations and layers among the blobs.
const IMAGE_PARTS: &str = "images/";
const BROKEN: &str = "broken/";
const PROBLEMS: &str = "problems.json";
/// The blobs that are not copied, besides build caches: the sources of builds, and a bucket's mark. Of databases, `databases` chooses the newest.
const LEFT_OUT: [&str; 3] = ["sources/", blobs::MARK, Archive::DIR];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn build_caches_are_left_out_and_tags_are_not() {
        let is_copied = |name: &str| !is_left_out(&BlobName::parse(name).unwrap());
        let step = blob::Digest::of(b"step");
        assert!(!is_copied(&format!("tags/app/{step}")));
        assert!(!is_copied("caches/app.tgz"));
        assert!(is_copied("tags/app/latest"));
    }
}
