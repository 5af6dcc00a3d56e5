//! The controller's way to jobs' output and standard streams: the hosts' APIs.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use async_trait::async_trait;
use flynn_controller::{
    Error, Result,
    model::{NewExec, Time},
    streams::{AttachOptions, ByteStream, JobStreams, LogOptions, OutputLine},
};
use flynn_discovery::{
    Backend, Identity,
    credentials::Certificate,
    http::{self, Upgraded},
};
use flynn_host::{
    attach::flags,
    host::AttachRequest,
    http::{Client, ExecBody, LogEntry, LogQuery},
    log::{LogStream, Search},
    runtime::TerminalSize,
};
use flynn_sched::{Host, JobId, JobUsage, remote::log_drain::DrainStatus, spec::Volume};
use futures::{StreamExt as _, stream::BoxStream};

use crate::identity;

/// Asks each host with the controller's certificate.
#[derive(Debug, Clone)]
pub(super) struct HostStreams {
    certificate: Certificate,
    discovery: http::Client,
    store: Arc<dyn Backend>,
}

impl HostStreams {
    /// With this certificate, the URLs of the hosts' discovery APIs, and the store.
    pub(super) fn new(
        certificate: Certificate,
        urls: Vec<String>,
        store: Arc<dyn Backend>,
    ) -> anyhow::Result<Self> {
        let discovery =
            http::Client::new(urls)?.with_credentials(certificate.clone(), Identity::HOST);
        Ok(Self {
            certificate,
            discovery,
            store,
        })
    }

    fn client(&self, host: &Host) -> Result<Client> {
        Client::of(host, self.certificate.clone()).map_err(unavailable(host))
    }
}

#[async_trait]
impl JobStreams for HostStreams {
    async fn log(
        &self,
        host: &Host,
        job: &JobId,
        options: &LogOptions,
    ) -> Result<BoxStream<'static, Result<OutputLine>>> {
        let streams = options.streams.iter().filter_map(|name| stream_of(name));
        let mut query = LogQuery::default()
            .with_follow(options.follow)
            .with_streams(streams.collect::<Vec<_>>());
        query.lines = options.lines;
        query.search = Search {
            texts: options.search.texts.clone(),
            since_micros: options.search.since.map(Time::as_micros),
            before_micros: options.search.until.map(Time::as_micros),
        };
        let unavailable = unavailable(host);
        let client = self.client(host)?;
        let lines = client.log(&on_wire(host, job), &query).await;
        let lines = lines.map_err(&unavailable)?;
        let lines = lines.map(move |line| output_line(line.map_err(&unavailable)?));
        Ok(lines.boxed())
    }

    async fn attach(
        &self,
        host: &Host,
        job: &JobId,
        options: &AttachOptions,
    ) -> Result<Box<dyn ByteStream>> {
        let client = self.client(host)?;
        let request = AttachRequest {
            flags: flags::STDOUT
                | flags::STDERR
                | flags::STDIN
                | flags::INITLOG
                | flags::LOGS
                | flags::STREAM,
            size: options
                .tty
                .map(|(columns, rows)| TerminalSize { rows, columns }),
        };
        connected(host, client.connect(&on_wire(host, job), request).await)
    }

    async fn exec(
        &self,
        host: &Host,
        job: &JobId,
        command: &NewExec,
    ) -> Result<Box<dyn ByteStream>> {
        let client = self.client(host)?;
        let command = ExecBody {
            args: command.args.clone(),
            env: (*command.env).clone(),
            tty: command.tty,
            height: command.lines,
            width: command.columns,
        };
        connected(host, client.exec(&on_wire(host, job), &command).await)
    }

    async fn usage(&self, host: &Host) -> Result<BTreeMap<String, JobUsage>> {
        self.client(host)?.usage().await.map_err(unavailable(host))
    }

    async fn drains(&self, host: &Host) -> Result<BTreeMap<String, DrainStatus>> {
        self.client(host)?
            .log_drains()
            .await
            .map_err(unavailable(host))
    }

    async fn disk_used_percent(&self, host: &Host) -> Result<Option<u64>> {
        let client = self.client(host)?;
        let status = client.status().await.map_err(unavailable(host))?;
        Ok(status.disk_used_percent)
    }

    async fn voters(&self) -> Result<Vec<String>> {
        let peers = self.discovery.get::<Vec<SocketAddr>>("/raft/peers").await;
        let peers = peers.map_err(|error| Error::Unavailable {
            why: error.to_string(),
        })?;
        Ok(peers.iter().map(|peer| peer.ip().to_string()).collect())
    }

    async fn admitted_servers(&self) -> Result<Vec<String>> {
        let servers = identity::servers(&*self.store).await;
        servers.map_err(|error| Error::Unavailable {
            why: error.to_string(),
        })
    }

    async fn make_volume(&self, host: &Host, volume: &Volume) -> Result<()> {
        let client = self.client(host)?;
        let made = client.make_volume(&volume.owner, &volume.name).await;
        made.map_err(unavailable(host))
    }

    async fn has_volume(&self, host: &Host, volume: &Volume) -> Result<bool> {
        let client = self.client(host)?;
        let is_there = client.has_volume(&volume.owner, &volume.name).await;
        is_there.map_err(unavailable(host))
    }

    async fn remove_volume(&self, host: &Host, volume: &Volume) -> Result<()> {
        let client = self.client(host)?;
        let removed = client.remove_volume(&volume.owner, &volume.name).await;
        removed.map_err(unavailable(host))
    }
}

