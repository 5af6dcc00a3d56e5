//! Jobs in containers of a Docker Engine.
//!
//! ```text
//! daemon ──▶ shim ──▶ flynn-docker-run ══▶ Docker Engine ──▶ init (passes on signals, reaps) ──▶ flynn-docker-run, then job
//!             │            attached before the start, until the end
//!             └──▶ log files, attached clients
//! ```
//!
//! Each job has the shim of [`ProcessRuntime`], whose child is a client of the engine. The client passes the container's streams to the
//! shim, so the job's log is complete while the daemon is down. Docker's own logs are off: after a restart they overlap with lines that
//! were already read, so a client could not resume exactly.
//!
//! Containers share the host's network, and the shim's Landlock rules do not apply to processes that the engine starts. So the client
//! program also starts each command inside the container: it restricts itself to the job's ports and then executes the command. See
//! [`client`].

pub mod client;
mod relay;

use std::{
    collections::HashMap,
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::Duration,
};

use async_trait::async_trait;
use bollard::{
    Docker, body_full,
    errors::Error as DockerError,
    models::{
        ContainerCreateBody, HostConfig, HostConfigLogConfig, Mount as DockerMount, MountType,
        ResourcesUlimits, RestartPolicy, RestartPolicyNameEnum,
    },
    query_parameters::{
        CreateContainerOptionsBuilder, CreateImageOptionsBuilder, InspectContainerOptions,
        KillContainerOptions, ListContainersOptionsBuilder, RemoveContainerOptionsBuilder,
    },
};
use bytes::Bytes;
use flynn_sched::JobId;
use futures::StreamExt;
use sha2::{Digest, Sha256};

use self::client::{Contained, Described, LIMITER, init_pid};
use super::{
    AttachOptions, Attachment, Container, ContainerRuntime, ContainerSpec, ContainerState,
    ExitStatus, Process, Signal, Started, Usage,
    oci::{self, Bundle, INIT, Stack},
    process::{ProcessRuntime, usage},
};
use crate::{Error, Result, attach::Attached};

/// Runs jobs in containers of a Docker Engine on this machine.
///
/// The containers see the same files as those of [`Oci`](super::Oci), so no image is downloaded. The engine may restart: calls fail with
/// [`Error::NoEngine`] meanwhile, and jobs that ended with the engine are reported as lost. After a quick restart, such a job
/// may get its own exit status instead.
#[derive(Debug)]
pub struct DockerRuntime {
    shims: ProcessRuntime,
    /// The program `flynn-docker-run`.
    client: PathBuf,
    socket: PathBuf,
    stack: Stack,
    image: Image,
}

/// The root of all containers.
#[derive(Debug)]
struct Image {
    name: String,
    tag: String,
    archive: Bytes,
}

impl DockerRuntime {
    /// The engine's default socket.
    pub const DEFAULT_SOCKET: &'static str = "/var/run/docker.sock";

    /// Runs jobs under these shims. `client` is the full path of the program that calls [`client::run`], by custom this crate's
    /// `flynn-docker-run`; it runs in containers, too. They see the host's `/usr` and the files `shared`, read-only.
    ///
    /// The engine need not run yet.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] without root, when the init of containers is not installed, or when only some users may run `client`;
    /// [`Error::File`].
    pub fn new(
        shims: ProcessRuntime,
        client: impl Into<PathBuf>,
        shared: Vec<PathBuf>,
    ) -> Result<Self> {
        let client = client.into();
        let program = fs::metadata(&client).map_err(|e| Error::file("find", &client, e))?;
        if program.mode() & 0o001 == 0 {
            return Err(Error::invalid(
                format!("the program {}", client.display()),
                "jobs begin with it, and have users of their own: run `chmod o+x` on it",
            ));
        }
        let stack = Stack::make(NAME, shared)?;
        let image = Image::of(&stack).map_err(|e| Error::file("read", &stack.dir, e))?;
        Ok(Self {
            shims,
            client,
            socket: Self::DEFAULT_SOCKET.into(),
            stack,
            image,
        })
    }

