//! The backend over an existing etcd cluster.
//!
//! Each method is one request of etcd's API, so other programs may read and write the same keys. What a deployment needs to
//! know is in the documentation of [`EtcdBackend`].

mod fault;
mod history;
mod watch;
mod window;

use std::{
    collections::BTreeSet,
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use async_trait::async_trait;
use etcd_client::{
    Certificate, Client, Compare as EtcdCompare, CompareOp, ConnectOptions, GetOptions,
    GetResponse, Identity, KeyValue, PutOptions, TlsOptions, Txn, TxnOp, TxnOpResponse,
    TxnResponse,
};
use futures::{
    FutureExt, StreamExt,
    future::BoxFuture,
    stream::{BoxStream, FuturesUnordered},
};
use tokio::{
    sync::{Notify, OnceCell},
    time::{Instant, sleep, sleep_until, timeout},
};

use self::{fault::Fault, history::History, watch::Watch, window::WideWindow};
use super::{
    Backend, Compare, Condition, Entry, Key, Lease, LeaseId, Limits, ListOptions, Op, Page, Prefix,
    Revision, StoreOptions, WatchEvent,
};
use crate::{Backoff, Error, Result, mutex::Mutex};

/// The store in an etcd cluster, version 3.4 or later.
///
/// Prefer a release since spring 2024. In older ones a leader whose disk hangs gets leases wrong (etcd's issue 15247).
///
/// Requests go to the member that answered last. While it is silent, reads and renewals also go to the next one.
/// Watches leave a member that answers no read for three seconds.
///
/// A watch that nobody reads holds up to 2 MiB. About 500 of those stop all requests to their member.
///
/// Put it into a [`PrefixedBackend`](super::PrefixedBackend) where others use the cluster too.
///
/// For the operators of the cluster: every change is kept as a revision until etcd compacts it, so start etcd with
/// `--auto-compaction-retention=1h`. Its default of 128 operations in a transaction is enough; with
/// `--max-txn-ops=4096` large changes take fewer transactions.
///
/// After a backup of etcd was restored, restart every client. One that notices a lower revision fails all calls with [`Error::Storage`].
#[derive(Debug, Clone)]
pub struct EtcdBackend {
    etcd: Etcd,
    limits: Limits,
}

impl EtcdBackend {
    /// The cluster at `servers`, each `host:port`. Start them with `--grpc-keepalive-min-time=2s`, or they close quiet connections.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] when none answers; [`Error::Denied`] when the user or the password is wrong.
    pub async fn connect(servers: &[String], options: StoreOptions) -> Result<Self> {
        let mut connect = ConnectOptions::new()
            .with_connect_timeout(CONNECT_TIMEOUT)
            .with_keep_alive(KEEP_ALIVE, KEEP_ALIVE)
            .with_require_leader(true)
            .with_auto_token_refresh(options.user.is_some());
        if let Some((name, password)) = &options.user {
            connect = connect.with_user(name, password.expose());
        }
        let scheme = if let Some(authority) = &options.authority {
            // The limit for connecting does not cover the handshake, and all requests to the member wait behind it.
            let tls = TlsOptions::new().timeout(CONNECT_TIMEOUT);
            let mut tls = tls.ca_certificate(Certificate::from_pem(authority));
            if let Some((certificate, key)) = &options.identity {
                tls = tls.identity(Identity::from_pem(certificate, key.expose()));
            }
            connect = connect.with_tls(tls);
            "https"
        } else {
            "http"
        };
        let member = |server| Member {
            url: format!("{scheme}://{server}"),
            client: OnceCell::new(),
            logins: Throttle::new(LOGIN_INTERVAL),
            probes: Throttle::new(PROBE_INTERVAL),
            stalled: Notify::new(),
        };
        let etcd = Etcd {
            members: servers.iter().map(member).collect(),
            options: Arc::new(connect),
            answering: Arc::default(),
            history: Arc::default(),
        };
        // Without a user, this only checks the addresses.
        let checked = Client::connect(servers, None).await;
        checked.map_err(|error| Fault::of(error).certain())?;
        let logged_in = etcd.request(Kind::Repeatable, |_| async { Ok(()) }.boxed());
        logged_in.await.map_err(Fault::certain)?;
        let ops = etcd.most_ops().await?;
        Ok(Self {
            etcd,
            limits: Limits {
                ops,
                commit_bytes: 1280 * 1024,
                value_bytes: 1024 * 1024,
                ..Limits::LEAST
            },
        })
    }
}

#[async_trait]
impl Backend for EtcdBackend {
    fn name(&self) -> &'static str {
        NAME
    }

    fn limits(&self) -> Limits {
        self.limits
    }

    async fn get(&self, key: &Key) -> Result<Option<Entry>> {
        let mut found = self.etcd.get(key.as_str(), GetOptions::new()).await?;
        Ok(found.take_kvs().into_iter().next().and_then(entry))
    }

    async fn list(&self, prefix: &Prefix, options: ListOptions) -> Result<Page> {
        self.etcd.page(prefix, options, None).await
    }

    async fn commit(&self, compares: Vec<Compare>, ops: Vec<Op>) -> Result<Revision> {
        self.limits.check(&compares, &ops)?;
        let started = Instant::now();
        let compares: Vec<_> = compares
            .into_iter()
            .filter(|compare| compare.condition != Condition::Any)
            .collect();
        let txn = transaction(&compares, &ops);
        let send = |mut client: Client| {
            let txn = txn.clone();
            async move { client.txn(txn).await }.boxed()
        };
        let etcd = &self.etcd;
        let answer = if ops.is_empty() {
            // A member that lags may answer this by itself, with an older revision.
            etcd.request(Kind::Commit, send).await
        } else {
            etcd.request_in_order(Kind::Commit, TxnResponse::header, send)
                .await
        };
        match answer {
            Ok(answer) if answer.succeeded() => {
                Ok(revision(answer.header().map_or(0, |h| h.revision())))
            }
            Ok(answer) => Err(conflict(&compares, &answer)),
            Err(Fault::LeaseGone) => Err(Error::LeaseLost {
                lease: self.etcd.lost_lease(&ops).await?,
            }),
            Err(Fault::InDoubt(why)) => {
                tracing::debug!(%why, "a commit was not answered");
                Err(Error::Unknown {
                    operation: "commit",
                    after: started.elapsed(),
                })
            }
            Err(fault) => Err(fault.certain()),
        }
    }

    async fn grant(&self, ttl: Duration) -> Result<Lease> {
        let ttl = ttl.max(self.limits.min_ttl).as_millis().div_ceil(1000);
        let seconds = i64::try_from(ttl).unwrap_or(i64::MAX).min(LONGEST_LEASE);
        let granted = self
            .etcd
            .request(Kind::Repeatable, |mut client| {
                async move { client.lease_grant(seconds, None).await }.boxed()
            })
            .await
            .map_err(Fault::certain)?;
        Ok(Lease {
            id: LeaseId(granted.id().cast_unsigned()),
            ttl: Duration::from_secs(granted.ttl().unsigned_abs()),
        })
    }

    async fn keep_alive(&self, lease: LeaseId) -> Result<()> {
        let id = lease.0.cast_signed();
        let renewed = self
            .etcd
            .request(Kind::Renewal, |mut client| {
                async move { client.lease_keep_alive(id).await }.boxed()
            })
            .await;
        match renewed {
            Ok(_) => Ok(()),
            Err(Fault::LeaseGone) => Err(Error::LeaseLost { lease }),
            Err(fault) => Err(fault.certain()),
        }
    }

    async fn revoke(&self, lease: LeaseId) -> Result<()> {
        let id = lease.0.cast_signed();
        let revoked = self
            .etcd
            .request(Kind::Repeatable, |mut client| {
                async move { client.lease_revoke(id).await }.boxed()
            })
            .await;
        match revoked {
            Ok(_) | Err(Fault::LeaseGone) => Ok(()),
            Err(fault) => Err(fault.certain()),
        }
    }

    fn watch_pages(
        &self,
        prefix: &Prefix,
        after: Option<Revision>,
    ) -> BoxStream<'static, Result<WatchEvent>> {
        Watch::start(self.etcd.clone(), prefix.clone(), after)
    }
}