fn connected(host: &Host, connection: flynn_host::Result<Upgraded>) -> Result<Box<dyn ByteStream>> {
    match connection {
        Ok(connection) => Ok(Box::new(connection)),
        Err(flynn_host::Error::Refused { why }) => Err(Error::Conflict { why }),
        Err(error) => Err(unavailable(host)(error)),
    }
}

/// The name of a job on the wire.
fn on_wire(host: &Host, job: &JobId) -> String {
    format!("{}-{job}", host.id)
}

fn stream_of(name: &str) -> Option<LogStream> {
    match name {
        "stdout" => Some(LogStream::Stdout),
        "stderr" => Some(LogStream::Stderr),
        "init" => Some(LogStream::Host),
        _ => None,
    }
}

fn output_line(entry: LogEntry) -> Result<OutputLine> {
    let time: Time =
        serde_json::from_value(entry.time.into()).map_err(|source| Error::Damaged {
            what: "line of a job's log".to_owned(),
            source,
        })?;
    let stream = match entry.stream {
        LogStream::Stdout => "stdout",
        LogStream::Stderr => "stderr",
        _ => "init",
    };
    let mut msg = entry.msg;
    msg.truncate(msg.floor_char_boundary(MAX_LINE_BYTES));
    msg.shrink_to_fit();
    Ok(OutputLine {
        time,
        stream: stream.to_owned(),
        msg,
    })
}

fn unavailable(host: &Host) -> impl Fn(flynn_host::Error) -> Error + Send + 'static {
    let host = host.id.clone();
    move |error| Error::Unavailable {
        why: format!("host {host}: {error}"),
    }
}

/// Where a line of a log is cut. An honest host splits lines at 10,000 bytes, and bytes that are not UTF-8 become three each.
const MAX_LINE_BYTES: usize = 32 << 10;

#[cfg(test)]
mod tests {
    use super::{LogEntry, LogStream, MAX_LINE_BYTES, output_line};

    #[test]
    fn only_a_line_that_no_honest_host_sends_is_cut() {
        for (sent, kept) in [(10_000, 10_000), (100_000, MAX_LINE_BYTES / 3)] {
            let entry = LogEntry {
                time: "2026-01-01T00:00:00Z".to_owned(),
                stream: LogStream::Stdout,
                msg: "\u{fffd}".repeat(sent),
            };
            assert_eq!(output_line(entry).unwrap().msg.chars().count(), kept);
        }
    }
}
