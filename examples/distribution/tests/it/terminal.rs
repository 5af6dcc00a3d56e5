//! People at terminals.

use std::{
    fs::File,
    io::{Read as _, Write as _},
    os::fd::OwnedFd,
    process::{Child, Command, ExitStatus},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use anyhow::{Context as _, Result, ensure};
use rustix::{
    pty::{OpenptFlags, grantpt, ioctl_tiocgptpeer, openpt, unlockpt},
    termios::{LocalModes, Winsize, tcgetattr, tcsetwinsize},
};

use crate::{
    Scenario,
    fixture::{Cluster, eventually, pushed, says},
};

pub(crate) const SCENARIOS: &[Scenario] = scenarios! {
    Light: a_job_has_the_users_terminal_and_gives_it_back,
    Light: a_command_enters_a_running_job,
    Light: a_job_without_a_terminal_leaves_the_user_his,
};

/// A terminal with a command of ours on it.
struct Terminal {
    ours: File,
    theirs: OwnedFd,
    said: Arc<Mutex<String>>,
    child: Child,
}

impl Terminal {
    fn open(cluster: &Cluster, args: &[&str]) -> Result<Self> {
        Self::open_with(&cluster.command("flynn"), args)
    }

    fn open_with(program: &Command, args: &[&str]) -> Result<Self> {
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let ours = openpt(flags)?;
        grantpt(&ours)?;
        unlockpt(&ours)?;
        let theirs = ioctl_tiocgptpeer(&ours, flags)?;
        resize(&ours, 30, 100)?;
        let mut command = Command::new("setsid");
        command.arg("--ctty").arg(program.get_program());
        for (name, value) in program.get_envs() {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        let child = command
            .args(args)
            .env("TERM", "xterm-256color")
            .stdin(theirs.try_clone()?)
            .stdout(theirs.try_clone()?)
            .stderr(theirs.try_clone()?)
            .spawn()?;
        let ours = File::from(ours);
        let said = Arc::<Mutex<String>>::default();
        let (mut from, heard) = (ours.try_clone()?, Arc::clone(&said));
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(length @ 1..) = from.read(&mut buffer) {
                let text = String::from_utf8_lossy(&buffer[..length]);
                lock(&heard).push_str(&text);
            }
        });
        Ok(Self {
            ours,
            theirs,
            said,
            child,
        })
    }

    /// Types, and waits for what is said to it.
    fn talk(&mut self, typed: &str, expected: &str) -> Result<()> {
        self.ours.write_all(typed.as_bytes())?;
        eventually(&format!("{expected:?} after {typed:?}"), || {
            says(&lock(&self.said), &[expected])
        })?;
        // Not before typing: a command may have printed its first lines by then.
        lock(&self.said).clear();
        Ok(())
    }

    fn is_raw(&self) -> Result<bool> {
        let modes = tcgetattr(&self.theirs)?.local_modes;
        Ok(!modes.intersects(LocalModes::ECHO | LocalModes::ICANON))
    }

    fn end(mut self) -> Result<ExitStatus> {
        let status = eventually("the command to end", || {
            self.child.try_wait()?.context("it goes on")
        })?;
        ensure!(!self.is_raw()?, "the terminal was not given back");
        Ok(status)
    }
}

fn lock(said: &Mutex<String>) -> MutexGuard<'_, String> {
    said.lock().unwrap_or_else(PoisonError::into_inner)
}

