//! Builds as jobs of the cluster.
//!
//! The source becomes an artifact. A job with that artifact runs [`builder`](crate::builder), and the receiver attaches to it to
//! show its output to the pusher. The job reaches the blob store only through signed URLs.

use std::{collections::BTreeMap, io, pin::pin, sync::Arc, time::Duration};

use async_trait::async_trait;
use flynn_controller::{
    http::{
        Client,
        attach::{self, FromJob},
    },
    model::{Artifact, Job, NewJob, Time},
};
use flynn_discovery::credentials::Fingerprint;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, split},
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::{BuildOrder, BuildRunner, Image, Product};
use crate::{
    Console, Error, Result,
    blob::{self, BlobName, BlobStore, CapabilityKey, DeleteOptions, Grant, receipt_name},
    builder::{
        BUILD_TIMEOUT, Built, ImageOrder, JOB_ORDER_VARIABLE, JobOrder, JobReport, REPORT_PREFIX,
        SECRET_PREFIX, SLUGS,
    },
    cache, registry,
    slug::{
        Ignore, MAX_CACHE_BYTES, MAX_SLUG_BYTES, MAX_UNPACKED_BYTES, blocking, pack_dated,
        temporary_dir, upload,
    },
};

/// Runs each build as a job of the app that is built.
#[derive(Debug)]
pub struct JobBuildRunner {
    controller: Client,
    blobs: Arc<dyn BlobStore>,
    blob_urls: Vec<String>,
    cell: Option<String>,
    capabilities: CapabilityKey,
    program: Vec<String>,
    env: BTreeMap<String, String>,
}

impl JobBuildRunner {
    /// Jobs run `program`: the path and arguments of a program on the hosts that calls
    /// [`main_in_job`](crate::builder::main_in_job). Jobs read and write blobs at `blob_urls`, whose servers check `capabilities`.
    /// The receiver itself uses `blobs`.
    #[must_use]
    pub fn new(
        controller: Client,
        blobs: Arc<dyn BlobStore>,
        blob_urls: Vec<String>,
        capabilities: CapabilityKey,
        program: Vec<String>,
    ) -> Self {
        Self {
            controller,
            blobs,
            blob_urls,
            cell: None,
            capabilities,
            program,
            env: BTreeMap::new(),
        }
    }

    /// Gives build jobs these variables, for example how package managers reach their registries
    /// (see [`build_env`](crate::builder::build_env)).
    #[must_use]
    pub fn with_env(mut self, env: BTreeMap<String, String>) -> Self {
        self.env = env;
        self
    }

    /// Has jobs verify that the blob servers belong to the cell with this fingerprint.
    #[must_use]
    pub fn with_cell(mut self, cell: Fingerprint) -> Self {
        self.cell = Some(cell.to_string());
        self
    }

    /// Stores the source in a blob of its own. The job's capabilities end when that blob is deleted.
    async fn store_source(
        &self,
        order: &BuildOrder,
        build_id: &str,
    ) -> Result<(BlobName, Artifact)> {
        let scratch = temporary_dir("source")?;
        let file = scratch.path().join("source.tgz");
        let packed = {
            let (source, file) = (order.source.clone(), file.clone());
            // Tools such as webpack compare a file's time with their cache: with a fixed one, they build the code of an old push.
            let now = Time::now().as_millis() / 1000;
            blocking(move || {
                pack_dated(&source, &file, &Ignore::default(), MAX_UNPACKED_BYTES, now)
            })
            .await?
        };
        let name = BlobName::parse(format!("sources/{build_id}.tgz"))?;
        upload(&*self.blobs, &name, &file, packed).await?;
        let uri = format!("blob:{name}");
        let artifact = Artifact::slug(uri, packed.sha256.to_string(), packed.size);
        let artifact = self
            .controller
            .create_artifact(&artifact)
            .await
            .map_err(|e| {
                Error::upstream("the controller did not store the source's artifact", e)
            })?;
        Ok((name, artifact))
    }

