//! Logs and attached jobs: what reaches hosts, and what comes back.

mod shares;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use flynn_controller::{
    Error, Platform, Result,
    http::LogQuery,
    model::{App, LogLine, NewExec, NewJob, Time},
    streams::{AttachOptions, ByteStream, JobStreams, LogOptions, OutputLine},
};
use flynn_sched::{
    Cluster, ClusterState, DiscoveryCluster, Host, HostId, JobId, JobUsage, Transaction,
    spec::Volume,
    transaction::{Change, Committed},
};
use futures::{StreamExt as _, stream, stream::BoxStream};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    sync::broadcast,
    time::Instant,
};

use crate::world::{DEADLINE, World, a_host, obey, release_of, scale_to};

/// Hosts' logs in memory; an attached job says back what it is told.
#[derive(Debug)]
pub(crate) struct FakeStreams {
    lines: Mutex<BTreeMap<JobId, Vec<OutputLine>>>,
    /// `None` breaks the connections that follow the job.
    live: broadcast::Sender<(JobId, Option<OutputLine>)>,
    attached: Mutex<Vec<(JobId, AttachOptions)>>,
    executed: Mutex<Vec<(JobId, NewExec)>>,
    /// How many logs were opened.
    opened: AtomicUsize,
    refuses: bool,
    /// The host accepts who wants to attach or to read a log, and says nothing more.
    is_silent: bool,
    /// The hosts repeat logs without end, and tell the usage of each other's jobs.
    lies: bool,
    /// Since this time the jobs work in bursts: as much as before, but never while their hosts measure.
    pub(crate) bursts_since: Option<Instant>,
    /// How long the hosts take to tell the usage.
    pub(crate) usage_delay: Option<Duration>,
    /// The volumes that were made, as `host/name`.
    pub(crate) made: Mutex<Vec<String>>,
    /// The volumes that were deleted, as `host/name`.
    pub(crate) removed: Mutex<Vec<String>>,
    /// How full the disks are, and the addresses of the voters.
    pub(crate) machines: Mutex<(u64, Vec<String>)>,
}

impl FakeStreams {
    pub(crate) fn new() -> Self {
        Self {
            lines: Mutex::default(),
            live: broadcast::Sender::new(100),
            attached: Mutex::default(),
            executed: Mutex::default(),
            opened: AtomicUsize::new(0),
            refuses: false,
            is_silent: false,
            lies: false,
            bursts_since: None,
            usage_delay: None,
            made: Mutex::default(),
            removed: Mutex::default(),
            machines: Mutex::default(),
        }
    }

    pub(crate) fn write(&self, job: &str, at_ms: u64, stream: &str, msg: &str) {
        let line = OutputLine {
            time: Time::from_millis(at_ms),
            stream: stream.to_owned(),
            msg: msg.to_owned(),
        };
        let job = JobId::parse(job).unwrap();
        self.lines
            .lock()
            .entry(job.clone())
            .or_default()
            .push(line.clone());
        let _ = self.live.send((job, Some(line)));
    }
}

/// What every job uses that has written something.
const USAGE: JobUsage = JobUsage {
    cpu_millis: 250,
    cpu_total_ms: None,
    measured_at_ms: 0,
    memory_bytes: 64 << 20,
    processes: 3,
};

#[async_trait]
impl JobStreams for FakeStreams {
    async fn disk_used_percent(&self, _: &Host) -> Result<Option<u64>> {
        Ok(Some(self.machines.lock().0))
    }

    async fn voters(&self) -> Result<Vec<String>> {
        Ok(self.machines.lock().1.clone())
    }