    /// Uses the engine that listens on this socket.
    #[must_use]
    pub fn with_socket(mut self, socket: impl Into<PathBuf>) -> Self {
        self.socket = socket.into();
        self
    }

    /// The name of a job's container.
    fn container(&self, id: &JobId) -> String {
        oci::unique_name(&self.shims.job_dir(id))
    }

    /// Puts the container's first process in the place of the shim's child. The disk guard finds a job's open files by this pid.
    fn with_init(&self, id: &JobId, started: Started) -> Started {
        let pid = init_pid(&self.shims.job_dir(id)).or(started.pid);
        Started { pid, ..started }
    }

    /// Gives the job its files, and makes its container.
    async fn prepare(&self, engine: &Docker, id: &JobId, spec: &ContainerSpec) -> Result<()> {
        let dir = self.shims.job_dir(id);
        let contained = Contained {
            socket: self.socket.clone(),
            name: self.container(id),
            ports: (!spec.is_trusted).then(|| spec.ports.clone()),
            has_stdin: spec.process.has_stdin,
            memory_bytes: spec.limits.memory_bytes,
            process: Described::new(spec.process.has_terminal),
        };
        let command = contained.limited(spec.process.args.clone(), oci::variables(&spec.process));
        let written = {
            let (id, spec, dir, client) =
                (id.clone(), spec.clone(), dir.clone(), self.client.clone());
            let view = self.stack.view(&self.stack.dir, &spec);
            tokio::task::spawn_blocking(move || -> io::Result<(u32, PathBuf)> {
                let user = oci::give_files(&id, &spec)?.unwrap_or(0);
                for (file, text) in USERS.into_iter().zip(oci::users(user)) {
                    oci::write_for_all(dir.join(file), &text)?;
                }
                Bundle::write_client(&client, &dir, &contained, view)?;
                Ok((user, oci::resolvers(&spec, &dir)?))
            })
        };
        let (user, resolvers) = written
            .await
            .map_err(|_| Error::Closed)?
            .map_err(|e| Error::file("prepare a container in", &dir, e))?;
        let name = self.container(id);
        let body = self.body(id, spec, command, &dir, user, &resolvers);
        let options = CreateContainerOptionsBuilder::new().name(&name).build();
        for _ in 0..CREATE_TRIES {
            let created = engine.create_container(Some(options.clone()), body.clone());
            match created.await {
                Ok(_) => return Ok(()),
                // The name is ours: the container was left behind when its job's directory was removed.
                Err(error) if status(&error) == Some(409) => remove(engine, &name).await,
                // The image was never imported, or was pruned.
                Err(error) if status(&error) == Some(404) => self.image.make(engine).await,
                Err(error) => Err(error),
            }
            .map_err(|e| failed(id, "create the container of", e))?;
        }
        Err(failed(
            id,
            "create the container of",
            "its image vanishes again and again",
        ))
    }

