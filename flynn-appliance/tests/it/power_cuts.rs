//! Servers whose disk loses all that was not synced. Killing them does not show that: the kernel still writes it.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use flynn_appliance::{Datastore, Mariadb, Mongodb, Postgres, Stop, cluster::Writes};
use flynn_discovery::http::Secret;
use tokio::time::{sleep, timeout};

use crate::{
    client::Kind,
    hosts::SECRET,
    mongodb,
    postgres::{DEADLINE, address, directory},
};

#[tokio::test(flavor = "multi_thread")]
async fn a_new_postgres_keeps_its_first_write() {
    let addr = address(246, 1);
    let open = |dir: &Path| Postgres::new(dir, addr, Secret::new(SECRET)).unwrap();
    keeps_its_first_write(Kind::Postgres, open).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_mariadb_keeps_its_first_write() {
    let addr = (address(246, 2).ip(), 3306).into();
    let open = |dir: &Path| Mariadb::new(dir, addr, Secret::new(SECRET)).unwrap();
    keeps_its_first_write(Kind::Mariadb, open).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_mongodb_keeps_its_first_write() {
    if !mongodb::is_installed() {
        return;
    }
    let addr = (address(246, 3).ip(), 27017).into();
    let open = |dir: &Path| Mongodb::new(dir, addr, Secret::new(SECRET), None).unwrap();
    keeps_its_first_write(Kind::Mongodb, open).await;
}

async fn keeps_its_first_write<D: Datastore>(kind: Kind, open: impl Fn(&Path) -> D + Send) {
    if !rustix::process::geteuid().is_root() {
        return eprintln!("skipped: a disk of its own needs root");
    }
    let dir = directory();
    let disk = Disk(dir.path().to_owned());
    disk.run("truncate -s 2G image; mkfs.ext4 -q image; mkdir disk; mount -o loop image disk");
    let home = dir.path().join("disk/server");
    let server = open(&home);
    let host = server.addr().ip().to_string();
    server.create().await.unwrap();
    server.lead(&Writes::Alone).await.unwrap();
    soon(|| kind.create(&host)).await;
    kind.connect(&host).await.unwrap().write(7).await.unwrap();

    disk.run("xfs_io -x -c shutdown disk");
    server.stop(Stop::AtOnce).await.unwrap();
    drop(server);
    // The server's children may take a moment to end.
    disk.run("timeout 60 sh -c 'until umount -q disk; do sleep 0.1; done'");
    // A copy: another test's mount namespace may still hold the image, whose filesystem would then stay shut down.
    disk.run("cp --sparse=always image after; mount -o loop after disk");

    let server = open(&home);
    server.lead(&Writes::Alone).await.unwrap();
    let numbers = soon(|| async { kind.connect(&host).await?.numbers().await }).await;
    assert_eq!(numbers, [7].into());
    server.stop(Stop::AtOnce).await.unwrap();
}

/// MongoDB elects itself a moment after it leads.
async fn soon<T, F: Future<Output = Option<T>> + Send>(attempt: impl Fn() -> F + Send) -> T {
    let repeated = async move {
        loop {
            if let Some(done) = attempt().await {
                return done;
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(DEADLINE, repeated).await.expect("an answer")
}

/// The directory with the file `image` and its mount point `disk`.
struct Disk(PathBuf);

impl Disk {
    fn run(&self, script: &str) {
        let mut shell = Command::new("sh");
        shell.args(["-ec", script]).current_dir(&self.0);
        assert!(shell.status().unwrap().success(), "{script}");
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let disk = self.0.join("disk");
        let _ = Command::new("umount").arg("--lazy").arg(disk).status();
    }
}
