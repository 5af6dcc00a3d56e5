//! A server of S3 that ends with the process of the tests.

use std::{
    fs,
    net::TcpListener,
    process::{Child, Command, Stdio},
    sync::{
        OnceLock,
        atomic::{AtomicU16, AtomicU32, Ordering},
    },
    thread::sleep,
    time::Duration,
};

use flynn_host::{blob::Bucket, conformance::Skip};
use serde_json::json;

/// A new bucket of the server that the tests of this process share.
pub(crate) fn bucket() -> Result<Bucket, Skip> {
    static SERVER: OnceLock<Result<Server, Skip>> = OnceLock::new();
    static BUCKETS: AtomicU32 = AtomicU32::new(0);
    let server = SERVER.get_or_init(Server::start);
    let server = server.as_ref().map_err(Clone::clone)?;
    let name = format!("bucket{}", BUCKETS.fetch_add(1, Ordering::Relaxed));
    let url = format!("http://127.0.0.1:{}/buckets/{name}/", server.filer);
    let made = Command::new("curl")
        .args(["-sSf", "-X", "POST", &url])
        .output()
        .unwrap();
    assert!(made.status.success(), "{made:?}");
    Ok(Bucket {
        name,
        endpoint: Some(format!("http://127.0.0.1:{}", server.s3)),
        region: "us-east-1".to_owned(),
        access_key_id: "key".to_owned(),
        secret_access_key: SECRET.to_owned(),
    })
}

pub(crate) const SECRET: &str = "s3cret-of-the-bucket";

#[derive(Debug)]
struct Server {
    s3: u16,
    /// The API below, which makes buckets for everybody.
    filer: u16,
    /// A shell that ends the server at the end of its input.
    _keeper: Child,
}

impl Server {
    #[allow(
        clippy::zombie_processes,
        reason = "it ends when its input does, which is with us"
    )]
    fn start() -> Result<Self, Skip> {
        let found = Command::new("weed").arg("version").output();
        found.map_err(|e| {
            let why = format!("{e}; with micromamba, .ci/setup test installs it");
            Skip::new("seaweedfs", why)
        })?;
        let dir = tempfile::tempdir().unwrap().keep();
        let identity = json!({"name": "flynn", "credentials": [{"accessKey": "key", "secretKey": SECRET}],
            "actions": ["Read", "Write", "List"]});
        let config = json!({"identities": [identity]});
        fs::write(dir.join("s3.json"), config.to_string()).unwrap();
        // Below the ports of jobs, and those that the system gives to whoever asks for any: it binds them seconds later.
        let ports = std::iter::repeat_with(|| NEXT_PORT.fetch_add(1, Ordering::Relaxed));
        let is_free = |port: &u16| TcpListener::bind(("127.0.0.1", *port)).is_ok();
        let ports: Vec<u16> = ports.filter(is_free).take(PORTS.len()).collect();
        let args = PORTS
            .iter()
            .zip(&ports)
            .map(|(name, port)| format!("-{name}={port}"));
        let keeper = Command::new("sh")
            .args(["-c", SERVE])
            .arg(&dir)
            .args(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let [s3, filer, ..] = ports[..] else {
            unreachable!()
        };
        // It answers before it knows its keys and its disk.
        let probe = format!(
            "curl -sf http://127.0.0.1:{filer}/probe -F file=@{}/s3.json && curl -s http://127.0.0.1:{s3}",
            dir.display()
        );
        for _ in 0..TRIES {
            let probed = Command::new("sh").args(["-c", &probe]).output().unwrap();
            if probed.status.success() {
                return Ok(Self {
                    s3,
                    filer,
                    _keeper: keeper,
                });
            }
            sleep(Duration::from_millis(100));
        }
        panic!(
            "seaweedfs does not answer: {}",
            fs::read_to_string(dir.join("log")).unwrap_or_default()
        );
    }
}

/// All that it would listen on at fixed ports.
const PORTS: [&str; 9] = [
    "s3.port",
    "filer.port",
    "s3.port.grpc",
    "s3.port.iceberg",
    "filer.port.grpc",
    "master.port",
    "master.port.grpc",
    "volume.port",
    "volume.port.grpc",
];
const SERVE: &str = "weed server -dir=$0 -ip=127.0.0.1 -s3 -s3.config=$0/s3.json -master.volumeSizeLimitMB=64 -volume.max=500 \
    -volume.minFreeSpace=0 -master.telemetry=false \"$@\" >$0/log 2>&1 & read -r end; kill $!; wait; rm -rf \"$0\"";
/// Together a minute.
const TRIES: u32 = 600;

static NEXT_PORT: AtomicU16 = AtomicU16::new(7_000);
