//! The client of PostgreSQL that members and providers use.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    io,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use async_trait::async_trait;
use flynn_discovery::{BoxError, http::Secret};
use postgres_protocol::{escape, password::scram_sha_256};
use tokio::{
    io::{AsyncRead, Join, ReadBuf, join},
    net::tcp::{OwnedReadHalf, OwnedWriteHalf},
    time::{Instant, sleep, timeout},
};
use tokio_postgres::{AsyncMessage, Client, Config, NoTls, SimpleQueryMessage, tls::NoTlsStream};
use uuid::Uuid;

use super::settings::USER;
use crate::{Database, Databases, Error, Result, keep_alive};

/// A write that changes nothing, and waits for the sync like any other.
pub(super) const EMPTY_WRITE: &str = "SELECT pg_logical_emit_message(true, 'flynn', '')";

/// The databases of a PostgreSQL cluster. A user owns one database, and gets into no other.
#[derive(Debug, Clone)]
pub struct PostgresDatabases {
    secret: Secret,
}

impl PostgresDatabases {
    /// Those of the cluster whose members have this secret.
    #[must_use]
    pub fn new(secret: Secret) -> Self {
        Self { secret }
    }

    /// A commit that waits for a sync keeps its connection, also after its client has left. So no change begins on one of the
    /// reserved connections while there is no sync: the copy that is to become the sync needs them.
    async fn connect(&self, addr: &str) -> Result<Connection> {
        let server = Connection::open(addr, &self.secret, "postgres").await?;
        if server.ask(WOULD_WAIT_IN_RESERVE).await? == "t" {
            let why =
                "its writes wait for a copy, and it has no connection to spare: try again later";
            return Err(Error::server(addr, "take a change", why));
        }
        Ok(server)
    }
}

#[async_trait]
impl Databases for PostgresDatabases {
    async fn create(&self, addr: &str, database: &Database) -> Result<()> {
        let server = self.connect(addr).await?;
        let user = escape::escape_identifier(&database.user);
        if !server.has("pg_roles WHERE rolname", &database.user).await? {
            server
                .run(&format!(
                    "CREATE ROLE {user} LOGIN CONNECTION LIMIT {MAX_CONNECTIONS}"
                ))
                .await?;
        }
        server
            .set_password(&database.user, &database.password)
            .await?;
        server
            .create_database(&database.name, &database.user)
            .await?;
        // Earlier releases made the data without this.
        server.run(KEEP_USERS_OUT).await
    }

    async fn set_password(&self, addr: &str, user: &str, password: &Secret) -> Result<()> {
        let server = self.connect(addr).await?;
        // Without a sync, this waits before anything has changed.
        server.run(EMPTY_WRITE).await?;
        let (name, role) = (
            escape::escape_literal(user),
            escape::escape_identifier(user),
        );
        // An interrupted restore leaves its user, whose password the app's functions may have set. A running one holds this lock.
        let loaders = format!(
            "SELECT rolname FROM pg_database JOIN pg_roles ON rolname = datname || '.new'
             WHERE CASE WHEN pg_get_userbyid(datdba) = {name} THEN pg_try_advisory_xact_lock(hashtextextended(datname::text, 0)) END"
        );
        let mut users = server.rows(&loaders).await?;
        users.push([user.to_owned()]);
        for [user] in &users {
            server.lock_out(user).await?;
        }
        // A login that is under way may have passed its checks already, and could change the password again.
        server.end_slow_logins().await?;
        for [user] in &users {
            server.lock_out(user).await?;
        }
        server.set_password(user, password).await?;
        // One that has begun meanwhile is checked against the old password, however late it ends.
        server.end_slow_logins().await?;
        server.run(&format!("ALTER ROLE {role} LOGIN")).await
    }

    async fn remove(&self, addr: &str, name: &str, user: &str) -> Result<()> {
        let server = self.connect(addr).await?;
        server.drop_database(name).await?;
        server.drop_copies(name).await?;
        server.drop_role(user).await
    }
}

/// A connection as the superuser.
#[derive(Debug)]
pub(super) struct Connection {
    addr: String,
    client: Client,
}

impl Connection {
    pub(super) async fn open(addr: &str, secret: &Secret, database: &str) -> Result<Self> {
        Self::open_within(CONNECT, addr, secret, database).await
    }

