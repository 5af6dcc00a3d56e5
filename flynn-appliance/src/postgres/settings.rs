//! How a server of PostgreSQL is configured.

use std::{collections::BTreeMap, fmt::Write as _, net::SocketAddr, path::PathBuf};

use flynn_discovery::{InstanceId, http::Secret};

use crate::{
    Result,
    cluster::{Peer, Writes},
    disk::free_bytes,
    server::{Runner, parts},
    user_files,
};

pub(super) const CONFIG: &str = "postgresql.conf";
/// The part of the configuration that follows the free disk.
const SLOTS: &str = "slots.conf";
const PASSWORD: &str = "password";
pub(super) const ACCESS: &str = "pg_hba.conf";
/// Where finished files of the log wait until they are stored.
pub(super) const SPOOL: &str = "spool";
/// The superuser.
pub(super) const USER: &str = "flynn";
/// No member has this name, so nothing is acknowledged that waits for it.
pub(super) const NOBODY: &str = "nobody";
pub(super) const INSTALL: &str = "install the package postgresql";

#[derive(Debug, Clone)]
pub(super) struct Settings {
    pub(super) dir: PathBuf,
    pub(super) addr: SocketAddr,
    pub(super) secret: Secret,
    pub(super) tls: Option<Tls>,
    pub(super) others: BTreeMap<String, String>,
    /// PostgreSQL's `archive_mode`, if finished files of the log are put into [`SPOOL`].
    pub(super) archive_mode: Option<&'static str>,
    /// PostgreSQL's `hot_standby`.
    pub(super) hot_standby: &'static str,
    pub(super) memory_per_connection: Option<u64>,
    /// Does the server let only [`USER`] in while it is a copy?
    pub(super) has_private_copies: bool,
    /// The users who may log in, as `pg_hba.conf` lists them.
    pub(super) users: String,
    /// The databases that they may enter, as it lists them. [`USER`] enters all.
    pub(super) databases: &'static str,
}

/// A server's certificate, as PEM.
#[derive(Debug, Clone)]
pub struct Tls {
    /// The certificate, with its chain. It must not be signed with Ed25519 or Ed448: PostgreSQL cannot bind a login to it.
    pub certificate: String,
    /// Its key.
    pub key: Secret,
}

impl Settings {
    pub(super) fn new(dir: PathBuf, addr: SocketAddr, secret: Secret) -> Self {
        Self {
            dir,
            addr,
            secret,
            tls: None,
            others: BTreeMap::new(),
            archive_mode: None,
            hot_standby: "on",
            memory_per_connection: None,
            has_private_copies: false,
            users: "all".to_owned(),
            databases: "all",
        }
    }

    /// Sets a line of the configuration.
    pub(super) fn set(&mut self, name: &str, value: &str) {
        self.others.insert(name.to_owned(), value.to_owned());
    }

    /// How the tools and copies of the member `id` reach another one. The password is in a file, because the server
    /// logs this.
    pub(super) fn conninfo(&self, id: &InstanceId, addr: &str) -> String {
        let (host, port) = parts(addr, 5432);
        let mut conninfo = format!(
            "host={host} port={port} user={USER} application_name={id} connect_timeout={} \
             keepalives_idle=5 keepalives_interval=2 keepalives_count=3 passfile={}",
            super::SLOW_LOGIN.as_secs(),
            quoted(&self.dir.join(PASSWORD).display().to_string())
        );
        if self.tls.is_some() {
            // The other member proves that it knows the password, and that it holds this connection's certificate. Checking
            // the certificate itself would stop replication, and so all writes, when it expires.
            conninfo.push_str(" sslmode=require channel_binding=require");
        }
        conninfo
    }

    /// Writes the file that [`conninfo`](Self::conninfo) names.
    pub(super) fn write_credentials(&self, runner: &Runner) -> Result<()> {
        let secret = self.secret.expose();
        let escaped = secret.replace('\\', "\\\\").replace(':', "\\:");
        let line = format!("*:*:*:*:{escaped}\n");
        runner.write(&self.dir.join(PASSWORD), &line)
    }

    /// Limits the log that is kept for copies and backups to a third of the disk that is still free, which is a quarter of what was
    /// free before.
    ///
    /// Returns whether the limit has changed, so that the server must read its configuration again.
    pub(super) fn limit_slots(&self, runner: &Runner) -> Result<bool> {
        let (path, gib) = (self.dir.join(SLOTS), (free_bytes(&self.dir)? / 3) >> 30);
        let line = format!("max_slot_wal_keep_size = '{gib}GB'\n");
        let is_new = user_files::read_to_string(&path).ok().as_ref() != Some(&line);
        if is_new {
            runner.write(&path, &line)?;
        }
        Ok(is_new)
    }