    fn body(
        &self,
        id: &JobId,
        spec: &ContainerSpec,
        (args, env): (Vec<String>, Vec<String>),
        dir: &Path,
        user: u32,
        resolvers: &Path,
    ) -> ContainerCreateBody {
        let mount = |source: &Path, target: &Path, read_only: bool| DockerMount {
            typ: Some(MountType::BIND),
            source: Some(source.to_string_lossy().into_owned()),
            target: Some(target.to_string_lossy().into_owned()),
            read_only: Some(read_only),
            ..DockerMount::default()
        };
        let mut mounts = vec![
            mount(&self.stack.init, Path::new(INIT), true),
            mount(&self.client, Path::new(LIMITER), true),
        ];
        let shared = self.stack.binds(resolvers);
        mounts.extend(shared.map(|(source, target)| mount(source, target, true)));
        let users = USERS.into_iter();
        mounts
            .extend(users.map(|file| mount(&dir.join(file), &Path::new("/etc").join(file), true)));
        mounts.extend(oci::own_mounts(spec).map(|own| mount(&own.source, &own.target, false)));
        let init = [INIT, "-g", "--"].map(str::to_owned);
        let number = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
        let limits = &spec.limits;
        let memory = limits.memory_bytes.map(|m| number(m.max(LEAST_MEMORY)));
        let quota = limits.cpu_millis.map(oci::cpu_quota_micros).map(number);
        // The engine has all jobs in one cgroup, and with systemd the host's daemon, too: no user's job may outweigh the platform.
        let shares = match spec.is_trusted {
            true => Some(10_000),
            false => limits.cpu_shares().map(|shares| shares.min(2_500)),
        };
        let host = HostConfig {
            network_mode: Some("host".to_owned()),
            extra_hosts: spec.addr.map(|addr| vec![format!("{id}:{addr}")]),
            readonly_rootfs: Some(true),
            mounts: Some(mounts),
            cap_drop: Some(vec!["ALL".to_owned()]),
            cap_add: spec.is_trusted.then(oci::trusted),
            // The engine has a list of system calls of its own.
            security_opt: Some(vec!["no-new-privileges".to_owned()]),
            memory,
            // Together with swap.
            memory_swap: memory,
            shm_size: Some(number(limits.shared_memory_bytes())),
            cpu_period: quota.map(|_| number(oci::CPU_PERIOD_MICROS)),
            cpu_quota: quota,
            cpu_shares: shares.map(number),
            pids_limit: limits.max_processes.map(number),
            ulimits: limits.allowed_files().map(number).map(|files| {
                vec![ResourcesUlimits {
                    name: Some("nofile".to_owned()),
                    soft: Some(files),
                    hard: Some(files),
                }]
            }),
            oom_score_adj: Some(spec.oom_score_adj()),
            log_config: Some(HostConfigLogConfig {
                typ: Some("none".to_owned()),
                config: None,
            }),
            restart_policy: Some(RestartPolicy {
                name: Some(RestartPolicyNameEnum::NO),
                maximum_retry_count: None,
            }),
            ..HostConfig::default()
        };
        ContainerCreateBody {
            image: Some(self.image.full_name()),
            hostname: Some(id.to_string()),
            user: Some(format!("{user}:{user}")),
            working_dir: Some(ContainerSpec::APP.to_owned()),
            env: Some(only(env)),
            cmd: Some(init.into_iter().chain(args).collect()),
            tty: Some(spec.process.has_terminal),
            open_stdin: Some(spec.process.has_stdin || spec.process.has_terminal),
            stdin_once: Some(spec.process.has_stdin),
            labels: Some(HashMap::from([
                (HOST.to_owned(), self.host()),
                (JOB.to_owned(), id.to_string()),
            ])),
            host_config: Some(host),
            ..ContainerCreateBody::default()
        }
    }

    /// The label that tells our containers from those of other hosts on the same engine.
    fn host(&self) -> String {
        self.shims.dir().to_string_lossy().into_owned()
    }

    async fn engine(&self) -> Result<Docker> {
        connect(&self.socket).await
    }
}

