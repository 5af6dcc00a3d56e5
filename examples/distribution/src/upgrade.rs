//! `flynn-host upgrade`: one host after the other runs the release that was installed on it, and then the platform's apps are
//! updated to that release's manifest.
//!
//! An upgrade keeps no record of its progress: each step looks at what runs. So an interrupted upgrade goes on when the
//! command is typed again.

use std::{
    collections::BTreeMap, fs, os::unix::fs::MetadataExt as _, path::Path, process::Command,
    sync::Arc, time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use flynn_controller::{
    Error, Platform,
    bootstrap::{Bootstrap, Step},
    model::{App, Release, ScaleRequest},
    reconcile::{META_APP, META_RELEASE, OWNER},
};
use flynn_discovery::{Identity, Lock, backend::Key, cli::output::note};
use flynn_host::operator::Operator;
use flynn_router::Route;
use flynn_sched::{ClusterState, Host, HostId, Job, Phase, remote::worker_key};
use futures::FutureExt as _;
use tokio::time::{Instant, sleep};

use crate::{
    backup::RESTORING,
    bootstrap, identity,
    settings::{self, Settings},
};

/// The release that this program is of. Packages name their commit too, since several may have one version.
pub(crate) const RELEASE: &str = match option_env!("FLYNN_RELEASE") {
    Some(release) => release,
    None => env!("CARGO_PKG_VERSION"),
};

/// Has the host in `data_dir` run this release.
///
/// # Errors
///
/// When another host is lost, or this one does not come back; the error says what to do.
pub(crate) async fn run(data_dir: &Path, operator: &Operator) -> Result<()> {
    let own = Settings::load(data_dir)?.id;
    let may_change = settings::may_command(data_dir);
    // Restarts of hosts that only use the store of others endanger nothing.
    let mut turn = match may_change {
        true => Some(take_turn(operator).await?),
        false => None,
    };
    let upgraded = upgrade(data_dir, &own, operator, turn.as_mut()).await;
    if let Some(turn) = turn {
        // Its lease releases it, too.
        let _ = turn.release().await;
    }
    upgraded
}

/// Waits until no other host is being upgraded, drained or removed.
pub(crate) async fn take_turn(operator: &Operator) -> Result<Lock> {
    let backend = Arc::clone(operator.backend());
    let mut turn = std::pin::pin!(Lock::acquire(backend, "upgrade", TURN_LEASE));
    tokio::select! {
        biased;
        turn = &mut turn => return Ok(turn?),
        () = sleep(FREE_TURN) => note("Waiting: another host is being upgraded, drained or removed. Stop no daemon yet."),
    }
    Ok(turn.await?)
}

/// May another host have the turn by now?
async fn is_lost(turn: &Lock, operator: &Operator) -> bool {
    // The store is asked, too: after a pause of this process, the lock has not noticed yet.
    let held = turn.held();
    let stored = operator.backend().get(&held.key).await;
    stored.is_ok_and(|entry| !held.condition.holds(entry.as_ref()))
        || turn.lost().now_or_never().is_some()
}

async fn upgrade(
    data_dir: &Path,
    own: &HostId,
    operator: &Operator,
    turn: Option<&mut Lock>,
) -> Result<()> {
    let is_worker = settings::read_certificate(data_dir)?.identity().role == Identity::WORKER;
    let before = incarnation(own, operator).await?;
    if runs_this_program(data_dir)? {
        until_back(own, None, operator).await?;
    } else {
        if !is_worker {
            check_others(own, operator).await?;
        }
        restart_daemon(data_dir, operator, turn.as_deref()).await?;
        until_back(own, before, operator).await?;
    }
    if is_worker {
        note(&format!(
            "Worker {own} runs {RELEASE}. `flynn-host upgrade`, typed on a server, says what is next."
        ));
        return Ok(());
    }
    let hosts = operator.hosts().await?;
    // This host may be the one that lacks the new release, and names of releases cannot be compared.
    let others: Vec<String> = hosts
        .iter()
        .filter(|host| host.release != RELEASE && host.state != "lost")
        .map(|host| format!("{} runs {}", host.id, host.release))
        .collect();
    if !others.is_empty() {
        note(&format!(
            "Host {own} runs {RELEASE}, but {}. Install the new release on a host that lacks it, and type `flynn-host upgrade` there.",
            others.join(", ")
        ));
        return Ok(());
    }
    let lost_workers = check_others(own, operator).await?;
    let (all, except) = match lost_workers.is_empty() {
        true => ("All hosts", String::new()),
        false => (
            "The hosts that are up",
            format!(
                " These workers are down: {}. Upgrade them when they are back.",
                lost_workers.join(", ")
            ),
        ),
    };
    if let Some(turn) = turn {
        // The restart of the store's only voter may outlast the lease.
        if is_lost(turn, operator).await {
            *turn = take_turn(operator).await?;
        }
        if let Some(why) = why_no_platform(operator).await? {
            note(&format!(
                "{all} run {RELEASE}. Only the hosts were upgraded, because {why}.{except}"
            ));
            return Ok(());
        }
        renew_platform(operator).await?;
        note(&format!("{all} and the platform run {RELEASE}.{except}"));
    } else {
        let has_store = hosts
            .iter()
            .find(|host| matches!(host.raft, "leader" | "follower"));
        let has_store = has_store.map_or("a host with the store", |host| host.id.as_str());
        note(&format!(
            "{all} run {RELEASE}. Type `flynn-host upgrade` on {has_store}, so that the platform's own apps do, too.{except}"
        ));
    }
    Ok(())
}

/// Fails if another server is down. Returns the workers that are down.
async fn check_others(own: &HostId, operator: &Operator) -> Result<Vec<String>> {
    let store = &**operator.backend();
    let state = operator.state().await?;
    let mut down = identity::absent(store, &state).await?;
    down.extend(state.lost_hosts().map(|host| host.id().to_string()));
    down.retain(|host| host != own.as_str());
    for lost in &down {
        let key = worker_key(&HostId::parse(lost.as_str())?);
        if store.get(&key).await?.is_none() {
            bail!(
                "host {lost} is lost, and the store and the databases may not do without another server: start {lost}, or take it out with `flynn-host remove {lost}`, then type this again"
            );
        }
    }
    Ok(down)
}

/// Restarts the daemon, or waits until somebody does: only systemd's unit is known here.
async fn restart_daemon(data_dir: &Path, operator: &Operator, turn: Option<&Lock>) -> Result<()> {
    let old = daemon(data_dir)?.context("no daemon runs with this host.toml: start it, or restart it if that file was changed, then type this again")?;
    if let Some(turn) = turn {
        ensure!(!is_lost(turn, operator).await, TURN_LOST);
    }
    let cgroup = fs::read_to_string(format!("/proc/{old}/cgroup")).unwrap_or_default();
    if cgroup.contains(&format!("/{UNIT}")) {
        let restarted = Command::new("systemctl").args(["restart", UNIT]).status();
        let restarted = restarted.context("systemctl cannot be run")?;
        ensure!(
            restarted.success(),
            "systemd could not restart the daemon: `journalctl -u {UNIT}` says why; then type this again"
        );
        return Ok(());
    }
    note(
        "Restart this host's daemon now, in the way you started it. Its jobs go on, and so does this command then.",
    );
    while !runs_this_program(data_dir)? {
        // A restart that has begun must go on.
        if let Some(turn) = turn
            && is_lost(turn, operator).await
        {
            ensure!(daemon(data_dir)? != Some(old), TURN_LOST);
        }
        sleep(PAUSE).await;
    }
    Ok(())
}

/// Which life of its daemon the host is in, if it is in the cell. All hosts may read that much.
async fn incarnation(own: &HostId, operator: &Operator) -> Result<Option<u64>> {
    let key = Key::parse(format!("cell/hosts/{own}"))?;
    let entry = operator.backend().get(&key).await?;
    let host = entry.map(|entry| serde_json::from_slice::<Host>(&entry.value));
    Ok(host.transpose()?.map(|host| host.incarnation))
}

/// Waits until the host has entered the cell, in another life of its daemon than `before`.
async fn until_back(own: &HostId, before: Option<u64>, operator: &Operator) -> Result<()> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        // Its own member of the store may have been the one that was asked.
        if let Ok(Some(present)) = incarnation(own, operator).await
            && Some(present) != before
        {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "host {own} has not come back after {PATIENCE:?}: its daemon's log says why (`journalctl -u {UNIT}`). Its jobs go on. Leave the other hosts as they are, and type this again when it is up"
        );
        sleep(PAUSE).await;
    }
}

