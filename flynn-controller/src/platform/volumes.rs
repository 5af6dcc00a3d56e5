//! Volumes: directories of an app, each on one host, that outlive jobs, releases and, for a while, the app.
//!
//! A directory is made only when its volume is added or moved. A host that has lost one lets the jobs wait.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use flynn_sched::{
    ClusterState, Group, HostId, Job,
    placement::{HostState, LeastLoaded, Need, Score as _, obstacle},
};
use futures::future::join_all;
use tokio::time::timeout;

use super::{PURGE_MARGIN, Platform};
use crate::{
    Error, Result,
    deploy::{DEFAULT_STRATEGY, ONE_DOWN_ONE_UP},
    model::{
        App, Formation, Place, ProcessType, Release, Role, Time, Volume, VolumeRequest, check_type,
        check_volume_path, new_id,
    },
    reconcile::{META_RELEASE, group, mounted},
    store::VolumeChange,
};

/// How many volumes an app may have, with those that can still be restored.
pub const MAX_VOLUMES: usize = 100;

impl Platform {
    /// The volumes of an app, in the order in which they were made, with those that can be restored.
    pub async fn volumes(&self, app: &str) -> Result<Vec<Volume>> {
        let app = self.app(app).await?;
        let mut own = self.store.volumes_of(app.first_name()).await?;
        // An earlier release kept here the volumes of a deleted app of the same name, which may have been another team's.
        own.retain(|it| it.app == app.id || self.has(Role::Operator, &Place::CLUSTER));
        let mut own = self.with_status(own).await?;
        self.mark_missing(&mut own).await?;
        Ok(own)
    }

    /// One volume of an app, by id or path; one that is in use, if there is such a one.
    pub async fn volume(&self, app: &str, named: &str) -> Result<Volume> {
        let mut volumes = self.volumes(app).await?;
        volumes.retain(|volume| volume.is_called(named));
        volumes.sort_by_key(|volume| volume.decommissioned_at.is_some());
        let first = volumes.into_iter().next();
        first.ok_or_else(|| Error::missing(format_args!("volume {named}")))
    }

    /// The volumes of all apps, also of deleted ones, as far as they can be restored.
    pub async fn all_volumes(&self) -> Result<Vec<Volume>> {
        let all = self.store.volumes().await?;
        let (all, roles) = (all.into_values().flatten(), self.roles().await?);
        self.with_status(all.filter(|it| roles.of(&it.app).is_some()).collect())
            .await
    }

    /// Makes a volume for a process type of an app: [`Volume::job_type`] sees it at [`Volume::path`]. It is on
    /// [`Volume::host_id`], or if that is empty, on the host with the most room. The jobs are replaced by ones that have it. A volume
    /// that the process type has at this path already is given the new size. Before the app's first push, the process type need not exist.
    ///
    /// An app's first volume changes the default strategy to `one-down-one-up`, if its process type has at most one job, and no other
    /// type with a port has exactly one. If the app has that strategy already, a process type that has several jobs or is
    /// autoscaled gets no new volume.
    pub async fn add_volume(&self, app: &str, wanted: Volume) -> Result<Volume> {
        let app = self.app_for(Role::Developer, app).await?;
        if app.is_system() {
            return Err(Error::refused(format!(
                "{} is a part of the platform, and with a volume it would die with that volume's host: keep the files elsewhere",
                app.name
            )));
        }
        let (release, formation) = self.current_formation(&app, &wanted.job_type).await?;
        let before = self.store.volumes_of(app.first_name()).await?;
        if !before.iter().any(|it| is_at(it, &wanted)) {
            self.check_one_job(&app, &wanted).await?;
        }
        let strategy = safe_strategy(&app, &release, &formation, &wanted.job_type, &before);
        self.make_volume(&app, &release, &formation, wanted, strategy)
            .await
    }

    /// Refuses more than one job of `process` on a volume that the app's strategy keeps for one job at a time.
    pub(super) async fn check_second_job(&self, app: &App, process: &str) -> Result<()> {
        if app.strategy != ONE_DOWN_ONE_UP || app.is_system() || may_grow(app, process) {
            return Ok(());
        }
        let volumes = self.store.volumes_of(app.first_name()).await?;
        let mut own = volumes.iter().filter(|it| it.job_type == process);
        match own.find(|it| it.decommissioned_at.is_none()) {
            Some(volume) => Err(several_jobs(app, volume)),
            None => Ok(()),
        }
    }

