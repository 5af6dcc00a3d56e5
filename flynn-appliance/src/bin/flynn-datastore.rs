//! `flynn-datastore`: a replicated database from one configuration file, which is the same on all hosts.

use std::{
    collections::BTreeMap,
    fs,
    future::pending,
    net::{IpAddr, SocketAddr, TcpListener},
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, bail};
use clap::{Parser, Subcommand};
use flynn_appliance::{
    Archive, Backups, Mariadb, Member, Mongodb, Postgres, Redis, Restored, Settings, Status, Tls,
    fail_over, private_dir, upgrade,
};
use flynn_discovery::{
    Backend, ServiceName,
    backend::{RemoteBackend, StoreUrl},
    cli::{
        output::{line, table},
        program,
    },
    discoverd,
    http::Secret,
};
use flynn_host::blob::{BlobStore, Bucket, FsBlobStore, S3BlobStore};
use serde::Deserialize;

/// Run a replicated database on several hosts.
#[derive(Debug, Parser)]
#[command(name = "flynn-datastore", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the member of this host, with its server
    Run {
        /// The configuration file, the same on all hosts
        file: PathBuf,
        /// Which of the hosts this is, if that cannot be seen from its addresses
        #[arg(long)]
        host: Option<IpAddr>,
        /// Begin a new cluster: for the very first start, on one host
        #[arg(long)]
        found: bool,
    },
    /// Show the members and their roles
    Status {
        /// The configuration file
        file: PathBuf,
    },
    /// Make the sync the primary
    Failover {
        /// The configuration file
        file: PathBuf,
    },
    /// Convert PostgreSQL's data to the newest major version that is installed
    Upgrade {
        /// The configuration file
        file: PathBuf,
        /// Use the faster pg_upgrade, in which a hostile app can get at all databases
        #[arg(long)]
        #[allow(clippy::doc_markdown, reason = "this is the command's help")]
        trust_apps: bool,
    },
    /// Restore one database to a time within the last seven days
    Restore {
        /// The configuration file
        file: PathBuf,
        /// The database's name; none for Redis
        database: Option<String>,
        /// The time, such as '2026-12-24 10:00'; in UTC if it names no other zone
        #[arg(long)]
        at: String,
    },
}

/// The configuration file.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    #[serde(default)]
    kind: Kind,
    /// The cluster's name in discovery, if it is not that of the kind.
    service: Option<ServiceName>,
    /// The password of the database's user `flynn`, and of the embedded store.
    secret: String,
    /// Where data are kept.
    dir: PathBuf,
    /// The addresses of the hosts; a single one has no copies.
    hosts: Vec<IpAddr>,
    /// Where the database listens, if not on its usual port.
    port: Option<u16>,
    /// Another store than the embedded one: `etcd://…`, `zk://…`, or `http://…` for flynn-discoverd or a cell of Flynn.
    store: Option<String>,
    /// Its password or token.
    store_secret: Option<String>,
    /// Answer DNS here, where the primary is `leader.<service>.discoverd`; only with the embedded store.
    dns: Option<String>,
    /// Encrypts the connections of members and clients; only with PostgreSQL.
    tls: Option<TlsFiles>,
    /// Where backups go.
    backups: Option<BackupStore>,
    /// MongoDB's server, if it is not on `PATH`.
    mongod: Option<PathBuf>,
    /// Settings of `postgresql.conf`, `my.cnf`, `mongod.conf` or `redis.conf`.
    #[serde(default)]
    settings: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    #[default]
    Postgres,
    Mariadb,
    Mongodb,
    Redis,
}

/// Files with PEM, at the same place on all hosts.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct TlsFiles {
    certificate: PathBuf,
    key: PathBuf,
}

/// Where backups are kept; the same place for all hosts.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum BackupStore {
    /// A bucket of S3.
    Bucket(Bucket),
    /// A directory, such as one of a network file system.
    Directory { dir: PathBuf },
}

