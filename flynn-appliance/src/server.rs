//! Runs a database's server and tools as an unprivileged user, and writes files for that user.

use std::{
    env, fs,
    io::{self, Write as _},
    net::{Ipv4Addr, SocketAddr},
    os::unix::{
        fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown, lchown},
        process::CommandExt as _,
    },
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

use nix::unistd::{User, geteuid};
use parking_lot::Mutex;
use rustix::{
    fs::{CWD, Mode, OFlags, mkfifoat, open},
    io::retry_on_intr,
    process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, kill_process_group, waitid},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, copy},
    net::TcpSocket,
    process::{Child, ChildStdin, ChildStdout},
    sync::watch,
    time::timeout,
};

use crate::{
    Error, Result, Stop,
    disk::{file, sync_parent},
    user_files::{self, pin},
};

/// The user that runs the programs, if we are root; else we run them as ourselves.
#[derive(Debug, Clone)]
pub(crate) struct Runner {
    user: Option<User>,
}

impl Runner {
    /// Runs programs as `user`, which the database's package has created.
    pub(crate) fn new(user: &str, remedy: &'static str) -> Result<Self> {
        if !geteuid().is_root() {
            return Ok(Self { user: None });
        }
        let found = User::from_name(user).ok().flatten();
        let missing = || Error::Missing {
            program: format!("the user {user}"),
            remedy,
        };
        Ok(Self {
            user: Some(found.ok_or_else(missing)?),
        })
    }

    /// A program that gets `signal` when the thread that started it ends.
    ///
    /// It leads a process group, so a stopping job's `SIGTERM` does not reach it. MariaDB would then report writes as committed
    /// that no copy has.
    fn command(&self, program: &Path, signal: &str) -> Command {
        let mut command = Command::new("setpriv");
        if let Some(user) = &self.user {
            command
                .args(["--reuid", &user.uid.to_string()])
                .args(["--regid", &user.gid.to_string()])
                .arg("--init-groups");
        }
        command.args(["--pdeathsig", signal]).arg(program);
        // Our own variables hold secrets, which databases could read. Programs find certificates and passwords in HOME.
        let kept = env::vars_os().filter(|(name, _)| name == "PATH" || name == "LANG");
        command
            .env_clear()
            .envs(kept)
            .env("HOME", "/")
            .process_group(0)
            .stdin(Stdio::null());
        command
    }

    /// Runs a tool to its end. Dropping the future kills it.
    pub(crate) async fn run(
        &self,
        program: &Path,
        args: impl IntoIterator<Item = String>,
    ) -> Result<()> {
        let tool = self.spawn(program, args, (Stdio::null(), Stdio::null()))?;
        self.finish(program, tool).await
    }

    /// Runs a tool that prints at most 64 KiB, and returns that text.
    pub(crate) async fn output(
        &self,
        program: &Path,
        args: impl IntoIterator<Item = String>,
    ) -> Result<String> {
        let mut tool = self.spawn(program, args, (Stdio::null(), Stdio::piped()))?;
        let mut said = Vec::new();
        if let Some(output) = tool.stdout.take() {
            let read = output.take(64 << 10).read_to_end(&mut said).await;
            read.map_err(|source| file(program, source))?;
        }
        self.finish(program, tool).await?;
        Ok(String::from_utf8_lossy(&said).into_owned())
    }