    /// Refuses to give a volume to several jobs if the app's strategy keeps it for one job at a time.
    async fn check_one_job(&self, app: &App, volume: &Volume) -> Result<()> {
        let process = &volume.job_type;
        if app.strategy == ONE_DOWN_ONE_UP
            && (may_grow(app, process) || self.total_jobs(app, process).await? > 1)
        {
            return Err(several_jobs(app, volume));
        }
        Ok(())
    }

    /// How many jobs of `process` all releases of an app have together.
    pub(super) async fn total_jobs(&self, app: &App, process: &str) -> Result<u32> {
        let formations = self.store.formations(Some(&app.id)).await?;
        let counts = formations.iter().filter_map(|it| it.processes.get(process));
        Ok(counts.fold(0, |sum, count| count.saturating_add(sum)))
    }

    /// Gives an app the volumes that a release names for the process types that are to run by a formation.
    pub(super) async fn make_named_volumes(
        &self,
        app: &App,
        release: &Release,
        formation: &Formation,
    ) -> Result<()> {
        if app.is_system() {
            return Ok(());
        }
        let present = self.store.volumes_of(app.first_name()).await?;
        // Removed volumes count as known, so that a deployment does not make them again.
        let mut known: BTreeSet<_> = present
            .iter()
            .filter(|volume| volume.decommissioned_at.is_none() || volume.app == app.id)
            .map(|volume| (&volume.job_type, &volume.path))
            .collect();
        let jobs: u64 = formation.processes.values().map(|n| u64::from(*n)).sum();
        for (name, process) in &release.processes {
            let count = formation.processes.get(name);
            let is_to_run = count.is_some_and(|count| *count > 0) && !process.omni;
            for VolumeRequest { path, .. } in &process.volumes {
                if is_to_run && known.insert((name, path)) {
                    let wanted = Volume {
                        job_type: name.clone(),
                        path: path.clone(),
                        ..Volume::default()
                    };
                    // Nobody is told of the new strategy here, so it must affect no other job.
                    let strategy = safe_strategy(app, release, formation, name, &present)
                        .filter(|_| jobs == 1);
                    self.make_volume(app, release, formation, wanted, strategy)
                        .await?;
                }
            }
        }
        Ok(())
    }

    /// If the volume is new and is not refused, the app gets `strategy`.
    async fn make_volume(
        &self,
        app: &App,
        release: &Release,
        formation: &Formation,
        wanted: Volume,
        strategy: Option<&str>,
    ) -> Result<Volume> {
        check_volume_path(&wanted.path, release.is_image() || !release.has_code())?;
        if wanted.size_bytes == Some(0) {
            return Err(Error::invalid("size_bytes", "must be more than 0"));
        }
        let present = self.store.volumes_of(app.first_name()).await?;
        let is_it = |volume: &&Volume| {
            is_at(volume, &wanted)
                && (wanted.host_id.is_empty() || wanted.host_id == volume.host_id)
        };
        if let Some(same) = present.iter().find(is_it) {
            let resize = |volumes: &mut Vec<Volume>| {
                for volume in volumes.iter_mut().filter(|volume| volume.id == same.id) {
                    volume.size_bytes = wanted.size_bytes.or(volume.size_bytes);
                }
                Ok(())
            };
            return self.change_volume(app, same, &resize).await;
        }
        let group = group_with(app, release, formation, &wanted.job_type, &present)?;
        // A volume that a release only names has no host yet, and the new volume may take its path. System apps keep theirs.
        let is_own = |volume: &&flynn_sched::spec::Volume| volume.host.is_some() || app.is_system();
        let mut taken = group.spec.volumes.iter().filter(is_own);
        if let Some(taken) = taken.find(|volume| {
            let path = volume.path.as_deref().unwrap_or_default();
            overlap(path, &wanted.path)
        }) {
            return Err(path_taken(
                taken.label(),
                &wanted,
                "choose another, or have an operator remove that one first",
            ));
        }
        let variable = mounted(&wanted).variable();
        let mut others = group.spec.volumes.iter().filter(is_own);
        if let Some(other) = others.find(|volume| volume.variable() == variable) {
            let why = format!(
                "{} would share the variable {variable} with the volume {}: choose another path",
                wanted.path,
                other.label()
            );
            return Err(Error::invalid("path", why));
        }
        let state = self.cluster.snapshot().await?;
        let volume = Volume {
            id: new_id(),
            app: app.id.clone(),
            host_id: choose_host(&state, &group, &wanted.host_id, "")?,
            created_at: Some(Time::now()),
            job_type: wanted.job_type,
            path: wanted.path,
            // Without a bound it could fill the disk, and others would be blamed.
            size_bytes: Some(wanted.size_bytes.unwrap_or(DEFAULT_SIZE)),
            ..Volume::default()
        };
        let add = |volumes: &mut Vec<Volume>| add(volumes, volume.clone());
        self.make_directories(&state, app, &add).await?;
        // The strategy comes first: if the request is interrupted after the volume, a repeat does not take it for the first one.
        if let Some(strategy) = strategy {
            let set = |app: &mut App| {
                strategy.clone_into(&mut app.strategy);
                Ok(())
            };
            self.store.change_app(&app.id, &set).await?;
        }
        self.change_volume(app, &volume, &add).await
    }

