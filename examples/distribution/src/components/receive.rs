//! The receiver: git over SSH, and builds as jobs.

mod lead;
mod metrics;

use std::{
    env, fs, io::ErrorKind, net::SocketAddr, os::unix::fs::PermissionsExt as _, path::PathBuf,
    pin::pin, process::ExitCode, sync::Arc, time::Duration,
};

use anyhow::{Context as _, Result};
use flynn_controller::http::Client as Controller;
use flynn_discovery::{
    cli::program,
    http::{Client as Http, Secret, serve},
};
use flynn_receive::{
    Receiver, StaticServer,
    blob::BlobStore,
    build::JobBuildRunner,
    builder::{build_env, main_in_job},
    garbage,
    ssh::HostKey,
};
use tokio::{net::TcpStream, time::sleep};
use tokio_util::sync::CancellationToken;

use self::metrics::CountedBuilds;
use crate::{
    blobs::{self, make_capability_key},
    components::job_env::{self, JobEnv},
    listen,
};

/// `flynn-receive serve` serves; `flynn-receive build` is what a build job runs; `flynn-receive serve-static DIR` is what a
/// static site runs.
pub fn main() -> ExitCode {
    let mut args = env::args().skip(1);
    match (args.next().as_deref(), args.next()) {
        (Some("build"), None) => program::command("flynn-receive", async {
            Ok(main_in_job(&env::current_dir()?, env::vars().collect()).await)
        }),
        (Some("serve-static"), Some(root)) => {
            program::service("flynn-receive", serve_static(root.into()))
        }
        (Some("serve"), None) => program::service("flynn-receive", receive()),
        _ => program::bad_usage(
            "flynn-receive",
            "it is started by a host: with `serve`, with `build`, or with `serve-static DIR`",
        ),
    }
}

async fn receive() -> Result<()> {
    let mut stop = pin!(program::shutdown()?);
    let job = JobEnv::from_env()?;
    // Listen only while this host's router does, so that the other routers send pushes to receivers that reach the controller.
    let router = SocketAddr::new(job.addr, job_env::port("ROUTER_PORT", 80)?);
    tokio::select! {
        () = until_listening(router) => {}
        () = &mut stop => return Ok(()),
    }
    let data_dir = PathBuf::from(job_env::variable("FLYNN_VOLUME_DATA")?);
    // git runs as other users.
    fs::set_permissions(&data_dir, fs::Permissions::from_mode(0o711))?;
    let ssh_listener = job.listen("PORT", "receiver").await?;
    let http_listener = job.listen("PORT_1", "receiver").await?;

    let blobs: Arc<dyn BlobStore> = Arc::new(blobs::of_part(&job)?);
    let capabilities = make_capability_key(&*job.backend).await?;
    let _following = job.follow_admissions();

    let http = controller(router)?;
    let controller = Controller::over(http.clone());
    let collector = controller.clone();
    let exe = env::current_exe().context("our own program cannot be found")?;
    let build = vec![exe.display().to_string(), "build".to_owned()];
    let env = build_env(env::vars().filter(|(name, _)| name != "HOME" && name != "TMPDIR"));
    let runner = JobBuildRunner::new(
        controller.clone(),
        Arc::clone(&blobs),
        blobs::servers(&job),
        capabilities,
        build,
    )
    .with_cell(job.certificate.authority())
    .with_env(env.clone());
    let runner = CountedBuilds::new(runner);
    let counted = Arc::clone(&runner);
    let _metrics = crate::metrics::serve(&job, "PORT_2", move || counted.metrics()).await?;
    let host_key = HostKey::parse(&job_env::variable("SSH_HOST_KEY")?)?;
    let receiver = Receiver::builder(http, runner, host_key, data_dir.join("repositories"))
        .with_path(env::var("PATH").unwrap_or_default())
        .with_images(Arc::clone(&blobs), env)
        .with_domain(&job_env::variable("DOMAIN")?)
        .with_http_port(router.port())
        .with_https_port(job_env::port("ROUTER_HTTPS_PORT", 443)?)
        .build()
        .await?;

    let stopping = CancellationToken::new();
    let stopped = stopping.clone().cancelled_owned();
    let collecting = tokio::spawn(async move { garbage::run(&collector, &*blobs, stopped).await });
    tracing::info!("receiving");
    let stop = async {
        tokio::select! {
            () = stop => {}
            () = until_gone(router) => tracing::error!(%router, "this host's router is down: taking no pushes until it is back"),
            () = lead::until_unfit(&job, &controller, &data_dir) => tracing::error!("the disk is nearly full: restarting, so that another receiver takes the pushes"),
        }
    };
    receiver.run(ssh_listener, http_listener, stop).await?;
    stopping.cancel();
    collecting.await?;
    Ok(())
}

/// The controller behind this host's router, which knows the controllers that are up.
///
/// Not behind other routers: their addresses can pass to a worker, which must not see the key.
fn controller(router: SocketAddr) -> Result<Http> {
    let domain = job_env::variable("DOMAIN")?;
    let key = Secret::new(job_env::variable("CONTROLLER_KEY")?);
    Ok(Http::new(vec![format!("http://{router}")])?
        .with_key(key)
        .with_noun("controller")
        .with_host(&format!("controller.{domain}")))
}

async fn until_listening(router: SocketAddr) {
    if is_refused(router).await {
        tracing::info!(%router, "waiting for this host's router");
    }
    while is_refused(router).await {
        sleep(Duration::from_millis(100)).await;
    }
}

/// Returns when the router has refused connections for ten seconds. A crashed one is back sooner.
async fn until_gone(router: SocketAddr) {
    let mut refusals = 0;
    while refusals < 5 {
        sleep(Duration::from_secs(2)).await;
        refusals = if is_refused(router).await {
            refusals + 1
        } else {
            0
        };
    }
}

async fn is_refused(addr: SocketAddr) -> bool {
    let connected = TcpStream::connect(addr).await;
    connected.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}

/// Serves a directory on `PORT`.
async fn serve_static(root: PathBuf) -> Result<()> {
    let stop = program::shutdown()?;
    let ip = env::var("LISTEN_IP")
        .or_else(|_| env::var("EXTERNAL_IP"))
        .unwrap_or_else(|_| "127.0.0.1".to_owned());
    let ip = ip
        .parse()
        .with_context(|| format!("LISTEN_IP={ip} is not an IP address"))?;
    let listener = listen(ip, job_env::port("PORT", 8080)?, "file server").await?;
    let server = StaticServer::new(&root).await?;
    tracing::info!(addr = %listener.local_addr()?, root = %root.display(), "serving files");
    serve(listener, server.router(), stop).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::{net::TcpListener, time::timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_receiver_serves_only_while_its_router_listens() {
        let minute = Duration::from_secs(60);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let router = listener.local_addr().unwrap();
        until_listening(router).await;
        timeout(minute, until_gone(router)).await.unwrap_err();
        drop(listener);
        until_gone(router).await;
        timeout(minute, until_listening(router)).await.unwrap_err();
    }
}