    fn job(
        &self,
        order: &BuildOrder,
        (source, artifact): &(BlobName, Artifact),
        build_id: &str,
    ) -> Result<NewJob> {
        // The capabilities end when the source is deleted after the build. The lifetime ends them if this receiver dies first.
        let lifetime = BUILD_TIMEOUT + SIGNATURE_SLACK;
        let sign = |grant, limit| {
            let capability = self.capabilities.grant(grant, source, lifetime, limit);
            capability.to_query()
        };
        let cache = cache::name_of(&order.app_id)?;
        let path = cache.as_str().to_owned();
        let job_order = JobOrder {
            blobs: self.blob_urls.clone(),
            cell: self.cell.clone(),
            put_slug: sign(Grant::PutByDigest(SLUGS.to_owned()), MAX_SLUG_BYTES),
            get_cache: sign(Grant::Get(path.clone()), 0),
            put_cache: sign(Grant::Put(path), MAX_CACHE_BYTES),
            cache,
            app_env: BTreeMap::new(),
            timeout_ms: u64::try_from(BUILD_TIMEOUT.as_millis()).unwrap_or(u64::MAX),
            slug_limit: MAX_SLUG_BYTES,
            cpu_millis: order.resources.cpu.and_then(|it| it.limit),
            image: order.dockerfile.clone().map(|dockerfile| ImageOrder {
                app_id: order.app_id.clone(),
                app_name: order.app_name.clone(),
                dockerfile,
                images: sign(Grant::Images(order.app_id.clone()), MAX_IMAGE_BYTES),
            }),
        };
        let described = serde_json::to_string(&job_order)
            .map_err(|e| Error::upstream("the build could not be described", e))?;
        let mut env = self.env.clone();
        env.insert(JOB_ORDER_VARIABLE.to_owned(), described);
        // The host unseals a value only if it is a whole variable of the job.
        for (name, value) in order.env.clone() {
            env.insert(format!("{SECRET_PREFIX}{name}"), value);
        }
        env.insert("SOURCE_VERSION".to_owned(), order.commit.clone());
        // The program that builds is also the one that serves static sites.
        if let Some(program) = self.program.first() {
            env.entry("FLYNN_STATIC_SERVER".to_owned())
                .or_insert_with(|| program.clone());
        }
        Ok(NewJob {
            artifacts: vec![artifact.id.clone()],
            args: self.program.clone(),
            env: env.into(),
            meta: [(NewJob::BUILD_META.to_owned(), build_id.to_owned())].into(),
            partition: "background".to_owned(),
            // The output goes to the pusher, and its last line, the report, may hold secrets.
            disable_log: true,
            makes_containers: order.dockerfile.is_some(),
            resources: Some(order.resources.clone()),
            ..NewJob::default()
        })
    }

    /// Starts the job, shows its output until it ends, and returns its report.
    async fn attend(
        &self,
        app_id: &str,
        job: &NewJob,
        console: &Console,
    ) -> Result<Option<JobReport>> {
        let mut attached = self
            .controller
            .run_attached(app_id, job)
            .await
            .map_err(|e| Error::upstream("the build job could not be started", e))?;
        let mut lines = Lines::default();
        loop {
            let next = next_frame(&mut attached).await.map_err(|e| {
                Error::refused(format!(
                    "the connection to the build job was lost ({e}): push again"
                ))
            })?;
            match next {
                Some(FromJob::Stdout(bytes) | FromJob::Stderr(bytes)) => {
                    let shown = lines.take(&bytes);
                    if !shown.is_empty() {
                        console.write(shown).await;
                    }
                }
                Some(FromJob::Error(why)) => {
                    return Err(Error::misbehaved(format!("the build job failed: {why}")));
                }
                Some(_) | None => break,
            }
        }
        let rest = lines.finish();
        if !rest.is_empty() {
            console.write(rest).await;
        }
        Ok(lines.report)
    }

    /// Stops the job of an abandoned build.
    async fn stop(&self, app_id: &str, build_id: &str) {
        let jobs = match self.controller.jobs(app_id).await {
            Ok(jobs) => jobs,
            Err(error) => {
                warn!(%error, "a build job may go on: the app's jobs are not known");
                return;
            }
        };
        for job in jobs {
            if is_of_build(&job, build_id) {
                let id = &job.uuid;
                match self.controller.kill(app_id, id).await {
                    Ok(()) => info!(job = id, "the build job is stopped"),
                    Err(error) if error.is_not_found() => {}
                    Err(error) => warn!(job = id, %error, "a build job could not be stopped"),
                }
            }
        }
    }