    /// Makes the directories for a change that adds or moves volumes. Call it before the change, or jobs would find them missing.
    async fn make_directories(
        &self,
        state: &ClusterState,
        app: &App,
        change: &VolumeChange<'_>,
    ) -> Result<()> {
        // A trial that writes nothing, so that a refused change leaves no directory.
        let unchanged = |_: &mut Vec<Volume>| Ok(());
        let before = self.store.change_volumes(app.first_name(), &unchanged);
        let before = before.await?;
        let mut after = before.clone();
        change(&mut after)?;
        after.retain(|it| !before.contains(it));
        for placed in &after {
            if let Some(streams) = &self.streams
                && let Some(host) = host_of(state, &placed.host_id)
            {
                streams.make_volume(&host.host, &mounted(placed)).await?;
            }
        }
        Ok(())
    }

    /// Lets the jobs of a volume's process type run on another host, with all volumes of the type: on `host`, or if that is
    /// empty, on the one with the most room. The volumes begin there empty, or as they were when they were there last; what
    /// they hold now stays where it is.
    pub async fn move_volume(&self, app: &str, volume: &str, host: &str) -> Result<Volume> {
        let (app, volume) = self.volume_for(app, volume, true).await?;
        let (release, formation) = self.current_formation(&app, &volume.job_type).await?;
        let group = group_with(&app, &release, &formation, &volume.job_type, &[])?;
        let state = self.cluster.snapshot().await?;
        if host == volume.host_id {
            return Err(Error::refused(format!(
                "volume {} is on {host} already: name another host",
                volume.path
            )));
        }
        let host = choose_host(&state, &group, host, &volume.host_id)?;
        let change = |volumes: &mut Vec<Volume>| {
            relocate(volumes, &volume.job_type, &host);
            Ok(())
        };
        self.make_directories(&state, &app, &change).await?;
        self.change_volume(&app, &volume, &change).await
    }

    /// Takes a volume away from its app. It can be restored for [`Volume::KEPT`]; then its content is deleted.
    pub async fn remove_volume(&self, app: &str, volume: &str) -> Result<Volume> {
        let (app, volume) = self.volume_for(app, volume, true).await?;
        self.set_removed(&app, &volume, Some(Time::now())).await
    }

    /// Gives an app a volume back that was removed, unless another has taken its path. Of several with one path, one must be named by its id.
    pub async fn restore_volume(&self, app: &str, volume: &str) -> Result<Volume> {
        let (app, volume) = self.volume_for(app, volume, false).await?;
        // The check of the path would advise to remove the volume that works.
        if let Some(why) = &volume.host_error {
            let all = self.store.volumes_of(app.first_name()).await?;
            let mut used = all.iter().filter(|it| it.decommissioned_at.is_none());
            if used.any(|it| it.job_type == volume.job_type && overlap(&it.path, &volume.path)) {
                return Err(Error::refused(format!(
                    "volume {} cannot be used ({why}), and another has its path: keep that one until {} is up and has the files",
                    volume.path, volume.host_id
                )));
            }
        }
        self.check_one_job(&app, &volume).await?;
        self.set_removed(&app, &volume, None).await
    }

    /// Purges a removed volume now. This cannot be undone.
    pub async fn purge_volume(&self, app: &str, volume: &str) -> Result<()> {
        let app = self.app_for(Role::Admin, app).await?;
        let (app, volume) = self.volume_for(&app.id, volume, false).await?;
        self.set_removed(&app, &volume, Some(Time::EXPIRED)).await?;
        self.purge_data().await;
        Ok(())
    }

