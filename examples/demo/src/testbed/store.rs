//! etcd or ZooKeeper, in place of the embedded store.

use std::{
    fs::{self, File},
    os::unix::process::CommandExt as _,
    path::Path,
    process::{Command, Stdio},
    thread::sleep,
    time::Duration,
};

use anyhow::{Context as _, Result};
use flynn_discovery::backend::StoreUrl;

use super::processes::kill_all_now;

/// Which store a testbed uses instead of the embedded one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
#[non_exhaustive]
pub enum StoreKind {
    /// One member of etcd.
    Etcd,
    /// One server of ZooKeeper.
    #[value(name = "zookeeper")]
    ZooKeeper,
}

impl StoreKind {
    /// Where it is.
    pub(super) fn url(self) -> StoreUrl {
        let url = match self {
            Self::Etcd => "etcd://127.0.0.100:2379/flynn",
            Self::ZooKeeper => "zk://127.0.0.100:2181/flynn",
        };
        url.parse().expect("it is a URL of a store")
    }

    /// Which one is at this URL.
    pub(super) fn at(url: &StoreUrl) -> Option<Self> {
        let kinds = [Self::Etcd, Self::ZooKeeper];
        kinds.into_iter().find(|kind| kind.url() == *url)
    }

    /// Starts it with its data below `dir`, if it does not run already.
    pub(super) fn start(self, dir: &Path) -> Result<()> {
        let (port, package) = match self {
            Self::Etcd => (2379, "etcd-server"),
            Self::ZooKeeper => (2181, "libzookeeper-java and default-jre-headless"),
        };
        if std::net::TcpStream::connect(("127.0.0.100", port)).is_ok() {
            return Ok(());
        }
        let dir = dir.join(DIR);
        fs::create_dir_all(&dir)?;
        let mut server = match self {
            Self::Etcd => etcd(&dir),
            Self::ZooKeeper => zookeeper(&dir)?,
        };
        server
            .env("HOME", &dir) // it is found again by this
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(dir.join("log"))?)
            .process_group(0)
            .spawn()
            .with_context(|| format!("the store cannot be started: install {package}"))?;
        Ok(())
    }
}

fn etcd(dir: &Path) -> Command {
    let mut command = Command::new("etcd");
    command
        .arg("--data-dir")
        .arg(dir.join("data"))
        .args(["--listen-client-urls", "http://127.0.0.100:2379"])
        .args(["--advertise-client-urls", "http://127.0.0.100:2379"])
        .args(["--listen-peer-urls", "http://127.0.0.100:2380"])
        .args(["--auto-compaction-retention", "1h"]);
    command
}

fn zookeeper(dir: &Path) -> Result<Command> {
    let (data, settings) = (dir.join("data"), dir.join("zoo.cfg"));
    let lines = [
        &format!("dataDir={}", data.display()),
        "clientPortAddress=127.0.0.100",
        "clientPort=2181",
        "tickTime=1000",
        "autopurge.purgeInterval=1",
        "admin.enableServer=false",
    ];
    fs::write(&settings, lines.join("\n"))?;
    let mut command = Command::new("java");
    command
        .args(["-Xmx512m", "-XX:TieredStopAtLevel=1", "-cp"])
        .arg("/usr/share/java/zookeeper.jar:/usr/share/java/slf4j-simple.jar")
        .arg("org.apache.zookeeper.server.quorum.QuorumPeerMain")
        .arg(settings);
    Ok(command)
}

/// Stops the store of the testbed in `dir`, if one was started there.
pub(super) fn stop_store(dir: &Path) {
    while kill_all_now(&[dir.join(DIR)]) > 0 {
        sleep(Duration::from_millis(5));
    }
}

const DIR: &str = "store";
