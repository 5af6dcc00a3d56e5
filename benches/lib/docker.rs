//! A Docker Engine of our own.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Result, ensure};

use crate::{Program, version};

/// An engine with one image, `bench`, which holds busybox.
#[derive(Debug)]
pub struct Docker {
    /// Its name and version.
    pub name: String,
    socket: PathBuf,
    engine: Option<Program>,
}

impl Drop for Docker {
    fn drop(&mut self) {
        self.engine = None;
        // The engine leaves this mounted, and nobody could delete its directory.
        let left = self.socket.with_file_name("exec/netns/default");
        let _ = run(Command::new("umount").arg(left));
    }
}

impl Docker {
    /// Starts an engine that keeps everything below `dir`.
    pub fn start(dir: &Path) -> Result<Self> {
        let dir = dir.join("docker");
        let files = dir.join("files");
        fs::create_dir_all(files.join("bin"))?;
        fs::copy("/bin/busybox", files.join("bin/busybox"))?;
        let socket = dir.join("sock");
        let mut engine = Command::new("dockerd");
        engine
            .args(["--iptables=false", "--ip-forward=false", "--bridge=none"])
            .arg("--data-root")
            .arg(dir.join("data"))
            .arg("--exec-root")
            .arg(dir.join("exec"))
            .arg("--pidfile")
            .arg(dir.join("pid"))
            .arg("--host")
            .arg(format!("unix://{}", socket.display()))
            .stdout(Stdio::null())
            .stderr(fs::File::create(dir.join("log"))?);
        let docker = Self {
            engine: Some(Program::start_until(&mut engine, || {
                run(client(&socket).arg("version").stderr(Stdio::null())).is_ok()
            })?),
            name: version("dockerd", "--version")?,
            socket,
        };
        let archive = dir.join("files.tar");
        run(Command::new("tar")
            .arg("-cf")
            .arg(&archive)
            .arg("-C")
            .arg(&files)
            .arg("."))?;
        run(client(&docker.socket)
            .arg("import")
            .arg(&archive)
            .arg("bench"))?;
        Ok(docker)
    }

    /// The command `docker`, for this engine.
    #[must_use]
    pub fn client(&self) -> Command {
        client(&self.socket)
    }

    /// The process id of `dockerd`.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.engine.as_ref().map_or(0, Program::id)
    }
}

fn run(command: &mut Command) -> Result<()> {
    let status = command.stdout(Stdio::null()).status()?;
    ensure!(status.success(), "{command:?} ended with {status}");
    Ok(())
}

fn client(socket: &Path) -> Command {
    let mut client = Command::new("docker");
    client
        .arg("--host")
        .arg(format!("unix://{}", socket.display()));
    client
}