fn resize(terminal: &impl std::os::fd::AsFd, rows: u16, columns: u16) -> Result<()> {
    let size = Winsize {
        ws_row: rows,
        ws_col: columns,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    Ok(tcsetwinsize(terminal, size)?)
}

fn a_job_has_the_users_terminal_and_gives_it_back(cluster: &Cluster) -> Result<()> {
    pushed(cluster, "runner")?;
    let mut user = Terminal::open(cluster, &["-a", "runner", "run", "sh"])?;
    user.talk("stty size; echo $TERM\n", "30 100\r\nxterm-256color\r\n")?;
    ensure!(
        user.is_raw()?,
        "ctrl-C would end the command, not the job's"
    );
    resize(&user.ours, 40, 120)?;
    let until = "until stty size | grep '40 120'; do sleep 0.1; done\n";
    // A late prompt may begin the line of an answer. The end of the line tells the answer from the echo of the command.
    user.talk(until, "40 120\r\n")?;
    // The process that prints is the one that ctrl-C must end.
    user.talk("(echo sleeps; exec sleep 1000)\n", "sleeps\r\n")?;
    user.talk("\x03", "^C")?;
    user.talk("echo 'goes on'\n", "goes on\r\n")?;
    user.ours.write_all(b"exit 3\n")?;
    let status = user.end()?;
    ensure!(status.code() == Some(3), "{status}");

    let mut user = Terminal::open(cluster, &["-a", "runner", "run", "sh"])?;
    user.talk("echo $((6 * 7))\n", "42\r\n")?;
    Command::new("kill")
        .arg(user.child.id().to_string())
        .status()?;
    let status = user.end()?;
    ensure!(status.code() == Some(1), "{status}");
    eventually("the job to end with its client", || {
        let listed = cluster.flynn(&["-a", "runner", "ps"])?;
        ensure!(!listed.contains("run."), "{listed}");
        Ok(())
    })
}

fn a_job_without_a_terminal_leaves_the_user_his(cluster: &Cluster) -> Result<()> {
    let program = cluster.command("flynn-host");
    let data_dir = cluster.bed.hosts()[0].data_dir.display().to_string();
    let script = "echo one; echo two; exec cat";
    let args = ["--data-dir", &data_dir, "run", "-i", "sh", "-c", script];
    let mut user = Terminal::open_with(&program, &args)?;
    user.talk("", "one\r\ntwo\r\n")?;
    ensure!(
        !user.is_raw()?,
        "lines would begin where the last one ended"
    );
    user.talk("word\n", "word\r\nword\r\n")?;
    user.ours.write_all(b"\x03")?;
    let status = user.end()?;
    ensure!(status.code() == Some(130), "{status}");

    // A terminal without keys would be one that nobody can leave.
    let mut user = Terminal::open_with(&program, &["--data-dir", &data_dir, "run", "-t", "sh"])?;
    user.talk("stty size\n", "30 100\r\n")?;
    user.ours.write_all(b"exit 6\n")?;
    let status = user.end()?;
    ensure!(status.code() == Some(6), "{status}");
    Ok(())
}

fn a_command_enters_a_running_job(cluster: &Cluster) -> Result<()> {
    pushed(cluster, "runner")?;
    let script = "echo $FLYNN_PROCESS_TYPE; test -f Procfile && exit 4";
    let args = ["-a", "runner", "exec", "web.1", "--", "sh", "-c", script];
    let output = cluster.flynn_output(&args)?;
    ensure!(
        output.status.code() == Some(4) && output.stdout == b"web\n",
        "{output:?}"
    );
    let mut user = Terminal::open(cluster, &["-a", "runner", "exec", "web.1"])?;
    user.talk("stty size\n", "30 100\r\n")?;
    user.ours.write_all(b"exit 6\n")?;
    let status = user.end()?;
    ensure!(status.code() == Some(6), "{status}");

    let missing = cluster.flynn_output(&["-a", "runner", "exec", "web.9", "--", "true"])?;
    says(
        &String::from_utf8_lossy(&missing.stderr),
        &["job web.9 does not exist"],
    )?;
    // The platform's jobs have credentials: only operators may look.
    let jobs = cluster.flynn_json(&["-a", "router", "ps"])?;
    let job = jobs[0]["id"].as_str().unwrap_or_default();
    let refused = cluster.flynn_output(&["-a", "router", "exec", job, "--", "env"])?;
    let said = String::from_utf8_lossy(&refused.stderr).into_owned();
    ensure!(refused.stdout.is_empty(), "{refused:?}");
    says(&said, &["is a part of the platform", "`flynn-host exec`"])?;
    let args = [
        "exec",
        job,
        "--",
        "sh",
        "-c",
        "echo $FLYNN_APP_NAME; exit 5",
    ];
    let output = cluster.flynn_host(0, &args).output()?;
    ensure!(
        output.status.code() == Some(5) && output.stdout == b"router\n",
        "{output:?}"
    );
    Ok(())
}