    async fn log(
        &self,
        host: &Host,
        job: &JobId,
        options: &LogOptions,
    ) -> Result<BoxStream<'static, Result<OutputLine>>> {
        assert!(host.api_url.starts_with("http://"));
        self.opened.fetch_add(1, Ordering::SeqCst);
        if self.is_silent {
            return Ok(stream::pending().boxed());
        }
        let live = self.live.subscribe();
        let mut past = self.lines.lock().get(job).cloned().unwrap_or_default();
        past.retain(|line| options.streams.is_empty() || options.streams.contains(&line.stream));
        if self.lies {
            return Ok(stream::iter(past.into_iter().cycle().map(Ok)).boxed());
        }
        let skip = past
            .len()
            .saturating_sub(options.lines.unwrap_or(usize::MAX));
        let past = stream::iter(past.into_iter().skip(skip).map(Ok));
        if !options.follow {
            return Ok(past.boxed());
        }
        let job = job.clone();
        let live = stream::unfold((live, job), |(mut live, job)| async move {
            loop {
                let (of, line) = live.recv().await.ok()?;
                if of == job {
                    let why = "the connection was reset".to_owned();
                    return Some((line.ok_or(Error::Unavailable { why }), (live, job)));
                }
            }
        });
        Ok(past.chain(live).boxed())
    }

    async fn attach(
        &self,
        _: &Host,
        job: &JobId,
        options: &AttachOptions,
    ) -> Result<Box<dyn ByteStream>> {
        if self.refuses {
            return Err(Error::Unavailable {
                why: "host host0 does not answer".to_owned(),
            });
        }
        self.attached.lock().push((job.clone(), *options));
        if self.is_silent {
            std::future::pending::<()>().await;
        }
        Ok(echo())
    }

    async fn usage(&self, host: &Host) -> Result<BTreeMap<String, JobUsage>> {
        if self.refuses {
            return std::future::pending().await;
        }
        if let Some(delay) = self.usage_delay {
            tokio::time::sleep(delay).await;
        }
        let usage = self.bursts_since.map_or(USAGE, |since| JobUsage {
            cpu_millis: 0,
            cpu_total_ms: (since.elapsed() / 4).as_millis().try_into().ok(),
            measured_at_ms: since.elapsed().as_millis().try_into().unwrap(),
            ..USAGE
        });
        let jobs = self.lines.lock();
        let id = match host.id.as_str() {
            "host0" if self.lies => "host1",
            "host1" if self.lies => "host0",
            own => own,
        };
        let jobs = jobs.keys().map(|job| (format!("{id}-{job}"), usage));
        Ok(jobs.collect())
    }

    async fn make_volume(&self, host: &Host, volume: &Volume) -> Result<()> {
        let made = format!("{}/{}", host.id, volume.name);
        self.made.lock().push(made);
        Ok(())
    }

    async fn remove_volume(&self, host: &Host, volume: &Volume) -> Result<()> {
        self.removed
            .lock()
            .push(format!("{}/{}", host.id, volume.name));
        Ok(())
    }

    async fn exec(&self, _: &Host, job: &JobId, command: &NewExec) -> Result<Box<dyn ByteStream>> {
        self.executed.lock().push((job.clone(), command.clone()));
        if command.args == [KILLED] {
            let exit = [&[5][..], &137_u32.to_be_bytes()].concat();
            return Ok(Box::new(tokio::io::join(
                std::io::Cursor::new(exit),
                tokio::io::sink(),
            )));
        }
        Ok(echo())
    }
}

/// A command that is killed as soon as it runs.
pub(crate) const KILLED: &str = "killed";

fn echo() -> Box<dyn ByteStream> {
    let (ours, mut theirs) = tokio::io::duplex(1024);
    tokio::spawn(async move {
        let mut buffer = [0; 64];
        while let Ok(n @ 1..) = theirs.read(&mut buffer).await {
            theirs.write_all(&buffer[..n]).await.unwrap();
        }
    });
    Box::new(ours)
}

async fn next(
    lines: &mut BoxStream<
        'static,
        std::result::Result<LogLine, flynn_controller::http::ClientError>,
    >,
) -> LogLine {
    let line = tokio::time::timeout(DEADLINE, lines.next()).await;
    line.expect("a line comes")
        .expect("the stream goes on")
        .unwrap()
}