/// The etcd client, with fail-over, retries and this crate's errors.
///
/// Each member has a client of its own: one client for all would go on sending requests to a member that is silent.
#[derive(Clone)]
struct Etcd {
    members: Arc<[Member]>,
    options: Arc<ConnectOptions>,
    /// The member that is asked first.
    answering: Arc<AtomicUsize>,
    history: Arc<History>,
}

struct Member {
    url: String,
    /// Set when it has logged in.
    client: OnceCell<Client>,
    /// The logins that follow silence.
    logins: Throttle,
    /// The reads by which all its watches find out whether it is stalled.
    probes: Throttle,
    stalled: Notify,
}

impl Member {
    /// Runs beside a request, and logs in again if that takes long, for the sake of later requests. Never returns.
    ///
    /// A token holds a Raft index. After a restore of older data, etcd does not refuse the token: it waits for that index.
    async fn log_in_after_silence<T>(&self, client: &Client) -> T {
        sleep(SILENCE).await;
        if self.logins.allows(Instant::now())
            && let Err(error) = client.refresh_token().await
        {
            tracing::debug!(%error, "a new login failed");
        }
        pending().await
    }
}

/// Allows something at most once in an interval.
struct Throttle {
    interval: Duration,
    next: Mutex<Instant>,
}

impl Throttle {
    fn new(interval: Duration) -> Self {
        let next = Mutex::new(Instant::now());
        Self { interval, next }
    }

