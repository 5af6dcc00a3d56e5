//! A client of the host API.

use std::{collections::BTreeMap, io, time::Duration};

use ::http::{HeaderMap, Method};
use axum::body::Body;
use bytes::Bytes;
use flynn_discovery::{
    Credentials, Identity,
    http::{Client as HttpClient, Upgraded, segment},
};
use flynn_sched::{Host, JobUsage, remote::log_drain::DrainStatus};
use futures::stream::{BoxStream, StreamExt, try_unfold};
use http_body_util::BodyExt as _;
use serde::{Serialize, de::IgnoredAny};
use tokio::{io::split, time::timeout};

use super::wire::{ActiveJob, AttachBody, ExecBody, HostStatus, JobEvent, LogEntry};
use crate::{
    Error, Result,
    attach::{Attached, Greeting, PROTOCOL},
    host::{AttachRequest, Drain},
    log::{LogStream, Search},
    runtime::Signal,
};

/// Speaks to the API of one host. Job ids are the job's own or `<host>-<job>`.
#[derive(Debug, Clone)]
pub struct Client {
    http: HttpClient,
}

/// Which part of a log.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct LogQuery {
    /// At most so many of the newest lines; `None`: all that are kept.
    pub lines: Option<usize>,
    /// Also follow new lines until the job has ended.
    pub follow: bool,
    /// Of these streams; empty: of all.
    pub streams: Vec<LogStream>,
    /// Only lines that this search finds.
    pub search: Search,
}

impl LogQuery {
    /// At most so many of the newest lines.
    #[must_use]
    pub fn with_lines(mut self, lines: usize) -> Self {
        self.lines = Some(lines);
        self
    }

    /// Also follow new lines.
    #[must_use]
    pub fn with_follow(mut self, follow: bool) -> Self {
        self.follow = follow;
        self
    }

    /// Only of these streams.
    #[must_use]
    pub fn with_streams(mut self, streams: impl Into<Vec<LogStream>>) -> Self {
        self.streams = streams.into();
        self
    }

    fn query(&self) -> String {
        let mut query = format!("?follow={}", self.follow);
        if let Some(lines) = self.lines {
            query.push_str(&format!("&lines={lines}"));
        }
        if !self.search.texts.is_empty() {
            let texts = segment(&self.search.texts.join("\n"));
            query.push_str(&format!("&texts={texts}"));
        }
        if let Some(micros) = self.search.since_micros {
            query.push_str(&format!("&since_micros={micros}"));
        }
        if let Some(micros) = self.search.before_micros {
            query.push_str(&format!("&before_micros={micros}"));
        }
        if !self.streams.is_empty() {
            let names: Vec<&str> = self
                .streams
                .iter()
                .map(|stream| match stream {
                    LogStream::Stdout => "stdout",
                    LogStream::Stderr => "stderr",
                    LogStream::Host => "host",
                })
                .collect();
            query.push_str(&format!("&streams={}", names.join(",")));
        }
        query
    }
}

impl Client {
    /// A client of the host API at `url`, such as `http://10.0.0.1:1113`.
    ///
    /// # Errors
    ///
    /// [`Error::Api`] when it is not a URL.
    pub fn new(url: impl Into<String>, credentials: impl Into<Credentials>) -> Result<Self> {
        let http = HttpClient::new(vec![url.into()])?.with_credentials(credentials, Identity::HOST);
        let http = http.with_noun("host");
        Ok(Self { http })
    }

    /// A client of the API of a host or worker in the cell. It accepts only that host's certificate, because a compromised worker may
    /// claim another host's address.
    ///
    /// # Errors
    ///
    /// [`Error::Api`] when the host has none.
    pub fn of(host: &Host, credentials: impl Into<Credentials>) -> Result<Self> {
        let role = match host.is_worker {
            true => Identity::WORKER,
            false => Identity::HOST,
        };
        let http = HttpClient::new(vec![host.api_url.clone()])?;
        let http = http.with_credentials_on(credentials, role, host.id.as_str());
        let http = http.with_noun("host");
        Ok(Self { http })
    }

    /// The host's jobs by their id; only those that are not over if `active`.
    ///
    /// # Errors
    ///
    /// [`Error::Api`].
    pub async fn jobs(&self, active: bool) -> Result<BTreeMap<String, ActiveJob>> {
        let path = format!("/host/jobs?active={active}");
        Ok(self.http.get(&path).await?)
    }

