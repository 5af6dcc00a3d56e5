//! `flynn-host`: the command line of the daemon and of operators.

mod removal;

use std::{
    collections::BTreeMap,
    io::{ErrorKind, Read as _},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpStream, UdpSocket},
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use clap::{CommandFactory as _, Parser, Subcommand};
use flynn_discovery::{
    Identity, Secret, ServiceName,
    backend::StoreUrl,
    cli::{
        output::{Format, line, note},
        program,
    },
    credentials::Authority,
    http::{Client, ClientError},
};
use flynn_host::operator::{Operator, cli as operator, run::ServiceStatus};
use flynn_sched::HostId;
use http::StatusCode;
use serde::de::IgnoredAny;
use tokio::time::{sleep, timeout};

use crate::{
    backup, blobs, bootstrap,
    components::scheduler,
    daemon,
    identity::{self, Cell},
    settings::{self, DISCOVERY_PORT, Network, Runtime, Settings, may_command},
    upgrade,
};

/// Run a host of a Flynn cell, and look after the cell.
#[derive(Debug, Parser)]
#[command(name = "flynn-host", version, arg_required_else_help = true)]
struct Cli {
    /// Where this host keeps everything.
    #[arg(
        long,
        global = true,
        env = "FLYNN_DATA_DIR",
        default_value = "/var/lib/flynn"
    )]
    data_dir: PathBuf,
    /// Print JSON.
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Found a cell with this machine as its first host. Others `join` it.
    Init {
        #[command(flatten)]
        host: HostOptions,
        /// The address it listens on and is reached at.
        #[arg(long)]
        addr: IpAddr,
        /// A store that runs already and takes the place of the hosts' own: `etcd://[USER@]HOST:PORT,…[/PREFIX][?ca=FILE]`,
        /// or `zk://…` for ZooKeeper. Without a password, every job can read and change all of it.
        #[arg(long, value_name = "URL")]
        store: Option<StoreUrl>,
        /// The file with the password of the store's user.
        #[arg(long, requires = "store", value_name = "FILE")]
        store_password_file: Option<PathBuf>,
        /// The cell's name.
        #[arg(long, default_value = "default")]
        cell: String,
    },
    /// Make this machine a host of a cell, with the command that `flynn-host token` prints there.
    Join {
        /// The address of any of its servers.
        via: IpAddr,
        /// The token.
        token: String,
        #[command(flatten)]
        host: HostOptions,
        /// The address it listens on and is reached at; the one from which it reaches the other host if it is left out.
        #[arg(long)]
        addr: Option<IpAddr>,
        /// Join also with another architecture or release of Linux than the other host has. Apps that are built on one may crash on the other.
        #[arg(long)]
        any_system: bool,
    },
    /// Print the command with which another machine joins this cell, once and within an hour.
    Token {
        /// For a worker: a machine that only runs apps, and learns the secrets of those alone that run on it.
        #[arg(long)]
        worker: bool,
    },
    /// Run the host: its member of the store, its jobs, its APIs.
    Daemon,
    /// Make a new cell from this host's copy of the store, when most of the store's voters are lost for good. Its daemon must be stopped.
    Recover {
        /// Do not ask.
        #[arg(long)]
        yes: bool,
    },
    /// Have this host run the release that is installed here, while its jobs go on.
    ///
    /// Hosts take turns. After the last one, the platform's own apps run the release, too. If it was interrupted, type it again.
    Upgrade,
    /// Make a platform of running hosts.
    Bootstrap(bootstrap::Options),
    /// Invite a person as an admin of the cluster, also one who has lost the password.
    Invite {
        /// The account; it is made if there is none.
        name: String,
    },
    /// Write the whole platform into one encrypted file, while its apps serve: settings, slugs and volumes.
    ///
    /// Volumes are copied file by file while their jobs write: let a database write a dump to its volume first.
    Backup(backup::BackupOptions),
    /// Make the platform in a backup anew, on hosts that have none.
    Restore(backup::RestoreOptions),
    /// Keep blobs (slugs, images, caches of builds) in a bucket of S3 instead of on the disks of all servers.
    ///
    /// Existing blobs move, too. The key to the bucket is read from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or asked for.
    Blobs(blobs::Options),
    #[command(flatten)]
    Operator(operator::Command),
}