#[tokio::test]
async fn lines_of_all_jobs_are_merged_by_time_filtered_and_counted() {
    let mut world = World::with_hosts(2).await;
    let _controller = world.controller();
    let streams = Arc::new(FakeStreams::new());
    let client = world
        .client_of(world.platform_with(Arc::<FakeStreams>::clone(&streams)))
        .await;
    let app = client.create_app(&App::named("blog")).await.unwrap();
    let release = client
        .create_release(&release_of(&app, "ok"))
        .await
        .unwrap();
    client.scale(&scale_to(&release, 2)).await.unwrap();
    world.until_up(&release, "web", 2).await;
    let jobs = client.jobs("blog").await.unwrap();
    streams.write(&jobs[0].uuid, 1_000, "stdout", "first");
    streams.write(&jobs[1].uuid, 2_000, "stderr", "second");
    streams.write(&jobs[0].uuid, 3_000, "stdout", "third");

    let read = async |query: LogQuery| -> Vec<String> {
        let lines = client.log("blog", &query).await.unwrap();
        lines.map(|line| line.unwrap().msg).collect().await
    };
    assert_eq!(
        read(LogQuery::default()).await,
        ["first", "second", "third"]
    );
    assert_eq!(
        read(LogQuery {
            lines: Some(2),
            ..LogQuery::default()
        })
        .await,
        ["second", "third"]
    );
    let stderr = LogQuery {
        streams: vec!["stderr".to_owned()],
        ..LogQuery::default()
    };
    assert_eq!(read(stderr).await, ["second"]);
    let one = LogQuery {
        job: Some(jobs[0].id.clone()),
        ..LogQuery::default()
    };
    assert_eq!(read(one).await, ["first", "third"]);
    let one_off = LogQuery {
        process_type: Some(String::new()),
        ..LogQuery::default()
    };
    assert_eq!(read(one_off).await, Vec::<String>::new());
    let Err(unknown) = client
        .log(
            "blog",
            &LogQuery {
                job: Some("x".to_owned()),
                ..LogQuery::default()
            },
        )
        .await
    else {
        panic!("an unknown job has no log");
    };
    assert!(unknown.is_not_found());

    let mut lines = client.log("blog", &LogQuery::default()).await.unwrap();
    let first = next(&mut lines).await;
    assert_eq!(
        (
            &*first.job_id,
            &*first.host_id,
            &*first.process_type,
            &*first.source,
            &*first.stream
        ),
        (&*jobs[0].uuid, &*jobs[0].host_id, "web", "app", "stdout")
    );
}

#[tokio::test]
async fn a_followed_log_goes_on_with_new_lines_and_new_jobs_and_repeats_none() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let streams = Arc::new(FakeStreams::new());
    let client = world
        .client_of(world.platform_with(Arc::<FakeStreams>::clone(&streams)))
        .await;
    let app = client.create_app(&App::named("blog")).await.unwrap();
    let release = client
        .create_release(&release_of(&app, "ok"))
        .await
        .unwrap();
    client.scale(&scale_to(&release, 1)).await.unwrap();
    world.until_up(&release, "web", 1).await;
    let job = client.jobs("blog").await.unwrap().remove(0);
    streams.write(&job.uuid, 1_000, "stdout", "one");
    streams.write(&job.uuid, 1_000, "stdout", "two");
    let query = LogQuery {
        follow: true,
        ..LogQuery::default()
    };
    let mut lines = client.log("blog", &query).await.unwrap();
    assert_eq!(next(&mut lines).await.msg, "one");
    assert_eq!(next(&mut lines).await.msg, "two");
    streams.write(&job.uuid, 1_000, "stdout", "three");
    assert_eq!(next(&mut lines).await.msg, "three");

    client.scale(&scale_to(&release, 2)).await.unwrap();
    world.until_up(&release, "web", 2).await;
    let jobs = client.jobs("blog").await.unwrap();
    let other = jobs
        .into_iter()
        .find(|other| other.uuid != job.uuid)
        .unwrap();
    streams.write(&other.uuid, 2_000, "stdout", "four");
    let four = next(&mut lines).await;
    assert_eq!((four.msg.as_str(), four.job_id), ("four", other.uuid));
}

