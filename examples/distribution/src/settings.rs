//! The files that describe a host: `host.toml`, its certificates and the last known voters. `flynn-host init` or `join` writes them.

use std::{
    collections::BTreeMap,
    fs,
    io::Write as _,
    net::{IpAddr, SocketAddr, TcpStream},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    str::FromStr,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use flynn_discovery::{
    Identity, Secret,
    backend::StoreUrl,
    credentials::{Authority, Certificate, KeyPair},
};
use flynn_host::{
    network::AddressRange,
    runtime::{Oci, process::ProcessRuntime},
};
use flynn_sched::HostId;
use serde::{Deserialize, Serialize};

use crate::identity;

/// The port of the discovery API, the same on all hosts.
pub const DISCOVERY_PORT: u16 = 1111;
/// The port that members of the store reach each other on, the same on all hosts.
pub const RAFT_PORT: u16 = 1112;
/// The port of the host API, the same on all hosts.
pub const HOST_PORT: u16 = 1113;
/// The port of the hosts' name servers.
pub const DNS_PORT: u16 = 53;

/// A host's settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// Its id in the cell.
    pub id: HostId,
    /// The address it listens on and is reached at.
    pub addr: IpAddr,
    /// The cell's name; hosts of different cells refuse each other.
    pub cell: String,
    /// The hosts that are in the cell from the start, with the numbers in their certificates. Only the host that founds the cell
    /// lists them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub founders: BTreeMap<HostId, u64>,
    /// Where the discovery APIs of the store's voters were last. It is in a file of its own, which the daemon writes.
    #[serde(skip)]
    pub voters: Vec<String>,
    /// The store that takes the place of the embedded one.
    #[serde(default)]
    pub store: Option<StoreUrl>,
    /// Free-form labels that constraints refer to. An empty `[tags]` is not written: a setting that is appended would become a tag.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tags: BTreeMap<String, String>,
    /// The failure domain it stands in.
    #[serde(default)]
    pub zone: Option<String>,
    /// The runtime of its jobs.
    #[serde(default)]
    pub runtime: Runtime,
    /// Where users' jobs are reached.
    #[serde(default)]
    pub network: Network,
    /// It does not answer DNS.
    #[serde(default)]
    pub no_dns: bool,
}

/// Where users' jobs are reached. The platform's are on their host's network always.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[non_exhaustive]
pub enum Network {
    /// On ports of their host's address. They can reach whatever their host can.
    #[default]
    Host,
    /// Each at an address of its own, of this range or the one that the cell has already. Jobs of different apps are kept apart.
    Own(Option<AddressRange>),
}

impl Network {
    /// Fails if jobs on a host with this address would find no name server and no database.
    pub(crate) fn check_addr(self, addr: IpAddr) -> Result<()> {
        ensure!(
            self == Self::Host || addr.is_ipv4(),
            "on a host with an IPv6 address, jobs with addresses of their own find neither databases nor other apps: name an IPv4 address with --addr, or let apps reach each other here with --network host"
        );
        Ok(())
    }
}

impl FromStr for Network {
    type Err = flynn_host::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(match text {
            "host" => Self::Host,
            "own" => Self::Own(None),
            range => Self::Own(Some(range.parse()?)),
        })
    }
}

impl TryFrom<String> for Network {
    type Error = flynn_host::Error;
    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<Network> for String {
    fn from(network: Network) -> Self {
        match network {
            Network::Host => "host".to_owned(),
            Network::Own(None) => "own".to_owned(),
            Network::Own(Some(range)) => range.to_string(),
        }
    }
}

/// What runs a host's jobs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Runtime {
    /// They are processes among the host's own, with files and, if the daemon is root, users of their own.
    #[default]
    Process,
    /// They are in containers by runc.
    Runc,
    /// They are in containers by crun.
    Crun,
    /// They are in containers by runsc, which stands between them and the host's kernel. Jobs that share a volume do not see each other's file locks.
    Runsc,
    /// They are in containers of a Docker Engine on this machine.
    Docker,
}

