//! Restores on paused time, with a server that has no data.

use std::{
    collections::BTreeSet,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use flynn_discovery::{InstanceId, ServiceName, http::Secret};
use flynn_host::blob::FsBlobStore;
use tempfile::TempDir;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::{Mutex, MutexGuard},
    time::{advance, sleep},
};

use super::{SILENCE, finish, name_of};
use crate::{
    Archive, Backups as _, Datastore, Error, Link, Result, Stop,
    archive::{Good, Trial, now_ms},
    cluster::{Peer, Writes},
    dumps::{Dump, Spare, begin_from_backup, prune},
};

#[derive(Debug, Clone)]
struct Fake {
    dir: PathBuf,
    archive: Archive,
    bytes: u64,
    load_hours: u64,
    send_hours: u64,
    /// A directory that is away for a minute after a database is sent, or when the load for a restore fails.
    lost_dir: Option<PathBuf>,
    /// The step at which a tool fails, and names the database `blog`.
    fails_to: &'static str,
    /// How often a database was sent.
    sends: Arc<AtomicUsize>,
}

impl Fake {
    fn lose_dir(&self) {
        if let Some(dir) = self.lost_dir.clone() {
            let away = dir.with_extension("away");
            fs::rename(&dir, &away).unwrap();
            tokio::spawn(async move {
                sleep(Duration::from_secs(60)).await;
                fs::rename(away, dir).unwrap();
            });
        }
    }

    fn run_tool(&self, step: &str) -> Result<()> {
        match self.fails_to == step {
            true => Err(Error::Program {
                program: "tool".to_owned(),
                output: "done with blog.secrets".to_owned(),
            }),
            false => Ok(()),
        }
    }
}

#[async_trait]
impl Datastore for Fake {
    fn protocol(&self) -> &'static str {
        "fake"
    }

    fn id(&self) -> &InstanceId {
        unreachable!()
    }

    fn addr(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], 0))
    }

    fn has_data(&self) -> bool {
        false
    }

    async fn create(&self) -> Result<()> {
        Ok(())
    }

    async fn lead(&self, _: &Writes) -> Result<()> {
        Ok(())
    }

    async fn follow(&self, _: &Peer, _: bool) -> Result<()> {
        Ok(())
    }

    async fn stand_by(&self) -> Result<()> {
        Ok(())
    }

    async fn copy(&self, _: &Peer, _: bool) -> Result<()> {
        Ok(())
    }

    async fn link(&self) -> Result<Link> {
        Ok(Link::Copying)
    }

    async fn ended(&self) {}

    async fn stop(&self, _: Stop) -> Result<()> {
        Ok(())
    }
}

#[async_trait]
impl Dump for Fake {
    fn archive(&self) -> Option<&Archive> {
        Some(&self.archive)
    }

    fn dir(&self) -> &Path {
        &self.dir
    }

    fn spare(&self, dir: PathBuf, _: SocketAddr) -> Result<Self> {
        Ok(Self {
            dir,
            ..self.clone()
        })
    }

    async fn mark(&self, _: &str) -> Result<()> {
        Ok(())
    }

    async fn marks(&self, addr: &str) -> Result<u64> {
        match addr {
            "cut off" => Err(Error::backup("no answer")),
            "slow" => {
                sleep(Duration::from_secs(10)).await;
                Ok(1)
            }
            _ => Ok(1),
        }
    }

    async fn databases(&self, _: &str) -> Result<BTreeSet<String>> {
        Ok(BTreeSet::new())
    }

    async fn bytes(&self, _: &str) -> Result<u64> {
        Ok(self.bytes)
    }

