//! From a backup to a platform on other hosts.
//!
//! First the platform's own apps start, and every blob goes into their blob store. Users' apps start when the whole file was read
//! and found sound.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    net::IpAddr,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use flynn_appliance::Archive;
use flynn_controller::{
    bootstrap::{Bootstrap, Step},
    cli::config::Config,
    model::{App, Time, Volume},
    reconcile::reconcile,
};
use flynn_discovery::{
    backend::{Condition, Key, Limits, Op, Prefix, list_all},
    cli::output::{Format, note},
};
use flynn_host::{
    blob::{self, BlobName, BlobStore as _, DeleteOptions, HttpBlobStore, PutOptions},
    operator::Operator,
};
use flynn_sched::{Cluster as _, ClusterState, Group, GroupId, Transaction, transaction::Change};
use futures::{StreamExt as _, TryStreamExt as _, future::try_join_all};
use serde::de::IgnoredAny;
use serde_json::Value;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};

use super::{
    APPS, BLOBS, BROKEN, IMAGES, PROBLEMS, RELEASES, RESOURCES, RESTORING, Store, Summary, client,
    databases, deployed_blobs,
    file::{Item, Reader, content_of},
    keys::{Class, class},
    passphrase, path_of, running, values,
    volume_hosts::place_volumes,
};
use crate::{
    blobs,
    bootstrap::{configure_restored, three_hosts_vote},
    settings::{Network, Settings},
};

/// What to restore.
#[derive(Debug, clap::Args)]
pub struct RestoreOptions {
    /// The backup; `-` for standard input.
    file: PathBuf,
    /// The file with the passphrase; it is asked for at the terminal if this is left out.
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
    /// How many servers must be there before anything begins. Volumes are spread over the hosts that are there then.
    #[arg(short = 'n', long, default_value_t = 1)]
    min_hosts: usize,
    /// How long the hosts, and then the jobs, may take to come up, in seconds.
    #[arg(short, long, default_value_t = 120)]
    timeout: u64,
    /// Leave the volume with this id empty, if it cannot be restored; may be repeated.
    #[arg(long, value_name = "ID")]
    without_volume: Vec<String>,
}

/// Makes the platform in a backup anew, on hosts that have none. `settings` are those of this host.
///
/// # Errors
///
/// When there is a platform already, when the file is not sound, or when the platform does not come up. The error says how far it
/// got; a restore can be repeated.
pub async fn restore(
    operator: &Operator,
    settings: &Settings,
    options: &RestoreOptions,
    format: Format,
) -> Result<()> {
    let started = Instant::now();
    // The new admin key goes there at the end, when the restore cannot be repeated any more.
    Config::path()?;
    let path = &options.file;
    let file: Box<dyn io::Read + Send> = if path.as_os_str() == "-" {
        Box::new(io::stdin())
    } else {
        let file = File::open(path);
        Box::new(file.with_context(|| format!("{} cannot be read", path.display()))?)
    };
    let passphrase = passphrase(options.passphrase_file.as_deref(), false)?;
    let (file, head) = Reader::open(file, passphrase).await?;
    if let Some(made_at) = head.made_at {
        let made_at = Time::from_millis(made_at.as_millis() / 1000 * 1000);
        note(&format!("The backup was made at {made_at}."));
    }
    if head.had_own_network && settings.network == Network::Host {
        note(
            "The old cell had `--network own`, and this one does not: apps are not kept apart here, and images with a fixed port may not start. To change that, set these servers up anew with that option.",
        );
    }
    let mut platform = Bootstrap::start(
        crate::bootstrap::platform(operator),
        BTreeMap::new(),
        BTreeMap::new(),
        options.min_hosts,
        Duration::from_secs(options.timeout),
    );
    let own = settings.addr;
    let restored = restore_all(operator, own, &mut platform, file, &head.down, options).await;
    platform.finish().await;
    let mut summary = restored?;
    summary.seconds = started.elapsed().as_secs_f64();
    format.print(&summary, |it| match &*it.lacking_volumes {
        [] => format!("Restored and running: {it}."),
        ids => format!(
            "Restored: {it}. Jobs still wait for the volumes that the backup lacks: {}.",
            ids.join(", ")
        ),
    })
}