impl Runtime {
    /// Containers by runc where they work; otherwise processes, and what is in the way of containers.
    #[must_use]
    pub fn detect() -> (Self, Option<flynn_host::Error>) {
        match Oci::find("runc", Vec::new()) {
            Ok(_) => (Self::Runc, None),
            Err(error) => (Self::Process, Some(error)),
        }
    }
}

impl Settings {
    /// Reads and checks `host.toml` in `data_dir`.
    ///
    /// # Errors
    ///
    /// When the file is missing, cannot be parsed or names a setting that cannot be.
    pub fn load(data_dir: &Path) -> Result<Self> {
        let path = settings_path(data_dir);
        let text = fs::read_to_string(&path).with_context(|| {
            format!(
                "{} cannot be read; make this machine a host with `flynn-host init`, or with the command that `flynn-host token` prints on another",
                path.display()
            )
        })?;
        let mut settings: Self = toml::from_str(&text).with_context(|| {
            format!(
                "{} is not a valid settings file; correct it",
                path.display()
            )
        })?;
        let path = path.display();
        settings
            .check()
            .with_context(|| format!("change the line `runtime` or `network` in {path}"))?;
        settings.voters = read_voters(data_dir)?;
        Ok(settings)
    }

    /// Writes `host.toml` and the host's certificate into `data_dir`, which is made if it is absent; and the authority of the
    /// cell, if this host founds it.
    ///
    /// # Errors
    ///
    /// When the directory holds another host already, would be open to jobs, or cannot be written.
    pub fn create(
        &self,
        data_dir: &Path,
        certificate: &Certificate,
        authority: Option<&Authority>,
        store_password: Option<&Secret>,
    ) -> Result<()> {
        self.check()?;
        // Not in `check`: a host that has this pair already must still start.
        self.network.check_addr(self.addr)?;
        make(data_dir)?;
        ensure_free(data_dir)?;
        ensure_private(self.runtime, data_dir)?;
        close(data_dir)?;
        let operator =
            authority.map(|authority| authority.issue(&operator(certificate.identity())));
        let operator = operator.transpose()?;
        let secrets = [
            (CERTIFICATE, Some(certificate.to_pem())),
            (OPERATOR, operator.map(|operator| operator.to_pem())),
            (AUTHORITY, authority.map(Authority::to_pem)),
            (STORE_PASSWORD, store_password.cloned()),
        ];
        for (name, secret) in secrets {
            match secret {
                Some(secret) => replace(data_dir, name, secret.expose().as_bytes(), 0o600)?,
                // Left by an earlier `init`, for another cell.
                None if data_dir.join(name).exists() => remove(data_dir, name)?,
                None => {}
            }
        }
        if !self.voters.is_empty() {
            write_voters(data_dir, &self.voters)?;
        } else if data_dir.join(VOTERS).exists() {
            remove(data_dir, VOTERS)?;
        }
        // The last file: without it, the directory belongs to nobody yet.
        replace(data_dir, SETTINGS, toml::to_string(self)?.as_bytes(), 0o644)
    }

    /// The URLs of discovery APIs: this host's, then the other voters'.
    #[must_use]
    pub fn discovery_urls(&self) -> Vec<String> {
        let addrs = self.discovery_addrs();
        addrs.map(|addr| format!("https://{addr}")).collect()
    }

    /// Does any of their daemons accept connections?
    #[must_use]
    pub fn has_daemon(&self) -> bool {
        self.discovery_addrs().any(|addr| answers(&addr))
    }

    pub(crate) fn discovery_addrs(&self) -> impl Iterator<Item = SocketAddr> {
        let own = SocketAddr::new(self.addr, DISCOVERY_PORT);
        let voters = self.voters.iter().filter_map(|addr| addr.parse().ok());
        std::iter::once(own).chain(voters.filter(move |addr| *addr != own))
    }

