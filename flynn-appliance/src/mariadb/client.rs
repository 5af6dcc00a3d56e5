//! The client of MariaDB that members and providers use.

use std::time::Duration;

use async_trait::async_trait;
use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY as SHA1, digest};
use flynn_discovery::{BoxError, http::Secret};
use mysql_async::{
    Conn, OptsBuilder, QueryResult, Row, TextProtocol, Value, prelude::Queryable as _,
};
use tokio::time::timeout;
use uuid::Uuid;

use super::dump::MARK;
use crate::{Database, Databases, Error, Result, server::parts};

/// The databases of a MariaDB cluster. A user has rights for one database. That does not stop a hostile one:
/// see the README.
#[derive(Debug, Clone)]
pub struct MariadbDatabases {
    secret: Secret,
}

impl MariadbDatabases {
    /// Those of the cluster whose members have this secret.
    #[must_use]
    pub fn new(secret: Secret) -> Self {
        Self { secret }
    }
}

#[async_trait]
impl Databases for MariadbDatabases {
    async fn create(&self, addr: &str, database: &Database) -> Result<()> {
        let mut server = Connection::open(addr, &self.secret).await?;
        let (name, user) = (identifier(&database.name), identifier(&database.user));
        let pattern = pattern(&database.name);
        let password = hash(database.password.expose());
        for statement in [
            format!("CREATE DATABASE IF NOT EXISTS {name}"),
            format!("CREATE USER IF NOT EXISTS {user}"),
            format!(
                "ALTER USER {user} IDENTIFIED BY PASSWORD '{password}' WITH MAX_USER_CONNECTIONS {MAX_CONNECTIONS}"
            ),
            format!("GRANT ALL ON {pattern}.* TO {user}"),
        ] {
            server.run(&statement).await?;
        }
        if super::routines_make_packages(&server.ask("SELECT VERSION()").await?) {
            let revoke = format!("REVOKE CREATE ROUTINE ON {pattern}.* FROM {user}");
            server.run(&revoke).await?;
        }
        Ok(())
    }

    async fn set_password(&self, addr: &str, user: &str, password: &Secret) -> Result<()> {
        let mut server = Connection::open(addr, &self.secret).await?;
        // The last statement would let the app into half a database.
        let restoring = format!(
            "SELECT 1 FROM mysql.global_priv WHERE user = {} AND JSON_EXISTS(priv, {MARK})",
            quoted(user)
        );
        if !server.ask(&restoring).await?.is_empty() {
            return Err(Error::backup(
                "a restore of the database has not ended: wait for it, or restore again if it has failed",
            ));
        }
        let (user, password) = (identifier(user), hash(password.expose()));
        // In this order: a user who is logged in can change the password again.
        for statement in [
            // Without a sync, this waits before anything has changed.
            "FLUSH HOSTS".to_owned(),
            format!("ALTER USER {user} ACCOUNT LOCK"),
            format!("KILL HARD CONNECTION USER {user}"),
            format!("ALTER USER {user} IDENTIFIED BY PASSWORD '{password}' ACCOUNT UNLOCK"),
        ] {
            server.run(&statement).await?;
        }
        Ok(())
    }

    async fn remove(&self, addr: &str, name: &str, user: &str) -> Result<()> {
        let mut server = Connection::open(addr, &self.secret).await?;
        let (name, user) = (identifier(name), identifier(user));
        for statement in [
            format!("DROP USER IF EXISTS {user}"),
            format!("KILL HARD CONNECTION USER {user}"),
            format!("DROP DATABASE IF EXISTS {name}"),
        ] {
            server.run(&statement).await?;
        }
        Ok(())
    }
}

/// A connection to a server.
#[derive(Debug)]
pub(super) struct Connection {
    addr: String,
    client: Conn,
}

/// The rows of an answer, one at a time.
pub(super) struct Rows<'a> {
    addr: &'a str,
    result: QueryResult<'a, 'static, TextProtocol>,
}