    pub(super) async fn open_within(
        limit: Duration,
        addr: &str,
        secret: &Secret,
        database: &str,
    ) -> Result<Self> {
        let (connection, driver) = Self::log_in(limit, addr, secret, database).await?;
        // It ends with the client, after the last answer.
        tokio::spawn(drive(driver, addr.to_owned(), secret.clone()));
        Ok(connection)
    }

    async fn log_in(
        limit: Duration,
        addr: &str,
        secret: &Secret,
        database: &str,
    ) -> Result<(Self, Driver)> {
        let failed = |source: BoxError| Error::server(addr, "be reached", source);
        let mut config = Config::new();
        config.user(USER).password(secret.expose()).dbname(database);
        // Before version 15, any user who gets in can put a function into `public` that we would call instead of the server's own.
        config.options("-c search_path=pg_catalog");
        let connecting = async {
            let (read, write) = keep_alive::connect(addr).await?.into_split();
            let stream = join(ScramOnly::new(read), write);
            let connected = config.connect_raw(stream, NoTls).await;
            connected.map_err(io::Error::other)
        };
        let connected = timeout(limit, connecting).await;
        let connected = connected.map_err(|error| failed(Box::new(error)))?;
        let (client, driver) = connected.map_err(|error| failed(Box::new(error)))?;
        let addr = addr.to_owned();
        Ok((Self { addr, client }, driver))
    }

    pub(super) fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    pub(super) async fn run(&self, statement: &str) -> Result<()> {
        let ran = self.client.simple_query(statement).await;
        ran.map(drop).map_err(|error| self.failed(error))
    }

    /// The only value of the only row.
    pub(super) async fn ask(&self, query: &str) -> Result<String> {
        let rows = self.rows(query).await?;
        Ok(rows
            .into_iter()
            .next()
            .map(|[value]| value)
            .unwrap_or_default())
    }