fn main() -> ExitCode {
    match Cli::parse().command {
        Command::Run { file, host, found } => {
            program::service("flynn-datastore", run(file, host, found))
        }
        Command::Status { file } => program::command("flynn-datastore", status(file)),
        Command::Failover { file } => program::command("flynn-datastore", failover(file)),
        Command::Upgrade { file, trust_apps } => {
            program::command("flynn-datastore", upgrade_data(file, trust_apps))
        }
        Command::Restore { file, database, at } => {
            // With a log: a restore may wait for the blob store, and only its warning says so.
            program::service("flynn-datastore", restore(file, database, at))
        }
    }
}

async fn run(file: PathBuf, host: Option<IpAddr>, found: bool) -> Result<()> {
    let stop = program::shutdown()?;
    let config = Config::read(&file)?;
    if config.store.is_some() && config.dns.is_some() {
        bail!("only the embedded store answers DNS: leave out `dns` or `store`");
    }
    let host = match host {
        Some(host) => host,
        None => config.own_host()?,
    };
    let server = config.server(&config.dir, host).await?;
    let settings = Settings::new(config.service()?);
    let settings = match *config.hosts {
        [_] => settings.singleton(),
        _ => settings.with_founders(config.hosts.len()),
    };
    let work = async |backend| {
        let member = Member::start(backend, settings, Arc::clone(&server) as _)?;
        let status = member.status();
        let keeping = tokio::spawn(async move { server.keep_backups(status).await });
        stop.await;
        keeping.abort();
        member.shutdown().await;
        Ok(())
    };
    if config.store.is_some() {
        return work(config.connect().await?).await;
    }
    let store_dir = config.dir.join("discovery");
    let data_dir = private_dir(&store_dir)?;
    let options = discoverd::Options {
        data_dir: data_dir.clone(),
        host,
        addr: format!(":{STORE_PORT}"),
        dns_addr: config.dns.clone(),
        peers: config.store_servers(),
        found,
        recursors: Vec::new(),
    };
    let ran = discoverd::run(options, Secret::new(&*config.secret), work).await;
    // An error may say to delete the directory, so it needs the name that the operator knows.
    let [opened, known] = [data_dir, store_dir].map(|it| it.display().to_string());
    ran.map_err(|error| anyhow!(format!("{error:#}").replace(&opened, &known)))
}

async fn status(file: PathBuf) -> Result<ExitCode> {
    let config = Config::read(&file)?;
    let service = config.service()?;
    let backend = match config.connect().await {
        Err(error) if config.store.is_none() => return Err(with_remedy(error)),
        connected => connected?,
    };
    let status = match Status::read(&*backend, &service).await {
        Err(error) if config.store.is_none() => return Err(with_remedy(error.into())),
        status => status?,
    };
    let Some(state) = &status.state else {
        let with_data = status.peers.iter().filter(|peer| peer.has_data);
        let with_data: Vec<_> = with_data.map(|peer| &*peer.addr).collect();
        if !with_data.is_empty() {
            let clear = match config.store {
                None => ", and delete `discovery` in the dir of each",
                Some(_) => "",
            };
            bail!(
                "the store knows nothing of {service}, but these hosts have data: {}. Choose one of them: the last primary if it is among them, otherwise the last sync. \
                 Stop all hosts{clear}. Run the chosen one with only itself in hosts, and check its data: all others will replace theirs with a copy. \
                 Then stop it, put all hosts back, and run them without --found",
                with_data.join(", ")
            );
        }
        let (alive, all) = (status.peers.len(), config.hosts.len());
        bail!("{service} has not begun yet, and {alive} of its {all} hosts run: start them all");
    };
    let chain: Vec<_> = state.chain().collect();
    let rows = status.peers.iter().map(|peer| {
        let role = match chain.iter().position(|id| **id == peer.id) {
            Some(0) => "primary",
            Some(_) if state.sync.as_ref() == Some(&peer.id) => "sync",
            Some(_) => "async",
            None => "joining",
        };
        let runs = match (peer.is_full, peer.is_online) {
            (true, _) => "disk full",
            (_, true) => "up",
            _ => "starting",
        };
        [peer.addr.clone(), role.to_owned(), runs.to_owned()]
    });
    line(&table(["ADDRESS", "ROLE", "SERVER"], rows));
    let writes_wait = status.primary().is_none_or(|it| !it.is_online) || status.lacks_sync();
    Ok(ExitCode::from(u8::from(writes_wait)))
}

