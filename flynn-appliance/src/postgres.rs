//! PostgreSQL: streaming replication with a synchronous standby.

mod archive;
mod backups;
mod client;
mod data_dir;
mod recovery;
mod relax;
mod settings;
mod spare;
mod upgrade;
mod versions;

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use flynn_discovery::{InstanceId, http::Secret};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    net::{TcpSocket, TcpStream},
    sync::Mutex,
    time::{Instant, sleep, timeout},
};

use self::{client::Connection, settings::Settings};
pub use self::{client::PostgresDatabases, settings::Tls};
use crate::{
    Archive, Datastore, Error, Link, Position, Result, Stop,
    cluster::{Peer, Writes},
    datastore::identity,
    disk::{is_full, may_exist, remove},
    disk_probe::DiskProbe,
    server::{RETRY, Runner, Server, runs},
};

/// A PostgreSQL server and its data directory.
///
/// `dir` has the data in `data`, and beside them the server's configuration, which is written anew at each start.
#[derive(Debug)]
pub struct Postgres {
    id: InstanceId,
    settings: Settings,
    runner: Runner,
    disk: DiskProbe,
    /// Locked by each call that uses the server.
    running: Mutex<Running>,
    archive: Option<Archive>,
    /// Locked while a restore uses the spare server.
    restoring: Mutex<()>,
    /// The databases that this process restores. A restore holds a second reference to its name until it ends.
    restores: Mutex<BTreeSet<Arc<str>>>,
    is_behind: AtomicBool,
    /// Keeps jobs from getting the port of a spare server while it does not listen.
    _port: Option<TcpSocket>,
}

#[derive(Debug, Default)]
struct Running {
    server: Option<Server>,
    connection: Option<Connection>,
    /// The setting in `synchronous_standby_names` of the running server.
    acknowledges: Option<Writes>,
    /// The settings under which the server may have acknowledged writes since it started or last refused them.
    acknowledged: Vec<Writes>,
    /// While writes are refused: no acknowledged write is after this position.
    refused_at: Option<Position>,
    /// The id of the WAL receiver that was streaming at the last poll.
    receiver: String,
    /// How far a copy had applied its log at the last poll.
    applied: Option<String>,
    is_sync: bool,
    /// While a copy lets nobody in: the last segment of the log that it has reached, and when.
    replayed: Option<(u64, Instant)>,
    /// Has a copy without an upstream applied all its log, and still lets nobody in?
    lets_nobody_in: bool,
    /// While writes are refused: since when a copy has streamed without becoming the sync.
    followed_since: Option<Instant>,
}

impl Running {
    /// Does a copy that lets nobody in wait for log that its upstream cannot give? Then, for [`STANDSTILL`], it has neither streamed
    /// nor reached a further segment, nor waited for its disk. Only the titles and states of its processes tell.
    fn stands_still(&mut self) -> bool {
        let Some(server) = self.server.as_ref().filter(|_| self.connection.is_none()) else {
            return false;
        };
        let children = server.children();
        let reached = children.iter().find_map(|(pid, title)| {
            let (_, activity) = title.split_once(" startup ")?;
            let file = activity.split([' ', '\0']).find(|word| word.len() == 24)?;
            // The first eight digits are the timeline.
            let segment = u64::from_str_radix(file.get(8..)?, 16).ok()?;
            Some((
                segment,
                std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default(),
            ))
        });
        let Some((reached, status)) = reached else {
            return false;
        };
        let receiver = children
            .into_iter()
            .find(|(_, title)| title.contains("walreceiver streaming"));
        let receiver = receiver.map(|(pid, _)| pid).unwrap_or_default();
        let streams = !receiver.is_empty() && receiver == self.receiver;
        self.receiver = receiver;
        self.replayed
            .take_if(|(last, _)| streams || *last < reached || status.contains("(disk sleep)"));
        let (_, since) = self
            .replayed
            .get_or_insert_with(|| (reached, Instant::now()));
        since.elapsed() >= STANDSTILL
    }
}

