//! The store of another process, over its HTTP API.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use async_trait::async_trait;
use futures::{
    StreamExt,
    stream::{self, BoxStream, FuturesUnordered},
};
use http::Method;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch},
    time::{Instant, timeout},
};

use super::{
    Backend, Compare, Entry, Key, Lease, LeaseId, Limits, ListOptions, Op, PROBE_INTERVAL, Page,
    Prefix, Revision, WatchEvent, kv::Outcome,
};
use crate::{
    Backoff, Credentials, Error, Identity, Result,
    http::{
        Client, ClientError,
        kv::{
            MAX_BATCH_COMMITS, WATCH_KEEP_ALIVE, errors,
            wire::{Commit, Grant},
        },
        segment,
    },
    mutex::Mutex,
};

/// A [`Backend`] at the other end of HTTP: any of several servers that show the same store, such as the hosts of one
/// cluster.
///
/// Requests go to the server that answered last, and to the next one when it refuses a connection. Concurrent commits
/// share a request; each is carried out or refused on its own. A watch reconnects for ever, and resumes without a reset
/// if the server remembers the changes and was already running at the watch's last event.
///
/// A server that is cut off from the majority keeps its watches open and has no news for them. So a backend with open
/// watches reads from the store every five seconds, if it has several servers or was redirected, and its watches move
/// to the server that answers. They move at once to a server that renews a lease. While no server answers, they stay
/// where they are.
#[derive(Debug)]
pub struct RemoteBackend {
    store: Arc<Store>,
    /// Bounds the requests with commits that are under way: the more commits wait, the more travel together.
    requests: Arc<Semaphore>,
}

#[derive(Debug)]
struct Store {
    client: Client,
    /// Bounds the reads that are under way.
    reads: Semaphore,
    /// From the first server that answered.
    limits: OnceLock<Limits>,
    /// Commits that are not sent yet.
    waiting: Mutex<Vec<Waiting>>,
    /// When a watch last began a probe: one probe serves all watches.
    probed_at: Mutex<Option<Instant>>,
    /// The server that last showed that it has a majority: it answered a probe, or renewed a lease.
    answering: watch::Sender<String>,
}

type Waiting = (Commit, oneshot::Sender<Result<Revision>>);

impl RemoteBackend {
    /// The store at `endpoints`, URLs like `http://127.0.0.1:1111`. Does not connect yet; until the first
    /// watch, lease or commit has asked a server, [`limits`](Backend::limits) are those that every backend keeps to.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] when an endpoint is not a URL, or there is none.
    pub fn new(endpoints: Vec<String>, credentials: Option<Credentials>) -> Result<Self> {
        let mut client = Client::new(endpoints)
            .map_err(read_error)?
            .with_noun("discovery service")
            .with_timeout(REQUEST_TIMEOUT);
        if let Some(credentials) = credentials {
            client = client.with_credentials(credentials, Identity::HOST);
        }
        Ok(Self {
            store: Arc::new(Store {
                client,
                reads: Semaphore::new(MAX_READS),
                limits: OnceLock::new(),
                waiting: Mutex::default(),
                probed_at: Mutex::default(),
                answering: watch::Sender::new(String::new()),
            }),
            requests: Arc::new(Semaphore::new(MAX_REQUESTS)),
        })
    }

    /// As [`new`](Self::new), and asks a server for the store's limits.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] when no server can be reached; [`Error::Denied`] when the credentials are wrong.
    pub async fn connect(endpoints: Vec<String>, credentials: Option<Credentials>) -> Result<Self> {
        let remote = Self::new(endpoints, credentials)?;
        remote.store.learn_limits().await?;
        Ok(remote)
    }
}

impl Store {
    async fn learn_limits(&self) -> Result<()> {
        if self.limits.get().is_none() {
            let told = self.read("/kv/limits").await?;
            _ = self.limits.set(told);
        }
        Ok(())
    }

    /// Sends commits until none waits.
    async fn send_all(self: Arc<Self>, permit: OwnedSemaphorePermit) {
        loop {
            // The callers that one answer has woken commit again. Without this, the first of them would travel alone.
            tokio::task::yield_now().await;
            let batch = {
                let mut waiting = self.waiting.lock();
                let batch = take_batch(&mut waiting);
                if batch.is_empty() {
                    // Under the lock: the caller of the next commit must find the permit.
                    return drop(permit);
                }
                batch
            };
            self.send(batch).await;
        }
    }

    async fn send(&self, batch: Vec<Waiting>) {
        let started = Instant::now();
        let (commits, answers): (Vec<Commit>, Vec<_>) = batch.into_iter().unzip();
        let sent = self.client.post("/kv/commit", &commits);
        let sent: Result<Vec<Result<Revision>>, ClientError> = sent.await;
        match sent {
            Ok(results) => {
                for (answer, result) in answers.into_iter().zip(results) {
                    let _ = answer.send(result); // whoever asked may have gone
                }
            }
            Err(error) => {
                for answer in answers {
                    let _ = answer.send(Err(write_error(error.clone(), "commit", started)));
                }
            }
        }
    }