#[async_trait]
impl ContainerRuntime for DockerRuntime {
    fn name(&self) -> &'static str {
        NAME
    }

    fn has_own_files(&self) -> bool {
        true
    }

    fn runs_images(&self) -> bool {
        false
    }

    async fn ping(&self) -> Result<()> {
        // Not `connect`: to tell its version, the engine starts several programs.
        let engine = open(&self.socket, PING_SECONDS)?;
        let answered = engine.ping().await;
        answered.map(drop).map_err(|e| no_engine(&self.socket, &e))
    }

    async fn create(&self, id: &JobId, spec: &ContainerSpec) -> Result<()> {
        let refused = [
            ("run no images", spec.image.is_some()),
            ("give jobs no addresses", spec.network.is_some()),
            ("build no images", spec.makes_containers),
        ];
        if let Some((what, _)) = refused.into_iter().find(|(_, is_wanted)| *is_wanted) {
            return Err(Error::invalid(
                format!("job {id}"),
                format!("hosts that use a Docker Engine {what}; set one up with runc"),
            ));
        }
        let engine = self.engine().await?;
        let prepare = self.prepare(&engine, id, spec);
        self.shims.create_with(id, spec, prepare).await
    }

    async fn start(&self, id: &JobId) -> Result<Started> {
        let started = self.shims.start(id).await;
        if let Err(Error::Command { .. }) = started {
            // It may be the engine that is missing, not the command.
            self.engine().await?;
        }
        Ok(self.with_init(id, started?))
    }

    async fn attach(&self, id: &JobId, options: AttachOptions) -> Result<Attachment> {
        self.shims.attach(id, options).await
    }

    async fn exec(
        &self,
        id: &JobId,
        process: &Process,
        options: AttachOptions,
    ) -> Result<Attached> {
        self.shims.exec(id, process, options).await
    }

    async fn kill(&self, id: &JobId, signal: Signal) -> Result<()> {
        // Killing the client as well would lose output that is on its way.
        if signal == Signal::KILL {
            let engine = self.engine().await?;
            let name = self.container(id);
            let killed = engine.kill_container(&name, None::<KillContainerOptions>);
            if killed.await.is_ok() {
                return Ok(());
            }
        }
        self.shims.kill(id, signal).await
    }

    async fn wait(&self, id: &JobId) -> Result<ExitStatus> {
        self.shims.wait(id).await
    }

    async fn delete(&self, id: &JobId) -> Result<()> {
        let engine = self.engine().await?;
        let removed = remove(&engine, &self.container(id)).await;
        removed.map_err(|e| failed(id, "remove the container of", e))?;
        self.shims.delete(id).await
    }

    async fn usage(&self, id: &JobId) -> Result<Usage> {
        // Not `connect`, as in `ping`: each scrape of the metrics asks for all jobs.
        let (engine, name) = (open(&self.socket, TIMEOUT_SECONDS)?, self.container(id));
        // Not the engine's statistics: Debian 12's engine gives them only once a second, which is too slow for callers.
        let inspected = engine.inspect_container(&name, None::<InspectContainerOptions>);
        let container = inspected.await.map_err(|error| match status(&error) {
            Some(404) => Error::UnknownJob { job: id.clone() },
            _ => failed(id, "measure the container of", error),
        })?;
        let usage = container
            .state
            .and_then(|state| usage::of_cgroup_of(state.pid?));
        usage.ok_or_else(|| Error::NotRunning { job: id.clone() })
    }

    async fn list(&self) -> Result<Vec<Container>> {
        let (socket, jobs) = (self.socket.clone(), self.shims.dir().to_owned());
        // It may take a minute with a frozen engine, and a daemon lists at its start, while its lease runs out.
        tokio::spawn(async move {
            if let Err(error) = clear_up(&socket, &jobs).await {
                tracing::warn!(%error, "could not look for containers that are left over");
            }
        });
        let mut containers = self.shims.list().await?;
        for container in &mut containers {
            if let ContainerState::Running(started) = &mut container.state {
                *started = self.with_init(&container.id, *started);
            }
        }
        Ok(containers)
    }
}

impl Image {
    fn of(stack: &Stack) -> io::Result<Self> {
        // Other hosts of this machine may just be writing the stack's own directory.
        let name = format!("image-{}", uuid::Uuid::new_v4());
        let dir = stack.dir.with_file_name(name);
        let archived =
            oci::make_stack(&dir, &stack.read_only, &[]).and_then(|()| Self::archive(&dir));
        fs::remove_dir_all(&dir)?;
        archived
    }

    fn archive(dir: &Path) -> io::Result<Self> {
        let mut tar = tar::Builder::new(Vec::new());
        tar.mode(tar::HeaderMode::Deterministic);
        tar.follow_symlinks(false);
        tar.append_dir_all(".", dir)?;
        let archive = Bytes::from(tar.into_inner()?);
        Ok(Self {
            name: "flynn-stack".to_owned(),
            tag: hex::encode(&Sha256::digest(&archive)[..6]),
            archive,
        })
    }

