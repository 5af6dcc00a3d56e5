//! Sessions with ZooKeeper, the znodes of a store, and what an error of ZooKeeper means.

use std::{fmt, time::Duration};

use zookeeper_client::{
    Acls, AuthId, Client, Connector, CreateMode, CreateOptions, Error as Refusal, TlsOptions,
};

use super::{End, log::Place};
use crate::{
    Error, Result,
    backend::{LeaseId, Prefix, StoreOptions},
};

/// How to open a session.
pub(super) struct Sessions {
    servers: String,
    connector: Connector,
    has_tls: bool,
    has_user: bool,
    directory: String,
}

impl Sessions {
    pub(super) fn new(
        servers: &[String],
        directory: &Prefix,
        options: StoreOptions,
    ) -> Result<Self> {
        let mut connector = Client::connector()
            .with_session_timeout(SESSION_TIMEOUT)
            .with_fail_eagerly();
        if let Some((name, password)) = &options.user {
            let identity = format!("{name}:{}", password.expose());
            connector = connector.with_auth("digest", identity.as_bytes());
        }
        if let Some(authority) = &options.authority {
            let mut tls = TlsOptions::new().with_pem_ca(&text(authority)?);
            if let Some((certificate, key)) = &options.identity {
                let certificate = text(certificate)?;
                tls = tls.and_then(|tls| tls.with_pem_identity(&certificate, key.expose()));
            }
            connector = connector.with_tls(tls.map_err(|error| refuse(&error.to_string()))?);
        }
        let directory = directory.as_str().trim_end_matches('/');
        Ok(Self {
            servers: servers.join(","),
            connector,
            has_tls: options.authority.is_some(),
            has_user: options.user.is_some(),
            directory: match directory {
                "" => "/flynn".to_owned(),
                directory => format!("/{directory}"),
            },
        })
    }

    /// Opens a session, in which `/` is the store's directory. Makes no znodes: a store that is gone must not begin anew.
    pub(super) async fn open(&self) -> Result<Client, Fault> {
        self.enter_directory(self.connect().await?)
    }

    async fn connect(&self) -> Result<Client, Fault> {
        let connector = self.connector.clone();
        let client = if self.has_tls {
            connector.secure_connect(&self.servers).await
        } else {
            connector.connect(&self.servers).await
        };
        let client = client.map_err(|error| match Fault::of(error) {
            Fault::Interrupted(why) => Fault::Interrupted(format!("{}: {why}", self.servers)),
            end @ Fault::End(_) => end,
        })?;
        // The server may be behind the one that we were connected to.
        client.sync("/").await.map_err(Fault::of)?;
        Ok(client)
    }

    fn enter_directory(&self, client: Client) -> Result<Client, Fault> {
        client
            .chroot(&*self.directory)
            .map_err(|_| End::Broken(format!("{} is no path of a znode", self.directory)).into())
    }

    /// As [`open`](Self::open), but makes the znodes that a store needs if they are not there.
    pub(super) async fn open_or_create(&self) -> Result<Client, Fault> {
        let client = self.connect().await?;
        // An operator may have made the directory for us, in a place where we may not.
        if !exists(&client, &self.directory).await? {
            let (above, _) = self.directory.rsplit_once('/').unwrap_or_default();
            if !above.is_empty() && !exists(&client, above).await? {
                // Others may have stores beside ours.
                let everybody = CreateMode::Persistent.with_acls(Acls::anyone_all());
                client.mkdir(above, &everybody).await.map_err(Fault::of)?;
            }
            let directory = client.create(&self.directory, &[], &self.persistent());
            unless_exists(directory.await.map(drop))?;
        }
        let client = self.enter_directory(client)?;
        if !exists(&client, SNAPSHOTS).await? {
            let mut first = client.new_multi_writer();
            for path in [LOGS, &log_path(0), LEASES, SNAPSHOTS] {
                first
                    .add_create(path, &[], &self.persistent())
                    .map_err(Fault::of)?;
            }
            unless_exists(first.commit().await.map(drop).map_err(Refusal::from))?;
        }
        let (acls, _) = client.get_acl(SNAPSHOTS).await.map_err(Fault::of)?;
        if self.has_user && acls.iter().any(|acl| *acl.auth_id() == AuthId::anyone()) {
            // The first change of a user would lock the others out.
            let why = "this store has no user: connect without one, or choose another directory";
            return Err(End::Denied(why.to_owned()).into());
        }
        Ok(client)
    }

