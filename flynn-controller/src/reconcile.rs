//! From formations to groups of the cell, decided without clocks or sockets.
//!
//! A formation of an app's release becomes one [`Group`] per process type, called `app.release.type` and owned by
//! [`OWNER`]. What schedulers and hosts then make of it is theirs; groups of other owners are never touched. A
//! deployment that waits for its release command or tries a canary has groups of its own, called `app.deployment.type`.

mod spec;

use std::{collections::BTreeMap, sync::Arc};

use flynn_sched::{
    Constraint, Group, GroupId, GroupKind, spec::RestartPolicy, transaction::Change,
};

pub use self::spec::{
    META_APP, META_APP_NAME, META_RELEASE, META_TRIAL, META_TYPE, one_off_spec, process_spec,
};
pub(crate) use self::spec::{launched, mounted, reserve_little, services, web_service};
use crate::{
    Result,
    deploy::{DeployStrategy, Wait},
    model::{App, Artifact, Cron, Formation, NewJob, Overlap, ProcessType, Release, Volume},
    store::{Catalog, DeploymentRecord},
};

/// The owner of the groups that formations become.
pub const OWNER: &str = "controller";

/// The owner of the groups of one-off jobs.
pub const RUN_OWNER: &str = "controller-run";

/// The group of a process type of a release.
///
/// # Errors
///
/// When the three do not fit into the name of a group.
pub fn group_id(app: &str, release: &str, process: &str) -> Result<GroupId> {
    Ok(GroupId::parse(format!("{app}.{release}.{process}"))?)
}

/// What must change in the cell so that its groups are what the catalog says. `groups` are all groups of the cell.
///
/// The result is empty once the changes were made, whatever the order they are made in.
#[must_use]
pub fn reconcile<'a>(
    catalog: &Catalog,
    groups: impl IntoIterator<Item = &'a Arc<Group>>,
) -> Vec<Change> {
    Reconciler::default().changes(catalog, groups)
}

/// [`reconcile`] with a cache: the groups of a formation are built again only when one of its records has changed.
#[derive(Debug, Default)]
pub(crate) struct Reconciler {
    /// The groups of each formation, and what they were made of.
    known: BTreeMap<(String, String), Cached>,
}

type Cached = (Sources, Vec<Arc<Group>>);

/// What groups are made of. Comparing is cheap: an `Arc` of an `Eq` type compares its pointer first.
#[derive(Debug, PartialEq)]
struct Sources {
    app: Arc<App>,
    release: Arc<Release>,
    formation: Arc<Formation>,
    artifacts: Vec<Arc<Artifact>>,
    volumes: Option<Arc<Vec<Volume>>>,
}

impl Sources {
    fn groups(&self) -> Vec<Arc<Group>> {
        let (app, release, formation) = (&self.app, &self.release, &self.formation);
        let volumes = self.volumes.as_ref().map_or(&[][..], |volumes| volumes);
        let groups = formation.processes.iter().filter_map(|(name, count)| {
            let group = group(app, release, &self.artifacts, formation, name, *count, volumes);
            group.unwrap_or_else(|error| {
                tracing::error!(app = %app.name, process = %name, %error, "this process type cannot be run");
                None
            })
        });
        groups.map(Arc::new).collect()
    }
}

impl Reconciler {
    /// What must change in the cell: see [`reconcile`].
    pub(crate) fn changes<'a>(
        &mut self,
        catalog: &Catalog,
        groups: impl IntoIterator<Item = &'a Arc<Group>>,
    ) -> Vec<Change> {
        let wanted = self.wanted(catalog);
        let present: BTreeMap<&GroupId, &Arc<Group>> =
            groups.into_iter().map(|group| (&group.id, group)).collect();
        let mut changes = Vec::new();
        for group in present.values().filter(|group| group.owner == OWNER) {
            if !wanted.contains_key(&group.id) && !is_unread(catalog, group) {
                changes.push(Change::RemoveGroup(group.id.clone()));
            }
        }
        for (id, group) in wanted {
            match present.get(&id) {
                Some(present) if present.owner != OWNER => {
                    tracing::warn!(group = %id, owner = %present.owner, "a group of another owner has the name of one of ours");
                }
                Some(present) if **present == group => {}
                Some(_) | None => changes.push(Change::PutGroup(group)),
            }
        }
        changes
    }

    /// The groups that the catalog asks for.
    fn wanted(&mut self, catalog: &Catalog) -> BTreeMap<GroupId, Arc<Group>> {
        let mut before = std::mem::take(&mut self.known);
        for (key, formation) in &*catalog.formations {
            let (app, release) = key;
            if catalog.is_unread(app, release) || catalog.deletions.contains_key(app) {
                continue;
            }
            let (Some(app), Some(release)) = (catalog.apps.get(app), catalog.releases.get(release))
            else {
                continue;
            };
            let sources = Sources {
                app: Arc::clone(app),
                release: Arc::clone(release),
                formation: Arc::clone(formation),
                artifacts: artifacts_of(catalog, release),
                volumes: catalog.volumes.get(app.first_name()).cloned(),
            };
            let known = before.remove(key).filter(|(known, _)| *known == sources);
            let groups = known.map_or_else(|| sources.groups(), |(_, groups)| groups);
            self.known.insert(key.clone(), (sources, groups));
        }
        let known = self.known.values().flat_map(|(_, groups)| groups);
        let wanted = known.map(|group| (group.id.clone(), Arc::clone(group)));
        let others = other_groups(catalog).into_iter();
        wanted
            .chain(others.map(|group| (group.id.clone(), Arc::new(group))))
            .collect()
    }
}