    fn full_name(&self) -> String {
        format!("{}:{}", self.name, self.tag)
    }

    async fn make(&self, engine: &Docker) -> Result<(), DockerError> {
        let options = CreateImageOptionsBuilder::new().from_src("-");
        let options = options.repo(&self.name).tag(&self.tag).build();
        let archive = body_full(self.archive.clone());
        let mut progress = engine.create_image(Some(options), Some(archive), None);
        while let Some(step) = progress.next().await {
            step?;
        }
        Ok(())
    }
}

/// The variables, preceded by the bare names of those that the engine would add: a name without a value is unset.
fn only(variables: Vec<String>) -> Vec<String> {
    let added = ["HOSTNAME", "PATH", "TERM"].map(str::to_owned);
    added.into_iter().chain(variables).collect()
}

/// Removes containers whose job's directory in `jobs` is gone: someone deleted it, or the engine was away when the job was.
async fn clear_up(socket: &Path, jobs: &Path) -> Result<(), crate::error::BoxError> {
    let engine = connect(socket).await?;
    let ours = HashMap::from([("label", vec![format!("{HOST}={}", jobs.display())])]);
    let options = ListContainersOptionsBuilder::new().all(true).filters(&ours);
    for container in engine.list_containers(Some(options.build())).await? {
        let job = container.labels.and_then(|mut labels| labels.remove(JOB));
        let id = job.and_then(|job| JobId::parse(job).ok());
        if let (Some(id), Some(name)) = (id, container.id)
            && !jobs.join(id.as_str()).exists()
        {
            remove(&engine, &name).await?;
        }
    }
    Ok(())
}

/// Connects to the engine, and checks that it answers.
async fn connect(socket: &Path) -> Result<Docker> {
    let negotiated = open(socket, TIMEOUT_SECONDS)?.negotiate_version();
    negotiated.await.map_err(|e| no_engine(socket, &e))
}

/// A client of the engine. It has sent no request yet.
fn open(socket: &Path, timeout_seconds: u64) -> Result<Docker> {
    // This one names no version of the API. An engine refuses one that is newer than its own.
    let opened = Docker::connect_with_host(&format!("unix://{}", socket.display()));
    let opened = opened.map(|it| it.with_timeout(Duration::from_secs(timeout_seconds)));
    opened.map_err(|e| no_engine(socket, &e))
}

fn no_engine(socket: &Path, error: &DockerError) -> Error {
    tracing::debug!(%error, "the Docker Engine does not answer");
    Error::NoEngine {
        socket: socket.to_owned(),
    }
}

/// Kills and removes a container, if it is there.
async fn remove(engine: &Docker, name: &str) -> Result<(), DockerError> {
    let options = RemoveContainerOptionsBuilder::new().force(true).build();
    match engine.remove_container(name, Some(options)).await {
        Err(error) if status(&error) == Some(404) => Ok(()),
        // Someone else is removing it.
        Err(error) if status(&error) == Some(409) => Ok(()),
        removed => removed,
    }
}

/// The HTTP status that an engine answered with, if it did.
fn status(error: &DockerError) -> Option<u16> {
    match error {
        DockerError::DockerResponseServerError { status_code, .. } => Some(*status_code),
        _ => None,
    }
}

fn failed(id: &JobId, operation: &'static str, source: impl Into<crate::error::BoxError>) -> Error {
    Error::Runtime {
        runtime: NAME,
        operation,
        job: id.clone(),
        source: source.into(),
    }
}

const NAME: &str = "docker";
/// The labels of our containers.
const HOST: &str = "flynn.host";
const JOB: &str = "flynn.job";
/// Files of the job's directory that the container sees in `/etc`.
const USERS: [&str; 2] = ["passwd", "group"];
/// Engines refuse less.
const LEAST_MEMORY: u64 = 6 << 20;
const TIMEOUT_SECONDS: u64 = 60;
/// An engine that is only busy answers a ping much sooner.
const PING_SECONDS: u64 = 10;
/// The first try may find a leftover container, the second a missing image.
const CREATE_TRIES: usize = 3;