#[tokio::test]
async fn a_followed_log_that_begins_among_lines_of_one_time_repeats_none() {
    let world = World::with_hosts(1).await;
    let _controller = world.controller();
    let streams = Arc::new(FakeStreams::new());
    let platform = world.platform_with(Arc::<FakeStreams>::clone(&streams));
    world.blog(1).await;
    let job = platform.jobs("blog").await.unwrap().remove(0).uuid;
    for msg in ["one", "two", "three"] {
        streams.write(&job, 1_000, "stdout", msg);
    }
    let query = LogQuery {
        follow: true,
        lines: Some(1),
        ..LogQuery::default()
    };
    let lines = platform.log("blog", query).await.unwrap();
    streams.write(&job, 2_000, "stdout", "four");
    let lines = lines.take(2).map(|line| line.unwrap().msg);
    assert_eq!(lines.collect::<Vec<_>>().await, ["three", "four"]);
}

#[tokio::test]
async fn a_followed_log_outlasts_a_broken_connection_to_a_host_and_misses_no_line() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let streams = Arc::new(FakeStreams::new());
    let client = world
        .client_of(world.platform_with(Arc::<FakeStreams>::clone(&streams)))
        .await;
    world.blog(1).await;
    let job = client.jobs("blog").await.unwrap().remove(0).uuid;
    streams.write(&job, 1_000, "stdout", "one");
    let query = LogQuery {
        follow: true,
        ..LogQuery::default()
    };
    let mut lines = client.log("blog", &query).await.unwrap();
    assert_eq!(next(&mut lines).await.msg, "one");
    streams.write(&job, 1_000, "stdout", "two");
    assert_eq!(next(&mut lines).await.msg, "two");

    let id = JobId::parse(&*job).unwrap();
    streams.live.send((id, None)).unwrap();
    streams.write(&job, 1_000, "stdout", "three");
    assert!(next(&mut lines).await.msg.contains("is interrupted"));
    assert_eq!(next(&mut lines).await.msg, "three");
    streams.write(&job, 2_000, "stdout", "four");
    assert_eq!(next(&mut lines).await.msg, "four");
}

#[tokio::test(start_paused = true)]
async fn the_connection_to_a_job_ends_when_its_host_is_lost() {
    let world = World::with_hosts(0).await;
    let link = DiscoveryCluster::new(Arc::clone(&world.backend));
    let host = a_host(&HostId::parse("frozen").unwrap());
    let host = tokio::spawn(obey(host, Arc::new(link)));
    let platform = world.platform_with(Arc::new(FakeStreams::new()));
    platform.create_app(App::named("blog")).await.unwrap();
    let job = NewJob {
        args: vec!["ok".to_owned()],
        ..NewJob::default()
    };
    let mut attached = platform.run_attached("blog", &job).await.unwrap();
    let minute = Duration::from_secs(60);
    let read = tokio::time::timeout(minute, attached.read(&mut [0])).await;
    assert!(read.is_err(), "a silent job stays attached: {read:?}");

    host.abort();
    let read = tokio::time::timeout(minute / 6, attached.read(&mut [0])).await;
    assert!(read.is_err(), "the host has time to return: {read:?}");
    let read = tokio::time::timeout(minute / 3, attached.read(&mut [0])).await;
    assert_eq!(read.expect("the connection ends").unwrap(), 0);
}

#[tokio::test]
async fn a_host_that_lies_is_not_believed() {
    let mut world = World::with_hosts(2).await;
    let _controller = world.controller();
    let streams = Arc::new(FakeStreams {
        lies: true,
        ..FakeStreams::new()
    });
    let platform = world.platform_with(Arc::<FakeStreams>::clone(&streams));
    let client = world.client_of(platform).await;
    let app = client.create_app(&App::named("blog")).await.unwrap();
    let release = release_of(&app, "ok");
    let release = client.create_release(&release).await.unwrap();
    client.scale(&scale_to(&release, 2)).await.unwrap();
    world.until_up(&release, "web", 2).await;
    let jobs = client.jobs("blog").await.unwrap();
    streams.write(&jobs[0].uuid, 1_000, "stdout", "again");
    let query = LogQuery {
        lines: Some(2),
        ..LogQuery::default()
    };
    let lines = client.log("blog", &query).await.unwrap();
    let lines: Vec<_> = lines.map(|line| line.unwrap().msg).collect().await;
    assert_eq!(lines[..2], ["again", "again"]);
    assert!(lines[2].starts_with("the log is incomplete"), "{lines:?}");
    streams.write(&jobs[1].uuid, 2_000, "stdout", &"x".repeat(10_000));
    let lines = client.log("blog", &LogQuery::default()).await.unwrap();
    let lines: Vec<_> = lines.map(|line| line.unwrap().msg).collect().await;
    assert!(lines.concat().len() < 9 << 20);
    assert!(lines.iter().any(|it| it.starts_with("only the last 8 MiB")));
    let jobs = client.jobs_with_usage("blog").await.unwrap();
    assert!(jobs.iter().all(|job| job.usage.is_none()), "{jobs:?}");
}