    async fn dump(
        &self,
        _: &str,
        _to: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<BTreeSet<String>> {
        self.run_tool("dump")?;
        // A member may do this at any moment.
        prune(&self.archive, now_ms()).await?;
        Ok(BTreeSet::new())
    }

    async fn load(&self, _from: &mut (dyn AsyncRead + Send + Unpin)) -> Result<()> {
        pass(self.load_hours).await;
        fs::create_dir_all(self.data()).unwrap();
        let is_restore = async || self.archive.has(&name_of("shop")).await.unwrap();
        if self.fails_to == "load" && is_restore().await {
            self.lose_dir();
        }
        self.run_tool("load")
    }

    async fn leads(&self, addr: &str) -> Result<bool> {
        match addr {
            "stopped" => Err(Error::server(addr, "be reached", "connection refused")),
            _ => Ok(true),
        }
    }

    async fn send(&self, _: &str, _: &str) -> Result<()> {
        self.sends.fetch_add(1, Ordering::Relaxed);
        pass(self.send_hours).await;
        self.lose_dir();
        Ok(())
    }
}

/// Jumps over the heartbeats of so many hours, and then lets deadlines fire.
async fn pass(hours: u64) {
    advance(Duration::from_secs(hours * 3600)).await;
    sleep(Duration::from_secs(1)).await;
}

/// A server with a backup of each of the first four seconds of 1970. All but the last have expired.
async fn fake() -> (Fake, TempDir, MutexGuard<'static, ()>) {
    // Paused time would run out while a test waits for the spare server of another.
    static ALONE: Mutex<()> = Mutex::const_new(());
    let alone = ALONE.lock().await;
    let dir = tempfile::tempdir().unwrap();
    let blobs = Arc::new(FsBlobStore::open(dir.path().join("blobs")).await.unwrap());
    let service = ServiceName::parse("db").unwrap();
    let archive = Archive::new(blobs, &service, Secret::new("secret"));
    for at_ms in [1000, 2000, 3000, 4000] {
        let good = Good::parse(&format!("good/{at_ms}/dump/{at_ms}")).unwrap();
        archive.add_good(&good, Trial::default()).await.unwrap();
    }
    let server = Fake {
        dir: dir.path().to_owned(),
        archive,
        bytes: 0,
        load_hours: 0,
        send_hours: 0,
        lost_dir: None,
        fails_to: "",
        sends: Arc::default(),
    };
    (server, dir, alone)
}

async fn times(archive: &Archive) -> Vec<u64> {
    let all = archive.good().await.unwrap();
    all.iter().map(|good| good.at_ms).collect()
}

const FIRST: &str = "1970-01-01T00:00:01Z";

#[tokio::test(start_paused = true)]
async fn the_source_of_a_restore_is_kept_during_the_dump_for_its_undo() {
    let (server, _dir, _alone) = fake().await;
    server.restore_at("primary", "shop", FIRST).await.unwrap();
    assert_eq!(times(&server.archive).await[..2], [1000, 4000]);

    let tomorrow_ms = now_ms() + 24 * 3600 * 1000;
    prune(&server.archive, tomorrow_ms).await.unwrap();
    assert_eq!(times(&server.archive).await[0], 4000);
}

#[tokio::test(start_paused = true)]
async fn the_source_and_the_undo_are_kept_between_attempts_and_after_the_last() {
    let (server, _dir, _alone) = fake().await;
    let archive = &server.archive;
    let record = br#"{"database": "shop", "from": "good/00000000001000/dump/1000", "attempts": 1,
        "undo": {"time": "1970-01-01T00:00:03Z", "why_earlier": null}}"#;
    let name = name_of("shop");
    archive.put(&name, record.to_vec()).await.unwrap();
    prune(archive, now_ms()).await.unwrap();
    assert_eq!(times(archive).await, [1000, 3000, 4000]);

    finish(&server, archive, "primary").await.unwrap();
    assert!(!archive.has(&name).await.unwrap());
    assert_eq!(times(archive).await[..3], [1000, 3000, 4000]);
}