impl Rows<'_> {
    pub(super) async fn next(&mut self) -> Result<Option<Vec<Option<Vec<u8>>>>> {
        let row = self.result.next().await;
        let row = row.map_err(|error| refused(self.addr, error))?;
        let bytes = |value| match value {
            Value::Bytes(bytes) => Some(bytes),
            _ => None,
        };
        Ok(row.map(|row| row.unwrap().into_iter().map(bytes).collect()))
    }
}

/// How a copy follows its upstream.
#[derive(Debug)]
pub(super) struct Following {
    /// Does it receive its upstream's transactions?
    pub(super) receives: bool,
    /// Does it apply them?
    pub(super) applies: bool,
    /// Has it stopped at a transaction that it cannot apply?
    pub(super) is_stalled: bool,
    /// Has it applied its whole relay log?
    pub(super) is_idle: bool,
    /// Is it applying a transaction that is [`BEHIND_S`] old?
    pub(super) is_behind: bool,
    /// The last transaction that it has received.
    pub(super) received: String,
}

impl Connection {
    /// Connects as the superuser.
    pub(super) async fn open(addr: &str, secret: &Secret) -> Result<Self> {
        Self::open_as(addr, USER, secret).await
    }

    pub(super) async fn open_as(addr: &str, user: &str, password: &Secret) -> Result<Self> {
        let (host, port) = parts(addr, PORT);
        let options = OptsBuilder::default()
            .ip_or_hostname(host)
            .tcp_port(port)
            .user(Some(user))
            .pass(Some(password.expose()))
            .max_allowed_packet(Some(MAX_PACKET))
            // Ends the wait for an answer 12 minutes after the server's machine has died: the interval cannot be set.
            .tcp_keepalive(Some(Duration::from_secs(15)))
            .prefer_socket(false);
        let failed = |source: BoxError| Error::server(addr, "be reached", source);
        let connected = timeout(CONNECT, Conn::new(options)).await;
        let connected = connected.map_err(|error| failed(Box::new(error)))?;
        Ok(Self {
            addr: addr.to_owned(),
            client: connected.map_err(|error| failed(Box::new(error)))?,
        })
    }

    pub(super) fn addr(&self) -> &str {
        &self.addr
    }

    /// The number of its session.
    pub(super) fn id(&self) -> u32 {
        self.client.id()
    }

    /// If the session `waiting` waits for a lock, ends all that could hold it. Their clients get an error, never an acknowledgement.
    pub(super) async fn end_sessions_for(&mut self, waiting: u32) -> Result<()> {
        let others = format!(
            "SELECT id FROM information_schema.processlist \
             WHERE id NOT IN ({waiting}, CONNECTION_ID()) AND user NOT IN ('system user', '{READER}') \
             AND command NOT IN ('Binlog Dump', 'Connect', 'Daemon') AND NOT (user = '{USER}' AND command = 'Sleep') \
             AND EXISTS (SELECT 1 FROM information_schema.processlist WHERE id = {waiting} AND state LIKE 'Waiting for%')"
        );
        self.end_sessions(&others, "a lock holds up all writes")
            .await
            .map(drop)
    }

    /// If a [`READER`] waits for a lock and no sync is connected, ends the sessions that wait for one. Their clients get an error,
    /// never an acknowledgement.
    pub(super) async fn end_writes_for_readers(&mut self) -> Result<usize> {
        let writers = format!(
            "SELECT id FROM information_schema.processlist WHERE state LIKE '%semi-sync ACK%' \
             AND EXISTS (SELECT 1 FROM information_schema.processlist WHERE user = '{READER}' AND state LIKE 'Waiting for%lock') \
             AND ({SYNCS}) = 0"
        );
        self.end_sessions(
            &writers,
            "they wait for a sync, and a new copy waits for a lock",
        )
        .await
    }