/// The options that `init` and `join` share.
#[derive(Debug, clap::Args)]
struct HostOptions {
    /// The host's id, of a to z and 0 to 9; the machine's name if it is left out.
    #[arg(long)]
    id: Option<HostId>,
    /// Labels that constraints refer to: `KEY=VALUE`.
    #[arg(long = "tag", value_name = "KEY=VALUE", value_parser = tag)]
    tags: Vec<(String, String)>,
    /// The failure domain this host stands in.
    #[arg(long)]
    zone: Option<String>,
    /// The runtime of its jobs; `runc` if it is left out and works here, else `process`.
    #[arg(long, value_enum)]
    runtime: Option<Runtime>,
    /// Where users' jobs are reached: `host` for ports of its address, `own` for an address each, which keeps apps apart. The
    /// first host may name the range of all addresses instead, such as 10.213.0.0/16, which has room for 256 hosts. If it is
    /// left out, `init` takes `host`, and `join` does as the host that it joins.
    #[arg(long, value_name = "host|own|RANGE")]
    network: Option<Network>,
    /// Do not answer DNS on port 53 of the address. Jobs then do not find each other or their databases by names such as web.shop.discoverd.
    #[arg(long)]
    no_dns: bool,
}

fn tag(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("it is not KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

impl HostOptions {
    fn id(&self) -> Result<HostId> {
        if let Some(id) = &self.id {
            return Ok(id.clone());
        }
        let name = rustix::system::uname();
        let name = name.nodename().to_string_lossy();
        HostId::parse(&*name).with_context(|| {
            format!("this machine's name, {name:?}, cannot be a host's id: choose one with --id")
        })
    }

    /// The runtime that was named, or else is detected once.
    fn runtime(&mut self) -> Runtime {
        *self.runtime.get_or_insert_with(|| {
            let (runtime, obstacle) = Runtime::detect();
            if let Some(obstacle) = obstacle {
                note(&format!("Jobs will run without containers: {obstacle}"));
            }
            runtime
        })
    }

    fn settings(mut self, id: HostId, addr: IpAddr, cell: Cell) -> Settings {
        let runtime = self.runtime();
        let inherited = match cell.keeps_apps_apart {
            true => Network::Own(None),
            false => Network::Host,
        };
        Settings {
            id,
            addr,
            cell: cell.name,
            founders: BTreeMap::new(),
            voters: cell.voters,
            store: cell.store,
            tags: self.tags.into_iter().collect(),
            zone: self.zone,
            runtime,
            network: self.network.unwrap_or(inherited),
            no_dns: self.no_dns,
        }
    }
}

/// The command line, for its man page.
#[must_use]
pub fn command() -> clap::Command {
    Cli::command()
}

/// Runs the command line.
pub fn main() -> ExitCode {
    let cli = Cli::parse();
    let format = if cli.json { Format::Json } else { Format::Text };
    match cli.command {
        Command::Daemon => {
            // As under systemd. A stricter one would close the directories that the users of jobs must get through.
            rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
            program::service("flynn-host", daemon::run(cli.data_dir))
        }
        command => program::command("flynn-host", async {
            let is_joining = matches!(command, Command::Join { .. });
            let outcome = operate(&cli.data_dir, format, command).await;
            let outcome = outcome.map_err(|error| point_to_log(&cli.data_dir, error));
            outcome.map_err(|error| match is_joining || may_command(&cli.data_dir) || !is_refusal(&error) {
                true => error,
                false => error.context(format!(
                    "this command needs the cell's store, which this host has no copy of: type it on {}",
                    with_store(&cli.data_dir)
                )),
            })
        }),
    }
}

/// Adds the remedy if the daemon does not serve yet: it waits for an external store, and only its log says why.
fn point_to_log(data_dir: &Path, error: anyhow::Error) -> anyhow::Error {
    const PATIENCE: Duration = Duration::from_secs(2);
    let is_waiting = Settings::load(data_dir).is_ok_and(|settings| {
        let own = SocketAddr::new(settings.addr, DISCOVERY_PORT);
        settings.store.is_some() && only_listens(own, PATIENCE)
    });
    match is_waiting {
        true => anyhow::anyhow!(
            "{error:#}; the daemon of this host may be waiting for the store, and its log says why: `journalctl -u flynn-host`"
        ),
        false => error,
    }
}

/// Is the port open, but not served? A server closes a connection that ends without a request.
fn only_listens(addr: SocketAddr, patience: Duration) -> bool {
    let read = TcpStream::connect_timeout(&addr, patience).and_then(|mut stream| {
        stream.set_read_timeout(Some(patience))?;
        stream.shutdown(Shutdown::Write)?;
        stream.read(&mut [0])
    });
    read.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}

/// The other hosts that had the store when this one last asked.
fn with_store(data_dir: &Path) -> String {
    let settings = Settings::load(data_dir).ok();
    let others = settings.iter().flat_map(|it| it.discovery_addrs().skip(1));
    let addrs: Vec<String> = others.take(3).map(|addr| addr.ip().to_string()).collect();
    match &*addrs {
        [] => "another host".to_owned(),
        addrs => addrs.join(" or "),
    }
}

/// Did the cell refuse because the caller lacks a right?
pub(crate) fn is_refusal(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| {
        let answer: Option<&ClientError> = match cause.downcast_ref() {
            Some(flynn_host::Error::Api(answer)) => Some(answer),
            _ => cause.downcast_ref(),
        };
        let refused = |answer: &ClientError| answer.status() == Some(StatusCode::FORBIDDEN);
        answer.is_some_and(refused)
            || matches!(
                cause.downcast_ref(),
                Some(flynn_discovery::Error::Denied { .. })
            )
    })
}

async fn operate(data_dir: &Path, format: Format, command: Command) -> Result<ExitCode> {
    match command {
        Command::Init {
            host,
            addr,
            store,
            store_password_file,
            cell,
        } => {
            let id = host.id()?;
            check_is_own(addr)?;
            let password = store_password_file.map(|path| {
                let text = std::fs::read_to_string(&path);
                text.with_context(|| format!("{} cannot be read", path.display()))
            });
            let password = password.transpose()?.map(Secret::new);
            let cell = Cell::new(cell, store);
            let settings = host.settings(id, addr, cell);
            let settings = found(data_dir, settings, password.as_ref())?;
            say_is_set_up(data_dir, &settings);
        }
        Command::Join {
            via,
            token,
            host,
            addr,
            any_system,
        } => join(data_dir, via, &token, host, addr, any_system).await?,
        Command::Token { worker } => {
            let (operator, settings) = wait_for_daemon(data_dir).await?;
            ensure!(
                !worker || settings.store.is_none(),
                "hosts reach the store of this cell with its password, which shows them everything: leave out --worker"
            );
            let token = identity::new_token(&**operator.backend(), worker).await?;
            let cell = settings::read_certificate(data_dir)?.authority();
            let command = format!("flynn-host join {} {token}.{cell}", settings.addr);
            match format {
                Format::Json => line(&serde_json::json!({ "command": command }).to_string()),
                Format::Text => line(&command),
            }
        }
        Command::Upgrade => upgrade::run(data_dir, &with_daemon(data_dir)?).await?,
        Command::Bootstrap(options) => {
            let (operator, settings) = wait_for_daemon(data_dir).await?;
            bootstrap::run(operator, &settings, options).await?;
        }
        Command::Invite { name } => bootstrap::invite_admin(&with_daemon(data_dir)?, name).await?,
        Command::Backup(options) => {
            let network = Settings::load(data_dir)?.network;
            backup::backup(&with_daemon(data_dir)?, network, &options, format).await?;
        }
        Command::Restore(options) => {
            let (operator, settings) = wait_for_daemon(data_dir).await?;
            backup::restore(&operator, &settings, &options, format).await?;
        }
        Command::Blobs(options) => {
            let cell = settings::read_certificate(data_dir)?.authority();
            blobs::keep_in_bucket(&with_daemon(data_dir)?, &cell.to_string(), options).await?;
        }
        Command::Operator(operator::Command::List) => return list(data_dir, format).await,
        Command::Operator(operator::Command::Remove { host, force }) => {
            return removal::remove(data_dir, host, force, format).await;
        }
        Command::Operator(command) => {
            if let operator::Command::Run(options) = &command
                && let Some(name) = &options.name
            {
                check_service_name(&with_daemon(data_dir)?, name).await?;
            }
            if let operator::Command::Drain {
                host,
                no_wait,
                timeout: seconds,
                ..
            } = &command
            {
                let (host, seconds) = (host.clone(), *seconds);
                let max_wait = (!*no_wait).then(|| Duration::from_secs(seconds));
                return removal::drain(data_dir, &host, max_wait, command, format).await;
            }
            let operator = || with_daemon(data_dir);
            return command.run(operator, &mut scheduler::all(), format).await;
        }
        Command::Recover { yes } => daemon::recover(data_dir, yes).await?,
        Command::Daemon => {}
    }
    Ok(ExitCode::SUCCESS)
}

/// Has the host at `via` admit this machine, and writes its settings. It can be repeated.
async fn join(
    data_dir: &Path,
    via: IpAddr,
    token: &str,
    mut host: HostOptions,
    addr: Option<IpAddr>,
    allows_any_system: bool,
) -> Result<()> {
    let id = host.id()?;
    // An earlier attempt has done everything.
    if let Ok(known) = Settings::load(data_dir)
        && let Ok(own) = settings::read_certificate(data_dir)
        && known.id == id
        && token.ends_with(&format!(".{}", own.authority()))
    {
        let url = format!("https://{}", settings::at(via, DISCOVERY_PORT));
        let client = Client::new(vec![url])?.with_credentials(own, Identity::HOST);
        let admitted = client
            .with_noun("host")
            .get::<IgnoredAny>("/raft/peers")
            .await;
        admitted.with_context(|| {
            format!(
                "{} belongs to a host that has joined before: if that host was removed, move the directory's content aside and type this again. Keep it: its volumes may be the only copy",
                data_dir.display()
            )
        })?;
        note(
            "This machine has joined before. Its settings stay as they are, whatever options you gave now.",
        );
        say_is_set_up(data_dir, &known);
        return Ok(());
    }
    // Before the token is used.
    settings::ensure_free(data_dir)?;
    settings::ensure_private(host.runtime(), data_dir)?;
    if data_dir.exists() {
        settings::close(data_dir)?;
    }
    let addr = addr.map_or_else(|| own_addr(via), Ok)?;
    check_is_own(addr)?;
    if let Some(network) = host.network {
        network.check_addr(addr)?;
    }
    let inherits_network = host.network.is_none();
    let system = (!allows_any_system).then(identity::system);
    let joined = identity::ask(via, &id, token, addr, inherits_network, system, data_dir).await;
    let (certificate, cell, password) = joined.context("this host could not join")?;
    let settings = host.settings(id, addr, cell);
    if let Err(error) = settings.create(data_dir, &certificate, None, password.as_ref()) {
        // The cell has admitted the host, and refuses its name to another token.
        anyhow::bail!("{error:#}. Mend that, and join again with the same token");
    }
    say_is_set_up(data_dir, &settings);
    Ok(())
}

/// Refuses an address on which the daemon could not listen, or not be reached.
fn check_is_own(addr: IpAddr) -> Result<()> {
    ensure!(
        !addr.to_canonical().is_unspecified(),
        "other hosts and jobs cannot reach this machine at {addr}: name one address that `ip address` shows"
    );
    ensure!(
        UdpSocket::bind((addr, 0)).is_ok(),
        "this machine does not have the address {addr}: name one that `ip address` shows, which in many clouds is only a private one"
    );
    Ok(())
}

/// Lists the hosts, also those that never ran or were forgotten. If the store does not answer, it names the silent voters.
async fn list(data_dir: &Path, format: Format) -> Result<ExitCode> {
    let operator = with_daemon(data_dir)?;
    let command = operator::Command::List;
    let listed = command.run(|| Ok(operator), &mut [], format).await;
    let settings = Settings::load(data_dir)?;
    if let Err(error) = listed {
        let is_ours = settings.store.is_none() && !is_refusal(&error);
        let silent = is_ours.then(|| silent(&settings.voters)).flatten();
        return Err(match silent {
            Some(silent) => anyhow::anyhow!("{error:#}\n{silent}"),
            None => error,
        });
    }
    let operator = self::operator(data_dir, &settings)?;
    let state = operator.state().await?;
    for host in identity::absent(&**operator.backend(), &state).await? {
        note(&format!(
            "Host {host} is down: it never ran, or was lost more than ten minutes ago. Start its daemon, or take it out with `flynn-host remove {host}`."
        ));
    }
    Ok(ExitCode::SUCCESS)
}

/// Refuses the name of a service of the platform or of an app, also of one without jobs: the app's routes would lead to the operator's jobs.
async fn check_service_name(operator: &Operator, name: &ServiceName) -> Result<()> {
    // An admin may have given an app a route to a service that the operator runs already.
    if ServiceStatus::of(&*operator.state().await?, name).is_ok() {
        return Ok(());
    }
    if flynn_controller::Store::is_platform_service(name.as_str()) {
        anyhow::bail!("the service {name} belongs to the platform: choose another name");
    }
    let apps = flynn_controller::Store::new(Arc::clone(operator.backend()));
    if let Some(app) = apps.owner_of_service(name.as_str()).await? {
        anyhow::bail!(
            "the service {name} belongs to app {}: choose another name",
            app.name
        );
    }
    Ok(())
}

/// What to do about the hosts that have or had the store, and cannot be reached.
fn silent(voters: &[String]) -> Option<String> {
    let voters = voters.iter().filter_map(|addr| addr.parse().ok());
    let silent = voters.filter(|addr: &SocketAddr| !settings::answers(addr));
    let silent: Vec<String> = silent.map(|addr| addr.ip().to_string()).collect();
    (!silent.is_empty()).then(|| {
        format!(
            "These have or had the store, and cannot be reached: {}. Start those that you have not removed; if most of the store's hosts are lost for good, \
             type `flynn-host recover` on one that is left. If this host was removed, move the content of its data directory aside and keep it, reboot, and let it join anew",
            silent.join(", ")
        )
    })
}

/// Writes the settings of a cell's first host, and makes the cell's authority.
fn found(data_dir: &Path, mut settings: Settings, password: Option<&Secret>) -> Result<Settings> {
    let authority = Authority::generate();
    let admission = rand::random::<u32>().into();
    let certificate = authority.issue(&Identity {
        role: Identity::HOST.to_owned(),
        host: settings.id.to_string(),
        admission,
    })?;
    settings.founders = BTreeMap::from([(settings.id.clone(), admission)]);
    settings.create(data_dir, &certificate, Some(&authority), password)?;
    Ok(settings)
}

fn say_is_set_up(data_dir: &Path, settings: &Settings) {
    let (id, dir) = (&settings.id, data_dir.display());
    let start = start_command(data_dir);
    note(&format!(
        "Host {id} is set up in {dir}; start it with `{start}`."
    ));
    if settings.runtime == Runtime::Process && !settings.no_dns {
        note(&format!(
            "Jobs without containers find their databases only through this host's name server: put `nameserver {}` first in /etc/resolv.conf.",
            settings.addr
        ));
    }
    let kernel = rustix::system::uname();
    if matches!(settings.network, Network::Host)
        && !limits_ports(&kernel.release().to_string_lossy())
    {
        note(&format!(
            "Before Linux 6.7, an app can listen on the port of another app's job while that is down. If apps do not trust each other, set `network = \"own\"` in {dir}/host.toml on all hosts first."
        ));
    }
}

/// Can this release of Linux keep a job to its own ports? That takes Landlock's network rules.
fn limits_ports(release: &str) -> bool {
    let numbers = release.split(|c: char| !c.is_ascii_digit());
    let version: Vec<u32> = numbers.take(2).map_while(|it| it.parse().ok()).collect();
    version >= vec![6, 7]
}

/// The command that starts a host's daemon: the package and the tarball have a unit for the usual directory.
fn start_command(data_dir: &Path) -> String {
    let unit = |prefix| Path::new(prefix).join("lib/systemd/system/flynn-host.service");
    let has_unit = unit("/usr").exists() || unit("/usr/local").exists();
    match has_unit && data_dir == Path::new("/var/lib/flynn") {
        true => "systemctl enable --now flynn-host".to_owned(),
        false => format!("flynn-host daemon --data-dir {}", data_dir.display()),
    }
}

/// The address from which this machine reaches another.
fn own_addr(via: IpAddr) -> Result<IpAddr> {
    let any: IpAddr = match via {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let reach = || {
        let socket = UdpSocket::bind((any, 0))?;
        // Sends nothing.
        socket.connect((via, DISCOVERY_PORT))?;
        socket.local_addr()
    };
    let own = reach().with_context(|| format!("{via} cannot be reached from here"))?;
    Ok(own.ip())
}

/// Connects to the cell, and gives a daemon that was just started two seconds to listen.
async fn wait_for_daemon(data_dir: &Path) -> Result<(Operator, Settings)> {
    let settings = Settings::load(data_dir)?;
    let operator = operator(data_dir, &settings)?;
    let started = async {
        while !settings.has_daemon() {
            sleep(Duration::from_millis(50)).await;
        }
    };
    if timeout(Duration::from_secs(2), started).await.is_err() {
        note(&format!("Waiting for a host: {}.", no_daemon(data_dir)));
    }
    Ok((operator, settings))
}

/// Connects to the cell, or fails if no daemon runs.
fn with_daemon(data_dir: &Path) -> Result<Operator> {
    let settings = Settings::load(data_dir)?;
    ensure!(settings.has_daemon(), no_daemon(data_dir));
    operator(data_dir, &settings)
}

/// What to do when a command needs a daemon.
fn no_daemon(data_dir: &Path) -> String {
    format!(
        "no daemon runs here; start it with `{}`",
        start_command(data_dir)
    )
}

/// The cell, as this host reaches it.
fn operator(data_dir: &Path, settings: &Settings) -> Result<Operator> {
    let urls = settings.discovery_urls();
    let certificate = settings::read_operator(data_dir)?;
    Ok(Operator::new(urls, certificate)?)
}

#[cfg(test)]
mod tests {
    use std::{net::TcpListener, time::Duration};

    use clap::Parser as _;

    use super::{Cli, Command, HostId, Network};

    #[test]
    fn a_daemon_that_only_listens_is_told_from_one_that_serves() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap();
        assert!(super::only_listens(addr, Duration::from_millis(20)));
        let server = std::thread::spawn(move || listener.incoming().take(2).for_each(drop));
        assert!(!super::only_listens(addr, Duration::from_secs(30)));
        server.join().unwrap();
    }

    #[test]
    fn the_kernel_of_debian_12_does_not_limit_ports() {
        assert!(!super::limits_ports("6.1.0-50-cloud-amd64"));
        assert!(super::limits_ports("6.12.38+deb13-amd64"));
    }

    #[test]
    fn an_address_that_the_machine_lacks_is_refused() {
        super::check_is_own([127, 0, 0, 1].into()).unwrap();
        super::check_is_own([203, 0, 113, 77].into()).unwrap_err();
    }

    #[test]
    fn an_unspecified_address_is_refused() {
        for addr in ["0.0.0.0", "::"] {
            super::check_is_own(addr.parse().unwrap()).unwrap_err();
        }
    }

    #[test]
    fn a_joining_host_keeps_apps_apart_if_the_cell_does_unless_it_is_told_otherwise() {
        let network = |keeps_apps_apart: bool, options: &str| {
            let line = format!("flynn-host join 10.0.0.1 token --runtime runc {options}");
            let cli = Cli::try_parse_from(line.split_whitespace()).unwrap();
            let Command::Join { host, via, .. } = cli.command else {
                panic!("it is `join`");
            };
            let cell = serde_json::json!({ "name": "demo", "voters": [], "keeps_apps_apart": keeps_apps_apart });
            let cell = serde_json::from_value(cell).unwrap();
            let id = HostId::parse("host2").unwrap();
            host.settings(id, via, cell).network
        };
        assert_eq!(network(true, ""), Network::Own(None));
        assert_eq!(network(true, "--network host"), Network::Host);
        assert_eq!(network(false, ""), Network::Host);
        assert_eq!(network(false, "--network own"), Network::Own(None));
    }

    #[test]
    fn hosts_that_had_the_store_and_are_silent_are_named_with_what_to_do() {
        let living = TcpListener::bind("127.0.0.1:0").unwrap();
        let living = living.local_addr().unwrap().to_string();
        let silent = TcpListener::bind("127.0.0.2:0").unwrap().local_addr();
        let silent = silent.unwrap().to_string();
        assert_eq!(super::silent(std::slice::from_ref(&living)), None);
        let why = super::silent(&[living, silent]).unwrap();
        for part in ["cannot be reached: 127.0.0.2.", "`flynn-host recover`"] {
            assert!(why.contains(part), "{why}");
        }
    }
}