    /// Starts a tool with this input and output. Dropping it kills it.
    pub(crate) fn spawn(
        &self,
        program: &Path,
        args: impl IntoIterator<Item = String>,
        (input, output): (Stdio, Stdio),
    ) -> Result<Tool> {
        let mut child = tokio::process::Command::from(self.command(program, "KILL"))
            .args(args)
            .stdin(input)
            .stdout(output)
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|source| file(program, source))?;
        Ok(Tool {
            stdin: child.stdin.take(),
            stdout: child.stdout.take(),
            child,
        })
    }

    /// Waits for the end of a tool.
    pub(crate) async fn finish(&self, program: &Path, mut tool: Tool) -> Result<()> {
        let failed = |source| file(program, source);
        let mut said = Vec::new();
        if let Some(stderr) = &mut tool.child.stderr {
            // An app's functions can make a tool warn without end.
            while stderr.read_buf(&mut said).await.map_err(failed)? > 0 {
                said.drain(..said.len().saturating_sub(MAX_OUTPUT));
                said.reserve(MAX_OUTPUT);
            }
        }
        if tool.child.wait().await.map_err(failed)?.success() {
            return Ok(());
        }
        let said = String::from_utf8_lossy(&said);
        let lines: Vec<_> = said.trim_end().lines().collect();
        // This tool prints the whole statement after its error.
        let error = lines
            .iter()
            .rposition(|line| line.starts_with("pg_restore: error: "));
        let last = lines.len().saturating_sub(LINES);
        let lines = &lines[error.map_or(last, |error| error.min(last))..];
        // An app's functions choose these words, and an operator's terminal shows them.
        let output = lines[..lines.len().min(LINES)].join("; ");
        let output = output.replace(char::is_control, " ");
        Err(Error::Program {
            program: program.display().to_string(),
            output: output.chars().take(MAX_SHOWN).collect(),
        })
    }

    /// Copies the piped output of a tool, and waits for its end.
    pub(crate) async fn finish_into(
        &self,
        program: &Path,
        mut tool: Tool,
        to: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<()> {
        let mut output = tool.stdout.take().expect("it is piped");
        // Read both streams at once: the tool blocks when its warnings are not read.
        let (copied, ended) = tokio::join!(
            async move { copy(&mut output, to).await },
            self.finish(program, tool)
        );
        copied.map_err(|source| file(program, source))?;
        ended
    }

    /// Feeds the piped input of a tool, and waits for its end.
    pub(crate) async fn finish_from(
        &self,
        program: &Path,
        mut tool: Tool,
        from: &mut (dyn AsyncRead + Send + Unpin),
    ) -> Result<()> {
        let mut input = tool.stdin.take().expect("it is piped");
        let (copied, ended) = tokio::join!(
            async move { copy(from, &mut input).await },
            self.finish(program, tool)
        );
        // Report the tool's error first: it explains a failed copy.
        ended?;
        copied.map(drop).map_err(|source| file(program, source))
    }

    /// Makes a directory that only the user reads, if it is not there.
    ///
    /// The user may have put a link in its place. So a link must lead to a directory that the user owns already.
    pub(crate) fn own_dir(&self, dir: &Path) -> Result<()> {
        let own = || -> io::Result<()> {
            user_files::create_dir_all(dir)?;
            let pinned = pin(dir)?;
            let dir = pinned.as_ref();
            if dir.is_symlink() {
                let owner = fs::metadata(dir)?.uid();
                return match &self.user {
                    Some(user) if user.uid.as_raw() != owner => Err(io::Error::other(format!(
                        "this link leads to a directory that the user {} does not own: remove the link, or if you made it, give that directory to the user",
                        user.name
                    ))),
                    _ => Ok(()),
                };
            }
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let opened = fs::File::from(open(dir, flags, Mode::empty())?);
            if opened.metadata()?.mode() & 0o7777 == user_files::PRIVATE {
                return Err(io::Error::other(
                    "this is one of the program's own directories under another name: find out who has renamed it, and rename it back",
                ));
            }
            // In this order, a directory in which the user could write never looks like a private one.
            self.give_open(&opened)?;
            opened.set_permissions(fs::Permissions::from_mode(0o700))
        };
        own().map_err(|source| file(dir, source))
    }

    /// Writes a file that only the user reads, in one step.
    pub(crate) fn write(&self, path: &Path, text: &str) -> Result<()> {
        let new = path.with_extension("new");
        let write = || {
            self.create(&new)?.write_all(text.as_bytes())?;
            user_files::rename(&new, path)
        };
        write().map_err(|source| file(path, source))
    }

    /// The same, for a file that must survive a power cut. Settings need not: they are written again before they are used.
    pub(crate) fn write_synced(&self, path: &Path, text: &str) -> Result<()> {
        let new = path.with_extension("new");
        let write = || {
            let mut created = self.create(&new)?;
            created.write_all(text.as_bytes())?;
            created.sync_all()?;
            user_files::rename(&new, path)?;
            sync_parent(path)
        };
        write().map_err(|source| file(path, source))
    }

    /// Makes an empty file that only the user reads, in place of the old one.
    pub(crate) fn create(&self, path: &Path) -> io::Result<fs::File> {
        let path = pin(path)?;
        let _ = fs::remove_file(&path);
        let mut options = fs::OpenOptions::new();
        let options = options.write(true).create_new(true).mode(0o600);
        let file = options.open(path)?;
        self.give_open(&file)?;
        Ok(file)
    }

    /// Makes a named pipe that only the user reads and writes.
    pub(crate) fn make_pipe(&self, path: &Path) -> io::Result<()> {
        let path = pin(path)?;
        mkfifoat(CWD, path.as_ref(), Mode::RUSR | Mode::WUSR)?;
        match &self.user {
            Some(user) => lchown(path, Some(user.uid.as_raw()), Some(user.gid.as_raw())),
            None => Ok(()),
        }
    }

    fn give_open(&self, file: &fs::File) -> io::Result<()> {
        match &self.user {
            Some(user) => fchown(file, Some(user.uid.as_raw()), Some(user.gid.as_raw())),
            None => Ok(()),
        }
    }
}