    async fn set_removed(&self, app: &App, volume: &Volume, at: Option<Time>) -> Result<Volume> {
        let change = |volumes: &mut Vec<Volume>| {
            // It may have been restored or purged since it was read.
            let is_same = |known: &Volume| {
                (&known.id, known.decommissioned_at) == (&volume.id, volume.decommissioned_at)
            };
            let Some(found) = volumes.iter().position(is_same) else {
                return Err(Error::missing(format_args!("volume {}", volume.path)));
            };
            let mut changed = volumes.remove(found);
            changed.decommissioned_at = at;
            add(volumes, changed)
        };
        self.change_volume(app, volume, &change).await
    }

    /// Changes the volumes of an app; returns what became of one.
    async fn change_volume(
        &self,
        app: &App,
        volume: &Volume,
        change: &VolumeChange<'_>,
    ) -> Result<Volume> {
        let volumes = self.store.change_volumes(app.first_name(), change).await?;
        let changed = volumes.into_iter().find(|known| known.id == volume.id);
        changed.ok_or_else(|| Error::missing(format_args!("volume {}", volume.path)))
    }

    /// Deletes what is left of volumes that can no longer be restored, on the hosts that are up. Hosts that are not are asked
    /// another time.
    ///
    /// # Errors
    ///
    /// When the store or the cell cannot be read. A host that fails is logged.
    pub async fn purge_volumes(&self, now: Time) -> Result<()> {
        if self.store.is_restoring().await? {
            // A restore writes a volume's files after its record. Without the record, nothing would delete them.
            return Ok(());
        }
        let state = self.cluster.snapshot().await?;
        let is_due = |it: &Volume| {
            it.kept_until()
                .is_some_and(|end| end.after(PURGE_MARGIN) < now)
        };
        for (app, volumes) in self.store.volumes().await? {
            for volume in volumes.into_iter().filter(is_due) {
                let (mounted, mut purged) = (mounted(&volume), Vec::new());
                for id in volume.former_hosts.iter().chain([&volume.host_id]) {
                    let host = host_of(&state, id);
                    let Some(host) = host.filter(|host| host.lost_since_ms.is_none()) else {
                        continue;
                    };
                    match self.streams()?.remove_volume(&host.host, &mounted).await {
                        Ok(()) => purged.push(id.clone()),
                        Err(error) => {
                            tracing::warn!(volume = %volume.id, %error, "a volume cannot be deleted now; it is tried again");
                        }
                    }
                }
                if purged.is_empty() {
                    continue;
                }
                let forget = |volumes: &mut Vec<Volume>| {
                    forget(volumes, &volume.id, &purged);
                    Ok(())
                };
                if let Err(error) = self.store.change_volumes(&app, &forget).await {
                    tracing::warn!(volume = %volume.id, %error, "a volume that was deleted is still on record; it is tried again");
                }
            }
        }
        Ok(())
    }

    /// The volume of an app with this id or path: one that is in use, or else one that was removed.
    async fn volume_for(&self, app: &str, named: &str, is_used: bool) -> Result<(App, Volume)> {
        let found = self.app_for(Role::Operator, app).await?;
        let mut volumes = self.volumes(&found.id).await?;
        volumes.retain(|volume| {
            volume.is_called(named) && volume.decommissioned_at.is_none() == is_used
        });
        if volumes.len() > 1 {
            let known = volumes.iter().map(|volume| {
                let removed = volume.decommissioned_at;
                let removed = removed.map(|at| format!(", removed at {at}"));
                let (id, process) = (&volume.id, &volume.job_type);
                format!("{id} (of {process}{})", removed.unwrap_or_default())
            });
            let known: Vec<_> = known.collect();
            return Err(Error::refused(format!(
                "there are several volumes {named}: name one by its id: {}",
                known.join(", ")
            )));
        }
        let volume = volumes.pop();
        let volume = volume.ok_or_else(|| Error::missing(format_args!("volume {named}")))?;
        Ok((found, volume))
    }

    /// The current release of an app, and its formation. The first jobs may need a volume to start, so an app that was not pushed yet
    /// counts as having `process`, with the default limits and no jobs.
    async fn current_formation(&self, app: &App, process: &str) -> Result<(Release, Formation)> {
        let mut release = self.current_release(&app.id).await?.unwrap_or_default();
        if release.has_code() {
            let formation = self.store.formation(&app.id, &release.id).await?;
            return Ok((release, formation.unwrap_or_default()));
        }
        check_type(process)?;
        if ProcessType::is_scaled(process) {
            release
                .processes
                .insert(process.to_owned(), ProcessType::default());
        }
        Ok((release, Formation::default()))
    }