impl Postgres {
    /// The server whose data are in `dir`, or will be. It listens on `addr`; all members know `secret`, the password of the
    /// user `flynn`, who may do everything.
    ///
    /// # Errors
    ///
    /// [`Error::Missing`](crate::Error::Missing) when PostgreSQL is not installed.
    pub fn new(dir: impl Into<PathBuf>, addr: SocketAddr, secret: Secret) -> Result<Self> {
        versions::newest()?;
        let settings = Settings::new(dir.into(), addr, secret);
        Ok(Self {
            id: identity(&settings.dir)?,
            runner: Runner::new("postgres", settings::INSTALL)?,
            settings,
            running: Mutex::default(),
            disk: DiskProbe::default(),
            archive: None,
            restoring: Mutex::default(),
            restores: Mutex::default(),
            is_behind: false.into(),
            _port: None,
        })
    }

    /// With a certificate, which clients may ask for, and members do.
    #[must_use]
    pub fn with_tls(mut self, tls: Tls) -> Self {
        self.settings.tls = Some(tls);
        self
    }

    /// With a setting of `postgresql.conf`. Those on which replication rests cannot be changed.
    #[must_use]
    pub fn with_setting(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.settings.set(&name.into(), &value.into());
        self
    }

    /// With a limit for the memory of each connection. A query that needs more fails. Without this, the kernel ends it when
    /// memory runs out, and PostgreSQL then restarts all connections.
    #[must_use]
    pub fn with_memory_per_connection(mut self, bytes: u64) -> Self {
        self.settings.memory_per_connection = Some(bytes);
        self
    }

    /// With only the user `flynn` let in while the server is a copy. Without this, any user can crash a copy by filling its table
    /// of locks, and writes wait for that copy. Other users must then connect to the primary: `libpq` tries no further host after
    /// a refusal.
    #[must_use]
    pub fn with_private_copies(mut self) -> Self {
        self.settings.has_private_copies = true;
        self
    }

    /// With each user but `flynn` let only into the database of its own name. Without this, the owner of a database can grant other
    /// users access, which a new password does not end.
    #[must_use]
    pub fn with_private_databases(mut self) -> Self {
        self.settings.databases = "sameuser";
        self
    }

    fn data(&self) -> PathBuf {
        self.settings.dir.join("data")
    }

    /// New data are made here, and replace `data` when they are complete.
    fn new_data(&self) -> PathBuf {
        self.settings.dir.join("data.new")
    }

    /// This file exists while `data` is being rewound or replaced. If it is found after a crash, `data` is useless.
    fn unfinished(&self) -> PathBuf {
        self.settings.dir.join("unfinished")
    }

    fn is_standby(&self) -> bool {
        self.data().join(STANDBY).exists()
    }

    /// Starts the server with its present configuration, if it does not run.
    fn start(&self, running: &mut Running) -> Result<()> {
        if runs(running.server.as_ref()) {
            return Ok(());
        }
        // Keep the setting that `lead` has just recorded for the new server.
        let acknowledged = std::mem::take(&mut running.acknowledged);
        *running = Running {
            acknowledged,
            ..Running::default()
        };
        self.remove_stale_lock()?;
        let dir = &self.settings.dir;
        let args = [
            format!("--data_directory={}", self.data().display()),
            format!("--config_file={}", dir.join(settings::CONFIG).display()),
            format!("--hba_file={}", dir.join(settings::ACCESS).display()),
            format!(
                "--ident_file={}",
                self.data().join("pg_ident.conf").display()
            ),
        ];
        let program = self.program("postgres")?;
        let at_once = ("QUIT", Signal::QUIT);
        // Shared memory does not count as data.
        let limit = self.settings.memory_per_connection;
        let limit = limit.map(|bytes| format!("--data={bytes}"));
        let program = ["--".to_owned(), program.display().to_string()];
        let args = limit.into_iter().chain(program).chain(args);
        let prlimit = Path::new("prlimit");
        running.server = Some(Server::start(&self.runner, prlimit, args, at_once)?);
        Ok(())
    }