async fn restore_all(
    operator: &Operator,
    own: IpAddr,
    platform: &mut Bootstrap,
    mut file: Reader,
    down: &BTreeSet<GroupId>,
    options: &RestoreOptions,
) -> Result<Summary> {
    let limit = Duration::from_secs(options.timeout);
    let [hosts, jobs] = &Step::parse_all(STEPS)?[..] else {
        bail!("there are two steps");
    };
    let mut store: Store = file.json("store.json").await?;
    let services: Vec<Arc<Group>> = file.json("services.json").await?;
    platform.step(hosts).await?;
    if options.min_hosts >= 3 {
        three_hosts_vote(operator, limit).await?;
    }
    let volumes = place_volumes(&mut store, &*operator.state().await?)?;
    for id in &options.without_volume {
        ensure!(
            volumes.values().any(|volume| volume.id == *id),
            "the backup has no volume {id}: correct --without-volume, and repeat the restore"
        );
    }
    let is_repeated = begin(operator).await?;
    let apps: Vec<App> = values(&store, APPS);
    let databases = databases::all(&store);
    let mut summary = Summary {
        apps: apps.len(),
        releases: values::<IgnoredAny>(&store, RELEASES).len(),
        databases: databases.len(),
        ..Summary::default()
    };
    let deployed = deployed_blobs(&store);
    let (first, last) = in_turn(store, &apps);
    if is_repeated {
        remove_others(operator, &first).await?;
    }
    commit(operator, first).await?;
    note("The store is restored; the platform's own apps start.");
    settle(operator, limit).await?;
    platform.step(jobs).await?;

    let contents = restore_contents(
        operator,
        &mut file,
        (&volumes, &apps),
        &options.without_volume,
        &deployed,
        &mut summary,
    );
    contents.await.with_context(|| {
        let Summary { slugs, volumes, .. } = summary;
        format!(
            "only the platform's own apps run, and no others until a restore is complete: repeat it (slugs restored: {slugs}, volumes: {volumes})"
        )
    })?;
    let (backend, restoring) = (operator.backend(), Key::parse(RESTORING)?);
    // From here on, databases make backups of their own, which no later restore may delete.
    backend.put(&restoring, "".into(), Condition::Any).await?;
    commit(operator, last).await?;
    let services = Transaction {
        changes: services.into_iter().map(Change::PutGroup).collect(),
        ..Transaction::default()
    };
    for refused in operator.cluster().commit(services).await?.refused {
        note(&format!(
            "A service of `flynn-host run` is not restored: {}.",
            refused.why
        ));
    }
    backend.delete(&restoring, Condition::Any).await?;
    note("All is restored; the apps start.");
    note(
        "Keys, tokens, users and roles that were removed after the backup work again: remove them again.",
    );
    // Before the waits: if an app does not start, the operator needs `flynn` to see why.
    if let Err(error) = configure_restored(operator, own, limit).await {
        note(&format!("`flynn` may not work on this host: {error:#}."));
    }
    let not_up = "all is restored, but not everything runs";
    settle(operator, limit).await.context(not_up)?;
    for why in running::without_hosts(&*operator.state().await?) {
        note(&why);
    }
    platform.step(jobs).await.context(not_up)?;
    all_run(operator, down, &summary.lacking_volumes, limit)
        .await
        .context(not_up)?;
    let answering = databases::all_answer(&databases, backend, limit);
    answering.await.context(not_up)?;
    Ok(summary)
}

/// Marks the store as one that is being restored. `true`: it was already.
async fn begin(operator: &Operator) -> Result<bool> {
    let backend = operator.backend();
    let restoring = Key::parse(RESTORING)?;
    if backend.get(&restoring).await?.is_some() {
        note("An earlier restore was interrupted: this one begins anew.");
        return Ok(true);
    }
    let present = list_all(&**backend, &Prefix::parse(APPS)?).await?;
    ensure!(
        present.is_empty(),
        "this cluster has a platform already: restore the backup on hosts without one, or see \"Use a machine again\" in docs/recovery.md"
    );
    let absent = Condition::Absent;
    backend.put(&restoring, "".into(), absent).await?;
    Ok(false)
}