    /// One job.
    ///
    /// # Errors
    ///
    /// [`Error::Api`].
    pub async fn job(&self, id: &str) -> Result<ActiveJob> {
        Ok(self.http.get(&path(id, "")).await?)
    }

    /// Stops a job. Returns at once.
    ///
    /// # Errors
    ///
    /// [`Error::Api`].
    pub async fn stop(&self, id: &str) -> Result<()> {
        let _: IgnoredAny = self.http.delete(&path(id, "")).await?;
        Ok(())
    }

    /// Signals a job.
    ///
    /// # Errors
    ///
    /// [`Error::Api`].
    pub async fn signal(&self, id: &str, signal: Signal) -> Result<()> {
        let path = path(id, &format!("/signal/{}", signal.number()));
        let _: IgnoredAny = self.http.request(Method::PUT, &path, None::<&()>).await?;
        Ok(())
    }

    /// The jobs' current use of resources, by `<host>-<job>`.
    ///
    /// # Errors
    ///
    /// [`Error::Api`].
    pub async fn usage(&self) -> Result<BTreeMap<String, JobUsage>> {
        Ok(self.http.get("/host/usage").await?)
    }

    /// How each log drain is doing on the host, by the drain's id.
    ///
    /// # Errors
    ///
    /// [`Error::Api`], also if the host ships no logs.
    pub async fn log_drains(&self) -> Result<BTreeMap<String, DrainStatus>> {
        Ok(self.http.get("/host/log-drains").await?)
    }

    /// Makes an empty volume, unless it is there.
    ///
    /// # Errors
    ///
    /// [`Error::Api`].
    pub async fn make_volume(&self, owner: &str, name: &str) -> Result<()> {
        let path = format!("{}/directory", volume(owner, name));
        let IgnoredAny = self.http.request(Method::PUT, &path, None::<&()>).await?;
        Ok(())
    }

    /// Is the volume on the host?
    ///
    /// # Errors
    ///
    /// [`Error::Api`].
    pub async fn has_volume(&self, owner: &str, name: &str) -> Result<bool> {
        let path = format!("{}/directory", volume(owner, name));
        Ok(self.http.get(&path).await?)
    }

    /// Deletes a volume and what it holds. Deleting an absent one succeeds.
    ///
    /// # Errors
    ///
    /// [`Error::Api`], also while a job has it.
    pub async fn remove_volume(&self, owner: &str, name: &str) -> Result<()> {
        let _: IgnoredAny = self.http.delete(&volume(owner, name)).await?;
        Ok(())
    }