    /// Writes the configuration, and has a server that runs read it.
    async fn configure(
        &self,
        running: &Running,
        upstream: Option<&Peer>,
        writes: Option<&Writes>,
    ) -> Result<()> {
        self.settings
            .write(&self.runner, &self.id, upstream, writes)?;
        if let Some(server) = &running.server {
            // Reload by signal: a copy that is not consistent refuses logins. Wait until it listens: an earlier signal would kill it.
            while running.connection.is_none()
                && !server.has_ended()
                && TcpStream::connect(self.settings.addr).await.is_err()
            {
                sleep(RETRY).await;
            }
            server.signal(Signal::HUP);
        }
        Ok(())
    }

    /// The connection to our server; waits while that is starting.
    async fn connect<'r>(&self, running: &'r mut Running) -> Result<&'r mut Connection> {
        if running
            .connection
            .as_ref()
            .is_none_or(Connection::is_closed)
        {
            running.connection = None;
            running.connection = Some(self.new_connection(running).await?);
            running.replayed = None;
        }
        Ok(running.connection.as_mut().expect("it was just made"))
    }

    async fn new_connection(&self, running: &Running) -> Result<Connection> {
        let addr = self.settings.addr.to_string();
        let opened = async {
            loop {
                match Connection::open(&addr, &self.settings.secret, "postgres").await {
                    Err(_) if runs(running.server.as_ref()) => sleep(RETRY).await,
                    connection => return connection,
                }
            }
        };
        // The login may wait behind a client's request for a lock.
        let unblocking = async {
            loop {
                sleep(RETRY).await;
                if let Some(connection) = &running.connection {
                    let _ = end_blockers(connection).await;
                }
            }
        };
        tokio::select! {
            connection = opened => connection,
            never = unblocking => never,
        }
    }

    /// Waits until a copy without an upstream lets us in, or has applied all its log without that.
    ///
    /// A copy that started during a transaction with over 64 savepoints lets nobody in until a primary ends that transaction.
    /// It must not be promoted before the store names it as the primary: restores would follow its new timeline.
    async fn wait_until_promotable(&self, running: &mut Running) -> Result<()> {
        while !running.lets_nobody_in {
            if let Ok(connected) = timeout(STANDSTILL / 3, self.connect(running)).await {
                return connected.map(drop);
            }
            if running.stands_still() {
                tracing::warn!("the copy has applied its log, and still lets nobody in");
                self.check_log().await?;
                running.lets_nobody_in = true;
            }
        }
        Ok(())
    }

    /// Waits until the server acknowledges no more writes. Returns a position that no acknowledged write is after.
    async fn refuse(&self, running: &mut Running) -> Result<Position> {
        // A new connection inherits the postmaster's configuration. Once one has the new setting, all later ones have it.
        loop {
            let new = self.new_connection(running).await?;
            if new.ask("SHOW synchronous_standby_names").await? == settings::NOBODY {
                break;
            }
            sleep(RETRY).await;
        }
        for writes in running.acknowledged.clone() {
            match writes {
                // The WAL sender of the former sync may still use the old setting: end it.
                Writes::With(sync) => {
                    let connection = self.connect(running).await?;
                    let pids = format!(
                        "SELECT coalesce(string_agg(pid::text, ','), '0') FROM {SENDERS} WHERE application_name = '{sync}'"
                    );
                    let pids = connection.ask(&pids).await?;
                    // Again and again: after one signal, a sender with a full socket waits to send its last message.
                    let end = format!(
                        "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_get_activity(NULL) WHERE pid IN ({pids})"
                    );
                    while connection.ask(&end).await? != "0" {
                        sleep(RETRY).await;
                    }
                }
                Writes::Alone => self.wait_for_waiting(running).await?,
                Writes::Refused => {}
            }
        }
        let position = self.connect(running).await?.ask(POSITION).await?;
        running.acknowledged.clear();
        Ok(position.parse().unwrap_or(Position::MAX))
    }

    /// Writes until a write waits for a sync: the server has no other way to show that the setting is in effect.
    async fn wait_for_waiting(&self, running: &mut Running) -> Result<()> {
        loop {
            let writer = self.new_connection(running).await?;
            let connection = self.connect(running).await?;
            let waits = async {
                let waiting =
                    "SELECT count(*) FROM pg_stat_get_activity(NULL) WHERE wait_event = 'SyncRep'";
                while connection.ask(waiting).await? == "0" {
                    sleep(RETRY).await;
                }
                Ok(())
            };
            tokio::select! {
                waits = waits => return waits,
                written = writer.run(client::EMPTY_WRITE) => written?,
            }
        }
    }
}