    /// Checks the report against the stored slug: the job ran the pusher's code.
    async fn slug_of(&self, built: Built, receipt: &BlobName) -> Result<Built> {
        let name = built.name()?;
        let stored = self.blobs.head(&name).await?;
        if stored.size != built.size || stored.sha256 != built.sha256 {
            let why = "it is not what the build job reported".to_owned();
            return Err(blob::Error::Corrupt { name, why }.into());
        }
        // Without this check, a job could report the slug of another app.
        let uploaded = match self.blobs.get(receipt).await {
            Err(blob::Error::NotFound { .. }) => None,
            found => Some(found?.bytes(64).await?),
        };
        if uploaded.is_none_or(|digest| digest != built.sha256.to_string()) {
            return Err(Error::refused(
                "the build reported a slug that it is not known to have uploaded: if the servers are being upgraded, push again afterwards",
            ));
        }
        Ok(built)
    }

    /// Asks the controller why a build job ended without a report.
    async fn cause_of_end(&self, order: &BuildOrder, build_id: &str) -> Error {
        let known = async {
            loop {
                let jobs = self.controller.jobs(&order.app_id).await.ok()?;
                let job = jobs.into_iter().find(|job| is_of_build(job, build_id))?;
                if !job.state.is_active() {
                    return job.host_error;
                }
                sleep(Duration::from_millis(200)).await;
            }
        };
        let known = timeout(KNOWN_IN, known).await.ok().flatten();
        let name = &order.app_name;
        Error::refused(match known {
            Some(why) if why.ends_with("was lost") => format!("the build ended early ({why}): push again"),
            Some(why) => format!(
                "the build ended early ({why}): push again, or raise its limits with `flynn -a {name} limit set slugbuilder memory=2G disk=16G`"
            ),
            None => "the build job gave no result, as when a controller was restarted or a host has failed: push again"
                .to_owned(),
        })
    }
}

#[async_trait]
impl BuildRunner for JobBuildRunner {
    async fn build(
        &self,
        order: BuildOrder,
        console: &Console,
        cancel: &CancellationToken,
    ) -> Result<Product> {
        let build_id = uuid::Uuid::new_v4().to_string();
        let source = self.store_source(&order, &build_id).await?;
        let job = self.job(&order, &source, &build_id)?;
        let deadline = Instant::now() + BUILD_TIMEOUT + SIGNATURE_SLACK;
        let report = tokio::select! {
            report = self.attend(&order.app_id, &job, console) => report,
            () = sleep_until(deadline) => Err(Error::refused("the build did not end in time and was stopped")),
            () = cancel.cancelled() => Err(Error::Stopped { what: "the build" }),
        };
        if report.is_err() {
            self.stop(&order.app_id, &build_id).await;
        }
        // Deleting the source also ends the job's capabilities.
        let deleted = self.blobs.delete(&source.0, DeleteOptions::default());
        if let Err(error) = deleted.await {
            warn!(%error, "the source of a build stays stored; its job could upload until its time has run out");
        }
        match report? {
            Some(JobReport::Built(built)) => {
                let receipt = receipt_name(&source.0)?;
                let slug = self.slug_of(built, &receipt).await;
                // A receipt that stays is collected as garbage.
                let _ = self.blobs.delete(&receipt, DeleteOptions::default()).await;
                slug.map(Product::Slug)
            }
            Some(JobReport::BuiltImage(built)) => {
                let image =
                    registry::image(&*self.blobs, &order.app_id, built.digest, &order.app_name)
                        .await?;
                Ok(Product::Image(Image {
                    processes: built.processes,
                    ..image
                }))
            }
            Some(JobReport::Refused(why)) => Err(Error::Refused { why }),
            None => {
                let cause = self.cause_of_end(&order, &build_id).await;
                // Only the connection may have ended.
                self.stop(&order.app_id, &build_id).await;
                Err(cause)
            }
        }
    }
}