    fn allows(&self, now: Instant) -> bool {
        let mut next = self.next.lock();
        let is_due = now >= *next;
        if is_due {
            *next = now + self.interval;
        }
        is_due
    }
}

/// How a request may be sent again.
#[derive(Clone, Copy, PartialEq)]
enum Kind {
    /// Only if it was certainly not carried out.
    Commit,
    /// Also to the next member while one is slow.
    Repeatable,
    /// Also to the same members again: they may have passed it on to a leader that is silent.
    Renewal,
}

impl Etcd {
    /// Sends a request to the members in turn until one answers, or until the timeout.
    async fn request<T>(
        &self,
        kind: Kind,
        send: impl Fn(Client) -> BoxFuture<'static, Result<T, etcd_client::Error>> + Sync,
    ) -> Result<T, Fault> {
        Ok(self.request_with_member(kind, send).await?.1)
    }

    /// The same, and returns which member has answered.
    async fn request_with_member<T>(
        &self,
        kind: Kind,
        send: impl Fn(Client) -> BoxFuture<'static, Result<T, etcd_client::Error>> + Sync,
    ) -> Result<(usize, T), Fault> {
        if self.history.is_lost() {
            return Err(Fault::Lost);
        }
        let count = self.members.len();
        let may_ask = |member, busy: &[usize]| match kind {
            Kind::Commit => busy.is_empty(),
            Kind::Renewal if count > 1 => true,
            _ => !busy.contains(&member),
        };
        let mut due = Instant::now();
        let deadline = due + REQUEST_TIMEOUT;
        let mut backoff = Backoff::new(Duration::from_millis(20), PATIENCE);
        let mut next = self.answering.load(Relaxed);
        let (mut attempts, mut failed) = (FuturesUnordered::new(), None);
        // The members whose answers are awaited.
        let mut busy = Vec::new();
        loop {
            let mut in_turn = (next..next + count).map(|member| member % count);
            let free = in_turn.find(|member| may_ask(*member, &busy));
            tokio::select! {
                biased;
                Some((member, answer)) = attempts.next() => match answer {
                    Ok(answer) => {
                        self.answering.store(member, Relaxed);
                        return Ok((member, answer));
                    }
                    Err(fault @ (Fault::NotDone(_) | Fault::InDoubt(_))) => {
                        let after = (member + 1) % count;
                        let _ = self.answering.compare_exchange(member, after, Relaxed, Relaxed);
                        if kind == Kind::Commit && matches!(fault, Fault::InDoubt(_)) {
                            return Err(fault);
                        }
                        failed = Some(fault);
                        busy.retain(|it| *it != member);
                        due = Instant::now() + backoff.next().unwrap_or(PATIENCE);
                    }
                    Err(fault) => return Err(fault),
                },
                () = sleep_until(deadline) => {
                    let silent = || Fault::InDoubt("no answer in time".to_owned());
                    return Err(failed.filter(|_| attempts.is_empty()).unwrap_or_else(silent));
                }
                () = until(due), if free.is_some() => {
                    let member = free.unwrap_or_default();
                    busy.push(member);
                    attempts.push(self.attempt(member, &send).map(move |answer| (member, answer)));
                    (next, due) = (member + 1, Instant::now() + PATIENCE);
                }
            }
        }
    }

