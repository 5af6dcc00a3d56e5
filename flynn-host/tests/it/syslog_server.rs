//! rsyslog and syslog-ng as `.ci/setup test` unpacks them, and a checker of what they received. The distribution's tests use this too.
#![allow(dead_code, reason = "each suite uses a part")]

use std::{
    collections::BTreeMap,
    env, fs,
    net::{SocketAddr, TcpListener},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::atomic::{AtomicU16, Ordering},
};

/// A line as a receiver understood it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Received {
    pub(crate) host: String,
    pub(crate) app: String,
    /// `TYPE.JOB`.
    pub(crate) process: String,
    pub(crate) seq: u64,
    pub(crate) text: String,
}

/// A server that writes each message as `HOST|APP|PROCESS|STRUCTURED DATA|TEXT`.
pub(crate) struct SyslogServer {
    pub(crate) addr: SocketAddr,
    dir: tempfile::TempDir,
    command: Command,
    child: Option<Child>,
}

impl SyslogServer {
    /// rsyslog for plain TCP, on a free port of `ip`. It does not run yet.
    pub(crate) fn rsyslog(ip: &str) -> Self {
        let mut server = Self::new("rsyslogd", ip);
        let (dir, port) = (server.dir.path(), server.addr.port());
        let config = format!(
            r#"module(load="imtcp")
            main_queue(queue.workerThreads="1")
            template(name="t" type="string" string="%hostname%|%app-name%|%procid%|%structured-data%|%msg%\n")
            input(type="imtcp" address="{ip}" port="{port}")
            if $inputname == "imtcp" then action(type="omfile" file="{}/lines" template="t")"#,
            dir.display()
        );
        fs::write(dir.join("config"), config).unwrap();
        let modules = libraries().into_iter().map(|dir| dir.join("rsyslog"));
        let modules = modules
            .into_iter()
            .find(|dir| dir.join("imtcp.so").exists());
        server
            .command
            .args(["-n", "-iNONE", "-f", "config", "-M"])
            .arg(modules.unwrap().join(""));
        server
    }

    /// syslog-ng for TLS, with this certificate and key in PEM. It does not run yet.
    pub(crate) fn syslog_ng(ip: &str, certificate: &str, key: &str) -> Self {
        let mut server = Self::new("syslog-ng", ip);
        let (dir, port) = (server.dir.path(), server.addr.port());
        let config = format!(
            r#"@version: current
            options {{ keep-hostname(yes); use-dns(no); dns-cache(no); }};
            log {{
                source {{ syslog(ip("{ip}") port({port}) transport("tls")
                    tls(key-file("{0}/key") cert-file("{0}/certificate") peer-verify(optional-untrusted))); }};
                destination {{ file("{0}/lines" template("$HOST|$PROGRAM|$PID|$SDATA|$MSG\n")); }};
                flags(flow-control);
            }};"#,
            dir.display()
        );
        for (name, text) in [
            ("config", &*config),
            ("certificate", certificate),
            ("key", key),
        ] {
            fs::write(dir.join(name), text).unwrap();
        }
        let modules = env::join_paths(dirs_in(&root().join("usr/lib/syslog-ng"))).unwrap();
        for (option, name) in [
            ("-f", "config"),
            ("-R", "persist"),
            ("-p", "pid"),
            ("-c", "control"),
        ] {
            server.command.arg(option).arg(dir.join(name));
        }
        server
            .command
            .args(["-F", "--no-caps", "--module-path"])
            .arg(modules);
        server
    }

    fn new(program: &str, ip: &str) -> Self {
        let program = root().join("usr/sbin").join(program);
        assert!(
            program.exists(),
            "{program:?} is missing: run .ci/setup test"
        );
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new(program);
        command
            .env("LD_LIBRARY_PATH", env::join_paths(libraries()).unwrap())
            .current_dir(dir.path())
            .stdin(Stdio::null());
        Self {
            addr: unused_addr(ip),
            dir,
            command,
            child: None,
        }
    }

