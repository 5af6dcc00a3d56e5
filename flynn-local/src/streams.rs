//! The controller's way to the hosts: plain calls, since they are in its process.

use std::{
    collections::BTreeMap,
    fmt::Display,
    future::ready,
    sync::{Mutex, MutexGuard},
};

use async_trait::async_trait;
use flynn_controller::{
    Error, Result,
    model::{NewExec, Time},
    streams::{AttachOptions, ByteStream, JobStreams, LogOptions, OutputLine},
};
use flynn_host::{
    HostHandle,
    log::{LogLine, LogStream, Search, TailOptions},
};
use flynn_sched::{Host, JobId, JobUsage, spec::Volume};
use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};

/// The hosts that live, by their ids.
#[derive(Debug, Default)]
pub(crate) struct Streams(Mutex<BTreeMap<String, HostHandle>>);

impl Streams {
    pub(crate) fn hosts(&self) -> MutexGuard<'_, BTreeMap<String, HostHandle>> {
        self.0.lock().expect("no panic while the lock is held")
    }

    fn handle(&self, host: &Host) -> Result<HostHandle> {
        let handle = self.hosts().get(host.id.as_str()).cloned();
        handle.ok_or_else(|| unavailable(format!("host {} is dead", host.id)))
    }
}

#[async_trait]
impl JobStreams for Streams {
    async fn log(
        &self,
        host: &Host,
        job: &JobId,
        options: &LogOptions,
    ) -> Result<BoxStream<'static, Result<OutputLine>>> {
        let streams = [LogStream::Stdout, LogStream::Stderr, LogStream::Host].into_iter();
        let streams = streams.filter(|it| options.streams.iter().any(|name| name == name_of(*it)));
        let mut wanted = TailOptions::default().with_streams(streams.collect::<Vec<_>>());
        wanted.lines = options.lines;
        wanted.search = Search {
            texts: options.search.texts.clone(),
            since_micros: options.search.since.map(Time::as_micros),
            before_micros: options.search.until.map(Time::as_micros),
        };
        let host = self.handle(host)?;
        let tail = host.log(job, wanted.clone()).await.map_err(unavailable)?;
        let later = options.follow.then(|| host.follow_log(job, tail.end));
        let later = stream::iter(later).flatten();
        let later = later.try_filter(move |line| ready(wanted.wants(line)));
        let lines = stream::iter(tail.lines).map(Ok).chain(later);
        Ok(lines.map_ok(output_line).map_err(unavailable).boxed())
    }

    async fn attach(&self, _: &Host, _: &JobId, _: &AttachOptions) -> Result<Box<dyn ByteStream>> {
        Err(unavailable("flynn-local cannot attach; read the app's log"))
    }

    async fn exec(&self, _: &Host, _: &JobId, _: &NewExec) -> Result<Box<dyn ByteStream>> {
        Err(unavailable("flynn-local cannot exec; run a one-off job"))
    }

    async fn usage(&self, host: &Host) -> Result<BTreeMap<String, JobUsage>> {
        let usages = self.handle(host)?.usage().await.into_iter();
        let usages = usages.map(|(job, usage)| (format!("{}-{job}", host.id), usage));
        Ok(usages.collect())
    }

    async fn make_volume(&self, host: &Host, volume: &Volume) -> Result<()> {
        let host = self.handle(host)?;
        host.make_volume(volume).await.map_err(unavailable)
    }

    async fn has_volume(&self, host: &Host, volume: &Volume) -> Result<bool> {
        let host = self.handle(host)?;
        host.has_volume(volume).await.map_err(unavailable)
    }

    async fn remove_volume(&self, host: &Host, volume: &Volume) -> Result<()> {
        let host = self.handle(host)?;
        host.remove_volume(volume).await.map_err(unavailable)
    }
}

fn output_line(line: LogLine) -> OutputLine {
    OutputLine {
        time: Time::from_millis(line.at_micros / 1000),
        stream: name_of(line.stream).to_owned(),
        msg: line.text(),
    }
}

fn name_of(stream: LogStream) -> &'static str {
    match stream {
        LogStream::Stdout => "stdout",
        LogStream::Stderr => "stderr",
        _ => "init",
    }
}

fn unavailable(why: impl Display) -> Error {
    let why = why.to_string();
    Error::Unavailable { why }
}