    pub(super) fn persistent(&self) -> CreateOptions<'static> {
        CreateMode::Persistent.with_acls(self.acls())
    }

    pub(super) fn sequential(&self) -> CreateOptions<'static> {
        CreateMode::PersistentSequential.with_acls(self.acls())
    }

    pub(super) fn ephemeral(&self) -> CreateOptions<'static> {
        CreateMode::Ephemeral.with_acls(self.acls())
    }

    fn acls(&self) -> Acls<'static> {
        if self.has_user {
            Acls::creator_all()
        } else {
            Acls::anyone_all()
        }
    }
}

impl fmt::Debug for Sessions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sessions")
            .field("servers", &self.servers)
            .field("directory", &self.directory)
            .finish_non_exhaustive() // the connector knows a password
    }
}

/// A small write. What the session reads behind it is not older: a majority has taken it, where ZooKeeper's `sync` is also
/// answered by a leader that has lost its majority and does not know yet.
pub(super) fn confirm(client: &Client) -> impl Future<Output = Result<(), Refusal>> + Send + use<> {
    let written = client.set_data(LOGS, &[], None);
    async move { written.await.map(drop) }
}

/// Why a request failed, by what can be done about it.
#[derive(Debug)]
pub(super) enum Fault {
    /// It may have been carried out; the connection comes back, or a new session.
    Interrupted(String),
    End(End),
}

impl Fault {
    pub(super) fn of(error: Refusal) -> Self {
        let why = error.to_string();
        match error {
            Refusal::NoAuth | Refusal::AuthFailed | Refusal::InvalidAcl => {
                Self::End(End::Denied(format!("ZooKeeper: {why}")))
            }
            Refusal::QuotaExceeded => Self::End(End::Broken(
                "the store has used up its quota in ZooKeeper: raise or remove the quota of its znode".to_owned(),
            )),
            _ => Self::Interrupted(why),
        }
    }
}

impl From<End> for Fault {
    fn from(end: End) -> Self {
        Self::End(end)
    }
}

async fn exists(client: &Client, path: &str) -> Result<bool, Fault> {
    let node = client.check_stat(path).await.map_err(Fault::of)?;
    Ok(node.is_some())
}

fn unless_exists(created: Result<(), Refusal>) -> Result<(), Fault> {
    match created {
        Ok(()) | Err(Refusal::NodeExists) => Ok(()),
        Err(error) => Err(Fault::of(error)),
    }
}

fn text(pem: &[u8]) -> Result<String> {
    String::from_utf8(pem.to_vec()).map_err(|_| refuse("give the file that begins with -----BEGIN"))
}

fn refuse(why: &str) -> Error {
    Error::Invalid {
        what: "a certificate for ZooKeeper".to_owned(),
        why: why.to_owned(),
    }
}

pub(super) fn log_path(log: u64) -> String {
    format!("{LOGS}/{log}")
}

/// The path of a log's records, without their number.
pub(super) fn record_prefix(log: u64) -> String {
    format!("{LOGS}/{log}/r")
}

pub(super) fn record_path(place: Place) -> String {
    format!("{LOGS}/{}/r{:010}", place.log, place.record)
}

pub(super) fn lease_path(lease: LeaseId) -> String {
    format!("{LEASES}/{lease}")
}

pub(super) fn part_path(snapshot: &str, part: u32) -> String {
    format!("{SNAPSHOTS}/{snapshot}-{part}")
}

pub(super) const LOGS: &str = "/logs";
pub(super) const LEASES: &str = "/leases";
pub(super) const SNAPSHOTS: &str = "/snapshots";
pub(super) const ELECTED: &str = "/elected";

/// How soon another client takes over from an elected one that died. ZooKeeper may insist on more.
const SESSION_TIMEOUT: Duration = Duration::from_secs(4);