    pub(super) async fn rows<const N: usize>(&self, query: &str) -> Result<Vec<[String; N]>> {
        let messages = self.client.simple_query(query).await;
        let messages = messages.map_err(|error| self.failed(error))?;
        let rows = messages.into_iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(std::array::from_fn(|i| {
                row.get(i).unwrap_or_default().to_owned()
            })),
            _ => None,
        });
        Ok(rows.collect())
    }

    pub(super) async fn has(&self, what: &str, name: &str) -> Result<bool> {
        let name = escape::escape_literal(name);
        let count = format!("SELECT count(*) FROM {what} = {name}");
        Ok(self.ask(&count).await? != "0")
    }

    /// Makes a database that only its owner gets into, if it is not there.
    pub(super) async fn create_database(&self, name: &str, owner: &str) -> Result<()> {
        let exists = self.has("pg_database WHERE datname", name).await?;
        let [name, owner] = [name, owner].map(escape::escape_identifier);
        if !exists {
            // Closed at first: a user who connects before the `REVOKE` would stay connected.
            let create = format!(
                "CREATE DATABASE {name} OWNER {owner} TEMPLATE template0 ALLOW_CONNECTIONS false"
            );
            self.run(&create).await?;
        }
        let open = format!(
            "REVOKE ALL ON DATABASE {name} FROM PUBLIC; ALTER DATABASE {name} ALLOW_CONNECTIONS true"
        );
        self.run(&open).await
    }

    /// Drops the leftovers of a restore of `database`: its new and old copy, and the role that loaded it.
    pub(super) async fn drop_copies(&self, database: &str) -> Result<()> {
        let new = format!("{database}.new");
        self.drop_database(&new).await?;
        self.drop_database(&format!("{database}.old")).await?;
        self.drop_role(&new).await
    }

    /// Drops a role, or else locks it out and frees its name. Any user can prevent the drop, by granting the role something.
    pub(super) async fn drop_role(&self, name: &str) -> Result<()> {
        let (literal, role) = (
            escape::escape_literal(name),
            escape::escape_identifier(name),
        );
        let id = format!("SELECT oid FROM pg_roles WHERE rolname = {literal}");
        let id = self.ask(&id).await?;
        if id.is_empty() {
            return Ok(());
        }
        let remove = format!("SET LOCAL lock_timeout = '1s'; DROP ROLE IF EXISTS {role}");
        if self.run(&remove).await.is_err() {
            let retire = format!(
                "ALTER ROLE {role} NOLOGIN PASSWORD NULL; ALTER ROLE {role} RENAME TO removed_{}",
                Uuid::new_v4().simple()
            );
            self.run(&retire).await?;
        }
        // Connections outlive their role, and would count against no limit.
        let end =
            format!("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usesysid = {id}");
        self.run(&end).await
    }

    async fn drop_database(&self, name: &str) -> Result<()> {
        // For the rest of this connection: a user can lock the database again before the drop.
        self.run("SET lock_timeout = '10s'").await?;
        // `drive` needs the notices.
        self.run("SET client_min_messages = log").await?;
        self.run(&end_lockers(name)).await?;
        let is_template = self.has("pg_database WHERE datistemplate AND datname", name);
        let (is_template, name) = (is_template.await?, escape::escape_identifier(name));
        // Owners can make templates, and those cannot be dropped.
        if is_template {
            self.run(&format!("ALTER DATABASE {name} IS_TEMPLATE false"))
                .await?;
        }
        self.run(&format!("DROP DATABASE IF EXISTS {name} WITH (FORCE)"))
            .await
    }

    /// Forbids a user's logins, and ends its sessions.
    async fn lock_out(&self, user: &str) -> Result<()> {
        let [name, role] = [
            escape::escape_literal(user),
            escape::escape_identifier(user),
        ];
        let sessions = format!("pg_stat_activity WHERE usename = {name}");
        // A user who is logged in can hold a lock on the role. Without a pause, so that no new session takes that lock first.
        let forbid = format!(
            "SET LOCAL lock_timeout = '5s'; SELECT pg_terminate_backend(pid) FROM {sessions}; ALTER ROLE {role} NOLOGIN"
        );
        self.run(&forbid).await?;
        self.end_all(&sessions).await
    }

    /// Ends the processes whose `pid` is in `rows`. All get their signal first, because each wait takes 100 ms.
    async fn end_all(&self, rows: &str) -> Result<()> {
        let end = format!(
            "SELECT pg_terminate_backend(pid) FROM {rows}; SELECT pg_terminate_backend(pid, 1000) FROM {rows}"
        );
        self.run(&end).await
    }

    /// Waits a moment for the logins that are under way, and ends those that take longer. The server does not tell whose they are.
    async fn end_slow_logins(&self) -> Result<()> {
        let logins = "pg_locks WHERE locktype = 'virtualxid' AND granted AND pid NOT IN \
                      (SELECT pid FROM pg_stat_activity WHERE usesysid IS NOT NULL OR backend_type <> 'client backend')";
        let begun = format!("SELECT ARRAY(SELECT virtualxid FROM {logins})");
        let begun = escape::escape_literal(&self.ask(&begun).await?);
        let slow = format!("{logins} AND virtualxid = ANY({begun})");
        let deadline = Instant::now() + CONNECT;
        while self.ask(&format!("SELECT count(*) FROM {slow}")).await? != "0" {
            if Instant::now() >= deadline {
                return self.end_all(&slow).await;
            }
            sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    pub(super) async fn set_password(&self, user: &str, password: &Secret) -> Result<()> {
        // Send the verifier, so that no password gets into the server's log.
        let verifier = scram_sha_256(password.expose().as_bytes());
        let alter = format!(
            "ALTER ROLE {} PASSWORD {}",
            escape::escape_identifier(user),
            escape::escape_literal(&verifier)
        );
        self.run(&alter).await
    }

    fn failed(&self, error: tokio_postgres::Error) -> Error {
        Error::server(&self.addr, "run a command", error)
    }
}

type Driver = tokio_postgres::Connection<Join<ScramOnly, OwnedWriteHalf>, NoTlsStream>;

/// Runs a connection, and ends the sessions that hold up its `DROP DATABASE`, also after the caller has stopped waiting.
///
/// A drop waits until each session of each database has handled a signal. A session cannot while its client reads nothing.
/// Only the server's notices name that session: `pg_stat_activity` shows `ClientWrite` for a slow client, too.
async fn drive(mut driver: Driver, addr: String, secret: Secret) {
    let mut notices = BTreeMap::<u32, u32>::new();
    while let Some(Ok(message)) = poll_fn(|cx| driver.poll_message(cx)).await {
        let AsyncMessage::Notice(notice) = message else {
            continue;
        };
        let mut numbers = notice.message().split(|it: char| !it.is_ascii_digit());
        let pid = numbers.find_map(|it| it.parse::<u32>().ok());
        let (Some("WaitForProcSignalBarrier"), Some(pid)) = (notice.routine(), pid) else {
            continue;
        };
        let count = notices.entry(pid).or_default();
        *count += 1;
        // After a failure, the next notice causes another attempt.
        if *count >= MAX_NOTICES
            && let Ok((other, other_driver)) =
                Connection::log_in(CONNECT, &addr, &secret, "postgres").await
        {
            tokio::spawn(other_driver);
            let end = format!(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_get_activity({pid}) WHERE wait_event = 'ClientWrite' AND usesysid <> 10"
            );
            if other.ask(&end).await.is_ok_and(|it| it == "t") {
                tracing::warn!(
                    pid,
                    "ended a connection that reads nothing and holds up the drop of a database"
                );
            }
        }
    }
}

/// The statement that ends the users' sessions with a lock on `database`. Any user can take one, with `ALTER ROLE … IN DATABASE`.
/// It blocks a rename or a drop, and the database's logins wait behind those.
pub(super) fn end_lockers(database: &str) -> String {
    format!(
        "SELECT pg_terminate_backend(pid) FROM pg_locks JOIN pg_stat_activity USING (pid)
         WHERE classid = 'pg_database'::regclass AND objid = (SELECT oid FROM pg_database WHERE datname = {}) AND usename <> '{USER}'",
        escape::escape_literal(database)
    )
}

/// Reads from a server that must prove with SCRAM that it knows the password. If it asks for the password, reading fails.
struct ScramOnly {
    inner: OwnedReadHalf,
    /// The beginning of its first message.
    head: Vec<u8>,
}

impl ScramOnly {
    const fn new(inner: OwnedReadHalf) -> Self {
        let head = Vec::new();
        Self { inner, head }
    }

    /// The bytes of `R`, the message's length, and the method of authentication.
    const HEAD: usize = 9;

    fn check(&mut self, new: &[u8]) -> io::Result<()> {
        if self.head.len() == Self::HEAD {
            return Ok(());
        }
        let missing = Self::HEAD - self.head.len();
        self.head.extend(new.iter().take(missing));
        match &*self.head {
            [b'R', _, _, _, _, wanted @ ..] if wanted.len() == 4 && wanted != SCRAM => {
                Err(io::Error::new(
                    io::ErrorKind::PermissionDenied,
                    "it asks for the password without SCRAM",
                ))
            }
            _ => Ok(()),
        }
    }
}

impl AsyncRead for ScramOnly {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.inner).poll_read(cx, buf))?;
        Poll::Ready(self.check(&buf.filled()[before..]))
    }
}

