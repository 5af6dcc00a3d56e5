//! The build inside a build job.
//!
//! The job has the source as its directory and one environment variable with its order: what to build, and signed URLs
//! to upload to. It holds no secret of the cluster. Its output is what the pusher sees; the last line is its report.

use std::{collections::BTreeMap, path::Path, process::ExitCode, sync::Arc, time::Duration};

use bytes::Bytes;
use flynn_discovery::{Credentials, Identity, one_line};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncWrite, AsyncWriteExt},
    signal::unix::{SignalKind, signal},
    sync::mpsc,
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use super::{Build, Built, BuiltImage, ImageOrder, build_env, image::ImageBuild};
use crate::{
    Console, Error, ProcessGroup, Result,
    blob::{BlobName, Capability, HttpBlobStore},
    cache,
    process::Launcher,
    slug::temporary_dir,
};

/// A build job's order, as JSON in the variable [`JOB_ORDER_VARIABLE`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct JobOrder {
    /// URLs of blob servers.
    pub(crate) blobs: Vec<String>,
    /// The fingerprint of the cell whose certificates these have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cell: Option<String>,
    /// The queries that permit: to upload the slug, to read the cache, to write the cache.
    pub(crate) put_slug: String,
    pub(crate) get_cache: String,
    pub(crate) put_cache: String,
    pub(crate) cache: BlobName,
    /// The builder adds the job's variables with [`SECRET_PREFIX`].
    pub(crate) app_env: BTreeMap<String, String>,
    pub(crate) timeout_ms: u64,
    pub(crate) slug_limit: u64,
    /// The job's limit, in thousandths of a core.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cpu_millis: Option<i64>,
    /// An image is built, and not a slug.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) image: Option<ImageOrder>,
}

/// How a build job ended, as JSON in its last line, after [`REPORT_PREFIX`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum JobReport {
    Built(Built),
    BuiltImage(BuiltImage),
    Refused(String),
}

/// The prefix of a build job's last line.
pub(crate) const REPORT_PREFIX: &str = "##flynn-build ";

/// The prefix of the job's variables that hold the app's variables.
pub(crate) const SECRET_PREFIX: &str = "FLYNN_BUILD_SECRET_";
/// The environment variable that holds a build job's order.
pub(crate) const JOB_ORDER_VARIABLE: &str = "FLYNN_BUILD";

/// Carries out a build job in the directory `dir`, which holds the source; `vars` is the job's environment.
///
/// Writes what happens to standard output. A stopped job (`SIGTERM`) stops the programs it runs.
pub async fn main_in_job(dir: &Path, vars: BTreeMap<String, String>) -> ExitCode {
    let (console, written) = Console::lossless();
    let building = async move {
        let cancel = CancellationToken::new();
        let build = build(dir, &vars, &console, &cancel);
        tokio::select! {
            result = build => result,
            () = terminated() => {
                // Dropping the build has killed its programs.
                Err(Error::Stopped { what: "the build" })
            }
        }
    };
    let mut stdout = tokio::io::stdout();
    let (result, ()) = tokio::join!(building, print_lines(written, &mut stdout));
    let (report, code) = match result {
        Ok(report) => (report, ExitCode::SUCCESS),
        Err(error) => (JobReport::Refused(one_line(&error)), ExitCode::FAILURE),
    };
    if let Ok(json) = serde_json::to_string(&report) {
        print(format!("{REPORT_PREFIX}{json}\n").as_bytes(), &mut stdout).await;
    }
    code
}

/// Prints the build's output, and ends its last line: the receiver finds the report only at the start of a line.
async fn print_lines(
    mut written: mpsc::Receiver<Bytes>,
    to: &mut (impl AsyncWrite + Send + Unpin),
) {
    let mut last = b'\n';
    while let Some(bytes) = written.recv().await {
        last = bytes.last().copied().unwrap_or(last);
        print(&bytes, to).await;
    }
    if last != b'\n' {
        print(b"\n", to).await;
    }
}

async fn print(bytes: &[u8], to: &mut (impl AsyncWrite + Send + Unpin)) {
    // Ignore errors: without a reader, the build goes on until it is stopped.
    let _ = to.write_all(bytes).await;
    let _ = to.flush().await;
}