    /// Leaves out expired volumes, and fills in the state of the host and the job that uses each.
    async fn with_status(&self, mut volumes: Vec<Volume>) -> Result<Vec<Volume>> {
        let now = Time::now();
        volumes.retain(|volume| volume.is_kept(now));
        let state = self.cluster.snapshot().await?;
        for volume in &mut volumes {
            let host = host_of(&state, &volume.host_id);
            let is_down = host.is_none_or(|host| host.lost_since_ms.is_some());
            volume.host_error = is_down.then(|| format!("{} is down", volume.host_id));
            "created".clone_into(&mut volume.state);
            let seen = mounted(volume);
            let has_it = |job: &&Arc<Job>| job.spec.volumes.contains(&seen);
            let mut live = state.jobs().filter(|job| !job.status.phase.is_final());
            if let Some(job) = live.find(has_it) {
                volume.job = job.id.to_string();
                let release = job.spec.metadata.get(META_RELEASE);
                volume.release = release.cloned().unwrap_or_default();
            }
        }
        Ok(volumes)
    }

    /// Sets the error of each volume whose host says that it lacks the directory.
    async fn mark_missing(&self, volumes: &mut [Volume]) -> Result<()> {
        let Some(streams) = &self.streams else {
            return Ok(());
        };
        let state = self.cluster.snapshot().await?;
        let mut asked = Vec::new();
        for volume in volumes {
            if volume.host_error.is_none()
                && let Some(host) = host_of(&state, &volume.host_id)
            {
                asked.push(async move {
                    let seen = mounted(volume);
                    let answer = timeout(HOST_DEADLINE, streams.has_volume(&host.host, &seen));
                    if matches!(answer.await, Ok(Ok(false))) {
                        volume.host_error = Some(format!("missing on {}", volume.host_id));
                    }
                });
            }
        }
        join_all(asked).await;
        Ok(())
    }
}

/// The jobs of a process type, with these volumes, as the cell would see them.
fn group_with(
    app: &App,
    release: &Release,
    formation: &Formation,
    process: &str,
    volumes: &[Volume],
) -> Result<Group> {
    let group = group(app, release, &[], formation, process, 1, volumes)?;
    let group = group.ok_or_else(|| Error::refused(release.why_no_process(process)))?;
    if release.processes.get(process).is_some_and(|it| it.omni) {
        return Err(Error::refused(format!(
            "{process} runs on every host, and a volume is on one"
        )));
    }
    Ok(group)
}

/// The strategy that an app gets with a new volume of `process`, if it changes. A single job with a volume often holds a database,
/// and two containers of PostgreSQL do not notice each other on one directory.
fn safe_strategy(
    app: &App,
    release: &Release,
    formation: &Formation,
    process: &str,
    present: &[Volume],
) -> Option<&'static str> {
    // After the first volume, the default may be the user's choice.
    let is_first = present.iter().all(|it| it.decommissioned_at.is_some());
    if !is_first || app.strategy != DEFAULT_STRATEGY || app.is_system() {
        return None;
    }
    let count = |name: &str| formation.processes.get(name).copied().unwrap_or_default();
    // The strategy applies to all process types.
    let mut others = release.processes.iter().filter(|it| it.0 != process);
    let pauses_server =
        others.any(|(name, it)| count(name) == 1 && (name == "web" || !it.ports.is_empty()));
    (count(process) <= 1 && !may_grow(app, process) && !pauses_server).then_some(ONE_DOWN_ONE_UP)
}

/// May the autoscaler give `process` more than one job?
fn may_grow(app: &App, process: &str) -> bool {
    app.autoscale.get(process).is_some_and(|it| it.max > 1)
}

/// Is `volume` in use, at the path and in the process type of `wanted`?
fn is_at(volume: &Volume, wanted: &Volume) -> bool {
    volume.decommissioned_at.is_none()
        && (&volume.path, &volume.job_type) == (&wanted.path, &wanted.job_type)
}