/// Reads the job's next frame. Sends one after each silent minute, because routers close idle connections.
async fn next_frame(job: impl AsyncRead + AsyncWrite) -> io::Result<Option<FromJob>> {
    let (mut from, mut to) = split(job);
    let mut next = pin!(attach::read(&mut from));
    loop {
        match timeout(Duration::from_secs(60), &mut next).await {
            Ok(next) => return next,
            Err(_) => to.write_all(&attach::resize(0, 0)).await?,
        }
        to.flush().await?;
    }
}

/// Splits output into lines, and takes the report out of it.
#[derive(Debug, Default)]
struct Lines {
    /// The beginning of a line that may become the report.
    held: Vec<u8>,
    /// Is this line shown as it comes?
    is_shown: bool,
    report: Option<JobReport>,
}

impl Lines {
    /// Takes more output, and returns the part to show.
    fn take(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut shown = Vec::with_capacity(bytes.len());
        for part in bytes.split_inclusive(|b| *b == b'\n') {
            let is_whole = part.ends_with(b"\n");
            if self.is_shown {
                shown.extend_from_slice(part);
            } else {
                self.held.extend_from_slice(part);
                let prefix = REPORT_PREFIX.as_bytes();
                let compared = self.held.len().min(prefix.len());
                if self.held[..compared] != prefix[..compared] || self.held.len() > MAX_REPORT {
                    shown.append(&mut self.held);
                    self.is_shown = true;
                } else if is_whole {
                    shown.extend(self.finish());
                }
            }
            if is_whole {
                self.is_shown = false;
            }
        }
        shown
    }

    /// Ends a line. Returns the held bytes, unless they are the report.
    fn finish(&mut self) -> Vec<u8> {
        let line = std::mem::take(&mut self.held);
        let report = line
            .strip_prefix(REPORT_PREFIX.as_bytes())
            .and_then(|json| serde_json::from_slice(json).ok());
        match report {
            Some(report) => {
                self.report = Some(report);
                Vec::new()
            }
            None => line,
        }
    }
}

fn is_of_build(job: &Job, build_id: &str) -> bool {
    job.meta
        .get(NewJob::BUILD_META)
        .is_some_and(|id| id == build_id)
}

/// The most bytes of a report.
const MAX_REPORT: usize = 1 << 20;

/// How long the controller may take to learn that a job has ended.
const KNOWN_IN: Duration = Duration::from_secs(10);

/// Added to the build's timeout: for the lifetime of its capabilities, and for the wait for its job.
const SIGNATURE_SLACK: Duration = Duration::from_secs(5 * 60);
/// All layers of an image and of the steps on the way to it, compressed.
const MAX_IMAGE_BYTES: u64 = 8 << 30;

#[cfg(test)]
mod tests {
    use flynn_controller::{http::Secret, model::ProcessResources};
    use serde_json::json;

    use super::*;
    use crate::blob::{Digest, FsBlobStore, PutOptions, body_of};

    #[tokio::test(start_paused = true)]
    async fn the_connection_to_a_silent_build_is_never_idle_for_long() {
        let (ours, mut theirs) = tokio::io::duplex(64);
        let job = async {
            for _ in 0..20 {
                let mut frame = [0; 5];
                let heard = tokio::io::AsyncReadExt::read_exact(&mut theirs, &mut frame);
                timeout(Duration::from_secs(61), heard)
                    .await
                    .unwrap()
                    .unwrap();
            }
            theirs.write_all(b"\x05\0\0\0\x07").await.unwrap();
        };
        let (next, ()) = tokio::join!(next_frame(ours), job);
        assert_eq!(next.unwrap(), Some(FromJob::Exit(7)));
    }

