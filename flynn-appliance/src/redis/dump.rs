//! Dumps of Redis, as backups.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use async_trait::async_trait;
use redis::{
    AsyncConnectionConfig, Cmd, FromRedisValue, Pipeline, RedisResult, aio::MultiplexedConnection,
    cmd, pipe,
};
use tokio::{
    fs::File,
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, copy},
    time::{Instant, sleep},
};

use super::{
    Redis, failed, fields, number,
    stream::{Stream, copy_keys, length},
};
use crate::{Archive, Result, disk::file, dumps::Dump};

impl Redis {
    /// A connection for commands that may take long.
    async fn connect_patiently(&self, addr: &str) -> RedisResult<MultiplexedConnection> {
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(ANSWER))
            .set_response_timeout(Some(ANSWER));
        self.connect(addr, &config).await
    }

    pub(super) async fn ask_at<T: FromRedisValue>(&self, addr: &str, command: &Cmd) -> Result<T> {
        let asked = async {
            command
                .query_async(&mut self.connect_patiently(addr).await?)
                .await
        };
        asked.await.map_err(|error| failed(addr, error))
    }

    /// Runs Lua `code` on the counter of marks, also when the server's memory is full. The counter is in database 15,
    /// where few apps look, if the server has so many.
    async fn on_marks<T: FromRedisValue>(&self, addr: &str, code: &str) -> Result<T> {
        let script = format!("#!lua flags=allow-oom\nredis.pcall('SELECT', 15) {code}");
        self.ask_at(addr, cmd("EVAL").arg((script, 1, "flynn:backups")))
            .await
    }

    /// Asks for the data as a new copy does. The answer is `$LENGTH` and so many bytes.
    async fn fetch(&self, addr: &str, to: &mut (dyn AsyncWrite + Send + Unpin)) -> io::Result<()> {
        let mut server = Stream::open(addr, &self.secret).await?;
        server.ask(cmd("REPLCONF").arg(("rdb-only", 1))).await?;
        let answer = server.ask(&cmd("SYNC")).await?;
        server.copy(length(&answer, '$')?, to).await?;
        to.flush().await
    }

    /// Replaces all keys and functions at `addr` by ours.
    async fn migrate(&self, addr: &str) -> RedisResult<()> {
        let own = &mut self.connect_patiently(&self.addr.to_string()).await?;
        let other = &mut self.connect_patiently(addr).await?;
        let keyspace: String = cmd("INFO").arg("keyspace").query_async(own).await?;
        let functions: Vec<u8> = cmd("FUNCTION").arg("DUMP").query_async(own).await?;
        // A key is sent whole, and may have grown beyond the limits of a request. None is larger than all data.
        let memory: String = cmd("INFO").arg("memory").query_async(own).await?;
        let room = number(&fields(&memory), "used_memory").saturating_mul(2);
        // Read from our server: an interrupted restore leaves the other's limits raised.
        let get = ("GET", "proto-max-bulk-len", "client-query-buffer-limit");
        let limits: BTreeMap<String, u64> = cmd("CONFIG").arg(get).query_async(own).await?;
        set_limits(&limits, room, own).await?;
        set_limits(&limits, room, other).await?;
        flush(other).await?;
        let restore = ("RESTORE", functions, "FLUSH");
        write(pipe().cmd("FUNCTION").arg(restore), other).await?;
        let from = &mut Stream::open(&self.addr.to_string(), &self.secret).await?;
        let to = &mut Stream::open(addr, &self.secret).await?;
        for database in fields(&keyspace).into_keys() {
            copy_keys(database.trim_start_matches("db"), from, to).await?;
        }
        set_limits(&limits, 0, other).await?;
        wait_for_sync(other, to).await
    }
}

/// Waits until the sync has the writes of both connections, unless the primary is alone. After a fail-over, it would lead with only some keys.
async fn wait_for_sync(primary: &mut MultiplexedConnection, keys: &mut Stream) -> RedisResult<()> {
    let deadline = Instant::now() + MAX_REFUSED;
    while Instant::now() < deadline {
        let get = ("GET", "min-replicas-to-write");
        let (_, needed): (String, u64) = cmd("CONFIG").arg(get).query_async(primary).await?;
        let wait = cmd("WAIT").arg((1, 1000)).clone();
        if needed == 0
            || (wait.query_async::<u64>(primary).await? > 0 && keys.ask(&wait).await? != ":0")
        {
            return Ok(());
        }
    }
    Err(io::Error::other("no copy has confirmed the keys").into())
}

/// Sets each of `limits`, but none below `min_bytes`. Copies need no change: these limits do not apply to their upstream.
async fn set_limits(
    limits: &BTreeMap<String, u64>,
    min_bytes: u64,
    server: &mut MultiplexedConnection,
) -> RedisResult<()> {
    for (name, &bytes) in limits {
        let set = ("SET", name, bytes.max(min_bytes));
        cmd("CONFIG").arg(set).exec_async(server).await?;
    }
    Ok(())
}

/// Deletes all keys in the background: a primary that blocks for seconds is killed.
async fn flush(server: &mut MultiplexedConnection) -> RedisResult<()> {
    write(pipe().cmd("FLUSHALL").arg("ASYNC"), server).await?;
    // The keys count towards `maxmemory` until they are freed.
    loop {
        let info: String = cmd("INFO").arg("memory").query_async(server).await?;
        if number(&fields(&info), "lazyfree_pending_objects") == 0 {
            return Ok(());
        }
        sleep(PAUSE).await;
    }
}

