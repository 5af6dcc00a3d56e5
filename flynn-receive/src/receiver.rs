//! The [`Receiver`]: its builder, and its SSH and HTTP servers.

use std::{collections::BTreeMap, io, path::PathBuf, sync::Arc, time::Duration};

use flynn_controller::http::Client;
use flynn_discovery::http::{Client as Http, SlowBodies, serve};
use parking_lot::Mutex;
use tokio::{net::TcpListener, sync::Semaphore, try_join};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::info;

use crate::{
    Error, Result,
    blob::{BlobStore, remove_leftovers},
    build::BuildRunner,
    deploy::{Deployer, Pipeline, Routers},
    git::{MAX_PUSH_BYTES, PRIVATE, Repositories, make_dir},
    http::{
        Api, router,
        webhook::{MAX_BUFFERED, resume},
    },
    push::Pushes,
    registry::{Apps, Registry},
    slug::Limits,
    ssh::{HostKey, SshServer},
};

/// Takes `git push` over SSH and HTTP, builds, releases, deploys.
///
/// Any number of receivers may run; they share the host key, and know nothing of each other.
#[derive(Debug)]
pub struct Receiver {
    ssh: SshServer,
    api: Arc<Api>,
    /// The controller's client, which is given each HTTP caller's key.
    controller: Http,
    fingerprint: String,
}

/// The settings of a [`Receiver`].
#[derive(Debug)]
pub struct ReceiverBuilder {
    controller: Http,
    runner: Arc<dyn BuildRunner>,
    host_key: HostKey,
    data_dir: PathBuf,
    path: String,
    push_limit: u64,
    source_limits: Limits,
    http_port: u16,
    https_port: u16,
    domain: Option<String>,
    turn_timeout: Duration,
    images: Option<(Arc<dyn BlobStore>, BTreeMap<String, String>)>,
}

impl Receiver {
    /// A receiver for the apps of `controller`, whose builds `runner` carries out. SSH clients know it by `host_key`;
    /// repositories are cached in `data_dir`.
    #[must_use]
    pub fn builder(
        controller: Http,
        runner: Arc<dyn BuildRunner>,
        host_key: HostKey,
        data_dir: impl Into<PathBuf>,
    ) -> ReceiverBuilder {
        ReceiverBuilder {
            controller,
            runner,
            host_key,
            data_dir: data_dir.into(),
            path: DEFAULT_PATH.to_owned(),
            push_limit: MAX_PUSH_BYTES,
            source_limits: Limits::default(),
            http_port: 80,
            https_port: 443,
            domain: None,
            turn_timeout: TURN_TIMEOUT,
            images: None,
        }
    }

    /// Serves on both listeners until `shutdown`. Then running pushes and their builds are stopped, and their clients told.
    ///
    /// # Errors
    ///
    /// A listener is broken.
    pub async fn run(
        self,
        ssh: TcpListener,
        http: TcpListener,
        shutdown: impl Future<Output = ()>,
    ) -> io::Result<()> {
        info!(ssh = ?ssh.local_addr(), http = ?http.local_addr(), host_key = self.fingerprint, "taking pushes");
        let Api { closing, tasks, .. } = &*self.api;
        let close = async {
            tokio::select! {
                () = shutdown => {}
                () = self.api.pushes.sweep() => {}
            }
            closing.cancel();
            tasks.close();
            Ok(())
        };
        tasks.spawn(resume(Arc::clone(&self.api)));
        let routes = router(Arc::clone(&self.api), self.controller);
        let serving = serve(http, routes, closing.clone().cancelled_owned());
        try_join!(close, serving, self.ssh.run(ssh, closing.cancelled()))?;
        tasks.wait().await;
        Ok(())
    }
}

impl ReceiverBuilder {
    /// The `PATH` for `git`; default [`DEFAULT_PATH`].
    #[must_use]
    pub fn with_path(mut self, path: impl Into<String>) -> Self {
        self.path = path.into();
        self
    }

    /// The most bytes of one push; default [`MAX_PUSH_BYTES`].
    #[must_use]
    pub const fn with_push_limit(mut self, bytes: u64) -> Self {
        self.push_limit = bytes;
        self
    }

    /// Bounds of the files of an app.
    #[must_use]
    pub const fn with_source_limits(mut self, limits: Limits) -> Self {
        self.source_limits = limits;
        self
    }

    /// The router's HTTP port, for the address that is shown after a push; default 80.
    #[must_use]
    pub const fn with_http_port(mut self, port: u16) -> Self {
        self.http_port = port;
        self
    }

    /// The router's HTTPS port, for the address of an app that has a certificate; default 443.
    #[must_use]
    pub const fn with_https_port(mut self, port: u16) -> Self {
        self.https_port = port;
        self
    }

    /// The domain in which each app has its name. A `flynn.toml` cannot claim other names there.
    #[must_use]
    pub fn with_domain(mut self, domain: &str) -> Self {
        self.domain = Some(domain.to_ascii_lowercase());
        self
    }

    /// How long a push waits for a deployment of its app that is under way before it is refused; default
    /// [`TURN_TIMEOUT`].
    #[must_use]
    pub const fn with_turn_timeout(mut self, timeout: Duration) -> Self {
        self.turn_timeout = timeout;
        self
    }

    /// Also serves a registry of images, which are kept in `blobs`. `skopeo` and `curl` copy images from other registries, with the
    /// environment `env` (see [`build_env`](crate::builder::build_env)).
    #[must_use]
    pub fn with_images(mut self, blobs: Arc<dyn BlobStore>, env: BTreeMap<String, String>) -> Self {
        self.images = Some((blobs, env));
        self
    }

    /// Builds the receiver, and checks that git is installed and the directory is writable.
    ///
    /// If this program is root, git runs as another user for each app. Those users must be able to pass through the directories
    /// above the receiver's.
    ///
    /// # Errors
    ///
    /// [`Error::Upstream`] without git; [`Error::Storage`] without a directory.
    pub async fn build(self) -> Result<Receiver> {
        let uploads = self.data_dir.join("uploads");
        make_dir(&uploads, PRIVATE)
            .map_err(Error::storage(format!("make {}", uploads.display())))?;
        remove_leftovers(&uploads).await?;
        let repositories = Repositories::open(&self.data_dir, &self.path, self.push_limit).await?;
        let controller = Client::over(self.controller.clone());
        let registry = self.images.map(|(blobs, env)| {
            Registry::new(blobs, Apps::All(Box::new(controller.clone())), uploads, env)
        });
        let deployer = Deployer {
            controller: controller.clone(),
            routers: Routers {
                controller: controller.clone(),
                http_port: self.http_port,
                https_port: self.https_port,
            },
            domain: self.domain,
            turn_timeout: self.turn_timeout,
        };
        let pushes = Arc::new(Pushes {
            repositories,
            pipeline: Arc::new(Pipeline::new(self.runner, deployer)),
            source_limits: self.source_limits,
        });
        let api = Api {
            pushes: Arc::clone(&pushes),
            registry,
            waiting: Mutex::default(),
            clones: Mutex::default(),
            buffered: Semaphore::new(MAX_BUFFERED),
            slow_calls: SlowBodies::default(),
            closing: CancellationToken::new(),
            tasks: TaskTracker::new(),
        };
        Ok(Receiver {
            fingerprint: self.host_key.fingerprint(),
            ssh: SshServer::new(self.host_key, controller, pushes),
            api: Arc::new(api),
            controller: self.controller,
        })
    }
}

/// The default `PATH` for `git`.
pub const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// How long a push waits for a deployment of its app that is under way.
pub const TURN_TIMEOUT: Duration = Duration::from_secs(120);
