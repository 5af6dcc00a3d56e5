//! Redis or Valkey: asynchronous replication. A primary takes writes only while its sync has confirmed the earlier ones within the
//! last seconds.

mod dump;
mod stream;

use std::{
    collections::BTreeMap, fmt::Write as _, fs, net::SocketAddr, path::PathBuf, time::Duration,
};

use async_trait::async_trait;
use flynn_discovery::{BoxError, InstanceId, http::Secret};
use redis::{
    AsyncConnectionConfig, Client, Cmd, ErrorKind, FromRedisValue, IntoConnectionInfo,
    RedisConnectionInfo, RedisError, ServerErrorKind, aio::MultiplexedConnection, cmd,
};
use rustix::process::Signal;
use tokio::{
    sync::{Mutex, watch},
    time::{Instant, sleep},
};

use crate::{
    Archive, Datastore, Error, Link, Position, Result, Stop,
    cluster::{Peer, Writes},
    datastore::identity,
    disk::{is_full, may_exist, remove},
    dumps::{Dump as _, begin_from_backup},
    server::{RETRY, Runner, Server, find, parts, runs},
    user_files,
};

/// A server of Redis or Valkey, and its data directory.
///
/// A primary that dies may lose the writes of its last 2.5 seconds.
#[derive(Debug)]
pub struct Redis {
    id: InstanceId,
    dir: PathBuf,
    addr: SocketAddr,
    secret: Secret,
    /// The password of clients that name no user.
    clients: watch::Sender<Option<Secret>>,
    archive: Option<Archive>,
    settings: BTreeMap<String, String>,
    program: PathBuf,
    runner: Runner,
    /// Locked by each call that uses the server.
    running: Mutex<Running>,
}

#[derive(Debug, Default)]
struct Running {
    server: Option<Server>,
    connection: Option<MultiplexedConnection>,
    /// While writes are refused: no acknowledged write is after this position.
    refused_at: Option<Position>,
    /// On a primary that takes writes: its sync, the position that the sync must reach next, and when that was set.
    expected: Option<(InstanceId, Position, Instant)>,
    /// The history of which the server has written its last full copy to disk. Until then, it would begin with older data after a crash.
    saved_history: Option<String>,
    transfer: Transfer,
}

/// The state of a copy's transfer of all data.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Transfer {
    #[default]
    None,
    /// So many bytes have arrived.
    At(u64),
    /// One has failed since the copy was last attached, or got its upstream. Redis tries for ever, so further ones get no more time.
    Failed,
}

impl Transfer {
    /// The state after a look at the server. `arrived` is `None` if no transfer is under way.
    fn then(self, is_attached: bool, arrived: Option<u64>) -> Self {
        match (self, arrived) {
            _ if is_attached => Self::None,
            (Self::None, None) => Self::None,
            (Self::None, Some(bytes)) => Self::At(bytes),
            (Self::At(before), Some(bytes)) if bytes >= before => Self::At(bytes),
            _ => Self::Failed,
        }
    }
}

impl Redis {
    /// The server whose data are in `dir`, or will be. It listens on `addr`; all members know `secret`, the password of the
    /// user `flynn`, who may do everything.
    ///
    /// # Errors
    ///
    /// [`Error::Missing`] when neither Redis nor Valkey is installed.
    pub fn new(dir: impl Into<PathBuf>, addr: SocketAddr, secret: Secret) -> Result<Self> {
        let dir = dir.into();
        let program = find(&["redis-server", "valkey-server"], INSTALL)?;
        let user = match program.ends_with("redis-server") {
            true => "redis",
            false => "valkey",
        };
        Ok(Self {
            id: identity(&dir)?,
            runner: Runner::new(user, INSTALL)?,
            dir,
            addr,
            secret,
            clients: watch::Sender::new(None),
            archive: None,
            settings: BTreeMap::new(),
            program,
            running: Mutex::default(),
        })
    }

    /// With a password for clients that name no user. They may do everything but administrate the server.
    #[must_use]
    pub fn with_clients(self, password: Secret) -> Self {
        self.clients.send_replace(Some(password));
        self
    }

