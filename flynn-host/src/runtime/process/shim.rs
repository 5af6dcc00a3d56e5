//! The small process that stands between the daemon and a job, so that the job does not notice when the daemon is gone.
//!
//! It is the job's parent and the reaper of all its descendants. It writes the job's output to the log, its exit status
//! to a file, and answers the daemon on a socket in the job's directory. It has no async runtime, and little memory.

mod requests;
mod streams;

use std::{
    ffi::OsString,
    fs::{self, File},
    io::{self, Write},
    os::{fd::AsFd, unix::net::UnixListener},
    path::{Path, PathBuf},
    process::ExitCode,
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering},
        mpsc,
    },
    thread,
    time::Duration,
};

use flynn_sched::Exceeded;
use nix::sys::signal::SigSet;
use parking_lot::{Condvar, Mutex};
use rustix::{
    process::{Pid, WaitOptions, WaitStatus, wait, waitpid},
    thread::{LinkNameSpaceType, move_into_link_name_space},
};
use tokio::time::Instant;

use self::streams::Streams;
#[cfg(feature = "docker")]
pub(in crate::runtime) use self::streams::open_terminal;
use super::{
    confine::limit_ports,
    identity::{Identity, processes},
    limits::{Applied, Lack},
    output::Output,
    protocol::{EXIT, JOB, Listening, READY, SHIM, SOCKET, SPEC, read, reserve, write},
};
use crate::runtime::{
    ContainerSpec, ExitStatus, Started,
    oci::{Bundle, unique_name},
    to_pid,
};

/// Runs the shim of one job until the job has ended. `args` are the job's directory, then further paths that the job may read.
///
/// Call it from a hidden subcommand of the binary that embeds the host, first thing: before any thread exists. See
/// [`ProcessRuntime::new`](super::ProcessRuntime::new).
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let mut args = args.into_iter();
    let result = match args.next() {
        Some(dir) => supervise(Path::new(&dir), args.map(PathBuf::from).collect()),
        None => Err("usage: shim <directory of the job> [<what it may read>…]".to_owned()),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            // For the daemon, if it is still waiting for us to be ready, and for people.
            let _ = writeln!(io::stdout(), "{why}");
            let _ = writeln!(io::stderr(), "{why}");
            ExitCode::FAILURE
        }
    }
}

fn supervise(dir: &Path, shared: Vec<PathBuf>) -> Result<(), String> {
    let failed = |what: &'static str| move |e: io::Error| format!("could not {what}: {e}");
    std::env::set_current_dir(dir).map_err(failed("enter the job's directory"))?;
    let mut signals = SigSet::empty();
    for signal in WATCHED {
        signals.add(signal);
    }
    signals
        .thread_block()
        .map_err(|e| failed("block signals")(e.into()))?;
    // A session of our own: no terminal's ctrl-C reaches the job. It fails only if we lead one already.
    let _ = rustix::process::setsid();
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))
        .map_err(|e| failed("become the reaper of the job's processes")(e.into()))?;

    let here = Path::new(".");
    let bundle = Bundle::read(here).map_err(failed("read the container's description"))?;
    let mounted = bundle.as_ref().map(Bundle::mount).transpose();
    let mounted = mounted.map_err(failed("mount the job's image"))?;
    let spec: ContainerSpec = read(here, SPEC)
        .and_then(|spec| spec.ok_or_else(|| io::ErrorKind::NotFound.into()))
        .map_err(failed("read the job's spec"))?;
    if let Some(network) = &spec.network {
        // The shim enters the network itself: a container runtime can only `exec` in the network that the container started in.
        File::open(network)
            .and_then(|network| {
                let kind = Some(LinkNameSpaceType::Network);
                Ok(move_into_link_name_space(network.as_fd(), kind)?)
            })
            .map_err(failed("enter the job's network"))?;
    }
    limit_ports(&spec).map_err(|e| format!("could not limit the job to its ports: {e}"))?;
    reserve(here, JOB).map_err(failed("reserve space for the job's identity"))?;
    reserve(here, EXIT).map_err(failed("reserve space for the exit status"))?;
    let listener = UnixListener::bind(SOCKET).map_err(failed("listen"))?;
    let output = Output::open(spec.log.as_ref(), spec.waits_for_readers)
        .map_err(failed("open the job's log"))?;
    let streams = Arc::new(Streams::new(&spec.process, output));
    let me = Identity::of(std::process::id()).map_err(failed("read our own identity"))?;
    let listening = Listening {
        shim: me,
        key: uuid::Uuid::new_v4().to_string(),
    };
    write(here, SHIM, &listening).map_err(failed("write our own identity"))?;

    let shim = Arc::new(Shim {
        cgroup: unique_name(dir),
        key: listening.key,
        spec,
        bundle,
        shared,
        streams,
        starting: Mutex::default(),
        state: Mutex::new(State::Created),
        changed: Condvar::new(),
        connections: AtomicUsize::new(0),
        sessions: AtomicUsize::new(0),
        commands: Mutex::default(),
    });
    let acceptor = Arc::clone(&shim);
    spawn(move || acceptor.accept(&listener)).map_err(failed("start a thread"))?;
    let _ = writeln!(io::stdout(), "{READY}");
    let _ = io::stdout().flush();

    let status = shim.watch(&signals);
    shim.settle(status);
    // Its locks would keep the image from being removed.
    drop(mounted);
    shim.hang_up();
    Ok(())
}