/// Does the daemon run the installed program? Not after it was replaced, until the restart.
fn runs_this_program(data_dir: &Path) -> Result<bool> {
    let Some(daemon) = daemon(data_dir)? else {
        return Ok(false);
    };
    let file = |process: &str| {
        let file = fs::metadata(format!("/proc/{process}/exe"))?;
        anyhow::Ok((file.dev(), file.ino()))
    };
    // It may have ended just now.
    let runs = file(&daemon.to_string()).ok();
    Ok(runs == Some(file("self")?))
}

/// The process that holds the lock on the host's settings.
fn daemon(data_dir: &Path) -> Result<Option<u32>> {
    let locks = fs::read_to_string("/proc/locks").context("/proc/locks cannot be read")?;
    lock_holder(&settings::settings_path(data_dir), &locks)
}

/// The process that has locked a file, according to `locks`, the text of `/proc/locks`.
fn lock_holder(path: &Path, locks: &str) -> Result<Option<u32>> {
    let settings = fs::metadata(path)?;
    // Files on other disks have the same inodes, and on btrfs the device in the list is not the file's. So ask the process.
    let is_open_in = |process: &u32| {
        let open = fs::read_dir(format!("/proc/{process}/fd"));
        let open = open.into_iter().flatten().flatten();
        open.filter_map(|it| fs::metadata(it.path()).ok())
            .any(|it| (it.dev(), it.ino()) == (settings.dev(), settings.ino()))
    };
    // `1: FLOCK  ADVISORY  WRITE 4711 fe:01:1234 0 EOF`
    let holder = |line: &str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [_, "FLOCK", _, _, process, file, ..] = words[..] else {
            return None;
        };
        let (_, file) = file.rsplit_once(':')?;
        (file.parse() == Ok(settings.ino())).then(|| process.parse().ok())?
    };
    Ok(locks.lines().filter_map(holder).find(is_open_in))
}