/// The host for the volumes of a group: the one that is wanted, or else the one with the most room but `present`.
fn choose_host(state: &ClusterState, group: &Group, wanted: &str, present: &str) -> Result<String> {
    let need = Need::of(group);
    let lack = |host: &HostState| Some(obstacle(host, &need)?.describe(host, &need));
    if !wanted.is_empty() {
        let host = host_of(state, wanted).ok_or_else(|| {
            let known = state.hosts().map(|host| host.id().as_str());
            let known: Vec<_> = known.take(10).collect();
            let known = known.join(", ");
            Error::refused(format!("there is no host {wanted}; there are {known}"))
        })?;
        return lack(host).map_or(Ok(wanted.to_owned()), |lack| {
            Err(Error::refused(format!(
                "host {wanted} cannot take the jobs: {lack}"
            )))
        });
    }
    let others = || state.hosts().filter(|host| host.id().as_str() != present);
    let room = |host| LeastLoaded.score(&need, host);
    let best = others()
        .filter(|host| lack(host).is_none())
        .max_by(|a, b| room(a).total_cmp(&room(b)));
    best.map(|host| host.id().to_string()).ok_or_else(|| {
        let why = others().filter_map(|host| Some(format!("{}: {}", host.id(), lack(host)?)));
        let why: Vec<String> = why.take(3).collect();
        Error::refused(match why.is_empty() {
            true => "there is no other host".to_owned(),
            false => format!("no host can take the jobs ({})", why.join("; ")),
        })
    })
}

pub(super) fn host_of<'s>(state: &'s ClusterState, id: &str) -> Option<&'s HostState> {
    state.host(&HostId::parse(id).ok()?)
}

/// Adds a volume, or one that was changed. One that is in use needs a path of its own in its process type, and the host of the others
/// there.
fn add(volumes: &mut Vec<Volume>, new: Volume) -> Result<()> {
    let now = Time::now();
    // Those on hosts that are lost stay on record for longer.
    let kept = volumes.iter().filter(|volume| volume.is_kept(now));
    if kept.count() >= MAX_VOLUMES {
        return Err(Error::refused(format!(
            "the app has {MAX_VOLUMES} volumes, with those that can be restored: more are not possible"
        )));
    }
    let is_used = |volume: &&Volume| volume.decommissioned_at.is_none();
    if is_used(&&new) {
        let is_its = |other: &&Volume| is_used(other) && other.job_type == new.job_type;
        for other in volumes.iter().filter(is_its) {
            if overlap(&other.path, &new.path) {
                return Err(path_taken(&other.path, &new, "remove that one first"));
            }
            if other.host_id != new.host_id {
                return Err(Error::refused(format!(
                    "volume {} is on {}, and {} of {} is on {}: move that one there first, but save its files before, since a move copies nothing",
                    new.path, new.host_id, other.path, other.job_type, other.host_id
                )));
            }
        }
    }
    volumes.push(new);
    volumes.sort_by_key(|volume| volume.created_at);
    Ok(())
}

/// Moves all volumes of a process type that are in use.
fn relocate(volumes: &mut [Volume], process: &str, host: &str) {
    for volume in volumes {
        let is_meant = volume.job_type == process && volume.decommissioned_at.is_none();
        if is_meant && volume.host_id != host {
            let before = std::mem::replace(&mut volume.host_id, host.to_owned());
            volume.former_hosts.retain(|former| former != host);
            volume.former_hosts.push(before);
        }
    }
}

/// Forgets where a volume was, and the volume with its last host.
fn forget(volumes: &mut Vec<Volume>, id: &str, purged: &[String]) {
    volumes.retain_mut(|volume| {
        if volume.id != id {
            return true;
        }
        volume.former_hosts.retain(|host| !purged.contains(host));
        if purged.contains(&volume.host_id) {
            match volume.former_hosts.pop() {
                Some(host) => volume.host_id = host,
                None => return false,
            }
        }
        true
    });
}

/// How long a list of volumes waits for their hosts.
const HOST_DEADLINE: Duration = Duration::from_secs(2);

/// The size of a volume for which none is given.
const DEFAULT_SIZE: u64 = 1 << 30;

/// Is one of the paths the other, or in it?
fn overlap(a: &str, b: &str) -> bool {
    let is_in = |a: &str, b: &str| a.strip_prefix(b).is_some_and(|rest| rest.starts_with('/'));
    a == b || is_in(a, b) || is_in(b, a)
}

fn path_taken(taken: &str, new: &Volume, remedy: &str) -> Error {
    Error::invalid(
        "path",
        format!("{} is taken by the volume {taken}; {remedy}", new.path),
    )
}

/// The refusal of several jobs on a volume that the app's strategy keeps for one job at a time.
fn several_jobs(app: &App, volume: &Volume) -> Error {
    Error::refused(format!(
        "several jobs of {} would use the volume {} at the same time, which destroys the files of a database: keep one job in all releases together, without autoscaling. If the app allows several, first type `flynn -a {} deployment strategy {DEFAULT_STRATEGY}`",
        volume.job_type, volume.path, app.name
    ))
}
