//! The test's own binary in two other roles: the shim of a job, and the janitor of a host.
//!
//! Cargo builds no programs of a dependency, and the test harness owns `main`. So the binary starts itself again, and
//! [`before_main`] takes over.

use std::{
    env,
    ffi::OsString,
    fs,
    io::{self, Write as _},
    os::unix::{ffi::OsStringExt as _, process::CommandExt as _},
    path::Path,
    process::{self, Child, Command, ExitCode, Stdio},
    thread,
    time::Duration,
};

use flynn_host::runtime::{
    ContainerRuntime as _,
    process::{ProcessRuntime, shim},
};
use futures::future::join_all;
use nix::{
    sys::signal::{SigSet, Signal, kill},
    unistd::Pid,
};

use crate::error::BoxError;

/// The runtime of the host that has this directory.
pub(crate) fn runtime(dir: &Path) -> ProcessRuntime {
    // A shim gets no variables, but a test may need this one to be loaded at all.
    let mut libraries = OsString::from("LD_LIBRARY_PATH=");
    libraries.extend(env::var_os("LD_LIBRARY_PATH"));
    let shim = vec!["/usr/bin/env".into(), libraries, own_binary(), SHIM.into()];
    ProcessRuntime::new(dir.join("run"), shim).with_shared(vec!["/".into()])
}

/// A process that kills the jobs of a host and deletes its directory when its standard input ends: when this value is dropped, or
/// when the test dies.
#[derive(Debug)]
pub(crate) struct Janitor(Child);

impl Janitor {
    pub(crate) fn start(dir: &Path) -> io::Result<Self> {
        let mut command = Command::new(own_binary());
        command.arg(JANITOR).arg(dir);
        // In a group of its own, Ctrl-C does not reach it.
        command.process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::null());
        command.spawn().map(Self)
    }
}

impl Drop for Janitor {
    fn drop(&mut self) {
        // This closes its standard input first.
        let _ = self.0.wait();
    }
}

#[used]
#[expect(unsafe_code, reason = "no other code of ours runs before `main`")]
// SAFETY: the section holds pointers to C functions, and this is one. It uses nothing that Rust sets up for `main`.
#[unsafe(link_section = ".init_array")]
static BEFORE_MAIN: extern "C" fn() = before_main;

extern "C" fn before_main() {
    // Not `env::args`: with musl it is still empty.
    let mut args = args_of("self").into_iter().skip(1);
    let Some(role) = args.next().filter(|role| role == SHIM || role == JANITOR) else {
        return;
    };
    // Rust does the like for `main`: a closed socket must be an error, not the end of the process.
    let _ = SigSet::from(Signal::SIGPIPE).thread_block();
    let is_success = if role == SHIM {
        shim::run(args) == ExitCode::SUCCESS
    } else {
        let dir = args.next().unwrap_or_default();
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        let cleared = clear(Path::new(&dir)).inspect_err(|error| {
            let dir = dir.display();
            let _ = writeln!(io::stderr(), "flynn-local: could not clear {dir}: {error}");
        });
        cleared.is_ok()
    };
    #[expect(clippy::exit, reason = "the test's `main` must not run")]
    process::exit(i32::from(!is_success));
}

fn clear(dir: &Path) -> Result<(), BoxError> {
    let mut tokio = tokio::runtime::Builder::new_current_thread();
    tokio.enable_all().build()?.block_on(async {
        let runtime = runtime(dir);
        let jobs = runtime.list().await.unwrap_or_default();
        join_all(jobs.iter().map(|job| runtime.delete(&job.id))).await;
    });
    // The runtime does not know a shim that was just starting, and does not wait for one that is ending.
    for _ in 0..KILL_ROUNDS {
        let shims = shims_in(dir)?;
        if shims.is_empty() {
            break;
        }
        for shim in shims {
            let _ = kill(shim, Signal::SIGKILL);
        }
        thread::sleep(Duration::from_millis(2));
    }
    if fs::remove_dir_all(dir).is_err() {
        // A job may have left read-only directories.
        let mut chmod = Command::new("chmod");
        chmod.args(["-R", "u+rwX"]).arg(dir).status()?;
        fs::remove_dir_all(dir)?;
    }
    Ok(())
}

fn shims_in(dir: &Path) -> io::Result<Vec<Pid>> {
    let is_ours = |args: &[OsString]| args[0] == SHIM && Path::new(&args[1]).starts_with(dir);
    let shims = fs::read_dir("/proc")?.filter_map(|entry| {
        let name = entry.ok()?.file_name().into_string().ok()?;
        let pid = Pid::from_raw(name.parse().ok()?);
        args_of(&name).windows(2).any(is_ours).then_some(pid)
    });
    Ok(shims.collect())
}

fn args_of(process: &str) -> Vec<OsString> {
    let line = fs::read(format!("/proc/{process}/cmdline")).unwrap_or_default();
    let args = line.strip_suffix(&[0]).unwrap_or(&line).split(|b| *b == 0);
    args.map(|arg| OsString::from_vec(arg.to_vec())).collect()
}

/// This path stays right when Cargo replaces the file while the test runs.
fn own_binary() -> OsString {
    format!("/proc/{}/exe", process::id()).into()
}

const SHIM: &str = "--flynn-local-shim";
const JANITOR: &str = "--flynn-local-janitor";
/// Together five seconds.
const KILL_ROUNDS: usize = 2500;
