//! What the controller needs of hosts: the output of a job, and its standard streams.

use std::{collections::BTreeMap, fmt};

use async_trait::async_trait;
use flynn_sched::{Host, JobId, JobUsage, remote::log_drain::DrainStatus, spec::Volume};
use futures::stream::BoxStream;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::{
    Result,
    model::{NewExec, Time, commas},
};

/// The way to the hosts: to the output and the standard streams of jobs, and to volumes. The controller itself knows no host's
/// API.
#[async_trait]
pub trait JobStreams: fmt::Debug + Send + Sync + 'static {
    /// What a job wrote, oldest first, and what it writes from now on if the options say so.
    ///
    /// # Errors
    ///
    /// When the host cannot be reached or does not know the job.
    async fn log(
        &self,
        host: &Host,
        job: &JobId,
        options: &LogOptions,
    ) -> Result<BoxStream<'static, Result<OutputLine>>>;

    /// Attaches to a job's standard streams; returns when the host has said that it is attached. What follows in both
    /// directions are attach frames. Dropping the connection detaches.
    ///
    /// # Errors
    ///
    /// When the host cannot be reached or refuses.
    async fn attach(
        &self,
        host: &Host,
        job: &JobId,
        options: &AttachOptions,
    ) -> Result<Box<dyn ByteStream>>;

    /// What all jobs of a host use now, by [`Job::id`](crate::model::Job::id).
    ///
    /// # Errors
    ///
    /// When the host cannot be reached.
    async fn usage(&self, host: &Host) -> Result<BTreeMap<String, JobUsage>>;

    /// How the log drains are doing on a host, by their ids. Hosts that ship no logs have none.
    ///
    /// # Errors
    ///
    /// When the host cannot be reached.
    async fn drains(&self, _host: &Host) -> Result<BTreeMap<String, DrainStatus>> {
        Ok(BTreeMap::new())
    }

    /// How full a host's disk is, if the host tells that.
    ///
    /// # Errors
    ///
    /// When the host cannot be reached.
    async fn disk_used_percent(&self, _host: &Host) -> Result<Option<u64>> {
        Ok(None)
    }

    /// The addresses of the hosts that vote in the store, as in [`Host::addr`]; none if the hosts do not run the store.
    ///
    /// # Errors
    ///
    /// When no host can be reached.
    async fn voters(&self) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// The ids of the servers that have joined and were not removed, also of those that the scheduler has forgotten; none if nobody
    /// keeps such a list.
    ///
    /// # Errors
    ///
    /// When the list cannot be read.
    async fn admitted_servers(&self) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// Makes an empty volume, unless it is there. Hosts do not make an app's volume by themselves: it may be one that they have lost.
    ///
    /// # Errors
    ///
    /// When the host cannot be reached.
    async fn make_volume(&self, host: &Host, volume: &Volume) -> Result<()>;

    /// Is the volume on the host? `true` if the host cannot tell.
    ///
    /// # Errors
    ///
    /// When the host cannot be reached.
    async fn has_volume(&self, _host: &Host, _volume: &Volume) -> Result<bool> {
        Ok(true)
    }

    /// Deletes a volume and what it holds. Deleting an absent one succeeds.
    ///
    /// # Errors
    ///
    /// When the host cannot be reached, or a job has the volume.
    async fn remove_volume(&self, host: &Host, volume: &Volume) -> Result<()>;

    /// Runs another command in a running job; returns when it has started. What follows is as with [`attach`](Self::attach).
    ///
    /// # Errors
    ///
    /// When the host cannot be reached, the job does not run, or the command is missing.
    async fn exec(
        &self,
        host: &Host,
        job: &JobId,
        command: &NewExec,
    ) -> Result<Box<dyn ByteStream>>;
}

/// A connection of bytes in both directions.
pub trait ByteStream: AsyncRead + AsyncWrite + fmt::Debug + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + fmt::Debug + Send + Unpin> ByteStream for T {}

/// Which part of a job's output.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LogOptions {
    /// At most so many of the lines that are there.
    pub lines: Option<usize>,
    /// Go on with new lines as they are written.
    pub follow: bool,
    /// Only these streams; empty: all.
    pub streams: Vec<String>,
    /// Only lines that this search finds; `lines` counts those.
    pub search: LogSearch,
}

/// Which lines to find. The default finds all.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LogSearch {
    /// A line must contain each of these.
    pub texts: Vec<String>,
    /// Only lines of this time or later.
    pub since: Option<Time>,
    /// Only lines before this time.
    pub until: Option<Time>,
}

impl LogSearch {
    /// Does it find this line?
    #[must_use]
    pub fn finds(&self, line: &OutputLine) -> bool {
        self.since.is_none_or(|since| line.time >= since)
            && self.until.is_none_or(|until| line.time < until)
            && self.texts.iter().all(|text| line.msg.contains(text))
    }
}

/// How to attach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AttachOptions {
    /// The size of the terminal, columns and rows, if there is one.
    pub tty: Option<(u16, u16)>,
}

/// A line that a job wrote.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutputLine {
    /// When.
    pub time: Time,
    /// `stdout`, `stderr` or `init`.
    pub stream: String,
    /// The line, without its end.
    pub msg: String,
}

/// How far the output of a job was shown, so that it can be read again without repeating a line.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Bookmark {
    /// The time of the last line.
    pub(crate) time: Option<Time>,
    /// How many lines have that time.
    count: usize,
    /// How many of those are yet to come again. `None` once a new line has come.
    repeats: Option<usize>,
}

impl Bookmark {
    /// Call this before the output is read again.
    pub(crate) fn rewind(&mut self) {
        self.repeats = Some(self.count);
    }

    /// Takes the time of the next line that was read. Returns whether the line is new.
    pub(crate) fn advance(&mut self, time: Option<Time>) -> bool {
        match &mut self.repeats {
            Some(_) if time < self.time => return false,
            Some(repeats @ 1..) if time == self.time => {
                *repeats -= 1;
                return false;
            }
            _ => self.repeats = None,
        }
        if time > self.time {
            (self.time, self.count) = (time, 0);
        }
        self.count += usize::from(time == self.time);
        true
    }
}

/// Which lines of an app's jobs.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct LogQuery {
    /// Go on with new lines as they are written.
    pub follow: bool,
    /// At most so many of the newest lines. Over HTTP it is 10,000 if absent, and never more.
    pub lines: Option<usize>,
    /// Only this job, by id or UUID.
    #[serde(rename = "job_id")]
    pub job: Option<String>,
    /// Only this process type; empty for one-off jobs, `router` for the routers' lines about the app.
    pub process_type: Option<String>,
    /// Only these streams (`stdout`, `stderr`, `init`), in a URL with commas between them; empty: all.
    #[serde(rename = "stream_types", with = "commas")]
    #[schemars(with = "Option<String>")]
    pub streams: Vec<String>,
    /// Only lines that contain this text.
    pub text: Option<String>,
    /// Only lines of this time or later.
    pub since: Option<Time>,
    /// Only lines before this time.
    pub until: Option<Time>,
}

#[cfg(feature = "http")]
impl LogQuery {
    /// The most lines that can be asked for over HTTP.
    pub(crate) const MAX_LINES: usize = 10_000;
}