    async fn read<T: serde::de::DeserializeOwned>(&self, path: &str) -> Result<T> {
        let Ok(_turn) = timeout(REQUEST_TIMEOUT, self.reads.acquire()).await else {
            return Err(Error::Unavailable {
                backend: NAME,
                why: format!("a read has waited {REQUEST_TIMEOUT:?} for earlier ones"),
            });
        };
        self.client.get(path).await.map_err(read_error)
    }

    /// Resolves when another server than `server` answers a probe or renews a lease, for which it needs a majority.
    async fn another_answers(self: Arc<Self>, server: String, prefix: Prefix) {
        // The only server, which has not redirected.
        if server == self.client.endpoints() {
            return std::future::pending().await;
        }
        // The caller may list whatever it may watch.
        let path = format!("/kv/list?prefix={}&limit=1", segment(prefix.as_str()));
        let probing = async {
            loop {
                tokio::time::sleep(PROBE_INTERVAL).await;
                if self.claim_probe()
                    && let Ok(answering) = self.client.who_answers(Method::GET, &path).await
                {
                    self.answering.send_replace(answering);
                }
            }
        };
        let mut answering = self.answering.subscribe();
        let moved = async {
            while answering.changed().await.is_ok() {
                if *answering.borrow_and_update() != server {
                    break;
                }
            }
        };
        tokio::select! {
            () = probing => {}
            () = moved => {}
        }
    }

    /// Whether a probe is due. If so, the caller must make it.
    fn claim_probe(&self) -> bool {
        let mut probed_at = self.probed_at.lock();
        let is_due = probed_at.is_none_or(|at| at.elapsed() >= PROBE_INTERVAL);
        if is_due {
            *probed_at = Some(Instant::now());
        }
        is_due
    }
}

/// Returns the server that has renewed the lease at `path`.
async fn renew(client: &Client, path: &str) -> Result<String> {
    let server = client.who_answers(Method::POST, path).await;
    server.map_err(read_error)
}

/// Takes the commits for one request, and drops those whose callers have gone.
fn take_batch(waiting: &mut Vec<Waiting>) -> Vec<Waiting> {
    waiting.retain(|(_, answer)| !answer.is_closed());
    let mut bytes = 0;
    let fitting = waiting.iter().take_while(|(commit, _)| {
        bytes += weight(commit);
        bytes <= MAX_BATCH_BYTES
    });
    let count = fitting.take(MAX_BATCH_COMMITS).count();
    waiting.drain(..count.max(1).min(waiting.len())).collect()
}

