//! One change of the store: conditions, writes and the events that tell of them, all or nothing.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use flynn_discovery::{
    backend::{Compare, Condition, Key, Limits, Op},
    rewritten,
};
use flynn_router::RouteChange;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::sync::OwnedMutexGuard;

use super::{MAX_EVENTS, NewEvent, Store, Stored, key};
use crate::{
    Error, Result,
    model::{Change, Event, EventKind, Time},
    task::run_to_end,
};

/// Merges the stored JSON (the first argument) into the new JSON, so that fields of a later release are kept.
type Rewrite = fn(&[u8], Vec<u8>) -> Vec<u8>;

/// A change in the making.
#[derive(Debug, Default)]
pub(super) struct Txn {
    compares: Vec<Compare>,
    /// One for each key: the last.
    ops: BTreeMap<Key, Op>,
    /// The records as they were read. One that is written again keeps the fields that only a later release knows.
    read: BTreeMap<Key, (Bytes, Rewrite)>,
    pub(super) events: Vec<NewEvent>,
    /// What the audit log says of it.
    pub(super) changed: Vec<Change>,
}

impl Txn {
    pub(super) fn expect(&mut self, key: &Key, condition: Condition) -> &mut Self {
        self.compares.extend(condition.on(key));
        self
    }

    /// The record must still be as it was read.
    pub(super) fn unchanged<T>(&mut self, stored: &Stored<T>) -> &mut Self
    where
        T: Serialize + DeserializeOwned,
    {
        let read = (stored.json.clone(), rewritten::<T> as Rewrite);
        self.read.insert(stored.key.clone(), read);
        self.expect(&stored.key, Condition::Version(stored.version))
    }

    /// The key must still be as it was read: with this record, or absent.
    pub(super) fn unchanged_or_absent<T>(
        &mut self,
        key: &Key,
        stored: Option<&Stored<T>>,
    ) -> &mut Self
    where
        T: Serialize + DeserializeOwned,
    {
        match stored {
            Some(stored) => self.unchanged(stored),
            None => self.expect(key, Condition::Absent),
        }
    }

    pub(super) fn put(&mut self, key: Key, value: &impl Serialize) -> &mut Self {
        let value = serde_json::to_vec(value).expect("the model is JSON");
        self.ops.insert(key.clone(), Op::put(key, value));
        self
    }

    pub(super) fn delete(&mut self, key: Key) -> &mut Self {
        self.ops.insert(key.clone(), Op::delete(key));
        self
    }

    /// Adds a change of a route.
    pub(super) fn route(&mut self, change: RouteChange) -> &mut Self {
        self.compares.extend(change.compares);
        let ops = change.ops.into_iter();
        self.ops.extend(ops.map(|op| (op.key().clone(), op)));
        self
    }

    /// Adds an event about `object`. `app` may be empty.
    pub(super) fn event(
        &mut self,
        kind: EventKind,
        app: &str,
        id: &str,
        object: &impl Serialize,
    ) -> &mut Self {
        self.events.push(NewEvent::new(kind, app, id, object));
        self
    }

    /// Tells the audit log what something was before and after; `()` stands for absent. Neither may hold a secret.
    pub(super) fn changed(
        &mut self,
        what: &str,
        before: impl Serialize,
        after: impl Serialize,
    ) -> &mut Self {
        let [before, after] = [serde_json::to_value(before), serde_json::to_value(after)]
            .map(|value| value.expect("the model is JSON"));
        self.changed.extend(Change::between(what, &before, &after));
        self
    }

    /// Adds another change, which touches other keys.
    pub(super) fn append(&mut self, other: Self) {
        self.compares.extend(other.compares);
        self.ops.extend(other.ops);
        self.read.extend(other.read);
        self.events.extend(other.events);
        self.changed.extend(other.changed);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ops.is_empty() && self.events.is_empty()
    }

    fn writes(&self) -> Vec<Op> {
        let written = self.ops.values().cloned().map(|op| match op {
            Op::Put { key, value, lease } => {
                let value = match self.read.get(&key) {
                    Some((stored, rewrite)) => rewrite(stored, value.into()).into(),
                    None => value,
                };
                Op::Put { key, value, lease }
            }
            op => op,
        });
        written.collect()
    }

