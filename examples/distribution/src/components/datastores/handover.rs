//! How a new job gets the data from the job that it replaces.
//!
//! The scheduler stops the old job as soon as the new one listens, and then begins on the next server. So in a restart, a new job
//! listens only when its databases can take writes without this server.

use std::{
    fs::{self, File},
    io,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::Result;
use flynn_discovery::{
    Backend, Lock,
    backend::{Prefix, list_all},
};
use flynn_sched::Host;
use tokio::time::sleep;

use super::{Kind, cluster::clusters_that_need};
use crate::identity;

/// A job's way to the data on its server. The job has them from [`finish`](Self::finish) until this is dropped.
pub(super) struct Handover {
    path: PathBuf,
    /// Locked by the job that uses the data. It has the ids of that job's release and of the job.
    file: File,
    is_locked: bool,
    release: String,
    job: String,
    /// Keeps the other servers waiting. This server's members look healthy until the old job has ended.
    turn: Option<Lock>,
}

impl Handover {
    pub(super) fn new(data_dir: &Path, release: String, job: String) -> io::Result<Self> {
        let path = data_dir.join("lock");
        Ok(Self {
            file: File::options().append(true).create(true).open(&path)?,
            path,
            is_locked: false,
            release,
            job,
            turn: None,
        })
    }

    /// Waits until the old job may stop, or has ended. The members on this server listen at `addr`.
    pub(super) async fn begin(&mut self, store: &Arc<dyn Backend>, kind: Kind, addr: IpAddr) {
        let holder = fs::read_to_string(&self.path).unwrap_or_default();
        // A deployment stops no old job before all new ones listen, so its jobs cannot take turns.
        if let Some((release, old)) = holder.split_once(' ')
            && release == self.release
        {
            self.turn = tokio::select! {
                biased;
                () = self.lock() => None,
                turn = take_turn(store, kind, addr, old) => Some(turn),
            };
        }
    }

    /// Waits until the old job has ended.
    pub(super) async fn finish(&mut self) {
        let turn = self.turn.take();
        tokio::select! {
            () = self.lock() => {}
            // After a second restart, the old job stays until that restart has come to this server.
            () = sleep(LONGEST_TURN) => {}
        }
        drop(turn);
        self.lock().await;
        // On a full disk the databases must still start.
        if let Err(error) = fs::write(&self.path, format!("{} {}", self.release, self.job)) {
            tracing::warn!(%error, "the next restart of this job will not wait for the other servers");
        }
    }

    async fn lock(&mut self) {
        while !self.is_locked && self.file.try_lock().is_err() {
            sleep(Duration::from_millis(50)).await;
        }
        self.is_locked = true;
    }
}

/// Waits until no other server is in its turn, and no database needs this one. Meanwhile the job `old` goes on.
async fn take_turn(store: &Arc<dyn Backend>, kind: Kind, addr: IpAddr, old: &str) -> Lock {
    let (app, mut logged) = (kind.name(), String::new());
    loop {
        let why = match try_turn(store, kind, addr).await {
            Ok((turn, needy)) if needy.is_empty() => return turn,
            Ok((_, needy)) => format!(
                "{} would take no writes without this server, until two other members are ready",
                needy.join(", ")
            ),
            Err(error) => format!("{error:#}"),
        };
        if why != logged {
            tracing::info!(
                "the restart waits: {why}. To go on all the same, end this server's old job with `flynn -a {app} kill {old}`"
            );
            logged = why;
        }
        sleep(Duration::from_secs(1)).await;
    }
}

/// The turn, and the clusters that need this server.
async fn try_turn(
    store: &Arc<dyn Backend>,
    kind: Kind,
    addr: IpAddr,
) -> Result<(Lock, Vec<String>)> {
    let name = format!("databases/{}", kind.name());
    let turn = Lock::acquire(Arc::clone(store), &name, TURN_LEASE).await?;
    // Without a third server, waiting would bring no further copy.
    let needy = match working_servers(&**store).await? {
        0..=2 => Vec::new(),
        _ => clusters_that_need(&**store, kind, addr).await?,
    };
    Ok((turn, needy))
}

/// How many servers are up and take new jobs.
async fn working_servers(store: &dyn Backend) -> Result<usize> {
    let servers = identity::servers(store).await?;
    let works = |host: &Host| {
        servers.iter().any(|id| id == host.id.as_str())
            && !host.is_draining
            && host.unhealthy.is_none()
    };
    let hosts = list_all(store, &Prefix::parse("cell/hosts/")?).await?;
    let hosts = hosts.iter().map(|it| serde_json::from_slice(&it.value));
    Ok(hosts.flatten().filter(works).count())
}

/// How long the other servers wait for a job that was killed in its turn.
const TURN_LEASE: Duration = Duration::from_secs(15);
/// Longer than a host lets a job take to stop.
const LONGEST_TURN: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use flynn_discovery::backend::{Condition, Key, MemoryBackend};
    use serde_json::{Value, json};
    use tempfile::TempDir;
    use tokio::time::timeout;

    use super::*;

    /// Three servers, each with a job of the release `v1` and a member of one Redis.
    struct Cell {
        store: Arc<dyn Backend>,
        dirs: Vec<TempDir>,
        old: Vec<Option<Handover>>,
    }

    impl Cell {
        async fn new() -> Self {
            let mut cell = Self {
                store: Arc::new(MemoryBackend::new()),
                dirs: (0..3).map(|_| TempDir::new().unwrap()).collect(),
                old: Vec::new(),
            };
            let state = json!({ "generation": 2, "primary": "0", "sync": "1", "asyncs": ["2"] });
            cell.put("datastores/redis-dbshop/state", state).await;
            for server in 0..3 {
                cell.host(server, false).await;
                cell.member(server, false).await;
                let mut job = cell.begun(server, "v1").await.unwrap();
                job.finish().await;
                cell.old.push(Some(job));
            }
            cell
        }

        async fn put(&self, key: &str, value: Value) {
            let (key, value) = (Key::parse(key).unwrap(), value.to_string().into());
            self.store.put(&key, value, Condition::Any).await.unwrap();
        }

        async fn host(&self, server: usize, is_draining: bool) {
            let id = format!("s{server}");
            let mut host = Host::new(id.parse().unwrap(), flynn_sched::Resources::default());
            host.is_draining = is_draining;
            self.put(&format!("cell/hosts/{id}"), json!(host)).await;
            self.put(&format!("identity/hosts/{id}"), json!({})).await;
        }

        async fn member(&self, server: usize, is_detached: bool) {
            let (id, addr) = (server.to_string(), format!("{}:6379", addr(server)));
            let peer =
                json!({ "id": id, "addr": addr, "is_online": true, "is_detached": is_detached });
            self.put(&format!("datastores/redis-dbshop/peers/{id}"), peer)
                .await;
        }

        /// A new job, if it may listen within ten seconds.
        async fn begun(&self, server: usize, release: &str) -> Option<Handover> {
            let dir = self.dirs[server].path();
            let mut job = Handover::new(dir, release.to_owned(), "job".to_owned()).unwrap();
            let begun = job.begin(&self.store, Kind::Redis, addr(server));
            timeout(Duration::from_secs(10), begun).await.ok()?;
            Some(job)
        }
    }

    fn addr(server: usize) -> IpAddr {
        format!("10.0.0.1{server}").parse().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_restart_waits_for_the_server_before_and_then_for_its_member() {
        let mut cell = Cell::new().await;
        let mut first = cell.begun(1, "v1").await.unwrap();
        assert!(cell.begun(0, "v1").await.is_none(), "the sync still stops");
        cell.old[1] = None;
        cell.member(1, true).await;
        first.finish().await;
        assert!(cell.begun(0, "v1").await.is_none(), "the sync still copies");
        cell.member(1, false).await;
        assert!(cell.begun(0, "v1").await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_broken_member_holds_up_only_the_restarts_of_the_others() {
        let mut cell = Cell::new().await;
        cell.member(2, true).await;
        assert!(cell.begun(0, "v1").await.is_none());
        assert!(cell.begun(2, "v1").await.is_some(), "its own");
        assert!(cell.begun(0, "v2").await.is_some(), "a deployment");
        cell.old[1] = None;
        assert!(cell.begun(1, "v1").await.is_some(), "after a kill");
        cell.host(2, true).await;
        cell.host(3, false).await;
        cell.put("cell/workers/s3", json!({})).await;
        assert!(cell.begun(0, "v1").await.is_some(), "with two servers");
    }

    #[tokio::test(start_paused = true)]
    async fn a_database_that_has_lost_its_primary_and_its_sync_holds_up_no_restart() {
        let cell = Cell::new().await;
        let lost = json!({ "generation": 2, "primary": "8", "sync": "9", "asyncs": ["2"] });
        cell.put("datastores/redis-dbshop/state", lost).await;
        assert!(cell.begun(0, "v1").await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_gives_up_its_turn_if_the_old_one_is_not_stopped() {
        let cell = Cell::new().await;
        let mut passed_over = cell.begun(1, "v1").await.unwrap();
        let _finishing = tokio::spawn(async move { passed_over.finish().await });
        sleep(LONGEST_TURN).await;
        assert!(cell.begun(0, "v1").await.is_some());
    }
}