#[async_trait]
impl Datastore for Postgres {
    fn protocol(&self) -> &'static str {
        "postgres"
    }

    fn id(&self) -> &InstanceId {
        &self.id
    }

    fn addr(&self) -> SocketAddr {
        self.settings.addr
    }

    fn has_data(&self) -> bool {
        may_exist(&self.data())
    }

    fn is_behind(&self) -> bool {
        self.is_behind.load(Ordering::Relaxed)
    }

    fn is_full(&self) -> bool {
        is_full(&self.settings.dir)
    }

    fn disk_wait(&self) -> Duration {
        self.disk.waited(&self.settings.dir)
    }

    async fn create(&self) -> Result<()> {
        if self.has_data() {
            return Ok(());
        }
        if let Some(archive) = &self.archive
            && let Some(good) = archive.newest().await?
        {
            tracing::info!("the cluster begins with its newest backup");
            return self.begin_from(archive, &good).await;
        }
        let _running = self.running.lock().await;
        let new = self.new_data();
        remove(&new)?;
        self.runner.own_dir(&self.settings.dir)?;
        self.initdb(&self.program("initdb")?, &new).await?;
        self.keep_users_out(&new).await?;
        self.replace_data(&new)
    }

    async fn lead(&self, writes: &Writes) -> Result<()> {
        let mut running = self.running.lock().await;
        let running = &mut *running;
        if !runs(running.server.as_ref()) {
            *running = Running::default();
            upgrade::discard(&self.runner, &self.settings.dir).await?;
        }
        if running.acknowledges.as_ref() != Some(writes) {
            running.acknowledges = None;
            running.refused_at = None;
            if *writes != Writes::Refused {
                running.acknowledged.push(writes.clone());
            }
            self.configure(running, None, Some(writes)).await?;
            self.start(running)?;
            if self.is_standby() {
                self.wait_until_promotable(running).await?;
            }
            if running.lets_nobody_in {
                self.promote_without_login().await?;
                running.lets_nobody_in = false;
            }
            if self.connect(running).await?.ask(IS_COPY).await? == "t" {
                promote(self.connect(running).await?).await?;
            }
            // PostgreSQL 15 ignores `archive_timeout` for five minutes after its start, unless a signal wakes its checkpointer.
            let server = self.connect(running).await?;
            server.run("SELECT pg_reload_conf()").await?;
            match writes {
                Writes::Refused => running.refused_at = Some(self.refuse(running).await?),
                Writes::With(_) => release_waiting(self.connect(running).await?).await?,
                Writes::Alone => {}
            }
            running.acknowledges = Some(writes.clone());
        }
        Ok(())
    }

    async fn follow(&self, upstream: &Peer, is_sync: bool) -> Result<()> {
        // The store may have gone back to before this server was promoted. The server would start as a second primary.
        if !self.is_standby() {
            let why = "its data are not those of a copy, so it must join anew";
            return Err(Error::server(self.settings.addr, "follow", why));
        }
        self.check_leftovers(upstream).await?;
        let mut running = self.running.lock().await;
        let running = &mut *running;
        running.acknowledges = None;
        running.replayed = None;
        running.applied = None;
        running.lets_nobody_in = false;
        self.configure(running, Some(upstream), None).await?;
        self.start(running)?;
        running.is_sync = is_sync;
        Ok(())
    }

    async fn stand_by(&self) -> Result<()> {
        let mut running = self.running.lock().await;
        let running = &mut *running;
        self.configure(running, None, None).await?;
        self.start(running)?;
        self.wait_until_promotable(running).await
    }

    async fn copy(&self, primary: &Peer, anew: bool) -> Result<()> {
        upgrade::discard(&self.runner, &self.settings.dir).await?;
        // An interrupted copy may have filled the disk, so its files go before anything is written.
        remove(&self.new_data())?;
        let secret = &self.settings.secret;
        let server = Connection::open_within(SLOW_LOGIN, &primary.addr, secret, "postgres").await?;
        let version = server.version().await?;
        let is_whole = self.version() == Some(version) && !self.unfinished().exists();
        // A copy that was never promoted has no writes of its own. If it still cannot follow, the next attempt copies anew.
        if is_whole && !anew && self.is_standby() {
            return Ok(());
        }
        self.stop(Stop::Cleanly).await?;
        let _running = self.running.lock().await;
        self.runner.own_dir(&self.settings.dir)?;
        if is_whole && !anew {
            // The data stay for now: if room is made soon, they can still be repaired.
            self.check_disk()?;
            self.settings.write_credentials(&self.runner)?;
            match self.rewind(primary, &server).await {
                Err(error) => tracing::info!(%error, "copying all data, because repairing failed"),
                done => return done,
            }
        }
        self.copy_anew(primary, &server, version).await
    }

    async fn link(&self) -> Result<Link> {
        let mut running = self.running.lock().await;
        let running = &mut *running;
        if running.lets_nobody_in && runs(running.server.as_ref()) {
            return Ok(Link::Follows { is_attached: false });
        }
        if running.stands_still()
            && let Some(server) = &running.server
        {
            tracing::warn!("ending the copy: it lacks log that it needs to become consistent");
            server.stop(Stop::AtOnce, Signal::INT).await;
        }
        let (refused_at, followed_since) = (running.refused_at, running.followed_since);
        self.connect(running).await?;
        // If the file cannot be written, the former limit stays.
        if let (Ok(true), Some(server)) = (self.settings.limit_slots(&self.runner), &running.server)
        {
            server.signal(Signal::HUP);
        }
        let connection = self.connect(running).await?;
        let is_copy = connection.ask(IS_COPY).await? == "t";
        let is_behind = is_copy && connection.ask(IS_BEHIND).await? == "t";
        self.is_behind.store(is_behind, Ordering::Relaxed);
        if is_copy {
            // A copy that has replayed past the fork of its upstream's timeline streams the end of the old one again and again.
            // The upstream then reports an end before our position. Ask for that position first: both grow.
            let replayed = connection.ask("SELECT pg_last_wal_replay_lsn()").await?;
            // On a full disk, each receiver streams until it fails to make the next file.
            let min_age_s = if self.is_full() { 2 } else { 0 };
            let receiver = format!(
                "SELECT pid FROM pg_stat_wal_receiver JOIN pg_stat_get_activity(NULL) USING (pid) \
                 WHERE status = 'streaming' AND coalesce(latest_end_lsn, receive_start_lsn) >= '{replayed}' \
                 AND ({min_age_s} = 0 OR backend_start < now() - interval '{min_age_s} s')"
            );
            let receiver = connection.ask(&receiver).await?;
            // If the upstream lacks the log that we need, one receiver after the other streams for a moment.
            let is_attached = !receiver.is_empty() && receiver == running.receiver;
            running.receiver = receiver;
            // The server connects again only when it has applied the log that it has. A sync gets no time for that, because commits
            // wait for it: it gives up its place, and joins again with its data.
            let before = running.applied.replace(replayed);
            if !is_attached && !running.is_sync && before.is_some() && before != running.applied {
                return Ok(Link::Copying);
            }
            return Ok(Link::Follows { is_attached });
        }
        let position = match refused_at {
            Some(position) => position,
            None => connection.ask(POSITION).await?.parse().unwrap_or_default(),
        };
        end_blockers(connection).await?;
        let followers = format!(
            "SELECT application_name, least(sent_lsn, flush_lsn) - '0/0' FROM {SENDERS} \
             WHERE sender.state = 'streaming' AND flush_lsn IS NOT NULL"
        );
        let followers = connection.rows(&followers).await?;
        let waits = refused_at.is_some() && !followers.is_empty();
        let since = followed_since.filter(|it| it.elapsed() < KEPT_OUT);
        if waits && since.is_none() && followed_since.is_some() {
            // If this fails, as on a full disk, the status must still be reported.
            let _ = let_copy_start(connection).await;
        }
        running.followed_since = waits.then(|| since.unwrap_or_else(Instant::now));
        let followers = followers.into_iter().filter_map(|[id, position]| {
            Some((InstanceId::parse(id).ok()?, position.parse().ok()?))
        });
        Ok(Link::Leads {
            position,
            followers: followers.collect(),
        })
    }

    async fn ended(&self) {
        let ended = self.running.lock().await.server.as_ref().map(Server::ended);
        if let Some(ended) = ended {
            ended.await;
        }
    }

    async fn stop(&self, stop: Stop) -> Result<()> {
        let mut running = self.running.lock().await;
        if let Some(server) = running.server.take() {
            server.stop(stop, Signal::INT).await;
        }
        *running = Running::default();
        Ok(())
    }

    fn newer_version(&self) -> Option<u32> {
        let (own, newest) = (self.version()?, versions::newest().ok()?);
        (newest > own).then_some(newest)
    }

    async fn prepare_upgrade(&self, trusts_apps: bool) -> Result<()> {
        self.convert(trusts_apps).await
    }

    async fn finish_upgrade(&self) -> Result<()> {
        self.take_converted().await
    }
}