    async fn attempt<T>(
        &self,
        member: usize,
        send: &(impl Fn(Client) -> BoxFuture<'static, Result<T, etcd_client::Error>> + Sync),
    ) -> Result<T, Fault> {
        let member = &self.members[member];
        let connect = || {
            let options = Some((*self.options).clone());
            Client::connect_with_balanced_channel([&member.url], options, WideWindow)
        };
        let client = member.client.get_or_try_init(connect).await;
        let client = client.map_err(Fault::of_login)?;
        let answer = tokio::select! {
            answer = send(client.clone()) => answer,
            never = member.log_in_after_silence(client) => never,
        };
        match answer {
            Err(error) if is_token_outdated(&error) => {
                client.refresh_token().await.map_err(Fault::of_login)?;
                Err(Fault::NotDone(error.to_string()))
            }
            answer => answer.map_err(Fault::of),
        }
    }

    /// Returns when `member` does not answer a read in time, if there are other members.
    ///
    /// A member whose disk hangs still answers pings and believes in its leader, but tells its watches nothing.
    async fn until_stalled(&self, member: usize, prefix: &Prefix) {
        if self.members.len() == 1 {
            return pending().await;
        }
        let Member {
            probes, stalled, ..
        } = &self.members[member];
        let read = |mut client: Client| {
            let (key, options) = (range(prefix, None).0, GetOptions::new().with_count_only());
            async move { client.get(key, Some(options)).await }.boxed()
        };
        let probing = async {
            loop {
                sleep(PROBE_INTERVAL).await;
                if probes.allows(Instant::now())
                    && timeout(STALL, self.attempt(member, &read)).await.is_err()
                {
                    stalled.notify_waiters();
                }
            }
        };
        tokio::select! {
            biased;
            () = stalled.notified() => {}
            () = probing => {}
        }
    }

    async fn get(&self, key: impl Into<Vec<u8>>, options: GetOptions) -> Result<GetResponse> {
        let key = key.into();
        self.request_in_order(Kind::Repeatable, GetResponse::header, |mut client| {
            let (key, options) = (key.clone(), options.clone());
            async move { client.get(key, Some(options)).await }.boxed()
        })
        .await
        .map_err(Fault::certain)
    }

    /// One page, as of `at` if that is given. A page that is too large for a message is asked for again, half as long.
    async fn page(
        &self,
        prefix: &Prefix,
        options: ListOptions,
        mut at: Option<Revision>,
    ) -> Result<Page> {
        let (mut first, end) = range(prefix, options.after.as_ref());
        let mut limit = options.limit.clamp(1, ListOptions::MAX_LIMIT);
        loop {
            let mut asked = GetOptions::new()
                .with_range(end.clone())
                .with_limit(i64::try_from(limit).unwrap_or(i64::MAX));
            if let Some(Revision(at)) = at {
                asked = asked.with_revision(at.cast_signed());
            }
            let found =
                self.request_in_order(Kind::Repeatable, GetResponse::header, |mut client| {
                    let (first, asked) = (first.clone(), asked.clone());
                    async move { client.get(first, Some(asked)).await }.boxed()
                });
            match found.await {
                Ok(mut found) => {
                    let now = revision(found.header().map_or(0, |h| h.revision()));
                    let revision = *at.get_or_insert(now);
                    let more = found.more();
                    let pairs = found.take_kvs();
                    let last = pairs.last().map(|pair| [pair.key(), &[0]].concat());
                    let entries: Vec<_> = pairs.into_iter().filter_map(entry).collect();
                    match last {
                        // A page may hold only keys of other programs, and ours follow.
                        Some(last) if more && entries.is_empty() => first = last,
                        _ => {
                            return Ok(Page {
                                entries,
                                revision,
                                more,
                            });
                        }
                    }
                }
                Err(Fault::TooLarge(_)) if limit > 1 => limit /= 2,
                Err(fault) => return Err(fault.certain()),
            }
        }
    }

    /// The most operations in a transaction: as many as other backends take if etcd accepts a probe of that size, else
    /// etcd's default.
    async fn most_ops(&self) -> Result<usize> {
        let many = Limits::of_memory(Duration::ZERO).ops;
        let compare = || EtcdCompare::mod_revision("0", CompareOp::Greater, -1);
        let txn = Txn::new().when((0..many).map(|_| compare()).collect::<Vec<_>>());
        let asked = self.request(Kind::Repeatable, |mut client| {
            let txn = txn.clone();
            async move { client.txn(txn).await }.boxed()
        });
        match asked.await {
            // A user that is limited to its own prefix may not read the probe's key, but etcd checks the size before the rights.
            Ok(_) | Err(Fault::Denied(_)) => Ok(many),
            Err(Fault::Invalid(_)) => Ok(Limits::LEAST.ops),
            Err(fault) => Err(fault.certain()),
        }
    }

    /// Which lease of a refused transaction is gone.
    async fn lost_lease(&self, ops: &[Op]) -> Result<LeaseId> {
        let named: BTreeSet<LeaseId> = ops
            .iter()
            .filter_map(|op| match op {
                Op::Put { lease, .. } => *lease,
                Op::Delete { .. } => None,
            })
            .collect();
        let mut last = LeaseId::default();
        for lease in named {
            last = lease;
            let id = lease.0.cast_signed();
            let left = self
                .request(Kind::Repeatable, |mut client| {
                    async move { client.lease_time_to_live(id, None).await }.boxed()
                })
                .await
                .map_err(Fault::certain)?;
            if left.ttl() <= 0 {
                return Ok(lease);
            }
        }
        Ok(last)
    }
}

impl std::fmt::Debug for Etcd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Etcd") // the client knows a password
    }
}