    /// Changes the password of those clients on this server, and closes their connections.
    ///
    /// # Errors
    ///
    /// When the server runs and does not answer.
    pub async fn set_clients(&self, password: Secret) -> Result<()> {
        let mut running = self.running.lock().await;
        let mut change = cmd("ACL");
        change.arg(&["SETUSER", "default", "resetpass"]);
        change.arg(format!(">{}", password.expose()));
        self.clients.send_replace(Some(password));
        if runs(running.server.as_ref()) {
            let _: () = self.ask(&mut running, &change).await?;
            let _: () = self
                .ask(
                    &mut running,
                    cmd("CLIENT").arg(&["KILL", "USER", "default"]),
                )
                .await?;
        }
        Ok(())
    }

    /// With a setting of `redis.conf`. Those on which replication rests cannot be changed.
    #[must_use]
    pub fn with_setting(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.settings.insert(name.into(), value.into());
        self
    }

    /// With backups in `archive`, which all members of the cluster need. [`Backups`](crate::Backups) makes them, once an
    /// hour. A new cluster begins with the newest one.
    #[must_use]
    pub fn with_archive(mut self, archive: Archive) -> Self {
        self.archive = Some(archive);
        self
    }

    /// Starts the server, if it does not run. It refuses writes until it is told otherwise.
    fn start(&self, running: &mut Running) -> Result<()> {
        self.start_with(running, "")
    }

    /// The same, with a further line in its configuration.
    fn start_with(&self, running: &mut Running, line: &str) -> Result<()> {
        if runs(running.server.as_ref()) {
            return Ok(());
        }
        // It would start empty, and as a primary it would empty the other members.
        if !self.has_data() || self.has_lost_log() {
            let why = format!(
                "its data in {} were deleted: if no other member leads, see \"The files of a Redis are gone\" in docs/recovery.md",
                self.data().display()
            );
            return Err(Error::server(self.addr, "start", why));
        }
        self.trim_log();
        self.remove_unfinished_snapshots();
        let mut config = format!("{line}\n{COPY_BUFFER}");
        for (name, value) in &self.settings {
            let _ = writeln!(config, "{name} {}", quoted(value));
        }
        let secret = self.secret.expose();
        let clients = match &*self.clients.borrow() {
            // RQ's workers need `CLIENT LIST`. `SCRIPT DEBUG` forks the server.
            Some(password) => format!(
                "on {} ~* &* +@all -@admin -migrate +client|list -script +script|load +script|exists +script|flush +script|kill",
                quoted(&format!(">{}", password.expose()))
            ),
            // Nobody can log in as this user. But Redis 7 replays its log with this user's rights, and drops each transaction that they forbid.
            None => "off ~* &* +@all".to_owned(),
        };
        let _ = write!(
            config,
            "{FIXED}
            bind {}
            port {}
            dir {}
            min-replicas-to-write {NEVER}
            replica-announce-ip {}
            masteruser {USER}
            masterauth {}
            user {USER} on {} ~* &* +@all
            user default {clients}
            ",
            self.addr.ip(),
            self.addr.port(),
            quoted(&self.data().display().to_string()),
            self.id,
            quoted(secret),
            quoted(&format!(">{secret}")),
        );
        let path = self.dir.join("redis.conf");
        self.runner.own_dir(&self.dir)?;
        self.runner.write(&path, &config)?;
        let args = [path.display().to_string()];
        let server = Server::start(&self.runner, &self.program, args, ("KILL", Signal::KILL))?;
        *running = Running {
            server: Some(server),
            ..Running::default()
        };
        Ok(())
    }