    fn check(&self) -> Result<()> {
        ensure!(
            self.network == Network::Host
                || !matches!(self.runtime, Runtime::Process | Runtime::Docker),
            "only jobs in containers of runc, crun or runsc can have addresses of their own: add --runtime runc, or let apps reach each other here with --network host"
        );
        ensure!(
            self.network != Network::Host || self.tags.get("network").is_none_or(|it| it != "own"),
            "the tag `network = \"own\"` keeps no apps apart: write that line above `[tags]`, or use --network own"
        );
        Ok(())
    }
}

/// Does anybody accept connections there?
pub(crate) fn answers(addr: &SocketAddr) -> bool {
    TcpStream::connect_timeout(addr, CONNECT_TIMEOUT).is_ok()
}

/// A machine that is off refuses nothing: it is silent.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The key with which this host joins. The token is for no other one, and an answer may get lost: so the key is kept before anybody is
/// asked, where its certificate will be.
pub(crate) fn joining_key(data_dir: &Path) -> Result<KeyPair> {
    make(data_dir)?;
    let kept = read_secret(data_dir, CERTIFICATE)?;
    if let Some(key) = kept.and_then(|pem| KeyPair::from_pem(&pem).ok()) {
        return Ok(key);
    }
    let key = KeyPair::generate();
    let pem = key.to_pem();
    replace(data_dir, CERTIFICATE, pem.expose().as_bytes(), 0o600)?;
    Ok(key)
}

fn make(data_dir: &Path) -> Result<()> {
    let mut private = fs::DirBuilder::new();
    let made = private.recursive(true).mode(0o700).create(data_dir);
    made.with_context(|| format!("{} cannot be made", data_dir.display()))
}

/// Closes `data_dir` to other users. It may have been there before the host, as a mounted disk with mode 0755.
pub(crate) fn close(data_dir: &Path) -> Result<()> {
    ensure!(
        !is_shared(&fs::canonicalize(data_dir)?),
        "other users and programs need {}, so it cannot be closed to them: name a directory of its own, such as /var/lib/flynn",
        data_dir.display()
    );
    fs::set_permissions(data_dir, fs::Permissions::from_mode(0o700)).with_context(|| {
        format!(
            "{} cannot be closed to other users: give it to the user of the daemon",
            data_dir.display()
        )
    })
}

/// Would closing this directory break the machine?
fn is_shared(dir: &Path) -> bool {
    let needed = [
        "/dev/shm",
        "/etc",
        "/home",
        "/opt",
        "/run",
        "/tmp",
        "/usr/local",
        "/var/lib",
        "/var/tmp",
    ];
    needed.iter().any(|it| Path::new(it).starts_with(dir))
}

/// Fails if jobs could read the keys in `data_dir`.
pub(crate) fn ensure_private(runtime: Runtime, data_dir: &Path) -> Result<()> {
    ensure!(
        !(matches!(runtime, Runtime::Process) && ProcessRuntime::exposes(data_dir)),
        "without root and containers, all jobs can read the keys in {}: use a data directory outside of /etc, /opt and /usr, such as /var/lib/flynn",
        data_dir.display()
    );
    Ok(())
}

/// Does the directory belong to no host yet?
pub(crate) fn ensure_free(data_dir: &Path) -> Result<()> {
    let path = settings_path(data_dir);
    ensure!(
        !path.exists(),
        "{} exists already: this directory belongs to a host; choose another, or move its content aside and keep it: its volumes may be the only copy",
        path.display()
    );
    ensure!(
        !has_running_jobs(data_dir),
        "jobs of an earlier host in {} still run, and its router would go on taking requests: reboot, then type this again",
        data_dir.display()
    );
    ensure!(
        !data_dir.join("store").exists(),
        "{} has the store of an earlier host: put its {SETTINGS} back; or move the directory's content aside and keep it: its volumes may be the only copy",
        data_dir.display()
    );
    // They may be on a disk that has outlived the rest. A restore would replace them with older ones.
    let volumes = data_dir.join("volumes");
    let mut owners = fs::read_dir(&volumes).into_iter().flatten().flatten();
    ensure!(
        owners.all(|it| it.file_name() == "lost+found"),
        "{} has the volumes of an earlier host, which may be newer than any backup: move its content aside and keep it",
        volumes.display()
    );
    Ok(())
}