    #[tokio::test]
    async fn a_build_may_report_only_the_slug_that_it_has_uploaded() {
        let dir = tempfile::tempdir().unwrap();
        let blobs = Arc::new(FsBlobStore::open(dir.path().join("blobs")).await.unwrap());
        let controller = Client::new(vec!["http://127.0.0.1:1".to_owned()], Secret::new("key"));
        let key = CapabilityKey::derive(b"secret");
        let runner = JobBuildRunner::new(controller.unwrap(), blobs, Vec::new(), key, Vec::new());
        let put = async |name: &BlobName, text: String| {
            let put = runner.blobs.put(name, body_of(text), PutOptions::new());
            put.await.unwrap();
        };
        let digest = Digest::of(b"slug");
        let built = json!({"size": 4, "sha256": digest, "kind": "Any", "processes": {}});
        let built: Built = serde_json::from_value(built).unwrap();
        let name = built.name().unwrap();
        put(&name, "slug".to_owned()).await;
        let receipt = receipt_name(&BlobName::parse("sources/1.tgz").unwrap()).unwrap();

        // The slug is stored, but the build has uploaded nothing, or something else.
        let slug = runner.slug_of(built.clone(), &receipt).await;
        assert!(matches!(slug, Err(Error::Refused { .. })), "{slug:?}");
        put(&receipt, Digest::of(b"other").to_string()).await;
        let slug = runner.slug_of(built.clone(), &receipt).await;
        assert!(matches!(slug, Err(Error::Refused { .. })), "{slug:?}");

        put(&receipt, digest.to_string()).await;
        let slug = runner.slug_of(built, &receipt).await.unwrap();
        assert_eq!(slug.name().unwrap(), name);
    }

    #[tokio::test]
    async fn the_files_of_a_source_have_the_time_of_its_build() {
        let dir = tempfile::tempdir().unwrap();
        let blobs = Arc::new(FsBlobStore::open(dir.path().join("blobs")).await.unwrap());
        let controller = Client::new(vec!["http://127.0.0.1:1".to_owned()], Secret::new("key"));
        let key = CapabilityKey::derive(b"secret");
        let runner = JobBuildRunner::new(controller.unwrap(), blobs, Vec::new(), key, Vec::new());
        let source = tempfile::tempdir().unwrap();
        std::fs::write(source.path().join("page.js"), "new").unwrap();
        let order = BuildOrder {
            app_id: "id".to_owned(),
            app_name: "shop".to_owned(),
            commit: String::new(),
            source: source.path().to_owned(),
            env: BTreeMap::new(),
            resources: ProcessResources::default(),
            dockerfile: None,
        };
        let before = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();

        // There is no controller, but the blob is stored before its artifact.
        runner.store_source(&order, "1").await.unwrap_err();
        let name = BlobName::parse("sources/1.tgz").unwrap();
        let blob = runner.blobs.get(&name).await.unwrap();
        let bytes = blob.bytes(1 << 20).await.unwrap();
        let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(&*bytes));
        let first = archive.entries().unwrap().next().unwrap().unwrap();
        assert!(first.header().mtime().unwrap() >= before);
    }

    #[test]
    fn the_report_is_taken_out_of_the_output_wherever_that_is_cut() {
        let report = JobReport::Refused("no Procfile".to_owned());
        let json = serde_json::to_string(&report).unwrap();
        let output = format!(
            "-----> a\n## b\n{REPORT_PREFIX}not json\nhalf {REPORT_PREFIX}x\n{REPORT_PREFIX}{json}\n"
        );
        let expected = format!("-----> a\n## b\n{REPORT_PREFIX}not json\nhalf {REPORT_PREFIX}x\n");
        for size in 1..output.len() {
            let mut lines = Lines::default();
            let mut shown = Vec::new();
            for chunk in output.as_bytes().chunks(size) {
                shown.extend(lines.take(chunk));
            }
            shown.extend(lines.finish());
            assert_eq!(
                String::from_utf8(shown).unwrap(),
                expected,
                "in pieces of {size}"
            );
            assert_eq!(lines.report, Some(report.clone()));
        }
    }

    #[test]
    fn output_without_an_end_of_line_is_shown_at_once() {
        let mut lines = Lines::default();
        assert_eq!(lines.take(b"progress 1%"), b"progress 1%");
        assert_eq!(lines.take(b"\rprogress 2%"), b"\rprogress 2%");
    }
}