#[tokio::test(start_paused = true)]
async fn a_backup_that_is_broken_off_leaves_no_parts() {
    let (server, _dir, _alone) = fake().await;
    let parts = async || server.archive.list("bases/").await.unwrap().len();
    let mut backup = server.back_up_now("primary");
    // Its trial takes a second.
    let half = Duration::from_millis(500);
    tokio::time::timeout(half, &mut backup).await.unwrap_err();
    assert_eq!(parts().await, 1);
    drop(backup);
    sleep(half).await;
    assert_eq!(parts().await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_new_cluster_does_not_begin_without_a_database_of_its_backup() {
    let (server, _dir, _alone) = fake().await;
    let good = Good::parse("good/5000/dump/5000").unwrap();
    let trial = Trial {
        databases: ["shop".to_owned()].into(),
        ..Trial::default()
    };
    server.archive.add_good(&good, trial).await.unwrap();
    let error = begin_from_backup(&server).await.unwrap_err().to_string();
    assert!(error.contains("shop could not be loaded"), "{error}");
    assert!(!server.data().exists());
}

const INTERRUPTED: &[u8] =
    br#"{"id": "1", "database": "shop", "from": "good/00000000001000/dump/1000",
    "attempts": 1, "undo": {"time": "1970-01-01T00:00:03Z", "why_earlier": null}}"#;

#[tokio::test(start_paused = true)]
async fn a_record_that_comes_back_after_the_end_of_its_restore_restores_nothing() {
    let (server, _dir, _alone) = fake().await;
    let (archive, name) = (&server.archive, name_of("shop"));
    archive.put(&name, INTERRUPTED.to_vec()).await.unwrap();
    server.restore_at("primary", "shop", FIRST).await.unwrap();

    archive.put(&name, INTERRUPTED.to_vec()).await.unwrap();
    finish(&server, archive, "primary").await.unwrap();
    assert_eq!(server.sends.load(Ordering::Relaxed), 1);
    assert!(!archive.has(&name).await.unwrap());

    // A new restore is not stopped by such a record, and has an undo of its own.
    archive.put(&name, INTERRUPTED.to_vec()).await.unwrap();
    let second = "1970-01-01T00:00:04Z";
    let restored = server.restore_at("primary", "shop", second).await.unwrap();
    assert!(!restored.undo.starts_with("1970"), "{restored:?}");
}

#[tokio::test(start_paused = true)]
async fn a_restore_that_was_given_up_does_not_bring_its_database_back() {
    let (server, _dir, _alone) = fake().await;
    let (archive, name) = (&server.archive, name_of("shop"));
    archive.give_up_restore("shop").await.unwrap();
    archive.put(&name, INTERRUPTED.to_vec()).await.unwrap();
    archive.give_up_restore("shop").await.unwrap();
    finish(&server, archive, "primary").await.unwrap();
    assert_eq!(server.sends.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn a_restore_that_is_given_up_while_it_loads_its_dump_sends_nothing() {
    let (server, _dir, _alone) = fake().await;
    let give_up = async {
        while !server.archive.has(&name_of("shop")).await.unwrap() {
            sleep(Duration::from_millis(100)).await;
        }
        server.archive.give_up_restore("shop").await.unwrap();
    };
    let (restored, ()) = tokio::join!(server.restore_at("primary", "shop", FIRST), give_up);
    restored.unwrap_err();
    assert_eq!(server.sends.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn a_restore_whose_primary_has_stopped_changes_nothing_and_says_to_try_again() {
    let (server, _dir, _alone) = fake().await;
    let refused = server.restore_at("stopped", "shop", FIRST).await;
    let why = refused.unwrap_err().to_string();
    assert!(why.ends_with("connection refused): try again"), "{why}");
    assert_eq!(server.sends.load(Ordering::Relaxed), 0);
    assert!(!server.archive.has(&name_of("shop")).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_member_that_is_cut_off_from_the_primary_leaves_a_record_alone() {
    let (server, _dir, _alone) = fake().await;
    let (archive, name) = (&server.archive, name_of("shop"));
    archive.put(&name, INTERRUPTED.to_vec()).await.unwrap();
    finish(&server, archive, "cut off").await.unwrap_err();
    assert_eq!(archive.get(&name).await.unwrap(), INTERRUPTED);
}

#[tokio::test(start_paused = true)]
async fn a_restore_that_is_taken_over_while_the_primary_is_asked_is_left_alone() {
    let (server, _dir, _alone) = fake().await;
    let (archive, name) = (&server.archive, name_of("shop"));
    archive.put(&name, INTERRUPTED.to_vec()).await.unwrap();
    let taken_over = async {
        sleep(SILENCE + Duration::from_secs(5)).await;
        archive.put(&name, INTERRUPTED.to_vec()).await.unwrap();
    };
    let (finished, restored, ()) = tokio::join!(
        Box::pin(finish(&server, archive, "slow")),
        server.restore_at("slow", "shop", FIRST),
        taken_over
    );
    finished.unwrap();
    let error = restored.unwrap_err().to_string();
    assert!(error.contains("another restore"), "{error}");
    assert_eq!(server.sends.load(Ordering::Relaxed), 0);
    assert_eq!(archive.get(&name).await.unwrap(), INTERRUPTED);
}

#[tokio::test(start_paused = true)]
async fn a_restore_that_ends_while_a_member_loads_its_dump_is_not_repeated() {
    let (server, _dir, _alone) = fake().await;
    let (archive, name) = (&server.archive, name_of("shop"));
    archive.put(&name, INTERRUPTED.to_vec()).await.unwrap();
    // The load takes a second.
    let ended = async {
        sleep(SILENCE + Duration::from_millis(500)).await;
        archive.put("ended/1", Vec::new()).await.unwrap();
    };
    let (finished, ()) = tokio::join!(Box::pin(finish(&server, archive, "primary")), ended);
    finished.unwrap();
    assert_eq!(server.sends.load(Ordering::Relaxed), 0);
    assert!(!archive.has(&name).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_restore_tells_its_caller_nothing_of_other_databases() {
    let (mut server, _dir, _alone) = fake().await;
    server.fails_to = "dump";
    let restored = server.restore_at("primary", "shop", FIRST).await.unwrap();
    server.fails_to = "load";
    let failed = server.restore_at("primary", "shop", FIRST).await;
    for why in [restored.no_undo.unwrap(), failed.unwrap_err().to_string()] {
        assert!(
            why.contains("tool failed") && !why.contains("blog"),
            "{why}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_backup_that_loads_for_hours_is_restored() {
    let (mut server, _dir, _alone) = fake().await;
    (server.load_hours, server.send_hours) = (3, 12);
    let restored = server.restore_at("primary", "shop", FIRST).await.unwrap();
    assert_eq!(restored.no_undo, None);
}

#[tokio::test(start_paused = true)]
async fn a_restore_that_ends_while_the_blob_store_is_down_leaves_no_record_to_repeat() {
    let (mut server, dir, _alone) = fake().await;
    let blobs = dir.path().join("blobs");
    server.lost_dir = Some(blobs.clone());
    server.restore_at("primary", "shop", FIRST).await.unwrap();
    assert!(blobs.exists());
    assert!(!server.archive.has(&name_of("shop")).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_small_restore_that_hangs_is_ended() {
    let (mut server, _dir, _alone) = fake().await;
    server.send_hours = 12;
    let restored = server.restore_at("primary", "shop", FIRST).await;
    let error = restored.unwrap_err().to_string();
    assert!(error.contains("in part (it took longer"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn the_files_of_an_interrupted_trial_are_removed_before_room_is_checked() {
    let (mut server, _dir, _alone) = fake().await;
    server.bytes = u64::MAX;
    let good = server.archive.newest().await.unwrap().unwrap();
    let spare = Spare::load(&server, &server.archive, &good.base)
        .await
        .unwrap();
    let data = spare.server.data();
    fs::create_dir_all(&data).unwrap();
    server.back_up_now("primary").await.unwrap_err();
    assert!(data.exists(), "the spare server is in use");
    drop(spare);

    // A child that another test forks can keep a lock for a moment, so each case has a new directory.
    for case in ["backup", "restore"] {
        server.dir.push(case);
        let left = server.dir.join("spare");
        fs::create_dir_all(&left).unwrap();
        let error = match case {
            "backup" => server.back_up_now("primary").await.unwrap_err(),
            _ => server
                .restore_at("primary", "shop", FIRST)
                .await
                .unwrap_err(),
        };
        assert!(error.to_string().contains("needs free disk"), "{error}");
        assert!(!left.exists(), "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_restore_that_failed_while_the_blob_store_was_away_is_not_carried_out_later() {
    let (mut server, dir, _alone) = fake().await;
    (server.fails_to, server.lost_dir) = ("load", Some(dir.path().join("blobs")));
    server
        .restore_at("primary", "shop", FIRST)
        .await
        .unwrap_err();
    (server.fails_to, server.lost_dir) = ("", None);
    sleep(Duration::from_secs(120)).await;
    finish(&server, &server.archive, "primary").await.unwrap();
    assert!(!server.archive.has(&name_of("shop")).await.unwrap());
    assert_eq!(server.sends.load(Ordering::Relaxed), 0);
}