    /// Ends the sessions whose numbers `query` selects, and returns how many those were.
    async fn end_sessions(&mut self, query: &str, why: &str) -> Result<usize> {
        let sessions = self.list(query).await?;
        if !sessions.is_empty() {
            tracing::warn!(count = sessions.len(), "ending sessions: {why}");
        }
        for id in &sessions {
            // It may have ended by itself.
            let _ = self.run(&format!("KILL HARD CONNECTION {id}")).await;
        }
        Ok(sessions.len())
    }

    /// Runs statements, and fails with the first one that fails.
    pub(super) async fn run(
        &mut self,
        statements: &(impl AsRef<[u8]> + Sync + ?Sized),
    ) -> Result<()> {
        let ran = self.client.query_drop(statements.as_ref()).await;
        ran.map_err(|error| refused(&self.addr, error))
    }

    pub(super) async fn stream<'a>(&'a mut self, query: &'a str) -> Result<Rows<'a>> {
        let (addr, result) = (&self.addr, self.client.query_iter(query).await);
        let result = result.map_err(|error| refused(addr, error))?;
        Ok(Rows { addr, result })
    }

    /// All rows, as bytes: an app's names and definitions need not be UTF-8. `NULL` is empty.
    pub(super) async fn table(&mut self, query: &str) -> Result<Vec<Vec<Vec<u8>>>> {
        let (mut rows, mut table) = (self.stream(query).await?, Vec::new());
        while let Some(row) = rows.next().await? {
            table.push(row.into_iter().map(Option::unwrap_or_default).collect());
        }
        Ok(table)
    }

    /// The databases, without the server's own.
    pub(super) async fn databases(&mut self) -> Result<Vec<String>> {
        let own = ["information_schema", "mysql", "performance_schema", "sys"];
        let mut all = self.list("SHOW DATABASES").await?;
        all.retain(|name| !own.contains(&name.as_str()));
        Ok(all)
    }

    /// Creates the [`temporary_user`] for a purpose, on this server only, and returns its password.
    pub(super) async fn add_temporary(&mut self, purpose: &str, rights: &[&str]) -> Result<Secret> {
        let user = identifier(&temporary_user(purpose));
        let password = Uuid::new_v4().simple().to_string();
        let stored = hash(&password);
        let create = format!("CREATE OR REPLACE USER {user} IDENTIFIED BY PASSWORD '{stored}'");
        self.run_unlogged(&create).await?;
        for right in rights {
            self.run_unlogged(&format!("GRANT {right} TO {user}"))
                .await?;
        }
        Ok(Secret::new(password))
    }

    pub(super) async fn drop_temporary(&mut self, purpose: &str) -> Result<()> {
        let user = identifier(&temporary_user(purpose));
        let drop = format!("DROP USER IF EXISTS {user}; KILL HARD CONNECTION USER {user}");
        self.run_unlogged(&drop).await
    }

    pub(super) async fn run_unlogged(&mut self, statements: &str) -> Result<()> {
        self.run("SET @logged=@@sql_log_bin, sql_log_bin=0").await?;
        let ran = self.run(statements).await;
        ran.and(self.run("SET sql_log_bin=@logged").await)
    }

    /// The only value of the only row.
    pub(super) async fn ask(&mut self, query: &str) -> Result<String> {
        let value = self.client.query_first(query).await;
        let value: Option<Option<String>> = value.map_err(|error| refused(&self.addr, error))?;
        Ok(value.flatten().unwrap_or_default())
    }

    /// The only value of each row.
    pub(super) async fn list(&mut self, query: &str) -> Result<Vec<String>> {
        let values = self.client.query(query).await;
        values.map_err(|error| refused(&self.addr, error))
    }

    async fn rows(&mut self, query: &str) -> Result<Vec<Row>> {
        let rows = self.client.query(query).await;
        rows.map_err(|error| refused(&self.addr, error))
    }