#[async_trait]
impl Backend for RemoteBackend {
    fn name(&self) -> &'static str {
        NAME
    }

    fn limits(&self) -> Limits {
        self.store.limits.get().copied().unwrap_or(Limits::LEAST)
    }

    async fn get(&self, key: &Key) -> Result<Option<Entry>> {
        let path = format!("/kv/get?key={}", segment(key.as_str()));
        self.store.read(&path).await
    }

    async fn list(&self, prefix: &Prefix, options: ListOptions) -> Result<Page> {
        let mut path = format!(
            "/kv/list?prefix={}&limit={}",
            segment(prefix.as_str()),
            options.limit
        );
        if let Some(after) = options.after {
            path.push_str("&after=");
            path.push_str(&segment(after.as_str()));
        }
        self.store.read(&path).await
    }

    async fn commit(&self, compares: Vec<Compare>, ops: Vec<Op>) -> Result<Revision> {
        self.store.learn_limits().await?;
        let (answer, answered) = oneshot::channel();
        let commit = Commit { compares, ops };
        self.store.waiting.lock().push((commit, answer));
        // Without a permit, one of the tasks that hold them sends this commit.
        if let Ok(permit) = Arc::clone(&self.requests).try_acquire_owned() {
            // In a task of its own: this call may be dropped, and the request carries other callers' commits, too.
            tokio::spawn(Arc::clone(&self.store).send_all(permit));
        }
        answered.await.unwrap_or_else(|_| Err(unexpected_answer()))
    }

    /// A grant that was sent and not answered counts as not carried out: a lease that nobody knows ends by itself.
    async fn grant(&self, ttl: Duration) -> Result<Lease> {
        self.store.learn_limits().await?;
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        match self
            .store
            .client
            .post("/kv/leases", &Grant { ttl_ms })
            .await
        {
            Ok(Outcome::Granted(lease)) => Ok(lease),
            Ok(Outcome::Committed(_)) => Err(unexpected_answer()),
            Err(error) => Err(read_error(error)),
        }
    }

    /// Asks other servers too while the first is silent: a lease runs out long before a request to a frozen server fails.
    async fn keep_alive(&self, lease: LeaseId) -> Result<()> {
        let (client, path) = (&self.store.client, &format!("/kv/leases/{lease}"));
        let ask_others = async {
            tokio::time::sleep(NEXT_RENEWAL).await;
            let asked = client.others().zip(0..).map(|(other, turn)| async move {
                tokio::time::sleep(NEXT_RENEWAL * turn).await;
                (renew(&other, path).await, other)
            });
            let mut answers: FuturesUnordered<_> = asked.collect();
            while let Some((answer, other)) = answers.next().await {
                if matches!(answer, Ok(_) | Err(Error::LeaseLost { .. })) {
                    // Callers that give up before a request fails would never leave the silent server.
                    client.prefer(&other);
                    return answer;
                }
            }
            std::future::pending().await
        };
        let server = tokio::select! {
            renewed = renew(client, path) => renewed?,
            renewed = ask_others => renewed?,
        };
        // The holder of a lease often waits for the end of another, and must not hear of it only at the next probe.
        if *self.store.answering.borrow() != server {
            self.store.answering.send_replace(server);
        }
        Ok(())
    }

    async fn revoke(&self, lease: LeaseId) -> Result<()> {
        let started = Instant::now();
        self.store
            .client
            .delete(&format!("/kv/leases/{lease}"))
            .await
            .map_err(|error| write_error(error, "revoke", started))
    }

    fn watch_pages(
        &self,
        prefix: &Prefix,
        after: Option<Revision>,
    ) -> BoxStream<'static, Result<WatchEvent>> {
        let watch = Watch {
            store: Arc::clone(&self.store),
            prefix: prefix.clone(),
            after,
            heard_at: None,
            begun: None,
            lines: None,
            backoff: Backoff::new(FIRST_WAIT, LONGEST_WAIT),
        };
        stream::try_unfold(watch, async |mut watch| {
            Ok::<_, Error>(Some((watch.next().await?, watch)))
        })
        .boxed()
    }
}

/// A watch that reconnects by itself.
struct Watch {
    store: Arc<Store>,
    prefix: Prefix,
    /// The last revision that was delivered completely; the next connection resumes after it.
    after: Option<Revision>,
    /// When the last event came.
    heard_at: Option<Instant>,
    /// The revision of a reset of which pages are to come.
    begun: Option<Revision>,
    lines: Option<BoxStream<'static, Result<WatchEvent, ClientError>>>,
    backoff: Backoff,
}

impl Watch {
    async fn next(&mut self) -> Result<WatchEvent> {
        loop {
            let asked_at = Instant::now();
            match self.next_line().await {
                Ok(event) => {
                    self.backoff.reset();
                    self.note(&event);
                    return Ok(event);
                }
                Err(error) => {
                    // A quiet watch has no event that shows that its connection was good.
                    if self.lines.take().is_some() && asked_at.elapsed() > LONGEST_WAIT {
                        self.backoff.reset();
                    }
                    match read_error(error) {
                        // A server that shuts down is not the end of the store.
                        error @ (Error::Unavailable { .. }
                        | Error::Unknown { .. }
                        | Error::Closed { .. }) => {
                            tracing::debug!(%error, "watch interrupted");
                        }
                        error => return Err(error),
                    }
                    self.backoff.wait().await;
                }
            }
        }
    }

    fn note(&mut self, event: &WatchEvent) {
        self.heard_at = Some(Instant::now());
        (self.after, self.begun) = match event {
            WatchEvent::Reset {
                revision,
                has_more: true,
                ..
            } => (None, Some(*revision)),
            WatchEvent::More { has_more: true, .. } => (None, self.begun),
            WatchEvent::More { .. } => (self.begun, None),
            WatchEvent::Reset { revision, .. } | WatchEvent::Changes { revision, .. } => {
                (Some(*revision), None)
            }
        };
    }

    async fn next_line(&mut self) -> Result<WatchEvent, ClientError> {
        let lines = match &mut self.lines {
            Some(lines) => lines,
            None => {
                // A caller that watches usually commits soon, and sizes its commits by the limits.
                if let Err(error) = self.store.learn_limits().await {
                    tracing::debug!(%error, "the store's limits are not known yet");
                }
                let prefix = segment(self.prefix.as_str());
                let path = match self.after {
                    Some(after) => {
                        let age_ms = self.heard_at.map_or(0, |at| at.elapsed().as_millis());
                        format!("/kv/watch?prefix={prefix}&after={after}&age_ms={age_ms}")
                    }
                    None => format!("/kv/watch?prefix={prefix}"),
                };
                let (lines, server) = self
                    .store
                    .client
                    .watch::<WatchEvent>(&path, SILENCE)
                    .await?;
                let moved = Arc::clone(&self.store).another_answers(server, self.prefix.clone());
                self.lines.insert(lines.take_until(moved).boxed())
            }
        };
        lines.next().await.unwrap_or_else(|| {
            Err(ClientError::Lost {
                noun: "discovery service".to_owned(),
                endpoint: self.store.client.endpoints(),
                request: "a watch".to_owned(),
                why: "the server ended it, or another server answers now".to_owned(),
            })
        })
    }
}