/// Why the cell has no platform to renew. The manifest's steps would make half of one, and a restore would be refused then.
async fn why_no_platform(operator: &Operator) -> Result<Option<&'static str>> {
    let restoring = Key::parse(RESTORING)?;
    if operator.backend().get(&restoring).await?.is_some() {
        return Ok(Some(
            "a restore has not finished: repeat `flynn-host restore`, which replaces all that runs here",
        ));
    }
    let apps = bootstrap::platform(operator).apps().await?;
    Ok(apps.is_empty().then_some("the cell has no platform"))
}

/// Has the platform be as this release describes it: each of its apps in turn is deployed anew, or at least started anew.
async fn renew_platform(operator: &Operator) -> Result<()> {
    let platform = bootstrap::platform(operator);
    let steps = Step::parse_all(bootstrap::MANIFEST)?;
    let present = Bootstrap::values_of(&platform, &steps).await?;
    let domain = present.get("domain").cloned().unwrap_or_default();
    let mut made = bootstrap::secrets(&domain)?;
    // Options that an earlier release did not have, or that the operator has unset.
    made.extend(
        ["trusted-proxies", "floating-address"].map(|name| (name.to_owned(), String::new())),
    );
    made.extend(present);
    let mut renewing = Bootstrap::start(
        platform.clone(),
        // No options: the operator may have changed them since the bootstrap.
        BTreeMap::new(),
        made,
        1,
        PATIENCE,
    );
    let renewed = async {
        let routes_before = own_routes(&platform).await?;
        let mut left_out: Vec<&str> = Vec::new();
        for step in &steps {
            // A user's app that has the name of a new part must not get the part's route.
            let is_of_left_out = left_out.iter().any(|id| step.id() == format!("{id}-route"));
            if is_of_left_out || !renewing.knows(step) {
                continue;
            }
            let app = platform.app(step.id()).await.ok().filter(App::is_system);
            let is_outdated = match &app {
                Some(app) => is_outdated(operator, app).await?,
                None => false,
            };
            match renewing.step(step).await {
                // The operator may want it so.
                Err(Error::DuplicateRoute { route }) => note(&format!(
                    "The platform does without its route {}, because that leads to {}, which gets any key that users send there. To change this, remove that route and type this again.",
                    route.rule, route.service
                )),
                // The others do not depend on it.
                Err(why @ Error::Invalid { .. }) => {
                    note(&format!("{}: {why}", step.id()));
                    left_out.push(step.id());
                }
                done => drop(done.with_context(|| format!("step {}", step.id()))?),
            }
            if let Some(app) = app.filter(|_| is_outdated) {
                restart(&platform, operator, &app).await?;
            }
        }
        // The operator may have removed one on purpose.
        for route in own_routes(&platform).await? {
            if routes_before.iter().all(|before| before.id != route.id) {
                note(&format!(
                    "Added the route {}, which leads to {}.",
                    route.rule, route.service
                ));
            }
        }
        // Those that a manifest of the operator's own has made.
        for app in platform.apps().await?.iter().filter(|app| app.is_system()) {
            if is_outdated(operator, app).await? {
                restart(&platform, operator, app).await?;
            }
        }
        ensure!(
            left_out.is_empty(),
            "the platform runs {RELEASE}, without what could not be added: do what is said above, then type this again"
        );
        Ok(())
    };
    let renewed = renewed.await;
    renewing.finish().await;
    renewed
}