/// Closes the databases that `initdb` makes to all but superusers.
pub(super) const KEEP_USERS_OUT: &str = "REVOKE ALL ON DATABASE postgres, template1 FROM PUBLIC";
/// Would a commit wait for a sync, while reserved connections are in use?
const WOULD_WAIT_IN_RESERVE: &str = "\
SELECT current_setting('synchronous_standby_names') <> ''
   AND NOT EXISTS (SELECT FROM pg_stat_replication WHERE sync_state = 'sync')
   AND count(*) > current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
FROM pg_stat_activity WHERE backend_type = 'client backend'";
/// The limit for each user, which leaves some of the server's 100 connections for the others.
const MAX_CONNECTIONS: u32 = 20;
/// How long a session may hold up a drop: the server sends a notice every 5 s.
const MAX_NOTICES: u32 = 6;
const SCRAM: [u8; 4] = 10_u32.to_be_bytes();
const CONNECT: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use tokio::{io::AsyncWriteExt as _, net::TcpListener};

    use super::*;

    #[tokio::test]
    async fn nobody_is_told_the_password_who_only_asks_for_it() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let (mut client, _) = listener.accept().await.unwrap();
            client.write_all(b"R\0\0\0\x08\0\0\0\x03").await.unwrap();
            let mut told = [0; 256];
            let startup = tokio::io::AsyncReadExt::read(&mut client, &mut told).await;
            assert!(startup.unwrap() > 0);
            let more = tokio::io::AsyncReadExt::read(&mut client, &mut told).await;
            assert_eq!(more.unwrap_or(0), 0);
        });
        let opened = Connection::open(&addr, &Secret::new("secret"), "postgres").await;
        let error = format!("{:?}", opened.unwrap_err());
        assert!(
            error.contains("it asks for the password without SCRAM"),
            "{error}"
        );
    }
}