#[tokio::test(start_paused = true)]
async fn a_log_names_a_host_that_is_lost_and_does_not_wait_for_it() {
    let world = World::with_hosts(0).await;
    let link = DiscoveryCluster::new(Arc::clone(&world.backend));
    let host = a_host(&HostId::parse("frozen").unwrap());
    let host = tokio::spawn(obey(host, Arc::new(link)));
    let platform = world.platform_with(Arc::new(FakeStreams {
        is_silent: true,
        ..FakeStreams::new()
    }));
    platform.create_app(App::named("blog")).await.unwrap();
    let job = NewJob {
        args: vec!["ok".to_owned()],
        ..NewJob::default()
    };
    platform.run("blog", &job).await.unwrap();

    host.abort();
    for when in ["while the log is read", "before"] {
        let log = platform.log("blog", LogQuery::default());
        let log = tokio::time::timeout(Duration::from_secs(15), log).await;
        let lines = log
            .expect("the log ends")
            .unwrap()
            .map(|it| it.unwrap().msg);
        assert_eq!(
            lines.collect::<Vec<_>>().await,
            ["the log is incomplete: host frozen did not send its lines"],
            "the host was lost {when}"
        );
    }
}

#[tokio::test]
async fn an_attached_job_talks_to_the_client_through_the_controller() {
    let mut world = World::with_hosts(1).await;
    let streams = Arc::new(FakeStreams::new());
    let client = world
        .client_of(world.platform_with(Arc::<FakeStreams>::clone(&streams)))
        .await;
    client.create_app(&App::named("blog")).await.unwrap();
    let job = NewJob {
        args: vec!["ok".to_owned()],
        tty: true,
        columns: 80,
        lines: 24,
        ..NewJob::default()
    };
    let mut attached = client.run_attached("blog", &job).await.unwrap();
    // A frame: data, standard input, five bytes.
    let frame = b"\x03\x00\x00\x00\x00\x05hello";
    attached.write_all(frame).await.unwrap();
    let mut back = [0; 11];
    tokio::time::timeout(DEADLINE, attached.read_exact(&mut back))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(&back, frame);
    let (id, options) = streams.attached.lock()[0].clone();
    assert_eq!(options.tty, Some((80, 24)));
    let state = world.cluster.snapshot().await.unwrap();
    let spec = &state.job(&id).unwrap().spec;
    assert!(spec.waits_for_attach && spec.has_tty && spec.has_stdin);
    drop(attached);
}

#[tokio::test]
async fn a_command_runs_in_a_job_of_the_app_that_is_named() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let streams = Arc::new(FakeStreams::new());
    let client = world
        .client_of(world.platform_with(Arc::<FakeStreams>::clone(&streams)))
        .await;
    let app = client.create_app(&App::named("blog")).await.unwrap();
    client.create_app(&App::named("shop")).await.unwrap();
    let release = client
        .create_release(&release_of(&app, "ok"))
        .await
        .unwrap();
    client.scale(&scale_to(&release, 1)).await.unwrap();
    world.until_up(&release, "web", 1).await;
    let job = client.jobs("blog").await.unwrap().remove(0);
    let command = NewExec {
        args: vec!["ps".to_owned()],
        tty: true,
        ..NewExec::default()
    };
    let mut attached = client.exec("blog", &job.id, &command).await.unwrap();
    attached.write_all(b"hello").await.unwrap();
    let mut back = [0; 5];
    tokio::time::timeout(DEADLINE, attached.read_exact(&mut back))
        .await
        .unwrap()
        .unwrap();
    let id = JobId::parse(&*job.uuid).unwrap();
    assert_eq!(*streams.executed.lock(), [(id, command.clone())]);

    let error = client.exec("shop", &job.id, &command).await.unwrap_err();
    assert!(error.is_not_found(), "{error}");
    let nothing = NewExec::default();
    let error = client.exec("blog", &job.id, &nothing).await.unwrap_err();
    assert_eq!(error.to_string(), "args must name a command to run");
}