    /// Sends a command to our server, and waits while the server is starting. The command may run twice.
    async fn ask<T: FromRedisValue>(&self, running: &mut Running, command: &Cmd) -> Result<T> {
        loop {
            let asked = match &mut running.connection {
                Some(connection) => command.query_async(connection).await,
                None => match self
                    .connect(&self.addr.to_string(), &AsyncConnectionConfig::new())
                    .await
                {
                    Ok(connection) => {
                        running.connection = Some(connection);
                        continue;
                    }
                    Err(error) => Err(error),
                },
            };
            let error = match asked {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            running.connection = None;
            let is_starting = error.is_io_error()
                || error.kind() == ErrorKind::Server(ServerErrorKind::BusyLoading);
            if !is_starting || !runs(running.server.as_ref()) {
                return Err(failed(&self.addr.to_string(), error));
            }
            sleep(RETRY).await;
        }
    }

    async fn connect(
        &self,
        addr: &str,
        config: &AsyncConnectionConfig,
    ) -> Result<MultiplexedConnection, RedisError> {
        let user = RedisConnectionInfo::default()
            .set_username(USER)
            .set_password(self.secret.expose());
        let info = parts(addr, PORT).into_connection_info()?;
        let client = Client::open(info.set_redis_settings(user))?;
        client
            .get_multiplexed_async_connection_with_config(config)
            .await
    }

    fn create_empty(&self) -> Result<()> {
        self.runner.own_dir(&self.dir)?;
        if !self.has_data() {
            self.runner.write_synced(&self.unfinished(), "")?;
        }
        self.runner.own_dir(&self.data())
    }

    /// Does a finished data directory lack the log that even an empty server writes? Redis does not load an `.rdb` file instead.
    fn has_lost_log(&self) -> bool {
        let name = self.log_name();
        let dir = self.log_dir();
        // Redis 6 has one file. Redis 7 ignores a directory without a manifest.
        let logs = [self.data().join(name), dir.join(format!("{name}.manifest"))];
        self.has_data() && !self.unfinished().exists() && !logs.iter().any(|it| may_exist(it))
    }

    /// After a power cut, the log can end in zeros. Redis refuses to start with those, but it accepts a log that is cut short.
    fn trim_log(&self) {
        let files = fs::read_dir(self.log_dir()).into_iter().flatten().flatten();
        // A command ends with a line break. The other files are snapshots, which can end with a zero.
        for path in files.map(|it| it.path()) {
            if !path.to_string_lossy().ends_with(".incr.aof") {
                continue;
            }
            match user_files::trim_zeros(&path) {
                Ok(0) => {}
                Ok(bytes) => tracing::warn!(
                    bytes,
                    "removed the zeros that a crash left at the end of the log"
                ),
                Err(error) => tracing::warn!(%error, "cannot check the end of the log"),
            }
        }
    }

    /// A crash leaves them, each up to the size of the data.
    fn remove_unfinished_snapshots(&self) {
        for file in fs::read_dir(self.data()).into_iter().flatten().flatten() {
            if file.file_name().to_string_lossy().starts_with("temp-") {
                let _ = remove(&file.path());
            }
        }
    }

    fn log_name(&self) -> &str {
        self.setting("appendfilename", "appendonly.aof")
    }

    fn log_dir(&self) -> PathBuf {
        self.data()
            .join(self.setting("appenddirname", "appendonlydir"))
    }

    fn setting<'s>(&'s self, name: &str, usual: &'s str) -> &'s str {
        self.settings.get(name).map_or(usual, String::as_str)
    }

    /// The fields of the server's `INFO` that we need. Clients can make its list of errors as long as they like.
    async fn info(&self, running: &mut Running) -> Result<BTreeMap<String, String>> {
        // Redis 6 takes only one section at a time. In this order: a copy begins to save when its link comes up.
        let replication: String = self.ask(running, cmd("INFO").arg("replication")).await?;
        let persistence: String = self.ask(running, cmd("INFO").arg("persistence")).await?;
        Ok(fields(&(replication + &persistence)))
    }

    /// Restarts a copy that could not load its upstream's data, such as those of a newer Redis. It has deleted its keys from
    /// memory and stopped its log, which still has them. As a primary, it would overwrite that log.
    async fn reload_if_emptied(&self, running: &mut Running) -> Result<()> {
        let loaded = async |running: &mut Running| loop {
            let info = self.info(running).await?;
            if number(&info, "loading") == 0 {
                return Ok::<_, Error>(info);
            }
            sleep(RETRY).await;
        };
        if number(&loaded(running).await?, "aof_enabled") == 0
            && let Some(server) = running.server.take()
        {
            tracing::warn!("restarting Redis, which is empty after a failed transfer");
            server.stop(Stop::AtOnce, Signal::TERM).await;
            self.start(running)?;
            loaded(running).await?;
        }
        Ok(())
    }

    /// Lets the server take writes only while it has this many copies.
    async fn require(&self, running: &mut Running, copies: u32) -> Result<()> {
        let mut require = cmd("CONFIG");
        require.arg("SET").arg("min-replicas-to-write").arg(copies);
        self.ask(running, &require).await
    }
}

#[async_trait]
impl Datastore for Redis {
    fn protocol(&self) -> &'static str {
        "redis"
    }