    pub(crate) fn start(&mut self) {
        // A line that the last run left half written must not swallow the next one.
        let path = self.dir.path().join("lines");
        if let Ok(text) = fs::read_to_string(&path) {
            fs::write(path, &text[..text.rfind('\n').map_or(0, |end| end + 1)]).unwrap();
        }
        self.child = Some(self.command.spawn().unwrap());
    }

    /// Stops it from reading, as if it hung.
    pub(crate) fn freeze(&self) {
        let pid = i32::try_from(self.child.as_ref().unwrap().id()).unwrap();
        let pid = nix::unistd::Pid::from_raw(pid);
        nix::sys::signal::kill(pid, nix::sys::signal::SIGSTOP).unwrap();
    }

    /// Kills it, with everything that it has not written yet.
    pub(crate) fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    pub(crate) fn lines(&self) -> Vec<Received> {
        read_lines(&self.dir.path().join("lines"))
    }
}

impl Drop for SyslogServer {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The whole lines of a file in the form of [`SyslogServer`].
pub(crate) fn read_lines(path: &Path) -> Vec<Received> {
    let text = fs::read_to_string(path).unwrap_or_default();
    let whole = text
        .split_inclusive('\n')
        .filter_map(|it| it.strip_suffix('\n'));
    let line = |line: &str| {
        let [host, app, process, data, text] = line.splitn(5, '|').collect::<Vec<_>>()[..] else {
            panic!("not understood: {line}");
        };
        Received {
            host: host.to_owned(),
            app: app.to_owned(),
            process: process.to_owned(),
            seq: data.split('"').nth(1).expect(line).parse().unwrap(),
            text: text.to_owned(),
        }
    };
    whole.map(line).collect()
}

/// What arrived of one job.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    /// Each sequence number up to this one arrived, or was declared gone.
    pub(crate) last: u64,
    pub(crate) dropped: u64,
    pub(crate) repeated: u64,
}

/// Checks that each job's sequence numbers arrived in order and from 1 on, that a repeated number has the same text, and that
/// a notice names each number that is missing.
pub(crate) fn tally(lines: &[Received]) -> BTreeMap<&str, Tally> {
    let mut jobs: BTreeMap<&str, Tally> = BTreeMap::new();
    let mut texts = BTreeMap::new();
    for line in lines {
        let job = jobs.entry(&line.process).or_default();
        if let Some(gone) = line
            .text
            .strip_prefix("flynn: the log was full, and lines ")
        {
            let first: u64 = gone.split(' ').next().unwrap().parse().unwrap();
            assert!(first <= job.last + 1, "{line:?} behind {job:?}");
            job.dropped += line.seq.saturating_sub(job.last);
            job.last = job.last.max(line.seq);
        } else if let Some(before) = texts.insert((&line.process, line.seq), &line.text) {
            assert_eq!(before, &line.text);
            job.repeated += 1;
        } else {
            assert_eq!(line.seq, job.last + 1, "{line:?}");
            job.last = line.seq;
        }
    }
    jobs
}

fn root() -> PathBuf {
    let cache = env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let cache = cache.unwrap_or_else(|| env::home_dir().unwrap().join(".cache"));
    cache.join("flynn/syslog")
}

fn libraries() -> Vec<PathBuf> {
    ["lib", "usr/lib"]
        .map(|dir| dirs_in(&root().join(dir)))
        .concat()
}

fn dirs_in(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .map(|it| it.path())
        .filter(|it| it.is_dir())
        .collect()
}

/// With a port that the system gives to nobody: it must stay free while the server is down.
fn unused_addr(ip: &str) -> SocketAddr {
    static NEXT: AtomicU16 = AtomicU16::new(8_200);
    let mut ports = (0..500).map(|_| NEXT.fetch_add(1, Ordering::Relaxed));
    let listener = ports.find_map(|port| TcpListener::bind((ip, port)).ok());
    listener.unwrap().local_addr().unwrap()
}