    /// A volume's content as a tar archive. An `Err` item is the last; one comes if the host is silent for ten minutes.
    ///
    /// # Errors
    ///
    /// [`Error::Api`].
    pub async fn read_volume(
        &self,
        owner: &str,
        name: &str,
    ) -> Result<BoxStream<'static, io::Result<Bytes>>> {
        let (path, headers) = (volume(owner, name), HeaderMap::new());
        let answer = self.http.bytes(Method::GET, &path, headers, Body::empty());
        let archive = answer.await?.into_body().into_data_stream();
        let chunks = try_unfold(archive, |mut archive| async move {
            let Ok(chunk) = timeout(DISK_TIMEOUT, archive.next()).await else {
                let why = format!("the host sent nothing for {} s", DISK_TIMEOUT.as_secs());
                return Err(io::Error::new(io::ErrorKind::TimedOut, why));
            };
            let chunk = chunk.transpose().map_err(io::Error::other)?;
            Ok(chunk.map(|chunk| (chunk, archive)))
        });
        Ok(chunks.boxed())
    }

    /// Replaces a volume's content with a tar archive. If the archive breaks off, the volume is deleted.
    ///
    /// # Errors
    ///
    /// [`Error::Api`], also while a job has it.
    pub async fn write_volume(
        &self,
        owner: &str,
        name: &str,
        archive: BoxStream<'static, io::Result<Bytes>>,
    ) -> Result<()> {
        self.send(&volume(owner, name), archive).await
    }

    /// Gives the host the archive of the image with this SHA-256, so that jobs need not fetch it.
    ///
    /// # Errors
    ///
    /// [`Error::Api`].
    pub async fn keep_image(
        &self,
        sha256: &str,
        archive: BoxStream<'static, io::Result<Bytes>>,
    ) -> Result<()> {
        let path = format!("/host/images/{}", segment(sha256));
        self.send(&path, archive).await
    }

    async fn send(&self, path: &str, archive: BoxStream<'static, io::Result<Bytes>>) -> Result<()> {
        let http = self.http.clone().with_timeout(DISK_TIMEOUT);
        let (headers, body) = (HeaderMap::new(), Body::from_stream(archive));
        http.bytes(Method::PUT, path, headers, body).await?;
        Ok(())
    }

    /// The host's status.
    ///
    /// # Errors
    ///
    /// [`Error::Api`].
    pub async fn status(&self) -> Result<HostStatus> {
        Ok(self.http.get("/host/status").await?)
    }

    /// Starts or ends a drain.
    ///
    /// # Errors
    ///
    /// [`Error::Api`].
    pub async fn set_drain(&self, drain: Option<Drain>) -> Result<()> {
        let (method, path) = (Method::PUT, "/host/drain");
        let _: IgnoredAny = match drain {
            Some(drain) => self.http.request(method, path, Some(&drain)).await?,
            None => self.http.delete(path).await?,
        };
        Ok(())
    }

    /// The events of the host's jobs from now on.
    ///
    /// # Errors
    ///
    /// [`Error::Api`].
    pub async fn events(&self) -> Result<BoxStream<'static, Result<JobEvent>>> {
        let events = self.http.events("/host/jobs", None).await?;
        Ok(events.map(|event| event.map_err(Error::from)).boxed())
    }

    /// The lines of a job's log.
    ///
    /// # Errors
    ///
    /// [`Error::Api`]; an error within the stream is its last item.
    pub async fn log(
        &self,
        id: &str,
        query: &LogQuery,
    ) -> Result<BoxStream<'static, Result<LogEntry>>> {
        let path = path(id, &format!("/log{}", query.query()));
        let lines = self.http.lines(&path).await?;
        Ok(lines.map(|line| line.map_err(Error::from)).boxed())
    }

    /// Attaches to a job's streams; waits for a job that is about to come.
    ///
    /// # Errors
    ///
    /// [`Error::Api`]; [`Error::Refused`] with the host's words.
    pub async fn attach(&self, id: &str, request: AttachRequest) -> Result<Attached> {
        let (reader, writer) = split(self.connect(id, request).await?);
        Ok(Attached::new(reader, writer))
    }

    /// Attaches as [`attach`](Self::attach), and leaves it to the caller to read and write the frames.
    ///
    /// # Errors
    ///
    /// As [`attach`](Self::attach).
    pub async fn connect(&self, id: &str, request: AttachRequest) -> Result<Upgraded> {
        let size = request.size;
        let body = AttachBody {
            job_id: id.to_owned(),
            flags: request.flags,
            height: size.map_or(0, |size| size.rows),
            width: size.map_or(0, |size| size.columns),
        };
        self.greeted("/attach", &body).await
    }

    /// Runs another command in a running job, and leaves it to the caller to read and write the frames.
    ///
    /// # Errors
    ///
    /// As [`attach`](Self::attach).
    pub async fn exec(&self, id: &str, command: &ExecBody) -> Result<Upgraded> {
        self.greeted(&path(id, "/exec"), command).await
    }

    async fn greeted(&self, path: &str, body: &(impl Serialize + Sync)) -> Result<Upgraded> {
        let upgraded = self.http.upgrade(Method::POST, path, PROTOCOL, body);
        let mut connection = upgraded.await?;
        loop {
            match Greeting::read(&mut connection).await? {
                Greeting::Attached => return Ok(connection),
                Greeting::Waiting => {}
                Greeting::Refused(why) => return Err(Error::Refused { why }),
            }
        }
    }
}

fn volume(owner: &str, name: &str) -> String {
    format!("/host/volumes/{}/{}", segment(owner), segment(name))
}

/// How long the host may take to store an upload, or to send the next part of a volume.
const DISK_TIMEOUT: Duration = Duration::from_secs(600);

fn path(id: &str, rest: &str) -> String {
    format!("/host/jobs/{}{rest}", segment(id))
}