/// Promotes a copy, and waits an hour at most. The server's own wait would look only every 100 ms.
async fn promote(server: &Connection) -> Result<()> {
    server.run("SELECT pg_promote(false)").await?;
    let deadline = Instant::now() + Duration::from_secs(3600);
    while server.ask(IS_COPY).await? == "t" && Instant::now() < deadline {
        sleep(RETRY / 10).await;
    }
    Ok(())
}

/// Releases the writes that waited for a sync. They wait for its next reply, which takes up to a second without a new write.
async fn release_waiting(server: &Connection) -> Result<()> {
    let syncs = "SELECT count(*) FROM pg_stat_get_wal_senders() WHERE sync_state = 'sync'";
    for _ in 0..20 {
        if server.ask(syncs).await? != "0" {
            // It fails if the transaction ids are used up. The server must run then, for `VACUUM`.
            let _ = server.run(WRITE_LOG).await;
            break;
        }
        sleep(RETRY / 10).await;
    }
    Ok(())
}

/// Ends all transactions that write, if one has more than 64 subtransactions. A copy that starts lets nobody in until those have
/// ended, and their commits wait for that copy to become the sync. Their clients get no acknowledgement.
async fn let_copy_start(server: &Connection) -> Result<()> {
    // A snapshot only describes transactions that are older than the last finished one.
    server.run(WRITE_LOG).await?;
    let overflows = "SELECT pg_read_file('pg_snapshots/' || pg_export_snapshot()) LIKE '%sof:1%'";
    if server.ask(overflows).await? == "t" {
        tracing::warn!(
            "ending the transactions that write: one with more than 64 savepoints keeps the new sync from starting"
        );
        let end = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_get_activity(NULL) \
                   WHERE backend_xid IS NOT NULL AND backend_type = 'client backend'";
        server.run(end).await?;
        // The server tells its copies of the running transactions again only after a write.
        server.run(WRITE_LOG).await?;
    }
    Ok(())
}