    /// How the server follows another one, if it does.
    pub(super) async fn following(&mut self) -> Result<Option<Following>> {
        let rows = self.rows("SHOW SLAVE STATUS").await?;
        Ok(rows.first().map(|row| Following {
            receives: field(row, "Slave_IO_Running") == "Yes",
            applies: field(row, "Slave_SQL_Running") == "Yes",
            is_stalled: field(row, "Slave_SQL_Running") == "No"
                && field(row, "Last_SQL_Errno") != "0",
            is_idle: field(row, "Slave_SQL_Running_State").contains("has read all relay log"),
            is_behind: (field(row, "Seconds_Behind_Master").parse())
                .is_ok_and(|it: u64| it >= BEHIND_S),
            received: field(row, "Gtid_IO_Pos"),
        }))
    }

    /// The id, host and port of each server that follows this one.
    pub(super) async fn followers(&mut self) -> Result<Vec<[String; 3]>> {
        let rows = self.rows("SHOW SLAVE HOSTS").await?;
        let fields = |row| ["User", "Host", "Port"].map(|name| field(row, name));
        Ok(rows.iter().map(fields).collect())
    }

    /// Applies all received transactions, and stops following. Returns `false` if they cannot be applied.
    pub(super) async fn detach(&mut self) -> Result<bool> {
        if self.following().await?.is_some() {
            self.run("STOP SLAVE IO_THREAD").await?;
        }
        while let Some(Following {
            applies, received, ..
        }) = self.following().await?
        {
            let (received, seconds) = (quoted(&received), u8::from(applies));
            let wait = format!("SELECT master_gtid_wait({received}, {seconds})");
            if self.ask(&wait).await? == "0" {
                self.run("STOP SLAVE").await?;
                self.run("RESET SLAVE ALL").await?;
            } else if !applies {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// A copy that lags by so many seconds would hold up a fail-over.
const BEHIND_S: u64 = 10;

fn refused(addr: &str, error: mysql_async::Error) -> Error {
    Error::server(addr, "run a command", error)
}

/// Did the server answer with the error of this number?
pub(super) fn has_code(error: &Error, code: u16) -> bool {
    let Error::Server { source, .. } = error else {
        return false;
    };
    let cause = source.downcast_ref::<mysql_async::Error>();
    matches!(cause, Some(mysql_async::Error::Server(it)) if it.code == code)
}

fn field(row: &Row, name: &str) -> String {
    let value: Option<Option<Vec<u8>>> = row.get(name);
    text(&value.flatten().unwrap_or_default())
}

pub(super) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

pub(super) fn temporary_user(purpose: &str) -> String {
    format!("{TEMPORARY}{}", &hash(purpose)[1..])
}

/// A password's hash as the server stores it. Statements use it, so that no password is logged.
pub(super) fn hash(password: &str) -> String {
    let once = digest(&SHA1, password.as_bytes());
    format!("*{}", hex::encode_upper(digest(&SHA1, once.as_ref())))
}

pub(super) fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\\', "\\\\").replace('\'', "\\'"))
}

pub(super) fn identifier(name: &str) -> String {
    format!("`{}`", name.replace('`', "``"))
}

/// A database's name in a grant, where it is a pattern.
pub(super) fn pattern(database: &str) -> String {
    identifier(database).replace('_', "\\_").replace('%', "\\%")
}

/// The names of our temporary users begin with this.
pub(super) const TEMPORARY: &str = "flynn.temporary.";
/// The longest statement or row that MariaDB can take.
pub(super) const MAX_PACKET: usize = 1 << 30;
pub(super) const PORT: u16 = 3306;
/// The superuser.
pub(super) const USER: &str = "flynn";
/// The user who reads dumps, and may run no routine. Its password is the secret, too.
pub(super) const READER: &str = "flynn.reader";
/// The limit for each user, which leaves connections for the others.
const MAX_CONNECTIONS: u32 = 30;
/// How many connected copies acknowledge writes.
pub(super) const SYNCS: &str = "SELECT variable_value FROM information_schema.global_status WHERE variable_name = 'Rpl_semi_sync_master_clients'";
const CONNECT: Duration = Duration::from_secs(3);