/// Adds the remedy if the embedded store is unavailable. From outside, a store without a founder looks like one without a majority.
fn with_remedy(error: anyhow::Error) -> anyhow::Error {
    let is_unavailable = error
        .chain()
        .filter_map(|it| it.downcast_ref::<flynn_discovery::Error>())
        .any(flynn_discovery::Error::is_transient);
    match is_unavailable {
        true => anyhow!(
            "{error:#}. Start all hosts. Only if this cluster has never run, or all its hosts were lost, restart one of them with --found"
        ),
        false => error,
    }
}

async fn failover(file: PathBuf) -> Result<ExitCode> {
    let config = Config::read(&file)?;
    let primary = fail_over(&*config.connect().await?, &config.service()?).await?;
    line(&format!("{} is the primary now.", primary.addr));
    Ok(ExitCode::SUCCESS)
}

async fn upgrade_data(file: PathBuf, trusts_apps: bool) -> Result<ExitCode> {
    let config = Config::read(&file)?;
    let service = config.service()?;
    let version = upgrade(&*config.connect().await?, &service, trusts_apps).await?;
    line(&format!("{service} runs version {version} now."));
    Ok(ExitCode::SUCCESS)
}

async fn restore(file: PathBuf, database: Option<String>, at: String) -> Result<()> {
    let config = Config::read(&file)?;
    let service = config.service()?;
    let database = match (config.kind, database) {
        (Kind::Redis, None) => service.to_string(),
        (Kind::Redis, Some(_)) => bail!("Redis is restored as a whole: name no database"),
        (_, database) => database.context("name the database to restore")?,
    };
    let status = Status::read(&*config.connect().await?, &service).await?;
    let primary = status.primary();
    let primary = primary.with_context(|| format!("{service} has no primary"))?;
    let server = config
        .server(&config.dir.join("restore"), config.hosts[0])
        .await?;
    let Restored {
        to, undo, no_undo, ..
    } = server.restore_at(&primary.addr, &database, &at).await?;
    let undo = match no_undo {
        None => format!("To undo this, repeat the command with --at '{undo}'."),
        Some(why) => format!("This cannot be undone ({why}); its last backup before is of {undo}."),
    };
    line(&format!("{database} is as it was at {to}. {undo}"));
    Ok(())
}

impl Config {
    fn read(file: &Path) -> Result<Self> {
        toml::from_str(&read(file)?).with_context(|| file.display().to_string())
    }

    fn service(&self) -> Result<ServiceName> {
        let usual = match self.kind {
            Kind::Postgres => "postgres",
            Kind::Mariadb => "mariadb",
            Kind::Mongodb => "mongodb",
            Kind::Redis => "redis",
        };
        let named = self.service.clone().map(Ok);
        Ok(named.unwrap_or_else(|| ServiceName::parse(usual))?)
    }

    fn addr(&self, host: IpAddr) -> SocketAddr {
        let usual = match self.kind {
            Kind::Postgres => 5432,
            Kind::Mariadb => 3306,
            Kind::Mongodb => 27017,
            Kind::Redis => 6379,
        };
        SocketAddr::new(host, self.port.unwrap_or(usual))
    }

    /// The server on `host`, with its data in `dir`.
    async fn server(&self, dir: &Path, host: IpAddr) -> Result<Arc<dyn Backups>> {
        // The kinds have these methods by the same names, and no trait for them.
        macro_rules! configured {
            ($kind:ident $(, $more:expr)?) => {{
                let mut server = $kind::new(dir, self.addr(host), Secret::new(&*self.secret) $(, $more)?)?;
                for (name, value) in &self.settings {
                    server = server.with_setting(name, value);
                }
                match self.archive().await? {
                    Some(archive) => server.with_archive(archive),
                    None => server,
                }
            }};
        }
        Ok(match (self.kind, &self.tls) {
            (Kind::Postgres, Some(files)) => Arc::new(configured!(Postgres).with_tls(Tls {
                certificate: read(&files.certificate)?,
                key: Secret::new(read(&files.key)?),
            })),
            (_, Some(_)) => bail!("only PostgreSQL can have [tls]: leave it out"),
            (Kind::Postgres, None) => Arc::new(configured!(Postgres)),
            (Kind::Mariadb, None) => Arc::new(configured!(Mariadb)),
            (Kind::Mongodb, None) => Arc::new(configured!(Mongodb, self.mongod.as_deref())),
            (Kind::Redis, None) => Arc::new(configured!(Redis)),
        })
    }