    /// Writes the server's configuration. A copy has no `writes`.
    pub(super) fn write(
        &self,
        runner: &Runner,
        id: &InstanceId,
        upstream: Option<&Peer>,
        writes: Option<&Writes>,
    ) -> Result<()> {
        let mut settings = self.others.clone();
        let mut set = |name: &str, value: String| settings.insert(name.to_owned(), value);
        set("listen_addresses", self.addr.ip().to_string());
        set("port", self.addr.port().to_string());
        set("unix_socket_directories", String::new());
        set(
            "synchronous_standby_names",
            names(writes.unwrap_or(&Writes::Refused)),
        );
        set("hot_standby", self.hot_standby.to_owned());
        // `pg_rewind` needs this.
        set("wal_log_hints", "on".to_owned());
        for (name, value) in FIXED {
            set(name, (*value).to_owned());
        }
        if let Some(mode) = self.archive_mode {
            set("archive_mode", mode.to_owned());
            runner.own_dir(&self.dir.join(SPOOL))?;
            for (name, value) in ARCHIVE {
                set(name, (*value).to_owned());
            }
        }
        if let Some(upstream) = upstream {
            self.write_credentials(runner)?;
            set("primary_conninfo", self.conninfo(id, &upstream.addr));
        }
        if let Some(tls) = &self.tls {
            let files = [
                ("ssl_cert_file", "certificate.pem", &*tls.certificate),
                ("ssl_key_file", "key.pem", tls.key.expose()),
            ];
            for (name, file, content) in files {
                let path = self.dir.join(file);
                runner.write(&path, &format!("{}\n", content.trim()))?;
                set(name, path.display().to_string());
            }
            set("ssl", "on".to_owned());
        }
        self.limit_slots(runner)?;
        set("include", SLOTS.to_owned());
        for (name, value) in DEFAULTS {
            let default = || (*value).to_owned();
            settings.entry((*name).to_owned()).or_insert_with(default);
        }
        let mut config = String::new();
        for (name, value) in &settings {
            let _ = writeln!(config, "{name} = {}", quoted(value));
        }
        runner.write(&self.dir.join(CONFIG), &config)?;
        let is_private = self.has_private_copies && writes.is_none();
        let users = if is_private { USER } else { &self.users };
        let rules = format!(
            "host all,replication {USER} all scram-sha-256\nhost {} {users} all scram-sha-256\n",
            self.databases
        );
        runner.write(&self.dir.join(ACCESS), &rules)
    }
}

/// Settings that replication depends on.
const FIXED: &[(&str, &str)] = &[
    ("wal_level", "replica"),
    ("fsync", "on"),
    ("synchronous_commit", "on"),
    ("full_page_writes", "on"),
    ("max_wal_senders", "16"),
    ("wal_retrieve_retry_interval", "100ms"),
    ("wal_receiver_status_interval", "1s"),
];

/// Servers run the command in their data directory, and reuse the file when it succeeds.
const ARCHIVE: &[(&str, &str)] = &[
    (
        "archive_command",
        "gzip -1n < %p > ../spool/%f.new && sync ../spool/%f.new && mv ../spool/%f.new ../spool/%f",
    ),
    ("archive_timeout", "60s"),
];

/// Defaults that `with_setting` can override.
const DEFAULTS: &[(&str, &str)] = &[
    // After a crash, all files are synced at once instead of one by one.
    ("recovery_init_sync_method", "syncfs"),
    // The upstream keeps the log that a connected copy still needs. Only commits wait for a copy, so a large import outruns it.
    ("wal_receiver_create_temp_slot", "on"),
    // A member that misses more log than this while it is away needs a new copy.
    ("wal_keep_size", "1GB"),
    // An update of the package replaces the library, and the new one may not fit the running server.
    ("shared_preload_libraries", "plpgsql"),
    ("temp_file_limit", "10GB"),
    ("wal_sender_timeout", "10s"),
    ("wal_receiver_timeout", "10s"),
    // They free the locks of a client whose machine has died.
    ("tcp_keepalives_idle", "15"),
    ("tcp_keepalives_interval", "5"),
    ("tcp_keepalives_count", "3"),
    // The migration of a stopped job would go on, or wait for its lock, while the app's queries wait behind it.
    ("client_connection_check_interval", "5s"),
    // A forgotten transaction holds back the vacuum of all databases, and in the end stops their writes.
    ("idle_in_transaction_session_timeout", "24h"),
    ("timezone", "UTC"),
    // As `initdb` sets it. Without it, a search for "dog" does not find "dogs".
    ("default_text_search_config", "pg_catalog.english"),
];

fn names(writes: &Writes) -> String {
    match writes {
        Writes::Refused => NOBODY.to_owned(),
        Writes::With(sync) => format!("\"{sync}\""),
        Writes::Alone => String::new(),
    }
}

/// Quotes a value for the configuration or a connection string.
pub(super) fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\\', "\\\\").replace('\'', "\\'"))
}