/// Ends connections whose locks stop all databases.
async fn end_blockers(server: &Connection) -> Result<()> {
    // Any user can ask for such a lock: on a shared catalog with `CREATE RULE`, on a database with `ALTER DATABASE … RENAME`.
    // Rights are checked only afterwards. While the request waits, so do logins.
    // Each commit with a `NOTIFY` locks the database 0, which no login needs.
    let waiting = "SELECT locks.pid FROM pg_lock_status() AS locks, pg_stat_get_activity(locks.pid) \
                   WHERE NOT granted AND database = 0 AND usesysid <> 10 AND CASE locktype \
                   WHEN 'relation' THEN mode NOT IN ('AccessShareLock', 'RowShareLock', 'RowExclusiveLock') \
                   WHEN 'object' THEN mode = 'AccessExclusiveLock' AND classid = 'pg_database'::regclass AND objid <> 0 END";
    let mut lockers = server.rows(waiting).await?;
    // All connections share the table of locks, and fail when it is full.
    let is_full = server
        .run("SELECT pg_try_advisory_xact_lock(pg_backend_pid(), 0)")
        .await
        .is_err();
    if is_full {
        let most = "SELECT pid FROM pg_lock_status() WHERE mode <> 'SIReadLock' \
                    GROUP BY pid HAVING count(*) > 200 ORDER BY count(*) DESC LIMIT 1";
        lockers.extend(server.rows(most).await?);
    }
    for [pid] in lockers {
        if let Some(pid) = pid
            .parse::<u32>()
            .ok()
            .and_then(|pid| Pid::from_raw(pid.try_into().ok()?))
        {
            tracing::warn!(?pid, "ending a connection whose locks stop all databases");
            // `pg_terminate_backend` would need a lock. The connection may have ended by itself.
            let _ = kill_process(pid, Signal::TERM);
        }
    }
    Ok(())
}