    async fn archive(&self) -> Result<Option<Archive>> {
        let blobs: Arc<dyn BlobStore> = match &self.backups {
            None => return Ok(None),
            Some(BackupStore::Directory { dir }) => {
                let blobs = FsBlobStore::open(dir).await.context(
                    "the directory of [backups] cannot be used: mount it, or leave [backups] out for now on hosts that have their data",
                )?;
                tokio::spawn(keep_tidy(blobs.clone()));
                Arc::new(blobs)
            }
            Some(BackupStore::Bucket(bucket)) => {
                let staging = FsBlobStore::open(private_dir(&self.dir.join("uploads"))?).await?;
                let blobs = Arc::new(S3BlobStore::new(bucket, staging)?);
                let tidying = Arc::clone(&blobs);
                tokio::spawn(async move { tidying.run(pending()).await });
                blobs
            }
        };
        let secret = Secret::new(&*self.secret);
        Ok(Some(Archive::new(blobs, &self.service()?, secret)))
    }

    /// The only one of the hosts whose address is ours.
    fn own_host(&self) -> Result<IpAddr> {
        let is_ours = |host: &&IpAddr| TcpListener::bind((**host, 0)).is_ok();
        let ours: Vec<_> = self.hosts.iter().filter(is_ours).collect();
        match *ours {
            [host] => Ok(*host),
            [] => bail!("no address of this machine is in hosts: add it"),
            _ => bail!("several of the hosts are this machine: choose one with --host"),
        }
    }

    fn store_servers(&self) -> Vec<SocketAddr> {
        let servers = self.hosts.iter();
        servers
            .map(|host| SocketAddr::new(*host, STORE_PORT))
            .collect()
    }

    /// Connects to the store as a client.
    async fn connect(&self) -> Result<Arc<dyn Backend>> {
        let secret = self.store_secret.as_deref().map(Secret::new);
        let remote = match &self.store {
            Some(url) if !url.starts_with("http") => {
                return Ok(url.parse::<StoreUrl>()?.connect(secret).await?);
            }
            Some(urls) => {
                let urls = urls.split(',').map(str::to_owned).collect();
                RemoteBackend::connect(urls, secret.map(Into::into)).await
            }
            None => {
                let urls = self.store_servers().into_iter();
                let urls = urls.map(|server| format!("http://{server}")).collect();
                let secret = Secret::new(&*self.secret);
                RemoteBackend::connect(urls, Some(secret.into())).await
            }
        };
        Ok(Arc::new(remote?))
    }
}

/// Forgets expired tombstones until the program ends. PostgreSQL's log leaves one each minute, and they slow down all listings.
async fn keep_tidy(blobs: FsBlobStore) {
    loop {
        if let Err(error) = blobs.forget_expired().await {
            tracing::warn!(%error, "could not forget deleted backups");
        }
        tokio::time::sleep(BETWEEN_TIDYING).await;
    }
}

fn read(file: &Path) -> Result<String> {
    fs::read_to_string(file).with_context(|| file.display().to_string())
}

/// Where the embedded store serves its HTTP API; its members speak on the next port.
const STORE_PORT: u16 = 1111;
const BETWEEN_TIDYING: Duration = Duration::from_secs(3600);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unavailable_store_may_lack_a_founder() {
        let told = |error: flynn_discovery::Error| with_remedy(error.into()).to_string();
        let unavailable = told(flynn_discovery::Error::Unavailable {
            backend: "raft",
            why: "no leader".to_owned(),
        });
        assert!(unavailable.contains("no leader"), "{unavailable}");
        assert!(unavailable.ends_with("--found"), "{unavailable}");
        let why = "wrong secret".to_owned();
        assert!(!told(flynn_discovery::Error::Denied { why }).contains("--found"));
    }
}