/// A running tool. Dropping it kills its children, too: a `pg_basebackup` that is killed does not end its WAL streamer.
#[derive(Debug)]
pub(crate) struct Tool {
    stdin: Option<ChildStdin>,
    stdout: Option<ChildStdout>,
    /// It leads a process group.
    child: Child,
}

impl Drop for Tool {
    fn drop(&mut self) {
        // A child that was reaped has no id, so no signal reaches a reused one.
        let id = self.child.id();
        if let Some(group) = id.and_then(|id| Pid::from_raw(id.cast_signed())) {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

/// The number of a tool's lines that an error shows.
const LINES: usize = 5;
/// The most characters of those lines.
const MAX_SHOWN: usize = 2000;
/// The number of bytes that are kept of the end of a tool's error output.
const MAX_OUTPUT: usize = 256 << 10;

/// A running server. It is told to end at once when this is dropped, or when our process dies.
#[derive(Debug)]
pub(crate) struct Server {
    /// Cleared before the child is reaped, so that no signal reaches a reused pid. gVisor has no pidfd.
    process: Arc<Mutex<Option<Pid>>>,
    has_ended: watch::Receiver<bool>,
    at_once: Signal,
}

impl Server {
    /// Starts a server. `at_once` is the signal that ends it immediately, with its name without `SIG`.
    ///
    /// All its output goes to our standard error: our standard output may be a backup.
    pub(crate) fn start(
        runner: &Runner,
        program: &Path,
        args: impl IntoIterator<Item = String>,
        at_once: (&str, Signal),
    ) -> Result<Self> {
        Self::start_with_output(runner, program, args, at_once, io::stderr().into())
    }

    /// The same, with another standard output.
    pub(crate) fn start_with_output(
        runner: &Runner,
        program: &Path,
        args: impl IntoIterator<Item = String>,
        (name, at_once): (&str, Signal),
        output: Stdio,
    ) -> Result<Self> {
        let mut command = runner.command(program, name);
        command.args(args).stdout(output);
        let (ended, has_ended) = watch::channel(false);
        let (started, start) = mpsc::channel();
        // The kernel sends the parent-death signal when the spawning thread ends. So this thread lives as long as the server.
        let waiter = thread::Builder::new().spawn(move || {
            let mut child = match command.spawn() {
                Ok(child) => child,
                Err(error) => return drop(started.send(Err(error))),
            };
            let pid = Pid::from_child(&child);
            let process = Arc::new(Mutex::new(Some(pid)));
            let _ = started.send(Ok(Arc::clone(&process)));
            let keeping_id = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            let _ = retry_on_intr(|| waitid(WaitId::Pid(pid), keeping_id));
            *process.lock() = None;
            let status = child.wait();
            tracing::debug!(?status, "the server has ended");
            ended.send_replace(true);
        });
        waiter.map_err(|source| file(program, source))?;
        // Wait without `.await`: a dropped future must not leave a server without an owner.
        let process = start.recv().expect("the thread answers before it ends");
        Ok(Self {
            process: process.map_err(|source| file(program, source))?,
            has_ended,
            at_once,
        })
    }

    pub(crate) fn has_ended(&self) -> bool {
        *self.has_ended.borrow()
    }

    /// Resolves when it has ended.
    pub(crate) fn ended(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut has_ended = self.has_ended.clone();
        async move {
            // The thread sets the value before it drops the sender.
            let _ = has_ended.wait_for(|ended| *ended).await;
        }
    }

    /// Ends it, and waits for that. `clean` is the signal for ending cleanly.
    pub(crate) async fn stop(&self, stop: Stop, clean: Signal) {
        if stop == Stop::Cleanly {
            self.signal(clean);
            let _ = timeout(CLEAN_STOP, self.ended()).await;
        }
        self.signal(self.at_once);
        if timeout(CLEAN_STOP, self.ended()).await.is_err() {
            // Children that hang would keep its shared memory, and no new server could start.
            let children = self.children().into_iter();
            for child in children.filter_map(|(id, _)| Pid::from_raw(id.parse().ok()?)) {
                let _ = kill_process(child, Signal::KILL);
            }
            self.signal(Signal::KILL);
            self.ended().await;
        }
    }

    /// The ids and command lines of its children; none if the kernel does not list them.
    pub(crate) fn children(&self) -> Vec<(String, String)> {
        let Some(pid) = *self.process.lock() else {
            return Vec::new();
        };
        let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"));
        let children = children.unwrap_or_default();
        children
            .split_whitespace()
            .filter_map(|child| {
                Some((
                    child.to_owned(),
                    fs::read_to_string(format!("/proc/{child}/cmdline")).ok()?,
                ))
            })
            .collect()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        let process = self.process.lock();
        if let Some(pid) = *process {
            let _ = kill_process(pid, signal);
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.signal(self.at_once);
    }
}

/// Was the server started, and has it not ended?
pub(crate) fn runs(server: Option<&Server>) -> bool {
    server.is_some_and(|it| !it.has_ended())
}

/// How long to wait before a server is asked again.
pub(crate) const RETRY: Duration = Duration::from_millis(50);
/// How long a server may take to end cleanly before it is made to.
const CLEAN_STOP: Duration = Duration::from_secs(10);

/// The first of these programs that is installed.
pub(crate) fn find(names: &[&str], remedy: &'static str) -> Result<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    // Servers of Debian's packages are there, which users' paths may lack.
    let dirs = env::split_paths(&path).chain(["/usr/sbin".into()]);
    let dirs: Vec<PathBuf> = dirs.collect();
    let mut programs = { names.iter() }.flat_map(|name| dirs.iter().map(move |dir| dir.join(name)));
    let missing = || Error::Missing {
        program: names[0].to_owned(),
        remedy,
    };
    programs.find(|it| it.exists()).ok_or_else(missing)
}

/// A free address for a spare server, and a socket that reserves it. Keep the socket as long as the address is used.
///
/// Otherwise a job on the host's network could get the port by binding port 0, and we would send it the cluster's secret. The kernel
/// does not choose a port that is bound. The server can still bind it by number: both set `SO_REUSEADDR`, and we do not listen.
pub(crate) fn spare_addr() -> io::Result<(SocketAddr, TcpSocket)> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
    Ok((socket.local_addr()?, socket))
}

/// The host and the port of a server's address.
pub(crate) fn parts(addr: &str, usual_port: u16) -> (&str, u16) {
    let (host, port) = addr.rsplit_once(':').unwrap_or((addr, ""));
    let host = host.trim_start_matches('[').trim_end_matches(']');
    (host, port.parse().unwrap_or(usual_port))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::remove;

    #[test]
    fn the_port_of_a_spare_server_is_reserved_and_the_server_can_listen_on_it() {
        let (addr, _port) = spare_addr().unwrap();
        let taken = TcpSocket::new_v4().unwrap().bind(addr).unwrap_err();
        assert_eq!(taken.kind(), io::ErrorKind::AddrInUse);
        // This sets `SO_REUSEADDR`, as the servers do.
        std::net::TcpListener::bind(addr).unwrap();
    }

    #[test]
    fn a_file_is_not_written_through_a_link() {
        let dir = tempfile::tempdir().unwrap();
        let [path, link, other] = ["a.conf", "a.new", "other"].map(|it| dir.path().join(it));
        std::os::unix::fs::symlink(&other, link).unwrap();
        Runner { user: None }.write(&path, "text").unwrap();
        assert_eq!(fs::read_to_string(path).unwrap(), "text");
        assert!(!other.exists());
    }

    #[test]
    fn a_directory_is_not_given_away_through_a_link() {
        let dir = tempfile::tempdir().unwrap();
        let [link, other] = ["tmp", "other"].map(|it| dir.path().join(it));
        fs::create_dir(&other).unwrap();
        fs::set_permissions(&other, fs::Permissions::from_mode(0o755)).unwrap();
        std::os::unix::fs::symlink(&other, &link).unwrap();
        let ours = geteuid().as_raw();
        let runner = |uid| {
            let mut user = User::from_name("root").unwrap().unwrap();
            user.uid = nix::unistd::Uid::from_raw(uid);
            Runner { user: Some(user) }
        };
        runner(ours + 1).own_dir(&link).unwrap_err();
        let found = fs::metadata(&other).unwrap();
        assert_eq!((found.uid(), found.mode() & 0o777), (ours, 0o755));
        // An operator may have moved the data to another disk.
        runner(ours).own_dir(&link).unwrap();
    }

    #[test]
    fn a_private_directory_is_not_given_away_under_another_name() {
        if !geteuid().is_root() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let [uploads, spool] = ["uploads", "spool"].map(|it| dir.path().join(it));
        user_files::private_dir(&uploads).unwrap();
        fs::rename(uploads, &spool).unwrap();
        let runner = Runner::new("nobody", "").unwrap();
        runner.own_dir(&spool).unwrap_err();
        assert_eq!(spool.metadata().unwrap().uid(), 0);
    }

    #[test]
    fn nothing_is_changed_behind_a_link_that_replaces_a_directory_on_the_way() {
        if !geteuid().is_root() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let [link, other] = ["trial", "etc"].map(|it| dir.path().join(it));
        fs::create_dir_all(other.join("data")).unwrap();
        std::os::unix::fs::symlink(&other, &link).unwrap();
        let runner = Runner::new("nobody", "").unwrap();
        lchown(&link, runner.user.as_ref().map(|it| it.uid.as_raw()), None).unwrap();
        runner.write(&link.join("slots.conf"), "").unwrap_err();
        runner.own_dir(&link.join("data")).unwrap_err();
        remove(&link.join("data")).unwrap_err();
        runner.own_dir(&link.join("spool")).unwrap_err();
        crate::identity(&link).unwrap_err();
        assert_eq!(fs::read_dir(other).unwrap().count(), 1);
    }

    /// Those of PostgreSQL would keep its shared memory, and no new server could start.
    #[tokio::test(start_paused = true)]
    async fn a_server_that_must_be_killed_leaves_no_children() {
        let args = ["-c", "sleep 60 & wait"].map(str::to_owned);
        let ignored = ("KILL", Signal::CONT);
        let server = Server::start(&Runner { user: None }, Path::new("sh"), args, ignored).unwrap();
        while server.children().is_empty() {
            thread::sleep(RETRY);
        }
        let child = format!("/proc/{}/cmdline", server.children()[0].0);
        server.stop(Stop::AtOnce, Signal::TERM).await;
        let has_ended = |_| {
            thread::sleep(RETRY);
            fs::read(&child).unwrap_or_default().is_empty()
        };
        assert!((0..200).any(has_ended));
    }

    #[test]
    fn a_signal_to_our_process_group_does_not_reach_a_server() {
        let (runner, args) = (Runner { user: None }, ["60".to_owned()]);
        let server = Server::start(&runner, Path::new("sleep"), args, ("KILL", Signal::KILL));
        let server = server.unwrap();
        let pid = *server.process.lock();
        assert_eq!(rustix::process::getpgid(pid).ok(), pid);
    }

    /// The child of `pg_basebackup` would go on streaming the primary's log.
    #[tokio::test]
    async fn a_tool_that_is_dropped_leaves_no_children() {
        let args = ["-c", "sleep 60 & echo; wait"].map(str::to_owned);
        let (runner, streams) = (Runner { user: None }, (Stdio::null(), Stdio::piped()));
        let mut tool = runner.spawn(Path::new("sh"), args, streams).unwrap();
        let mut output = tool.stdout.take().unwrap();
        output.read_u8().await.unwrap();
        drop(tool);
        // The child has the pipe, too.
        let closed = timeout(Duration::from_secs(10), output.read_u8()).await;
        closed.expect("the child has ended").unwrap_err();
    }

    /// A program may write a backup there. The test runs itself again, to see both streams.
    #[tokio::test]
    async fn a_server_writes_nothing_to_our_standard_output() {
        const NAME: &str = "server::tests::a_server_writes_nothing_to_our_standard_output";
        if env::var_os("IS_WATCHED").is_some() {
            let (runner, args) = (Runner { user: None }, ["a line of the log".to_owned()]);
            let server = Server::start(&runner, Path::new("echo"), args, ("KILL", Signal::KILL));
            let server = server.unwrap();
            server.ended().await;
            return;
        }
        let mut again = Command::new(env::current_exe().unwrap());
        again.args(["--exact", NAME]).env("IS_WATCHED", "1");
        let output = again.output().unwrap();
        let has_log = |bytes: &[u8]| String::from_utf8_lossy(bytes).contains("a line of the log");
        assert!(
            !has_log(&output.stdout) && has_log(&output.stderr),
            "{output:?}"
        );
    }
}