/// How long a copy that lets nobody in may take for one segment of the log.
const STANDSTILL: Duration = Duration::from_secs(30);
/// How long writes wait for a copy that streams, before the primary looks whether it keeps that copy from starting.
const KEPT_OUT: Duration = Duration::from_secs(10);
/// How long a login at the primary may take for a repair or a copy. After a failure, all data are copied.
const SLOW_LOGIN: Duration = Duration::from_secs(30);
/// The file that makes a server a copy.
const STANDBY: &str = "standby.signal";
/// The WAL senders. The views `pg_stat_replication` and `pg_stat_activity` would wait for locks on shared catalogs.
const SENDERS: &str =
    "pg_stat_get_wal_senders() AS sender JOIN pg_stat_get_activity(NULL) USING (pid)";
/// The bytes of all databases.
const SIZE: &str = "SELECT sum(pg_database_size(oid)) FROM pg_database";
const IS_COPY: &str = "SELECT pg_is_in_recovery()";
/// Has the upstream 128 MiB of log that this copy has not applied? That takes ten seconds on a slow network.
const IS_BEHIND: &str = "SELECT coalesce(latest_end_lsn - pg_last_wal_replay_lsn() > 134217728, false) FROM pg_stat_wal_receiver";
const POSITION: &str = "SELECT pg_current_wal_flush_lsn() - '0/0'";
const WRITE_LOG: &str =
    "SET LOCAL synchronous_commit = local; SELECT pg_logical_emit_message(true, 'flynn', '')";