    fn id(&self) -> &InstanceId {
        &self.id
    }

    fn addr(&self) -> SocketAddr {
        self.addr
    }

    fn has_data(&self) -> bool {
        may_exist(&self.data())
    }

    fn is_full(&self) -> bool {
        is_full(&self.dir)
    }

    async fn create(&self) -> Result<()> {
        begin_from_backup(self).await?;
        self.create_empty()
    }

    async fn lead(&self, writes: &Writes) -> Result<()> {
        let mut running = self.running.lock().await;
        self.start(&mut running)?;
        self.reload_if_emptied(&mut running).await?;
        // The server has a log by now. That is the cluster's data, which a later `create` must keep.
        remove(&self.unfinished())?;
        running.refused_at = None;
        running.expected = None;
        // With a sync, `link` decides.
        let copies = if *writes == Writes::Alone { 0 } else { NEVER };
        self.require(&mut running, copies).await?;
        let lead = cmd("REPLICAOF").arg("NO").arg("ONE").to_owned();
        let _: () = self.ask(&mut running, &lead).await?;
        let info = self.info(&mut running).await?;
        // After a start it is 0, like that of a copy that has loaded nothing yet. The `WAIT` in `link` raises it.
        let position = number(&info, "master_repl_offset").max(1);
        match writes {
            Writes::Refused => running.refused_at = Some(position),
            Writes::With(sync) => {
                running.expected = Some((sync.clone(), position, Instant::now()));
            }
            Writes::Alone => {}
        }
        Ok(())
    }

    async fn follow(&self, upstream: &Peer, _is_sync: bool) -> Result<()> {
        let mut running = self.running.lock().await;
        let (host, port) = parts(&upstream.addr, PORT);
        // Never a primary, not even for a moment: the copies of a dead server at this address would take our data for its.
        self.start_with(&mut running, &format!("replicaof {} {port}", quoted(host)))?;
        running.refused_at = None;
        running.expected = None;
        self.require(&mut running, NEVER).await?;
        let follow = cmd("REPLICAOF").arg(host).arg(port).to_owned();
        let answer: String = self.ask(&mut running, &follow).await?;
        // The answer is longer if the upstream is the same as before.
        if answer == "OK" {
            running.transfer = Transfer::None;
        }
        Ok(())
    }

    async fn stand_by(&self) -> Result<()> {
        let mut running = self.running.lock().await;
        self.start(&mut running)?;
        self.reload_if_emptied(&mut running).await
    }

    /// Redis itself discards the writes that its upstream lacks.
    async fn copy(&self, primary: &Peer, anew: bool) -> Result<()> {
        if anew || self.has_lost_log() {
            // Only a server that has loaded its data and does not wait for an upstream answers this.
            let _: u64 = self.ask_at(&primary.addr, &cmd("DBSIZE")).await?;
            self.stop(Stop::AtOnce).await?;
            remove(&self.data())?;
        }
        self.create_empty()
    }

