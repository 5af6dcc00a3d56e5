//! What does not end in time: nobody waits for it who need not, and it is seen to.

use std::{
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use async_trait::async_trait;
use flynn_discovery::http::Secret;
use flynn_host::{
    attach::{Channel, Frame},
    conformance::{self, Skip},
    http::Client,
    image::{ArtifactReader, ArtifactSource, ArtifactStore},
    journal::{Change, Journal, Record},
    runtime::{AttachOptions, ContainerRuntime as _, ContainerSpec, Oci, Process},
};
use flynn_sched::{
    JobId, JobSpec, JobStatus, Phase,
    spec::{Artifact, RestartPolicy},
};
use futures::StreamExt as _;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, duplex},
    net::TcpListener,
    sync::mpsc,
    time::{sleep, timeout},
};

use crate::{
    artifacts::slug,
    fixture::{Cell, eventually, left_in, runtime, sh},
};

/// A container runtime that can be told to hang.
struct Hanging {
    dir: tempfile::TempDir,
    oci: Oci,
}

impl Hanging {
    fn find() -> Result<Self, Skip> {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("runc");
        let script = format!(
            "#!/bin/sh\nfor verb in run exec; do case \" $* \" in *\" $verb \"*)\n\
             date +%s%3N > {0}/$verb.ms\n\
             if [ -e {0}/$verb ]; then echo > {0}/hangs; sleep 1000; fi;; esac; done\nexec runc \"$@\"\n",
            dir.path().display()
        );
        // Not written by this process: a child that another thread forks would keep the file open, and it could not be run.
        let mut write = std::process::Command::new("sh");
        write.args(["-c", r#"printf %s "$1" >"$0" && chmod 755 "$0""#]);
        assert!(write.arg(&program).arg(script).status().unwrap().success());
        let oci = Oci::find(&program.to_string_lossy(), Vec::new());
        let oci = oci.map_err(|e| Skip::new("runc", e.to_string()))?;
        Ok(Self { dir, oci })
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
}

async fn appears(path: &Path) {
    let name = path.display().to_string();
    eventually(&name, async || path.exists().then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stop_does_not_wait_for_another_command_that_is_being_started() {
    conformance::run(async { Hanging::find() }, |runc| async move {
        let cell = Cell::start_in(runc.oci.clone()).await;
        let job = cell.place(sh("exec sleep 1000")).await;
        cell.until_phase(&job, Phase::Up).await;
        fs::write(runc.file("exec"), "").unwrap();
        let handle = cell.host().handle().clone();
        let process = Process {
            args: vec!["true".to_owned()],
            ..Process::default()
        };
        let other = {
            let job = job.clone();
            tokio::spawn(async move { handle.exec(&job, &process, None).await })
        };
        appears(&runc.file("hangs")).await;
        cell.stop(&job).await;
        // Far less than a container runtime may take.
        let stopped = timeout(Duration::from_secs(10), cell.until_phase(&job, Phase::Done));
        stopped.await.expect("the job stops at once");
        let error = other.await.unwrap().unwrap_err();
        assert_eq!(error.to_string(), format!("job {job} is not running"));
        cell.end().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_says_that_its_container_runtime_hangs_or_is_missing_and_runs_once_that_works() {
    conformance::run(async { Hanging::find() }, |runc| async move {
        let cell = Cell::start_in(runc.oci.clone()).await;
        let (program, away) = (runc.file("runc"), runc.file("away"));
        let told = async |how: &str| {
            let job = cell.place(sh("exec sleep 1000")).await;
            let runtime = format!("the container runtime {}", program.display());
            let expected = format!("could not start \"sh\": {runtime} {how}");
            let is_told = |status: &JobStatus| status.error.as_ref() == Some(&expected);
            cell.until(&job, &expected, is_told).await;
            job
        };
        fs::rename(&program, &away).unwrap();
        let first = told("is missing").await;
        fs::rename(&away, &program).unwrap();
        cell.until_phase(&first, Phase::Up).await;
        fs::write(runc.file("run"), "").unwrap();
        let second = told("did not end within 15 s").await;
        fs::remove_file(runc.file("run")).unwrap();
        cell.until_phase(&second, Phase::Up).await;
        cell.end().await;
    })
    .await;
}

/// Begins to send an artifact, and never ends.
#[derive(Debug)]
struct Endless(mpsc::Sender<tokio::io::DuplexStream>);

#[async_trait]
impl ArtifactSource for Endless {
    async fn open(&self, _uri: &str) -> flynn_host::Result<ArtifactReader> {
        let (ours, theirs) = duplex(1);
        self.0.send(ours).await.unwrap();
        Ok(Box::new(theirs))
    }
}

/// Places a job, and returns the connection over which its artifact is fetched.
async fn fetching_job() -> (Cell, JobId, tokio::io::DuplexStream) {
    let (sender, mut opened) = mpsc::channel(1);
    let mut cell = Cell::without_host();
    let images =
        ArtifactStore::new(cell.dir.path().join("images")).with_source("slow", Endless(sender));
    cell.start_host(|builder| builder.with_images(images)).await;
    let artifact = Artifact {
        uri: "slow:artifact".to_owned(),
        sha256: None,
        size: None,
    };
    let job = JobSpec {
        artifacts: vec![artifact],
        restart: RestartPolicy::Never,
        ..sh("true")
    };
    let job = cell.place(job).await;
    (cell, job, opened.recv().await.unwrap())
}

#[tokio::test]
async fn a_job_starts_whose_artifact_arrives_slowly_but_steadily() {
    let (cell, job, mut connection) = fetching_job().await;
    let slug = slug();
    let (first, rest) = slug.split_at(20);
    tokio::time::pause();
    for byte in first {
        sleep(Duration::from_secs(20)).await;
        connection.write_u8(*byte).await.expect("the fetch goes on");
    }
    tokio::time::resume();
    connection.write_all(rest).await.unwrap();
    drop(connection);
    cell.until_phase(&job, Phase::Done).await;
    cell.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stop_does_not_wait_for_an_artifact_that_is_being_fetched() {
    let (cell, job, _connection) = fetching_job().await;
    cell.stop(&job).await;
    // Far less than a fetch may pause.
    let stopped = timeout(Duration::from_secs(10), cell.until_phase(&job, Phase::Done));
    stopped.await.expect("the job stops at once");
    assert_eq!(
        left_in(&cell.dir.path().join("images")),
        Vec::<String>::new()
    );
    cell.end().await;
}

/// The host charges a job only for the files that changed since then.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_counts_from_before_its_container_runtime_is_called() {
    conformance::run(async { Hanging::find() }, |runc| async move {
        let cell = Cell::start_in(runc.oci.clone()).await;
        let job = cell.place(sh("exec sleep 1000")).await;
        let status = cell.until_phase(&job, Phase::Up).await;
        let called = fs::read_to_string(runc.file("run.ms")).unwrap();
        cell.end().await;
        let called_ms: u64 = called.trim().parse().unwrap();
        assert!(status.started_at_ms.unwrap() <= called_ms);
    })
    .await;
}

#[tokio::test]
async fn a_client_gives_up_on_a_host_that_freezes_within_a_volume() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let client = Client::new(url, Secret::new("token")).unwrap();
    let freezes = async {
        let (mut connection, _) = listener.accept().await.unwrap();
        assert!(connection.read(&mut [0; 1024]).await.unwrap() > 0);
        let answer = b"HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\n";
        connection.write_all(answer).await.unwrap();
        connection
    };
    let (archive, _connection) = tokio::join!(client.read_volume("app-1", "data"), freezes);
    let mut archive = archive.unwrap();
    tokio::time::pause();
    let ended = timeout(Duration::from_secs(3600), archive.next()).await;
    let error = ended.expect("the client gives up").unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut, "{error}");
    assert!(archive.next().await.is_none());
}

#[tokio::test]
async fn a_slow_client_gets_all_output_of_a_job_that_was_deleted_long_before() {
    let dir = tempfile::tempdir().unwrap();
    let (runtime, id) = (runtime(dir.path()), JobId::parse("dump").unwrap());
    let spec = ContainerSpec {
        process: Process {
            args: ["/bin/head", "-c3000000", "/dev/zero"]
                .map(String::from)
                .into(),
            ..Process::default()
        },
        root: dir.path().to_owned(),
        waits_for_readers: true,
        ..ContainerSpec::default()
    };
    runtime.create(&id, &spec).await.unwrap();
    let attachment = runtime.attach(&id, AttachOptions::default()).await;
    let mut attached = attachment.unwrap().streams;
    runtime.start(&id).await.unwrap();
    runtime.wait(&id).await.unwrap();
    runtime.delete(&id).await.unwrap();

    // Longer than a shim waits for other connections.
    sleep(Duration::from_secs(7)).await;

    let mut count = 0;
    let last = loop {
        match attached.recv().await.unwrap() {
            Some(Frame::Data(Channel::Stdout, bytes)) => count += bytes.len(),
            Some(Frame::Data(..)) => {}
            other => break other,
        }
    };
    assert_eq!((count, last), (3_000_000, Some(Frame::Exit(0))));
}

#[tokio::test]
async fn a_shim_ends_with_a_job_that_left_its_terminal_full_of_input() {
    let dir = tempfile::tempdir().unwrap();
    let (runtime, id) = (runtime(dir.path()), JobId::parse("console").unwrap());
    let script = "stty raw -echo; echo $PPID; sleep 1";
    let spec = ContainerSpec {
        process: Process {
            args: ["/bin/sh", "-c", script].map(String::from).into(),
            has_terminal: true,
            ..Process::default()
        },
        root: dir.path().to_owned(),
        ..ContainerSpec::default()
    };
    runtime.create(&id, &spec).await.unwrap();
    let options = AttachOptions::default().with_stdin(true);
    let mut attached = runtime.attach(&id, options).await.unwrap().streams;
    runtime.start(&id).await.unwrap();
    let Some(Frame::Data(_, pid)) = attached.recv().await.unwrap() else {
        panic!("the job wrote nothing");
    };
    let program = format!("/proc/{}/exe", String::from_utf8_lossy(&pid).trim());

    let pasted = Frame::Data(Channel::Stdin, vec![b'x'; 100_000].into());
    attached.send(pasted).await.unwrap();

    let has_ended = async || fs::read_link(&program).err();
    eventually("the shim has ended", has_ended).await;
}

/// A journal that keeps nothing. Once it is slow, it counts its writes.
#[derive(Debug, Clone, Default)]
struct SlowJournal {
    is_slow: Arc<AtomicBool>,
    writes: Arc<AtomicUsize>,
}

#[async_trait]
impl Journal for SlowJournal {
    async fn load(&self) -> flynn_host::Result<Vec<Record>> {
        Ok(Vec::new())
    }

    async fn apply(&self, _: Vec<Change>) -> flynn_host::Result<()> {
        if self.is_slow.load(SeqCst) {
            self.writes.fetch_add(1, SeqCst);
            sleep(Duration::from_millis(300)).await;
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_that_end_together_share_the_writes_of_a_slow_journal() {
    const JOBS: usize = 16;
    let journal = SlowJournal::default();
    let cell = Cell::start_with(|host| host.with_journal(journal.clone())).await;
    for _ in 0..JOBS {
        let job = cell.place(sh("exec sleep 1000")).await;
        cell.until(&job, "up", |it| it.phase == Phase::Up).await;
    }
    journal.is_slow.store(true, SeqCst);
    cell.end().await;
    let writes = journal.writes.load(SeqCst);
    assert!(writes < JOBS, "{writes} writes");
}