/// Unlike a timer, it is ready at once if the time has come.
async fn until(due: Instant) {
    if due > Instant::now() {
        sleep_until(due).await;
    }
}

/// Changes the keys if all compares hold; else reads the versions of the compared keys, to tell which one did not.
fn transaction(compares: &[Compare], ops: &[Op]) -> Txn {
    let when = |Compare { key, condition }: &Compare| {
        let key = key.as_str();
        match condition {
            Condition::Absent => EtcdCompare::create_revision(key, CompareOp::Equal, 0),
            Condition::Any | Condition::Present => {
                EtcdCompare::create_revision(key, CompareOp::Greater, 0)
            }
            // No entry has the revision zero, but etcd says so of absent keys.
            Condition::Version(Revision(0)) => {
                EtcdCompare::mod_revision(key, CompareOp::Equal, i64::MAX)
            }
            Condition::Version(Revision(version)) => {
                EtcdCompare::mod_revision(key, CompareOp::Equal, version.cast_signed())
            }
        }
    };
    let then = |op: &Op| match op {
        Op::Put { key, value, lease } => {
            let lease = lease.map_or(0, |lease| lease.0.cast_signed());
            let options = PutOptions::new().with_lease(lease);
            TxnOp::put(key.as_str(), value.to_vec(), Some(options))
        }
        Op::Delete { key } => TxnOp::delete(key.as_str(), None),
    };
    let read = |compare: &Compare| {
        TxnOp::get(
            compare.key.as_str(),
            Some(GetOptions::new().with_keys_only()),
        )
    };
    Txn::new()
        .when(compares.iter().map(when).collect::<Vec<_>>())
        .and_then(ops.iter().map(then).collect::<Vec<_>>())
        .or_else(compares.iter().map(read).collect::<Vec<_>>())
}