/// Roughly how long a transaction is.
fn weight(Commit { compares, ops }: &Commit) -> usize {
    let value = |op: &Op| match op {
        Op::Put { value, .. } => value.len(),
        Op::Delete { .. } => 0,
    };
    let keys = compares.iter().map(|compare| &compare.key);
    let keys = keys
        .chain(ops.iter().map(Op::key))
        .map(|key| 64 + key.as_str().len());
    keys.sum::<usize>() + ops.iter().map(value).sum::<usize>()
}

fn unexpected_answer() -> Error {
    Error::Protocol {
        why: "the server's answer does not fit the request".to_owned(),
    }
}

/// The error of an operation that changes nothing, or that is safe to repeat.
fn read_error(error: ClientError) -> Error {
    match error {
        ClientError::Refused { .. } | ClientError::Timeout { .. } | ClientError::Lost { .. } => {
            Error::Unavailable {
                backend: NAME,
                why: error.to_string(),
            }
        }
        ClientError::Denied { .. } => Error::Denied {
            why: error.to_string(),
        },
        ClientError::Invalid { what, why } => Error::Invalid { what, why },
        ClientError::NotFound { .. } => Error::Protocol {
            why: format!("{error}; the server has no discovery API"),
        },
        ClientError::Protocol { .. } => Error::Protocol {
            why: error.to_string(),
        },
        ClientError::Status {
            status,
            code,
            message,
            detail,
            ..
        } => errors::rebuild(status, &code, message, detail.as_ref()),
    }
}

/// The error of an operation that may have been carried out.
fn write_error(error: ClientError, operation: &'static str, started: Instant) -> Error {
    match error {
        ClientError::Timeout { .. } | ClientError::Lost { .. } => Error::Unknown {
            operation,
            after: started.elapsed(),
        },
        // After an unexpected 5xx of the server or a proxy, the outcome is unknown.
        ClientError::Status {
            status,
            ref code,
            ref message,
            ref detail,
            ..
        } if status.is_server_error() => {
            errors::known(code, message, detail.as_ref()).unwrap_or(Error::Unknown {
                operation,
                after: started.elapsed(),
            })
        }
        error => read_error(error),
    }
}

const NAME: &str = "remote";

/// How many requests with commits are under way at once. More would leave fewer commits for each.
const MAX_REQUESTS: usize = 4;
const MAX_BATCH_BYTES: usize = 4 * 1024 * 1024;

/// How many reads are under way at once. Each takes a connection, and a server that has too many from us refuses our renewals, too.
const MAX_READS: usize = 128;

/// How long a server may take to answer. Longer than Raft's request timeout, so that its more precise error arrives.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a renewal waits for a server before it asks one more.
const NEXT_RENEWAL: Duration = Duration::from_millis(400);

/// Between attempts to watch again. Short at first: the next server is usually there.
const FIRST_WAIT: Duration = Duration::from_millis(20);
const LONGEST_WAIT: Duration = Duration::from_secs(2);

/// A watch that says nothing for so long is lost.
const SILENCE: Duration = Duration::from_secs(4 * WATCH_KEEP_ALIVE.as_secs());

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::{
        backend::MemoryBackend,
        http::{kv_router, serve},
    };

    #[tokio::test]
    async fn a_commit_is_sent_though_its_caller_sent_another_and_that_caller_has_gone() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = listener.local_addr().unwrap().to_string();
        let app = kv_router(Arc::new(MemoryBackend::new()));
        tokio::spawn(serve(listener, app, std::future::pending()));
        let remote = RemoteBackend::connect(vec![url], None).await.unwrap();
        // Two of these do not fit into one request.
        let large = || {
            let put = |key| Op::put(Key::parse(key).unwrap(), vec![0; 700 << 10]);
            remote.commit(Vec::new(), ["a", "b", "c"].map(put).into())
        };
        let all_but_one = u32::try_from(MAX_REQUESTS - 1).unwrap();
        let _busy = remote.requests.acquire_many(all_but_one).await.unwrap();
        let (mut first, mut second) = (large(), large());
        assert!((&mut first).now_or_never().is_none());
        assert!((&mut second).now_or_never().is_none());
        drop(first);
        let answer = timeout(2 * REQUEST_TIMEOUT, second).await;
        answer.expect("the second commit is sent").unwrap();
    }
}