struct Shim {
    /// Every request must carry this key.
    key: String,
    spec: ContainerSpec,
    /// The job's container, if it has one.
    bundle: Option<Bundle>,
    /// What a job among the host's processes may read besides the system's files.
    shared: Vec<PathBuf>,
    cgroup: String,
    streams: Arc<Streams>,
    /// Held while a command is started. Unknown children are not reaped meanwhile, and the runtime's pid files have one writer. A start
    /// may take long, so lock this before `state`, and do not hold `state` during the start.
    starting: Mutex<()>,
    /// Held for moments only: a stop needs it.
    state: Mutex<State>,
    /// Told when the state has changed.
    changed: Condvar,
    connections: AtomicUsize,
    /// Those of them that are attached, or run another command.
    sessions: AtomicUsize,
    /// The streams of other commands. They take threads as long as any process has them open, also after their client has left.
    commands: Mutex<Vec<Weak<Streams>>>,
}

#[derive(Debug)]
enum State {
    Created,
    Running {
        pid: Pid,
        started: Started,
        limits: Applied,
        /// Commands started by `exec`, each with the channel for its exit status.
        others: Vec<(Pid, mpsc::Sender<ExitStatus>)>,
    },
    /// The first process has ended, and the rest is being cleared away.
    Ending(ExitStatus),
    /// No process of the job is left.
    Exited(ExitStatus),
}

impl Shim {
    /// Waits for the end of the job's first process, and forwards signals to it meanwhile.
    fn watch(&self, signals: &SigSet) -> ExitStatus {
        // The daemon stops a job over the socket. A SIGTERM is the system's, which sends it to all processes at a shutdown.
        let mut is_interrupted = false;
        loop {
            let signal = signals.wait();
            is_interrupted |= matches!(signal, Ok(nix::sys::signal::SIGTERM));
            let mut state = self.state.lock();
            if let State::Ending(status) = &*state {
                // It never ran, but its start may have left something.
                let status = status.clone();
                drop(state);
                self.kill_descendants();
                return status;
            }
            match signal {
                Ok(nix::sys::signal::SIGCHLD) | Err(_) => {}
                Ok(signal) => {
                    if let Some(signal) = rustix::process::Signal::from_named_raw(signal as i32) {
                        if let State::Running { pid, .. } = &*state {
                            requests::send(*pid, signal);
                        } else {
                            *state = State::Ending(ExitStatus::killed(
                                "was killed before it was started",
                            ));
                            self.wake();
                            continue;
                        }
                    }
                }
            }
            while let Some((pid, status)) = self.reap(&state) {
                let State::Running {
                    pid: job,
                    limits,
                    others,
                    ..
                } = &mut *state
                else {
                    continue;
                };
                let is_job = *job == pid;
                let other = others.iter().position(|(other, _)| *other == pid);
                if !is_job && other.is_none() {
                    continue;
                }
                let signal = status.terminating_signal();
                let killed = 128 + signal.unwrap_or(0);
                let code = status.exit_status().unwrap_or(killed);
                // The init of a container says by a code which signal ended the job.
                let said = (129..=192).contains(&code) && self.bundle.is_some() && is_job;
                let signal = signal.or_else(|| said.then(|| code - 128));
                let limit_bytes = self.spec.limits.memory_bytes.unwrap_or_default();
                // When the kernel kills one of gVisor's processes, the others may crash with any code.
                let has_crashed = code != 0 && self.bundle.as_ref().is_some_and(Bundle::is_runsc);
                let was_killed = signal == Some(KILL) || has_crashed;
                let lack = was_killed.then(|| limits.lack_of_memory(limit_bytes));
                let lack = lack.flatten();
                let status = ExitStatus {
                    error: lack.map(|lack| match lack {
                        Lack::Job => Exceeded::Memory { limit_bytes }.to_string(),
                        Lack::Host => "was killed because its host ran out of memory".to_owned(),
                    }),
                    is_out_of_memory: lack == Some(Lack::Job),
                    ..ExitStatus::now(code, signal)
                };
                if let Some(other) = other {
                    let _ = others.swap_remove(other).1.send(status);
                    continue;
                }
                // The cgroup can only be removed once it is empty.
                let before = std::mem::replace(&mut *state, State::Ending(status.clone()));
                drop(state);
                if let State::Running { limits, .. } = &before {
                    limits.kill_at_once();
                }
                self.kill_descendants();
                drop(before);
                let ended = self.bundle.as_ref().and_then(|b| b.ended(Path::new(".")));
                let status = ended.unwrap_or(status);
                // A job that handles the signal may exit with 0 although its work is not done.
                return match is_interrupted && status.code == 0 {
                    true => ExitStatus::lost(INTERRUPTED),
                    false => status,
                };
            }
        }
    }