/// Does the group depend on a record that cannot be read? Such a group is not removed.
fn is_unread(catalog: &Catalog, group: &Group) -> bool {
    let meta = |key| group.spec.metadata.get(key).map_or("", String::as_str);
    let app = meta(META_APP);
    // A cron follows the app's current release.
    let current = catalog.apps.get(app).and_then(|app| app.release.as_deref());
    let current = current.filter(|_| matches!(group.kind, GroupKind::Cron(_)));
    catalog.is_unread(app, current.unwrap_or_else(|| meta(META_RELEASE)))
}

/// The groups that belong to no formation: those of crons, release commands and canaries.
fn other_groups(catalog: &Catalog) -> Vec<Group> {
    let mut others = Vec::new();
    for app in catalog.apps.values() {
        let release = app.release.as_ref();
        let release = release.and_then(|release| catalog.releases.get(release));
        let Some(release) = release.filter(|_| !catalog.deletions.contains_key(&app.id)) else {
            continue;
        };
        if catalog.is_unread(&app.id, &release.id) {
            continue;
        }
        for cron in &app.crons {
            match cron_group(app, release, &artifacts_of(catalog, release), cron) {
                Ok(group) => others.push(group),
                Err(error) => {
                    tracing::error!(app = %app.name, cron = %cron.name, %error, "this cron cannot be run");
                }
            }
        }
    }
    for record in catalog.open_deployments() {
        others.extend(deployment_groups(catalog, record).into_iter().flatten());
    }
    others
}

/// The groups that a deployment has beside those of the formations: its release command, which is not tried again if it fails, or one
/// job of each process type on trial.
fn deployment_groups(catalog: &Catalog, record: &DeploymentRecord) -> Option<Vec<Group>> {
    let deployment = &record.deployment;
    let names: Vec<&str> = match record.rollout.wait {
        Wait::Command => vec![ProcessType::RELEASE],
        Wait::Canary | Wait::Trial => {
            let wanted = deployment.processes.iter().filter(|(_, count)| **count > 0);
            wanted.map(|(name, _)| name.as_str()).collect()
        }
        _ => return None,
    };
    let app = catalog.apps.get(&deployment.app)?;
    let release = catalog.releases.get(&deployment.new_release)?;
    let formation = Formation {
        tags: deployment.tags.clone(),
        ..Formation::default()
    };
    let artifacts = artifacts_of(catalog, release);
    let volumes = catalog.volumes.get(app.first_name());
    let volumes = volumes.map_or(&[][..], |volumes| volumes);
    let groups = names.into_iter().filter_map(|name| {
        let group = group(app, release, &artifacts, &formation, name, 1, volumes);
        let mut group = group.ok()??;
        let mut spec = (*group.spec).clone();
        if name == ProcessType::RELEASE {
            spec.restart = RestartPolicy::Never;
            // A quota counts only its limit of memory, so it reserves little and serves nothing.
            reserve_little(&mut spec);
            spec.ports.clear();
            group.lineage = None;
            group.kind = GroupKind::Batch {
                count: 1,
                retries: 0,
            };
        } else if let Some(canary) = deployment.canary {
            let percent = canary.percent.to_string();
            spec.metadata.insert(META_TRIAL.to_owned(), percent);
        }
        group.spec = Arc::new(spec);
        group.id = group_id(&app.id, &deployment.id, name).ok()?;
        Some(group)
    });
    Some(groups.collect())
}