    async fn link(&self) -> Result<Link> {
        let mut running = self.running.lock().await;
        let running = &mut *running;
        if running.refused_at.is_some() || running.expected.is_some() {
            // Copies report their position only once a second, unless a `WAIT` asks for it.
            let wait = cmd("WAIT").arg(NEVER).arg(50).to_owned();
            let _: u32 = self.ask(running, &wait).await?;
        }
        let info = self.info(running).await?;
        let is = |name: &str, value: &str| info.get(name).is_some_and(|it| it == value);
        if is("role", "slave") {
            // Its clients have the address of a former primary, and would otherwise never look for the present one.
            // This also hits a copy that is just logging in, which tries again.
            let disconnect = cmd("CLIENT").arg(&["KILL", "USER", "default"]).to_owned();
            let _: () = self.ask(running, &disconnect).await?;
            let is_attached = is("master_link_status", "up");
            let history = info.get("master_replid").filter(|_| is_attached);
            let is_saved = history.is_some()
                && (running.saved_history.as_ref() == history
                    || is("aof_rewrite_in_progress", "0") && is("aof_rewrite_scheduled", "0"));
            running.saved_history = history.filter(|_| is_saved).cloned();
            if is_saved {
                remove(&self.unfinished())?;
            }
            let is_saving = is_attached && !is_saved && is("aof_last_bgrewrite_status", "ok");
            let arrived = is("master_sync_in_progress", "1");
            let arrived = arrived.then(|| number(&info, "master_sync_read_bytes"));
            running.transfer = running.transfer.then(is_attached, arrived);
            if is_saving || matches!(running.transfer, Transfer::At(_)) {
                return Ok(Link::Copying);
            }
            return Ok(Link::Follows {
                is_attached: is_saved,
            });
        }
        let copies = info.iter().filter(|(name, _)| {
            let number = name.strip_prefix("slave");
            number.is_some_and(|it| it.parse::<u32>().is_ok())
        });
        let followers = copies.filter_map(|(_, copy)| {
            let fields: BTreeMap<_, _> = copy
                .split(',')
                .filter_map(|it| it.split_once('='))
                .collect();
            let id = fields
                .get("ip")
                .filter(|_| fields.get("state") == Some(&"online"));
            Some((
                InstanceId::parse(*id?).ok()?,
                fields.get("offset")?.parse().ok()?,
            ))
        });
        let mut followers: BTreeMap<_, _> = followers.collect();
        let position = number(&info, "master_repl_offset");
        if let Some((sync, expected, since)) = &mut running.expected {
            let has_it = followers.get(sync) >= Some(expected);
            let is_late = since.elapsed() >= MAX_LAG;
            if has_it {
                (*expected, *since) = (position, Instant::now());
            } else {
                // Without the sync among the followers, the member polls again soon.
                followers.remove(sync);
            }
            if has_it || is_late {
                let copies = if has_it { 1 } else { NEVER };
                self.require(running, copies).await?;
            }
        }
        Ok(Link::Leads {
            position: running.refused_at.unwrap_or(position),
            followers,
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
            server.stop(stop, Signal::TERM).await;
        }
        *running = Running::default();
        Ok(())
    }
}

fn failed(addr: &str, error: impl Into<BoxError>) -> Error {
    Error::server(addr, "run a command", error)
}

/// The answer to `INFO`, by name.
fn fields(info: &str) -> BTreeMap<String, String> {
    let lines = info.lines().filter_map(|line| line.split_once(':'));
    lines
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

fn number(info: &BTreeMap<String, String>, name: &str) -> u64 {
    let number = info.get(name).and_then(|it| it.parse().ok());
    number.unwrap_or(Position::MAX)
}

/// As in `redis.conf`.
fn quoted(text: &str) -> String {
    let text = text
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n");
    format!("\"{text}\"")
}

const INSTALL: &str = "install the package redis-server or valkey-server";
const PORT: u16 = 6379;
/// The superuser.
const USER: &str = "flynn";
/// A primary that needs so many copies takes no writes.
const NEVER: u32 = 1_000_000;

/// How long the sync may lack a write. The member polls once a second, so twice as much may be lost.
const MAX_LAG: Duration = Duration::from_secs(1);

/// Holds the writes that a new copy misses during its transfer. The size is Redis's default, because the fork may need all other
/// spare memory. Redis would also drop a copy after a minute above 64 MB.
const COPY_BUFFER: &str = "client-output-buffer-limit replica 256mb 0 0\n";

/// Settings that replication depends on.
const FIXED: &str = "\
protected-mode no
daemonize no
appendonly yes
appendfsync everysec
save \"\"
min-replicas-max-lag 2
repl-timeout 10
sanitize-dump-payload clients
repl-diskless-load disabled
repl-diskless-sync no
replica-serve-stale-data no
replica-read-only yes";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_failed_transfer_no_other_gets_time_until_the_copy_is_attached() {
        for begun_anew in [None, Some(1)] {
            let failed = Transfer::At(2).then(false, begun_anew);
            assert_eq!(failed.then(false, Some(3)), Transfer::Failed);
            assert_eq!(
                failed.then(true, None).then(false, Some(3)),
                Transfer::At(3)
            );
        }
    }
}