/// The first compare that did not hold.
fn conflict(compares: &[Compare], answer: &TxnResponse) -> Error {
    let found = answer.op_responses();
    let failed = compares.iter().zip(&found).find(|(compare, found)| {
        let TxnOpResponse::Get(found) = found else {
            return false;
        };
        let present = found.kvs().first().cloned().and_then(entry);
        !compare.condition.holds(present.as_ref())
    });
    match failed {
        Some((compare, _)) => Error::Conflict {
            key: compare.key.clone(),
        },
        None => Error::Protocol {
            why: "etcd refused a transaction all of whose compares hold".to_owned(),
        },
    }
}

/// `None` for another program's key that is no valid [`Key`].
fn entry(pair: KeyValue) -> Option<Entry> {
    let key = Key::parse(pair.key_str().ok()?).ok()?;
    let (version, created) = (
        revision(pair.mod_revision()),
        revision(pair.create_revision()),
    );
    let lease = (pair.lease() != 0).then(|| LeaseId(pair.lease().cast_unsigned()));
    let (_, value) = pair.into_key_value();
    Some(Entry {
        key,
        value: value.into(),
        version,
        created,
        lease,
    })
}

fn revision(number: i64) -> Revision {
    Revision(number.unsigned_abs())
}

/// The half-open range of the keys below `prefix` that follow `after`.
fn range(prefix: &Prefix, after: Option<&Key>) -> (Vec<u8>, Vec<u8>) {
    let mut end = prefix.as_str().as_bytes().to_vec();
    match end.last_mut() {
        Some(last) => *last += 1, // `/` becomes `0`
        None => end.push(0),      // every key
    }
    let first = match after {
        Some(after) if after.as_str() >= prefix.as_str() => {
            [after.as_str().as_bytes(), &[0]].concat()
        }
        _ if prefix.as_str().is_empty() => vec![0],
        _ => prefix.as_str().as_bytes().to_vec(),
    };
    (first, end)
}

/// After any change of users or roles, etcd refuses the JWTs that it has issued. Its client does not log in again for that.
fn is_token_outdated(error: &etcd_client::Error) -> bool {
    let said = error.to_string();
    said.contains("revision of auth store is old") || said.contains("revision in header is old")
}

const NAME: &str = "etcd";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Long enough for etcd to elect a leader.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a member may be silent before the next one is asked too. Leases last a few seconds.
const PATIENCE: Duration = Duration::from_millis(400);

/// How long a request may be unanswered before the client logs in again. Less than the shortest lease: callers give up then.
const SILENCE: Duration = Duration::from_millis(1500);

/// The least time between two such logins at one member. Each costs etcd a bcrypt hash.
const LOGIN_INTERVAL: Duration = Duration::from_secs(10);

/// How long a watch may be silent before its member is probed, and the least time between two probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// How long a probe may take. After that, the member's watches go to one that answers.
const STALL: Duration = Duration::from_secs(3);

/// A connection whose server is silent for so long is given up.
const KEEP_ALIVE: Duration = Duration::from_secs(3);

/// What etcd allows at most, in seconds.
const LONGEST_LEASE: i64 = 9_000_000_000;