/// The routes of the platform's own apps.
async fn own_routes(platform: &Platform) -> Result<Vec<Route>> {
    let mut routes = Vec::new();
    for app in platform.apps().await?.iter().filter(|app| app.is_system()) {
        routes.extend(platform.routes(&app.id).await?);
    }
    Ok(routes)
}

/// Replaces an app's jobs that run an earlier release.
async fn restart(platform: &Platform, operator: &Operator, app: &App) -> Result<()> {
    // It may have another release by now.
    let release = platform.current_release(&app.id).await?;
    let state = operator.state().await?;
    // The jobs of its release before are ending anyway.
    let has_outdated_jobs = |release: &Release| {
        let is_its = |job: &Job| job.spec.metadata.get(META_RELEASE) == Some(&release.id);
        // A restart that is under way is not begun anew: the servers of databases may be waiting for a long copy.
        let stays = |job: &Job| state.group(&job.group).is_none_or(|it| it.spec == job.spec);
        jobs_of(&state, app).any(|(job, is_outdated)| is_outdated && is_its(job) && stays(job))
    };
    if let Some(release) = release.filter(has_outdated_jobs) {
        let mut counts = platform.formation(&app.id, &release.id).await?.processes;
        counts.retain(|_, count| *count > 0);
        let restart = ScaleRequest {
            restart: counts.keys().cloned().collect(),
            ..ScaleRequest::to(&app.id, &release.id, counts).while_current()
        };
        platform.scale(restart).await?;
    }
    until_replaced(operator, app).await?;
    note(&format!("The app {} runs {RELEASE}.", app.name));
    Ok(())
}

async fn is_outdated(operator: &Operator, app: &App) -> Result<bool> {
    Ok(jobs_of(&*operator.state().await?, app).any(|(_, is_outdated)| is_outdated))
}

async fn until_replaced(operator: &Operator, app: &App) -> Result<()> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let state = operator.state().await?;
        let mut jobs = jobs_of(&state, app).peekable();
        let is_new =
            |(job, is_outdated): (&Job, bool)| !is_outdated && job.status.phase == Phase::Up;
        if jobs.peek().is_some() && jobs.all(is_new) {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "new jobs of the app {0} are not up after {PATIENCE:?}, and the old ones go on: `flynn-host ps {0}` or `flynn -a {0} log` says why; then type this again",
            app.name
        );
        sleep(PAUSE).await;
    }
}

/// An app's jobs that have not ended; and whether each began before its host's daemon did, so with programs of another release.
fn jobs_of<'s>(state: &'s ClusterState, app: &App) -> impl Iterator<Item = (&'s Job, bool)> {
    // Without one-off jobs, which no restart replaces.
    let is_its = |job: &&Arc<Job>| {
        job.spec.metadata.get(META_APP) == Some(&app.id)
            && !job.status.phase.is_final()
            && state.group(&job.group).is_none_or(|it| it.owner == OWNER)
    };
    let with_age = |job: &'s Arc<Job>| {
        let host = state.host(&job.host).and_then(|known| known.host.began_ms);
        let began = job.status.started_at_ms;
        (&**job, began.is_some() && began < host)
    };
    let jobs: Vec<(&Job, bool)> = state.jobs().filter(is_its).map(with_age).collect();
    jobs.into_iter()
}

/// The daemon's, in the package.
const UNIT: &str = "flynn-host.service";
/// How long a host or an app may take.
const PATIENCE: Duration = Duration::from_secs(180);
const PAUSE: Duration = Duration::from_millis(200);
/// How long the next host waits if the command on this one was killed.
const TURN_LEASE: Duration = Duration::from_secs(15);
/// How long a busy store may take to give a turn that nobody has.
const FREE_TURN: Duration = Duration::from_secs(5);
const TURN_LOST: &str = "this host has lost its turn, and another may be restarting: do not restart the daemon now, but type this again";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_on_the_same_inode_of_another_disk_is_not_the_daemons() {
        let settings = tempfile::NamedTempFile::new().unwrap();
        let inode = settings.as_file().metadata().unwrap().ino();
        let (other, own) = (std::os::unix::process::parent_id(), std::process::id());
        let lock =
            |process, disk| format!("1: FLOCK  ADVISORY  WRITE {process} {disk}:{inode} 0 EOF\n");
        let locks = lock(other, "07:01") + &lock(own, "fe:01");
        assert_eq!(lock_holder(settings.path(), &locks).unwrap(), Some(own));
    }
}