/// Runs commands that are safe to repeat, and repeats them while the primary refuses writes because its sync lags.
async fn write(commands: &Pipeline, primary: &mut MultiplexedConnection) -> RedisResult<()> {
    let deadline = Instant::now() + MAX_REFUSED;
    while let Err(error) = commands.exec_async(primary).await {
        let errors = error.clone().into_server_errors();
        let lags = errors.is_some_and(|all| all.iter().all(|(_, it)| it.code() == "NOREPLICAS"));
        if !lags || Instant::now() >= deadline {
            return Err(error);
        }
        sleep(PAUSE).await;
    }
    Ok(())
}

/// A server's major and minor version of Redis, and of Valkey. All versions of Valkey call themselves Redis 7.2.
async fn version(server: &mut MultiplexedConnection) -> RedisResult<[Vec<u32>; 2]> {
    let info: String = cmd("INFO").arg("server").query_async(server).await?;
    let mut fields = fields(&info);
    Ok(["redis_version", "valkey_version"].map(|name| {
        let version = fields.remove(name).unwrap_or_default();
        let numbers = version.split('.').take(2);
        numbers.filter_map(|it| it.parse().ok()).collect()
    }))
}

#[async_trait]
impl Dump for Redis {
    /// A Redis gets no new databases, and hundreds of them may list one store of blobs.
    const IDLE_PAUSE: Duration = Duration::from_secs(10 * 60);

    fn archive(&self) -> Option<&Archive> {
        self.archive.as_ref()
    }

    fn dir(&self) -> &Path {
        &self.dir
    }

    fn spare(&self, dir: PathBuf, addr: SocketAddr) -> Result<Self> {
        self.runner.own_dir(&self.dir)?;
        let spare = Self {
            settings: self.settings.clone(),
            ..Self::new(dir, addr, self.secret.clone())?
        };
        Ok(spare.with_setting("maxmemory", "0"))
    }

    async fn mark(&self, addr: &str) -> Result<()> {
        // A client may have written anything there.
        let raise = "local marks = redis.pcall('INCR', KEYS[1]) \
                     if type(marks) ~= 'number' or marks < 1 then redis.call('SET', KEYS[1], 1) end";
        self.on_marks(addr, raise).await
    }

    async fn marks(&self, addr: &str) -> Result<u64> {
        // A client may have made the value larger than our memory.
        let read =
            "local marks = redis.call('GETRANGE', KEYS[1], 0, 20) return marks ~= '' and marks";
        let marks: Option<u64> = self.on_marks(addr, read).await?;
        Ok(marks.unwrap_or(0))
    }

    async fn databases(&self, _addr: &str) -> Result<BTreeSet<String>> {
        Ok(BTreeSet::new())
    }

    async fn bytes(&self, addr: &str) -> Result<u64> {
        let info: String = self.ask_at(addr, cmd("INFO").arg("memory")).await?;
        Ok(number(&fields(&info), "used_memory"))
    }

    async fn dump(
        &self,
        addr: &str,
        to: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<BTreeSet<String>> {
        let fetched = self.fetch(addr, to).await;
        fetched.map_err(|error| failed(addr, error))?;
        Ok(BTreeSet::new())
    }

    async fn load(&self, from: &mut (dyn AsyncRead + Send + Unpin)) -> Result<()> {
        self.create_empty()?;
        // The server takes the dump for a log of an earlier release, which begins like this.
        let path = self.data().join(self.log_name());
        let written = async {
            let mut log = File::from_std(self.runner.create(&path)?);
            copy(from, &mut log).await?;
            log.sync_all().await
        };
        written.await.map_err(|source| file(&path, source))?;
        let mut running = self.running.lock().await;
        self.start(&mut running)?;
        // Answered when all is loaded.
        let _: u64 = self.ask(&mut running, &cmd("DBSIZE")).await?;
        self.require(&mut running, 0).await
    }

    async fn leads(&self, addr: &str) -> Result<bool> {
        let info: String = self.ask_at(addr, cmd("INFO").arg("replication")).await?;
        Ok(fields(&info)
            .get("role")
            .is_some_and(|role| role == "master"))
    }

    /// An older server would refuse the format of our keys only after its own were deleted.
    async fn check_send(&self, _: &str, addr: &str) -> Result<()> {
        let checked = async {
            let own = &mut self.connect_patiently(&self.addr.to_string()).await?;
            let other = &mut self.connect_patiently(addr).await?;
            let memory: String = cmd("INFO").arg("memory").query_async(own).await?;
            if number(&fields(&memory), "used_memory_functions") > MAX_FUNCTION_BYTES {
                let why = "the backup has more than 16 MiB of functions: restore another one";
                return Err(io::Error::other(why).into());
            }
            let (own, other) = (version(own).await?, version(other).await?);
            if own.iter().zip(&other).any(|(own, other)| other < own) {
                let why = "it is an older or another server than this host's: install the same version on all hosts";
                return Err(io::Error::other(why).into());
            }
            RedisResult::Ok(())
        };
        checked.await.map_err(|error| failed(addr, error))
    }

    async fn send(&self, _database: &str, addr: &str) -> Result<()> {
        self.migrate(addr)
            .await
            .map_err(|error| failed(addr, error))
    }
}

pub(super) const ANSWER: Duration = Duration::from_secs(60);
/// How long a restore waits for a primary to take writes again. The sync may need all data anew.
pub(super) const MAX_REFUSED: Duration = Duration::from_secs(300);
pub(super) const PAUSE: Duration = Duration::from_millis(250);
/// The most bytes of a backup's functions. Unlike keys, they pass through our memory whole.
const MAX_FUNCTION_BYTES: u64 = 16 << 20;