/// Jobs outlive their daemon, and the deletion of its directory. Each has a shim, whose first argument is the job's directory.
fn has_running_jobs(data_dir: &Path) -> bool {
    let data_dir = fs::canonicalize(data_dir).or_else(|_| std::path::absolute(data_dir));
    let (Ok(data_dir), Ok(processes)) = (data_dir, fs::read_dir("/proc")) else {
        return false;
    };
    processes.flatten().any(|process| {
        let command = fs::read_to_string(process.path().join("cmdline")).unwrap_or_default();
        let mut args = command.split('\0').map(Path::new);
        args.next().is_some_and(|it| it.ends_with("flynn-job-shim"))
            && args
                .next()
                .is_some_and(|it| it.starts_with(data_dir.join("run")))
    })
}

/// `addr:port`, with brackets where IPv6 needs them.
#[must_use]
pub fn at(addr: IpAddr, port: u16) -> String {
    SocketAddr::new(addr, port).to_string()
}

/// The host's certificate, which it shows to the others.
///
/// # Errors
///
/// When the file is missing or holds something else.
pub fn read_certificate(data_dir: &Path) -> Result<Certificate> {
    let pem = read_secret(data_dir, CERTIFICATE)?;
    let pem = pem.with_context(|| {
        let file = data_dir.join(CERTIFICATE);
        format!(
            "{} is missing: put it back, or see \"A certificate or key is gone\" in docs/recovery.md. Delete nothing: this host can join anew only if another server answers `flynn-host list`",
            file.display()
        )
    })?;
    Ok(Certificate::from_pem(&pem)?)
}

/// The certificate for an operator's commands: one with all rights if this host has the store, and else the
/// host's own.
///
/// # Errors
///
/// As [`read_certificate`].
pub fn read_operator(data_dir: &Path) -> Result<Certificate> {
    operator_certificate(data_dir).map_or_else(|| read_certificate(data_dir), Ok)
}

/// Does this host have the operator's certificate, which has all rights?
pub(crate) fn may_command(data_dir: &Path) -> bool {
    operator_certificate(data_dir).is_some()
}

/// A damaged file counts as absent, so the daemon writes a new one.
fn operator_certificate(data_dir: &Path) -> Option<Certificate> {
    let pem = read_secret(data_dir, OPERATOR).ok()??;
    Certificate::from_pem(&pem).ok()
}

/// The identity of the operator of this host.
fn operator(host: &Identity) -> Identity {
    Identity {
        role: identity::OPERATOR.to_owned(),
        ..host.clone()
    }
}

/// Writes the operator's certificate, which allows every command on this host.
pub(crate) fn write_operator(
    data_dir: &Path,
    authority: &Authority,
    host: &Identity,
) -> Result<()> {
    let certificate = authority.issue(&operator(host))?;
    let pem = certificate.to_pem();
    replace(data_dir, OPERATOR, pem.expose().as_bytes(), 0o600)
}

/// Lets the operator of a host only look, from now on.
pub(crate) fn remove_operator(data_dir: &Path) -> Result<()> {
    remove(data_dir, OPERATOR)
}

fn remove(data_dir: &Path, name: &str) -> Result<()> {
    let file = data_dir.join(name);
    fs::remove_file(&file).with_context(|| format!("{} cannot be removed", file.display()))
}

