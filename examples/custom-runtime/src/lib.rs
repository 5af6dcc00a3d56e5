//! A [`ContainerRuntime`] of your own that combines two others. For example, users' jobs run under gVisor, which keeps them from the
//! host's kernel, and the platform's own jobs run under runc at full speed.
//!
//! Few runtimes need to start from nothing. `ProcessRuntime` gives each job a shim that outlives the daemon, keeps the log, and handles
//! terminals and exit statuses; this crate only chooses the runtime. `tests/conformance.rs` runs the whole contract on it.

use async_trait::async_trait;
use flynn_host::{
    Error, Result,
    attach::Attached,
    runtime::{
        AttachOptions, Attachment, Container, ContainerRuntime, ContainerSpec, ExitStatus, Process,
        Signal, Started, Usage,
    },
};
use flynn_sched::JobId;

/// Two runtimes as one. It keeps no state: each call goes to the runtime that has the job's container, also after a restart.
#[derive(Debug)]
pub struct SplitRuntime<Ours, Strangers> {
    ours: Ours,
    strangers: Strangers,
}

impl<Ours: ContainerRuntime, Strangers: ContainerRuntime> SplitRuntime<Ours, Strangers> {
    /// Runs the platform's own jobs under `ours` and all others under `strangers`.
    ///
    /// # Panics
    ///
    /// When only one of them gives containers a file system of their own: the host computes the paths of all jobs in one way.
    #[must_use]
    pub fn new(ours: Ours, strangers: Strangers) -> Self {
        assert_eq!(ours.has_own_files(), strangers.has_own_files());
        Self { ours, strangers }
    }
}

/// Asks the second runtime if the first does not know the job.
macro_rules! whoever_has_it {
    ($self:ident.$method:ident($($argument:expr),*)) => {
        match $self.ours.$method($($argument),*).await {
            Err(Error::UnknownJob { .. }) => $self.strangers.$method($($argument),*).await,
            answer => answer,
        }
    };
}

// A method that the trait gains with a default would not reach the two runtimes: the compiler says so here.
#[deny(clippy::missing_trait_methods)]
#[async_trait]
impl<Ours: ContainerRuntime, Strangers: ContainerRuntime> ContainerRuntime
    for SplitRuntime<Ours, Strangers>
{
    fn name(&self) -> &'static str {
        "split"
    }

    fn has_own_files(&self) -> bool {
        self.ours.has_own_files()
    }

    fn runs_images(&self) -> bool {
        self.ours.runs_images() && self.strangers.runs_images()
    }

    fn shares_files(&self) -> bool {
        self.ours.shares_files() && self.strangers.shares_files()
    }

    async fn ping(&self) -> Result<()> {
        self.ours.ping().await?;
        self.strangers.ping().await
    }

    async fn create(&self, id: &JobId, spec: &ContainerSpec) -> Result<()> {
        match spec.is_trusted {
            true => self.ours.create(id, spec).await,
            false => self.strangers.create(id, spec).await,
        }
    }

    async fn start(&self, id: &JobId) -> Result<Started> {
        whoever_has_it!(self.start(id))
    }

    async fn attach(&self, id: &JobId, options: AttachOptions) -> Result<Attachment> {
        whoever_has_it!(self.attach(id, options))
    }

    async fn exec(
        &self,
        id: &JobId,
        process: &Process,
        options: AttachOptions,
    ) -> Result<Attached> {
        whoever_has_it!(self.exec(id, process, options))
    }

    async fn kill(&self, id: &JobId, signal: Signal) -> Result<()> {
        whoever_has_it!(self.kill(id, signal))
    }

    async fn wait(&self, id: &JobId) -> Result<ExitStatus> {
        whoever_has_it!(self.wait(id))
    }

    async fn delete(&self, id: &JobId) -> Result<()> {
        self.ours.delete(id).await?;
        self.strangers.delete(id).await
    }

    async fn usage(&self, id: &JobId) -> Result<Usage> {
        whoever_has_it!(self.usage(id))
    }

    async fn list(&self) -> Result<Vec<Container>> {
        let mut containers = self.ours.list().await?;
        containers.extend(self.strangers.list().await?);
        Ok(containers)
    }
}

/// Has the tests compile the guide's code.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/write-a-runtime.md")]
struct Guide;