/// Splits the store into the keys that are written first, and those that start users' apps.
fn in_turn(store: Store, apps: &[App]) -> (Store, Store) {
    // Databases start last: their servers restore from the blobs.
    let is_of_platform = |op: &Op| {
        let app = op.key().as_str().split('/').nth(3);
        apps.iter()
            .any(|it| it.is_system() && it.is_critical() && Some(&*it.id) == app)
    };
    let starts = |op: &Op| class(op.key()) == Some(Class::Starts) && !is_of_platform(op);
    let parts = store.into_iter();
    let (mut first, mut last): (Store, Store) = parts
        .map(|ops| ops.into_iter().partition(|op| !starts(op)))
        .unzip();
    first.iter_mut().flatten().for_each(skip_rotations);
    // Crons start jobs too, so an app with crons is written twice.
    for op in first.iter_mut().flatten() {
        if let Op::Put { key, value, .. } = op
            && key.as_str().starts_with(APPS)
            && let Ok(Value::Object(mut app)) = serde_json::from_slice::<Value>(value)
            && app.remove("crons").is_some()
        {
            // Before its deployment or deletion goes on, which changes the record.
            last.insert(0, vec![Op::put(key.clone(), value.clone())]);
            *value = Value::Object(app).to_string().into();
        }
    }
    (workflows_last(first), workflows_last(last))
}

/// Moves deployments to the end, and deletions behind them. The controller goes on with each as soon as it is written, and must
/// find the keys that it changes.
fn workflows_last(mut store: Store) -> Store {
    for kinds in [&["deploying", "deployments"][..], &["deletions"]] {
        let is_late = |op: &mut Op| {
            op.key()
                .as_str()
                .split('/')
                .nth(2)
                .is_some_and(|it| kinds.contains(&it))
        };
        let late = store
            .iter_mut()
            .map(|ops| ops.extract_if(.., is_late).collect());
        let late: Store = late.collect();
        store.extend(late);
    }
    store.retain(|ops| !ops.is_empty());
    store
}

/// Raises a database's number of rotations to the minutes since 1970. Passwords are derived from that number, so the next rotation
/// would otherwise repeat one from after the backup, which may have leaked.
fn skip_rotations(op: &mut Op) {
    if let Op::Put { key, value, .. } = op
        && key.as_str().starts_with(RESOURCES)
        && let Ok(Value::Object(mut resource)) = serde_json::from_slice(value)
    {
        let [done, begun] = ["rotations", "begun_rotation"].map(|it| resource.get(it)?.as_u64());
        let number = done.unwrap_or(0).max(Time::now().as_millis() / 60_000);
        if begun > done {
            resource.insert("begun_rotation".to_owned(), (number + 1).into());
        }
        resource.insert("rotations".to_owned(), number.into());
        *value = Value::Object(resource).to_string().into();
    }
}

/// The backups of databases that interrupted restores wrote. Servers would begin from them, if they are newer than the file's.
///
/// Backups that were there before may be the only ones of the lost cell. So a restore that finds none notes in [`RESTORING`] where
/// it looked, and without that note the answer is empty.
async fn backups_of_earlier_restores(operator: &Operator) -> Result<BTreeSet<BlobName>> {
    let (backend, restoring) = (operator.backend(), Key::parse(RESTORING)?);
    let has_bucket = backend.get(&Key::parse(blobs::BUCKET)?).await?.is_some();
    let servers = blobs::replicas(operator).await?.into_iter();
    let servers: BTreeSet<_> = servers.map(|server| server.id).collect();
    let place = format!("servers: {servers:?}, bucket: {has_bucket}");
    let present = blobs::names_below(operator, Archive::DIR).await?;
    let noted = backend.get(&restoring).await?;
    if noted.is_some_and(|entry| entry.value == place) {
        return Ok(present);
    }
    if present.is_empty() {
        backend
            .put(&restoring, place.into(), Condition::Any)
            .await?;
    } else {
        note(
            "These hosts have backups of databases already. Each database begins from its newest one, which may not be the file's.",
        );
    }
    Ok(BTreeSet::new())
}

/// Deletes the keys of an interrupted restore that are not in `wanted`.
async fn remove_others(operator: &Operator, wanted: &Store) -> Result<()> {
    let wanted: BTreeSet<&Key> = wanted.iter().flatten().map(Op::key).collect();
    let present = list_all(&**operator.backend(), &Prefix::root()).await?;
    let is_other = |key: &Key| {
        // Hosts have services, too.
        let is_in_backup = matches!(class(key), Some(Class::Kept | Class::Starts));
        is_in_backup && !key.as_str().starts_with("services/") && !wanted.contains(key)
    };
    let others = present.into_iter().map(|entry| entry.key).filter(is_other);
    commit(operator, others.map(|key| vec![Op::delete(key)]).collect()).await
}

async fn commit(operator: &Operator, transactions: Store) -> Result<()> {
    let backend = operator.backend();
    for ops in transactions {
        for ops in split(ops, &Limits::LEAST) {
            backend.commit(Vec::new(), ops).await?;
        }
    }
    Ok(())
}