/// Replaces a file as a whole: after a power cut it is the old one or the new one.
fn replace(data_dir: &Path, name: &str, content: &[u8], mode: u32) -> Result<()> {
    let (file, new) = (data_dir.join(name), data_dir.join(format!("{name}.new")));
    let _ = fs::remove_file(&new);
    let write = || {
        let mut options = fs::OpenOptions::new();
        let mut written = options.write(true).create_new(true).mode(mode).open(&new)?;
        written.write_all(content)?;
        written.sync_all()?;
        fs::rename(&new, &file)?;
        fs::File::open(data_dir)?.sync_all()
    };
    write().with_context(|| format!("{} cannot be written", file.display()))
}

/// The authority of a cell that this host founds, until the cell's store has it.
pub(crate) fn read_authority(data_dir: &Path) -> Result<Option<Secret>> {
    read_secret(data_dir, AUTHORITY)
}

pub(crate) fn remove_authority(data_dir: &Path) -> Result<()> {
    remove(data_dir, AUTHORITY)
}

/// The password for the store, if there is one.
///
/// # Errors
///
/// When the file cannot be read.
pub fn read_store_password(data_dir: &Path) -> Result<Option<Secret>> {
    read_secret(data_dir, STORE_PASSWORD)
}

fn read_secret(data_dir: &Path, name: &str) -> Result<Option<Secret>> {
    Ok(read(data_dir, name)?.map(Secret::new))
}

/// The text of a file, if it is there.
fn read(data_dir: &Path, name: &str) -> Result<Option<String>> {
    let path = data_dir.join(name);
    match fs::read_to_string(&path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("{} cannot be read", path.display())),
    }
}

const CERTIFICATE: &str = "certificate.pem";
const OPERATOR: &str = "operator.pem";
const AUTHORITY: &str = "authority.pem";
const STORE_PASSWORD: &str = "store-password";
const VOTERS: &str = "voters";
const SETTINGS: &str = "host.toml";

/// Writes down where the voters are, so that a host finds the cell after all hosts were restarted.
pub(crate) fn write_voters(data_dir: &Path, voters: &[String]) -> Result<()> {
    // The last line ends, too: an operator may append one.
    let lines = voters.iter().flat_map(|voter| [voter.as_str(), "\n"]);
    replace(data_dir, VOTERS, String::from_iter(lines).as_bytes(), 0o600)
}

pub(crate) fn read_voters(data_dir: &Path) -> Result<Vec<String>> {
    let text = read(data_dir, VOTERS)?.unwrap_or_default();
    Ok(text.lines().map(str::to_owned).collect())
}

const JOB_RANGE: &str = "job-range";

pub(crate) fn write_job_range(data_dir: &Path, range: AddressRange) -> Result<()> {
    replace(data_dir, JOB_RANGE, range.to_string().as_bytes(), 0o600)
}

/// The addresses of the cell's jobs, as the last daemon knew them.
pub(crate) fn read_job_range(data_dir: &Path) -> Option<AddressRange> {
    read(data_dir, JOB_RANGE).ok()??.parse().ok()
}

/// Where the settings are.
#[must_use]
pub fn settings_path(data_dir: &Path) -> PathBuf {
    data_dir.join(SETTINGS)
}

#[cfg(test)]
impl Settings {
    /// Those of one of two hosts.
    pub(crate) fn of_test() -> Self {
        Self {
            id: HostId::parse("host1").unwrap(),
            addr: "127.0.0.1".parse().unwrap(),
            cell: "demo".to_owned(),
            founders: BTreeMap::new(),
            voters: vec!["127.0.0.2:1111".to_owned()],
            store: Some("etcd://flynn@127.0.0.1/cell".parse().unwrap()),
            tags: BTreeMap::new(),
            zone: None,
            runtime: Runtime::Runc,
            network: Network::Own(Some(AddressRange::DEFAULT)),
            no_dns: true,
        }
    }
}

#[cfg(test)]
mod tests;