async fn build(
    dir: &Path,
    vars: &BTreeMap<String, String>,
    console: &Console,
    cancel: &CancellationToken,
) -> Result<JobReport> {
    let order = vars.get(JOB_ORDER_VARIABLE).ok_or_else(|| {
        Error::invalid(
            JOB_ORDER_VARIABLE,
            "it is not set: this command is for build jobs, which the receiver starts on a push",
        )
    })?;
    let mut order: JobOrder = serde_json::from_str(order)
        .map_err(|e| Error::invalid(JOB_ORDER_VARIABLE, e.to_string()))?;
    for (name, value) in vars {
        if let Some(name) = name.strip_prefix(SECRET_PREFIX) {
            order.app_env.insert(name.to_owned(), value.clone());
        }
    }
    // The build works without that, unless the host is large.
    let _ = super::cores::keep_to(order.cpu_millis);
    let scratch = temporary_dir("build")?;
    let timeout = Duration::from_millis(order.timeout_ms);
    if let Some(image) = &order.image {
        let build = ImageBuild {
            order: image,
            dir,
            scratch: scratch.path(),
            env: &build_env(vars.clone()),
            app_env: &order.app_env,
            launcher: Launcher {
                group: ProcessGroup::Ours,
                console,
                deadline: Instant::now() + timeout,
                cancel,
            },
        };
        let images = Arc::new(blobs(&order, &image.images)?);
        let built = build.run(images).await?;
        return Ok(JobReport::BuiltImage(built));
    }
    let cache_dir = scratch.path().join("cache");
    let kept = cache::fetch(
        &blobs(&order, &order.get_cache)?,
        &order.cache,
        &cache_dir,
        scratch.path(),
    )
    .await;

    let mut env = build_env(vars.clone());
    // Keep the files that package managers write to `HOME` out of the slug.
    if env
        .get("HOME")
        .is_none_or(|home| Path::new(home).starts_with(dir))
    {
        let home = scratch.path().join("home");
        std::fs::create_dir_all(&home).map_err(Error::storage("create a home directory"))?;
        env.insert("HOME".to_owned(), home.to_string_lossy().into_owned());
    }
    let slug = scratch.path().join("slug.tgz");
    let build = Build {
        app_env: order.app_env.clone(),
        group: ProcessGroup::Ours,
        timeout,
        slug_limit: order.slug_limit,
        ..Build::new(dir, &cache_dir, scratch.path(), env)
    };
    let built = build.run(&slug, console, cancel).await?;

    built
        .upload(&blobs(&order, &order.put_slug)?, &slug)
        .await?;
    let target = blobs(&order, &order.put_cache)?;
    cache::keep(
        &target,
        &order.cache,
        &cache_dir,
        scratch.path(),
        kept,
        &order.app_env,
        console,
    )
    .await?;
    Ok(JobReport::Built(built))
}

fn blobs(order: &JobOrder, query: &str) -> Result<HttpBlobStore> {
    let capability = Capability::from_query(query)
        .ok_or_else(|| Error::invalid(JOB_ORDER_VARIABLE, "a capability in it is not one"))?;
    let blobs = HttpBlobStore::new(order.blobs.clone())?.with_capability(&capability);
    let Some(cell) = &order.cell else {
        return Ok(blobs);
    };
    let cell = cell.parse();
    let cell = cell.map_err(|e| Error::upstream("the cell's fingerprint cannot be read", e))?;
    Ok(blobs.with_credentials(Credentials::Fingerprint(cell), Identity::HOST))
}

async fn terminated() {
    match signal(SignalKind::terminate()) {
        Ok(mut terminate) => {
            terminate.recv().await;
        }
        Err(_) => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_report_begins_a_line_even_if_the_build_did_not_end_its_last_one() {
        for output in ["failed", "failed\n"] {
            let (console, written) = Console::lossless();
            console.write(output).await;
            drop(console);
            let mut printed = Vec::<u8>::new();
            print_lines(written, &mut printed).await;
            assert_eq!(printed, b"failed\n");
        }
    }
}