    /// How many of the backend's operations it takes, with room for those of the events and the audit log.
    pub(super) fn len(&self) -> usize {
        self.compares.len() + self.ops.len() + 2 * self.events.len() + 5
    }

    pub(super) fn is_full(&self, limits: &Limits) -> bool {
        self.len() + 64 >= limits.ops
    }
}

/// What became of a change.
#[derive(Debug)]
pub(super) enum Outcome {
    /// It was made.
    Done(Vec<Event>),
    /// A key was not as expected; nothing was changed. Read again.
    Stale,
}

/// The number of the last event as far as this process knows, and the version of the key that holds it.
pub(super) type Sequence = Option<(u64, Condition)>;

/// How an event is stored: with the name of the transaction that wrote it, so that a transaction whose answer was lost
/// can be recognised.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StoredEvent {
    pub(super) txn: String,
    pub(super) event: Event,
}

impl Store {
    /// Commits the transaction that `plan` builds, and returns the value that came with it. After a conflict, `plan` is called
    /// again.
    pub(super) async fn change<T, F>(&self, what: &str, plan: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<(Txn, T)>>,
    {
        for attempt in 0..Self::MAX_ATTEMPTS {
            let (mut txn, done) = plan().await?;
            self.expect_login(&mut txn).await?;
            if txn.is_empty() || matches!(self.commit(&txn).await?, Outcome::Done(_)) {
                return Ok(done);
            }
            pause(attempt).await;
        }
        Err(Error::Contended {
            what: what.to_owned(),
        })
    }

    /// Makes `txn` depend on there being no such key.
    ///
    /// # Errors
    ///
    /// [`Error::Exists`] about `what`, if the key is there.
    pub(super) async fn expect_new(&self, txn: &mut Txn, key: &Key, what: &str) -> Result<()> {
        if self.backend.get(key).await?.is_some() {
            let what = what.to_owned();
            return Err(Error::Exists { what });
        }
        txn.expect(key, Condition::Absent);
        Ok(())
    }

    /// Makes a change, with its record in the audit log if a request asks for it.
    ///
    /// # Cancel safety
    ///
    /// A change with a record goes on once its turn has come. Otherwise a client that hangs up could keep its change out of the
    /// controller's log.
    pub(super) async fn commit(&self, txn: &Txn) -> Result<Outcome> {
        let (mut ops, mut events) = (txn.writes(), txn.events.clone());
        // A default etcd takes few operations. A change with an event for each volume or process type keeps the last ones, since
        // it would otherwise be refused each time.
        let surplus = txn
            .len()
            .saturating_sub(self.backend.limits().ops)
            .div_ceil(2);
        events.drain(..surplus.min(events.len().saturating_sub(1)));
        let audit = self.audit_record(&txn.changed)?;
        if let Some((key, record)) = &audit {
            let json = serde_json::to_vec(record).expect("the model is JSON");
            ops.push(Op::put(key.clone(), json));
            events.push(NewEvent::new(EventKind::Audit, "", &record.id, record));
        }
        let compares = txn.compares.clone();
        if events.is_empty() {
            return match self.backend.commit(compares, ops).await {
                Ok(_) => Ok(Outcome::Done(Vec::new())),
                Err(flynn_discovery::Error::Conflict { .. }) => Ok(Outcome::Stale),
                Err(error) => Err(error.into()),
            };
        }
        // Taken outside of the task, so that clients that hang up leave no queue of tasks.
        let sequence = Arc::clone(&self.sequence).lock_owned().await;
        let Some((_, record)) = audit else {
            return self
                .commit_with_events(sequence, &compares, ops, &events)
                .await;
        };
        let store = self.clone();
        run_to_end(async move {
            let outcome = store
                .commit_with_events(sequence, &compares, ops, &events)
                .await;
            if matches!(outcome, Ok(Outcome::Done(_))) {
                store.audit_written(&record);
            }
            outcome
        })
        .await
    }

    /// Waits for the end of a change that goes on without its client.
    pub(crate) async fn settled(&self) {
        drop(self.sequence.lock().await);
    }

    /// Makes a change with its events, numbered in the order of changes.
    ///
    /// The number of the last event is a key that every change compares and writes; whoever comes second tries again.
    /// So a change whose answer was lost can be tried again safely too: it cannot happen twice.
    async fn commit_with_events(
        &self,
        mut sequence: OwnedMutexGuard<Sequence>,
        compares: &[Compare],
        changes: Vec<Op>,
        news: &[NewEvent],
    ) -> Result<Outcome> {
        let sequence_key = key("event-seq")?;
        let name = uuid::Uuid::new_v4().to_string();
        let mut in_doubt: Option<u64> = None;
        for attempt in 0..Self::MAX_ATTEMPTS {
            let (last, condition) = match sequence.take() {
                Some(known) => known,
                None => match self.read::<u64>(&sequence_key).await? {
                    Some(stored) => (stored.value, Condition::Version(stored.version)),
                    None => (0, Condition::Absent),
                },
            };
            let created_at = Some(Time::now());
            let events: Vec<Event> = (last + 1..)
                .zip(news)
                .map(|(id, event)| Event {
                    id: i64::try_from(id).expect("fewer than 2^63 events"),
                    app: event.app.clone(),
                    kind: event.kind,
                    object_id: event.object_id.clone(),
                    data: event.data.clone(),
                    caller: self.caller.to_string(),
                    created_at,
                })
                .collect();
            let next = last + news.len() as u64;
            let mut compares = compares.to_vec();
            compares.extend(condition.on(&sequence_key));
            let mut ops = changes.clone();
            ops.push(Op::put(sequence_key.clone(), next.to_string()));
            for (id, event) in (last + 1..).zip(&events) {
                let stored = StoredEvent {
                    txn: name.clone(),
                    event: event.clone(),
                };
                let value = serde_json::to_vec(&stored).expect("an event is JSON");
                ops.push(Op::put(event_key(id)?, value));
                if let Some(expired) = id.checked_sub(MAX_EVENTS).filter(|id| *id > 0) {
                    ops.push(Op::delete(event_key(expired)?));
                }
            }
            match self.backend.commit(compares, ops).await {
                Ok(revision) => {
                    *sequence = Some((next, Condition::Version(revision)));
                    return Ok(Outcome::Done(events));
                }
                Err(flynn_discovery::Error::Conflict { key }) => {
                    if let Some(first) = in_doubt
                        && let Some(events) =
                            self.written_by(&name, first).await.map_err(|_| unknown())?
                    {
                        return Ok(Outcome::Done(events));
                    }
                    if key != sequence_key {
                        return Ok(Outcome::Stale);
                    }
                }
                Err(flynn_discovery::Error::Unknown { .. }) if in_doubt.is_none() => {
                    in_doubt = Some(last + 1);
                    *sequence = Some((last, condition));
                }
                // An earlier attempt may have made the change.
                Err(_) if in_doubt.is_some() => return Err(unknown()),
                Err(error) => return Err(error.into()),
            }
            pause(attempt).await;
        }
        Err(Error::Contended {
            what: "the sequence of events".to_owned(),
        })
    }

    /// The events that the transaction `name` wrote, if it wrote the one with the number `first`.
    async fn written_by(&self, name: &str, first: u64) -> Result<Option<Vec<Event>>> {
        let mut events = Vec::new();
        for id in first.. {
            match self.read::<StoredEvent>(&event_key(id)?).await? {
                Some(stored) if stored.value.txn == name => events.push(stored.value.event),
                Some(_) | None => break,
            }
        }
        Ok((!events.is_empty()).then_some(events))
    }
}

fn unknown() -> Error {
    Error::Store(flynn_discovery::Error::Unknown {
        operation: "commit",
        after: Duration::ZERO,
    })
}

/// Waits a little before the next attempt, longer and more randomly the more there were.
async fn pause(attempt: usize) {
    if attempt == 0 {
        return;
    }
    let most = 1_u64 << attempt.min(6);
    let millis = rand::random_range(0..=most);
    tokio::time::sleep(Duration::from_millis(millis)).await;
}

pub(super) fn event_key(id: u64) -> Result<Key> {
    key(format_args!("events/{id:020}"))
}