#[tokio::test]
async fn a_job_that_cannot_be_attached_to_is_stopped_and_the_client_is_told_why() {
    let mut world = World::with_hosts(1).await;
    let streams = Arc::new(FakeStreams {
        refuses: true,
        ..FakeStreams::new()
    });
    let client = world.client_of(world.platform_with(streams)).await;
    client.create_app(&App::named("blog")).await.unwrap();
    let job = NewJob {
        args: vec!["ok".to_owned()],
        ..NewJob::default()
    };
    let error = client.run_attached("blog", &job).await.unwrap_err();
    assert_eq!(error.to_string(), "host host0 does not answer");
    world
        .until("the job is over", |state| {
            state.jobs().all(|job| job.status.phase.is_final())
        })
        .await;
}

/// A cell whose store fails when a group is first removed.
#[derive(Debug)]
struct Failing {
    cluster: Arc<dyn Cluster>,
    has_failed: AtomicBool,
}

#[async_trait]
impl Cluster for Failing {
    async fn snapshot(&self) -> flynn_sched::Result<Arc<ClusterState>> {
        self.cluster.snapshot().await
    }

    async fn commit(&self, transaction: Transaction) -> flynn_sched::Result<Committed> {
        let mut changes = transaction.changes.iter();
        let removes = changes.any(|change| matches!(change, Change::RemoveGroup(_)));
        if removes && !self.has_failed.swap(true, Ordering::SeqCst) {
            return Err(flynn_sched::Error::Store {
                operation: "writing",
                is_transient: true,
                source: "its leader is being elected".into(),
            });
        }
        self.cluster.commit(transaction).await
    }

    fn watch(&self) -> BoxStream<'static, flynn_sched::Result<Arc<ClusterState>>> {
        self.cluster.watch()
    }
}

#[tokio::test]
async fn a_job_whose_client_has_gone_is_removed_as_soon_as_the_store_allows() {
    let mut world = World::with_hosts(1).await;
    let streams = Arc::new(FakeStreams {
        is_silent: true,
        ..FakeStreams::new()
    });
    let failing = Arc::new(Failing {
        cluster: Arc::<DiscoveryCluster>::clone(&world.cluster),
        has_failed: AtomicBool::new(false),
    });
    let platform = Platform::new(Arc::clone(&world.backend), Arc::<Failing>::clone(&failing));
    let client = world.client_of(platform.with_streams(streams)).await;
    client.create_app(&App::named("blog")).await.unwrap();
    let job = NewJob {
        args: vec!["ok".to_owned()],
        ..NewJob::default()
    };
    tokio::select! {
        _ = client.run_attached("blog", &job) => panic!("the host is silent"),
        () = world.until("the job is placed", |state| state.jobs().count() == 1) => {}
    }
    world
        .until("the job is over", |state| {
            state.groups().count() == 0 && state.jobs().all(|job| job.status.phase.is_final())
        })
        .await;
    assert!(failing.has_failed.load(Ordering::SeqCst));
}

#[tokio::test]
async fn without_a_way_to_hosts_logs_and_attaching_say_so() {
    let mut world = World::with_hosts(1).await;
    let client = world.client().await;
    client.create_app(&App::named("blog")).await.unwrap();
    let Err(error) = client.log("blog", &LogQuery::default()).await else {
        panic!("there is no log");
    };
    assert_eq!(error.status().map(|status| status.as_u16()), Some(503));
    let job = NewJob {
        args: vec!["ok".to_owned()],
        ..NewJob::default()
    };
    let error = tokio::time::timeout(Duration::from_secs(30), client.run_attached("blog", &job))
        .await
        .unwrap()
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        "this controller has no way to the output of jobs: it was started without one"
    );
    assert_eq!(
        world.cluster.snapshot().await.unwrap().groups().count(),
        0,
        "nothing was started"
    );
}