    /// Reaps a process that has ended: any, or one of the known ones while a command is being started.
    fn reap(&self, state: &State) -> Option<(Pid, WaitStatus)> {
        if let Some(_nobody) = self.starting.try_lock() {
            return wait(WaitOptions::NOHANG).ok().flatten();
        }
        let State::Running { pid, others, .. } = state else {
            return None;
        };
        let mut known = std::iter::once(pid).chain(others.iter().map(|(pid, _)| pid));
        known.find_map(|pid| waitpid(Some(*pid), WaitOptions::NOHANG).ok().flatten())
    }

    /// Kills and reaps children until none is left. Their orphans become our children in turn.
    fn kill_descendants(&self) {
        let me = std::process::id();
        for _ in 0..KILL_ROUNDS {
            // A thread that starts a command reaps its own child, and returns soon because that child is killed.
            let nobody_starts = self.starting.try_lock();
            while nobody_starts.is_some() {
                match wait(WaitOptions::NOHANG) {
                    Ok(Some(_)) => {}
                    Ok(None) => break,
                    Err(_) => return, // there is no child any more
                }
            }
            drop(nobody_starts);
            for (pid, stat) in processes() {
                if stat.parent == me
                    && let Some(pid) = to_pid(pid)
                {
                    let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
                }
            }
            thread::sleep(KILL_PAUSE);
        }
    }

    /// Writes the exit status to its file, then sends it to all waiting clients.
    fn settle(&self, status: ExitStatus) {
        self.streams.end_input();
        self.streams.output.wait_until_read();
        let here = Path::new(".");
        while let Err(e) = write(here, EXIT, &status) {
            if fs::symlink_metadata(SPEC).is_err() {
                break; // the directory was deleted: nobody will ask
            }
            let _ = writeln!(io::stderr(), "could not write the exit status: {e}");
            self.publish(&status);
            thread::sleep(Duration::from_secs(1));
        }
        self.publish(&status);
        // Synced after clients have their answer. The other files need no sync: no job survives a crash of the machine.
        let _ = File::open(EXIT).and_then(|file| file.sync_all());
    }

    fn publish(&self, status: &ExitStatus) {
        *self.state.lock() = State::Exited(status.clone());
        self.changed.notify_all();
        self.streams.output.finish(status);
    }

    /// Lets answers that are under way arrive, and slow clients read the rest of the output.
    fn hang_up(&self) {
        let began = Instant::now();
        for (open, most) in [
            (&self.connections, ANSWERS_TIMEOUT),
            (&self.sessions, OUTPUT_TIMEOUT),
        ] {
            while open.load(Ordering::Acquire) > 0 && began.elapsed() < most {
                thread::sleep(Duration::from_millis(20));
            }
        }
    }
}

/// The system's error without its number, and with the directory if that is what is missing.
fn sentence(error: &io::Error, root: &Path) -> String {
    if error.kind() == io::ErrorKind::NotFound && !root.is_dir() {
        return format!("its directory {} is missing", root.display());
    }
    let text = error.to_string();
    text.split(" (os error")
        .next()
        .unwrap_or(&text)
        .to_lowercase()
}

/// A thread with a small stack: jobs are many.
fn spawn<T: Send + 'static>(
    body: impl FnOnce() -> T + Send + 'static,
) -> io::Result<thread::JoinHandle<T>> {
    thread::Builder::new().stack_size(STACK).spawn(body)
}

const WATCHED: [nix::sys::signal::Signal; 5] = [
    nix::sys::signal::SIGCHLD,
    nix::sys::signal::SIGTERM,
    nix::sys::signal::SIGINT,
    nix::sys::signal::SIGQUIT,
    nix::sys::signal::SIGHUP,
];
const INTERRUPTED: &str = "was interrupted by a SIGTERM from its machine, as at a shutdown";
const HANG_UP: i32 = 1;
const KILL: i32 = 9;
const STACK: usize = 256 * 1024;
const MAX_SESSIONS: usize = 64;
/// How long a connection may take to say what it wants.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Together ten seconds: a process that survives SIGKILL for longer is stuck in the kernel.
const KILL_ROUNDS: usize = 5000;
const KILL_PAUSE: Duration = Duration::from_millis(2);
const ANSWERS_TIMEOUT: Duration = Duration::from_secs(5);
/// Enough for a client that reads 20 KB/s. A slower one gets an error instead of the exit status.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(600);