/// Splits a transaction into parts that fit. Keys that were made together may have grown since, or come from a store with higher limits.
fn split(ops: Vec<Op>, limits: &Limits) -> Store {
    let (mut parts, mut bytes) = (Store::new(), 0);
    for op in ops {
        let size = match &op {
            Op::Put { key, value, .. } => key.as_str().len() + value.len(),
            other => other.key().as_str().len(),
        };
        bytes += size;
        match parts.last_mut() {
            Some(part) if part.len() < limits.ops && bytes <= limits.commit_bytes => part.push(op),
            _ => {
                parts.push(vec![op]);
                bytes = size;
            }
        }
    }
    parts
}

/// Waits until the cell has heard of all formations, and has no job of others.
async fn settle(operator: &Operator, limit: Duration) -> Result<()> {
    let store = flynn_controller::Store::new(Arc::clone(operator.backend()));
    let settled = async {
        loop {
            let catalog = store.watch().next().await;
            let catalog = catalog.context("the store has closed")??;
            let state = operator.state().await?;
            let is_wanted = |group| state.group(group).is_some();
            if reconcile(&catalog, state.groups()).is_empty()
                && state.jobs().all(|job| is_wanted(&job.group))
            {
                return Ok(());
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    let settled = timeout(limit, settled).await;
    settled.unwrap_or_else(|_| bail!("the cell does not follow the store after {limit:?}"))
}

/// Waits until the jobs of all apps and services are up, but for those that were `down`. The step `wait-jobs` looks only at the
/// platform's own.
async fn all_run(
    operator: &Operator,
    down: &BTreeSet<GroupId>,
    lacking_volumes: &[String],
    limit: Duration,
) -> Result<()> {
    let deadline = Instant::now() + limit;
    let state = operator.state().await?;
    for group in down.iter().filter_map(|id| state.group(id)) {
        let name = running::name(group);
        note(&format!(
            "{name} was down at the backup or had just restarted, so this command does not wait for its jobs."
        ));
    }
    loop {
        let state = operator.state().await?;
        let mut spared = down.clone();
        for group in state.groups() {
            let mut volumes = group.spec.volumes.iter();
            if volumes.any(|volume| lacking_volumes.contains(&volume.name)) {
                spared.insert(group.id.clone());
            }
        }
        match running::check(&state, &spared) {
            Err(_) if Instant::now() < deadline => sleep(Duration::from_millis(50)).await,
            checked => return checked.with_context(|| format!("after {limit:?}")),
        }
    }
}

/// Sends blobs to the blob store, and contents of volumes to their hosts. Of blobs, the `deployed` ones are counted.
/// The volumes whose ids are in `without` stay empty.
async fn restore_contents(
    operator: &Operator,
    file: &mut Reader,
    (volumes, apps): (&BTreeMap<String, Volume>, &[App]),
    without: &[String],
    deployed: &BTreeSet<BlobName>,
    summary: &mut Summary,
) -> Result<()> {
    let describe = |volume: &Volume| {
        let app = apps.iter().find(|app| app.id == volume.app);
        let app = app.map_or(&volume.app, |app| &app.name);
        format!("volume {} of {app} ({})", volume.path, volume.id)
    };
    let blobs = blobs::of_cell(operator).await?;
    let state = operator.state().await?;
    let total = Arc::new(AtomicU64::new(0));
    let mut absent = volumes.clone();
    let mut stale = backups_of_earlier_restores(operator).await?;
    while let Some(mut item) = file.next().await? {
        if item.name == PROBLEMS {
            for problem in item.json::<Vec<String>>().await? {
                note(&format!(
                    "This backup was incomplete when it was made: {problem}."
                ));
            }
            continue;
        }
        if let Some(volume) = item
            .name
            .strip_prefix(BROKEN)
            .and_then(|it| volumes.get(it))
        {
            // tar has accepted the archive, as it does with one that breaks off between two files.
            if !without.contains(&volume.id) {
                let host = client(operator, &state, &volume.host_id)?;
                let removed = host.remove_volume(&volume.app, &volume.id).await;
                removed.with_context(|| describe(volume))?;
                summary.volumes = summary.volumes.saturating_sub(1);
                absent.insert(path_of(volume), volume.clone());
            }
            continue;
        }
        absent.remove(&item.name);
        if let Some(Ok(name)) = item.name.strip_prefix(BLOBS).map(BlobName::parse) {
            stale.remove(&name);
        }
        let total = Arc::clone(&total);
        let counted = item.content.inspect_ok(move |bytes| {
            total.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        });
        item.content = counted.boxed();
        let volume = volumes.get(&item.name);
        let (name, restored) = match volume {
            Some(volume) => {
                let name = describe(volume);
                let restored = if without.contains(&volume.id) {
                    note(&format!("Left empty: {name}."));
                    drop(item);
                    leave_empty(operator, &state, volume).await
                } else {
                    restore_volume(operator, &state, volume, item, summary).await
                };
                (name, restored)
            }
            None => {
                let name = item.name.clone();
                let restored = match name.strip_prefix(IMAGES) {
                    Some(sha256) => restore_image(operator, &state, sha256, item, summary).await,
                    None => restore_blob(&blobs, item, deployed, summary).await,
                };
                (name, restored)
            }
        };
        if let Err(error) = restored {
            if let Some(volume) = volume
                && let Some(next) = file.next().await?
                && next.name == format!("{BROKEN}{}", path_of(volume))
            {
                absent.insert(path_of(volume), volume.clone());
                continue;
            }
            // A damaged file is the cause, so report that instead.
            let error = file.fault().await.unwrap_or(error);
            return Err(error.context(name));
        }
    }
    for volume in absent.values().filter(|it| it.decommissioned_at.is_none()) {
        let name = describe(volume);
        if without.contains(&volume.id) {
            note(&format!("Left empty: {name}."));
            leave_empty(operator, &state, volume).await?;
        } else {
            note(&format!(
                "The backup lacks {name}, so its jobs wait: fill it from an older backup, as docs/recovery.md says."
            ));
            summary.lacking_volumes.push(volume.id.clone());
        }
    }
    summary.bytes = total.load(Ordering::Relaxed);
    for name in &stale {
        blobs.delete(name, DeleteOptions::default()).await?;
    }
    // A database whose server did not see the backups would begin empty.
    blobs::copy_to_all(operator, None).await
}

/// Gives an image to every host: nobody knows where its jobs will run.
async fn restore_image(
    operator: &Operator,
    state: &ClusterState,
    sha256: &str,
    mut item: Item,
    summary: &mut Summary,
) -> Result<()> {
    let (mut senders, mut kept) = (Vec::new(), Vec::new());
    for host in state.hosts().filter(|host| host.lost_since_ms.is_none()) {
        let host = client(operator, state, host.id().as_str())?;
        let (sender, archive) = mpsc::channel(1);
        senders.push(sender);
        kept.push(async move { host.keep_image(sha256, content_of(archive)).await });
    }
    let sent = async move {
        while let Some(bytes) = item.content.next().await {
            for sender in &senders {
                let bytes = match &bytes {
                    Ok(bytes) => Ok(bytes.clone()),
                    Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
                };
                // A host that takes no more says why.
                let _ = sender.send(bytes).await;
            }
        }
    };
    let ((), kept) = tokio::join!(sent, try_join_all(kept));
    kept?;
    summary.images += 1;
    Ok(())
}

async fn restore_blob(
    blobs: &HttpBlobStore,
    item: Item,
    deployed: &BTreeSet<BlobName>,
    summary: &mut Summary,
) -> Result<()> {
    let name = item.name.strip_prefix(BLOBS);
    let name = name.context("this version does not know this kind of item")?;
    let failed = |error: io::Error| blob::Error::Upstream {
        what: "the backup cannot be read".to_owned(),
        source: Some(error.into()),
    };
    let content = item.content.map_err(failed).boxed();
    let name = BlobName::parse(name)?;
    blobs.put(&name, content, PutOptions::new()).await?;
    if deployed.contains(&name) {
        summary.count(&name);
    }
    Ok(())
}

async fn restore_volume(
    operator: &Operator,
    state: &ClusterState,
    volume: &Volume,
    item: Item,
    summary: &mut Summary,
) -> Result<()> {
    let host = client(operator, state, &volume.host_id)?;
    let id = &volume.id;
    let written = host.write_volume(&volume.app, id, item.content).await;
    written.with_context(|| {
        format!("it cannot be written (`--without-volume {id}` restores all else)")
    })?;
    summary.volumes += 1;
    Ok(())
}

async fn leave_empty(operator: &Operator, state: &ClusterState, volume: &Volume) -> Result<()> {
    let host = client(operator, state, &volume.host_id)?;
    Ok(host.make_volume(&volume.app, &volume.id).await?)
}

const STEPS: &str =
    r#"[{ "action": "wait-hosts", "id": "hosts" }, { "action": "wait-jobs", "id": "jobs" }]"#;

#[cfg(test)]
mod tests;