fn artifacts_of(catalog: &Catalog, release: &Release) -> Vec<Arc<Artifact>> {
    let artifacts = release.artifacts.iter();
    artifacts
        .filter_map(|id| catalog.artifacts.get(id).cloned())
        .collect()
}

/// The group of a command that runs by a timetable. Its runs are groups of their own, which the scheduler makes.
pub(crate) fn cron_id(app: &App, cron: &Cron) -> Result<GroupId> {
    Ok(GroupId::parse(format!("{}.cron.{}", app.id, cron.name))?)
}

fn cron_group(
    app: &App,
    release: &Release,
    artifacts: &[Arc<Artifact>],
    cron: &Cron,
) -> Result<Group> {
    let launcher = std::iter::once(NewJob::LAUNCHER.to_owned());
    let job = NewJob {
        args: launcher.chain(cron.args.clone()).collect(),
        release_env: true,
        meta: [(Cron::META.to_owned(), cron.name.clone())].into(),
        ..NewJob::default()
    };
    let mut timetable = flynn_sched::group::Cron::new(&*cron.schedule);
    if !cron.time_zone.is_empty() {
        timetable.zone.clone_from(&cron.time_zone);
    }
    timetable.overlap = match cron.overlap {
        Overlap::Skip => flynn_sched::group::Overlap::Forbid,
        Overlap::Allow => flynn_sched::group::Overlap::Allow,
        Overlap::Replace => flynn_sched::group::Overlap::Replace,
    };
    let spec = one_off_spec(app, release, artifacts, &job, false);
    let kind = GroupKind::Cron(Box::new(timetable));
    Ok(Group {
        priority: priority(app),
        owner: OWNER.to_owned(),
        ..Group::new(cron_id(app, cron)?, kind, Arc::new(spec))
    })
}

/// How urgent an app's groups are: the platform's own come before those of users.
pub(crate) fn priority(app: &App) -> u8 {
    if app.is_system() { 90 } else { 50 }
}

/// The jobs of a process type, with those of the app's `volumes` that are for it; `None` if there are to be none.
pub(crate) fn group(
    app: &App,
    release: &Release,
    artifacts: &[Arc<Artifact>],
    formation: &Formation,
    name: &str,
    count: u32,
    volumes: &[Volume],
) -> Result<Option<Group>> {
    let Some(process) = release.processes.get(name).filter(|_| count > 0) else {
        return Ok(None);
    };
    let kind = if process.omni {
        GroupKind::Omni { per_host: count }
    } else {
        GroupKind::Service { count }
    };
    let mut spec = process_spec(app, release, artifacts, name, process);
    if !process.omni {
        // The app's own volumes replace those that the release names. Formations from earlier versions may have only the named
        // ones.
        let own: Vec<_> = volumes_of(volumes, name).collect();
        spec.volumes
            .retain(|named| own.iter().all(|own| own.path != named.path));
        spec.volumes.extend(own);
    }
    if let Some(at) = formation.restarted.get(name) {
        // A changed spec makes the scheduler replace the jobs.
        spec.metadata
            .insert("flynn-controller.restarted".to_owned(), at.to_string());
    }
    if let Some(tags) = formation.tags.get(name) {
        spec.constraints = tags
            .iter()
            .map(|(key, value)| Constraint::Tag {
                key: key.clone(),
                value: value.clone(),
            })
            .collect();
    }
    let strategy = DeployStrategy::named(&app.strategy, None);
    let leaves_gap = matches!(strategy, Some(DeployStrategy::OneDownOneUp));
    // A restart or a change of a volume is no deployment, but must not give the volume to two jobs either. The job of a removed
    // volume stops first, too: on a full server it would otherwise keep that volume.
    let stops_first = leaves_gap && count == 1 && volumes.iter().any(|it| it.job_type == name);
    Ok(Some(Group {
        stops_first,
        lineage: leaves_gap.then(|| format!("{}.{name}", app.id)),
        priority: priority(app),
        scheduler: process.scheduler.clone(),
        owner: OWNER.to_owned(),
        ..Group::new(group_id(&app.id, &release.id, name)?, kind, spec)
    }))
}

/// What jobs of a process type see of an app's volumes.
pub(crate) fn volumes_of(
    volumes: &[Volume],
    process: &str,
) -> impl Iterator<Item = flynn_sched::spec::Volume> {
    let is_its =
        move |volume: &&Volume| volume.job_type == process && volume.decommissioned_at.is_none();
    volumes.iter().filter(is_its).map(mounted)
}

#[cfg(test)]
mod tests;
