//! A watch of etcd that reconnects by itself.

use std::{collections::VecDeque, time::Duration};

use etcd_client::{EventType, GetOptions, WatchOptions, WatchResponse, WatchStream};
use futures::{
    FutureExt, StreamExt,
    stream::{self, BoxStream},
};

use super::{Etcd, Fault, Kind, entry, range, revision};
use crate::{
    Backoff, Error, Result,
    backend::{Change, Key, ListOptions, Page, Prefix, Revision, WatchEvent},
};

pub(super) struct Watch {
    etcd: Etcd,
    prefix: Prefix,
    stage: Stage,
    backoff: Backoff,
}

enum Stage {
    /// Not connected: resume after this revision, or list the whole set if there is none.
    Lost(Option<Revision>),
    /// A reset has begun; the pages after this key follow.
    Listing(Revision, Key),
    Following {
        told: Revision,
        member: usize,
        stream: Box<WatchStream>,
        waiting: VecDeque<WatchEvent>,
    },
}

impl Watch {
    pub(super) fn start(
        etcd: Etcd,
        prefix: Prefix,
        after: Option<Revision>,
    ) -> BoxStream<'static, Result<WatchEvent>> {
        let watch = Self {
            etcd,
            prefix,
            stage: Stage::Lost(after),
            backoff: Backoff::new(Duration::from_millis(20), Duration::from_secs(2)),
        };
        stream::try_unfold(watch, async |mut watch| {
            Ok::<_, Error>(Some((watch.next().await?, watch)))
        })
        .boxed()
    }

    async fn next(&mut self) -> Result<WatchEvent> {
        loop {
            match self.step().await {
                Ok(Some(event)) => {
                    self.backoff.reset();
                    return Ok(event);
                }
                Ok(None) => {}
                Err(error) if error.is_transient() => {
                    tracing::debug!(prefix = %self.prefix, %error, "watch interrupted");
                    self.backoff.wait().await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// The next event, if one is there after this step.
    async fn step(&mut self) -> Result<Option<WatchEvent>> {
        match &mut self.stage {
            Stage::Lost(None) => self.list(None).await.map(Some),
            Stage::Listing(at, last) => {
                let (at, last) = (*at, last.clone());
                match self.list(Some((at, last))).await {
                    Err(error) => {
                        // The revision may be compacted: begin a new reset.
                        self.stage = Stage::Lost(None);
                        Err(error)
                    }
                    page => page.map(Some),
                }
            }
            Stage::Lost(Some(after)) => {
                let after = *after;
                let options = GetOptions::new().with_keys_only();
                let (first, _) = range(&self.prefix, None);
                let now = self.etcd.get(first, options).await?;
                if now.header().is_none_or(|h| revision(h.revision()) < after) {
                    self.stage = Stage::Lost(None); // this revision is another store's
                    return Ok(None);
                }
                self.follow(after).await.map(|()| None)
            }
            Stage::Following {
                told,
                member,
                stream,
                waiting,
            } => {
                if let Some(event) = waiting.pop_front() {
                    return Ok(Some(event));
                }
                let message = tokio::select! {
                    biased;
                    () = self.etcd.history.lost() => return Err(Fault::Lost.certain()),
                    message = stream.message() => message,
                    () = self.etcd.until_stalled(*member, &self.prefix) => Ok(None),
                };
                match message {
                    Ok(Some(answer)) if answer.canceled() => {
                        let is_known = answer.compact_revision() == 0;
                        let why = answer.cancel_reason().to_owned();
                        self.stage = Stage::Lost(is_known.then_some(*told));
                        if why.contains("permission denied") {
                            return Err(Error::Denied { why });
                        }
                        // etcd may cancel the next watch for the same reason.
                        self.backoff.wait().await;
                    }
                    Ok(Some(answer)) => {
                        waiting.extend(changes(&answer));
                        if let Some(WatchEvent::Changes { revision, .. }) = waiting.back() {
                            *told = *revision;
                            self.etcd.history.remember(revision.0.cast_signed());
                        }
                    }
                    Ok(None) => self.stage = Stage::Lost(Some(*told)),
                    Err(error) => match Fault::of(error) {
                        // The watch is far behind: the set as it is now comes in pages.
                        Fault::TooLarge(_) => self.stage = Stage::Lost(None),
                        fault => {
                            self.stage = Stage::Lost(Some(*told));
                            return Err(fault.certain());
                        }
                    },
                }
                Ok(None)
            }
        }
    }

    /// The first page, or the next one of a set as of one revision.
    async fn list(&mut self, from: Option<(Revision, Key)>) -> Result<WatchEvent> {
        let (at, after) = from.unzip();
        let options = ListOptions {
            after,
            ..ListOptions::default()
        };
        let Page {
            entries,
            revision,
            more,
        } = self.etcd.page(&self.prefix, options, at).await?;
        let last = entries.last().filter(|_| more);
        self.stage = match last {
            Some(last) => Stage::Listing(revision, last.key.clone()),
            None => Stage::Lost(Some(revision)),
        };
        let has_more = last.is_some();
        Ok(if at.is_some() {
            WatchEvent::More { entries, has_more }
        } else {
            WatchEvent::Reset {
                entries,
                revision,
                has_more,
            }
        })
    }

    async fn follow(&mut self, after: Revision) -> Result<()> {
        let (first, end) = range(&self.prefix, None);
        let options = WatchOptions::new()
            .with_range(end)
            .with_start_revision(after.next().0.cast_signed());
        let (member, stream) = self
            .etcd
            .request_with_member(Kind::Repeatable, |client| {
                let (first, options) = (first.clone(), options.clone());
                let client = client.watch_client();
                let mut client = client.max_decoding_message_size(MOST_BYTES);
                async move { client.watch(first, Some(options)).await }.boxed()
            })
            .await
            .map_err(Fault::certain)?;
        self.stage = Stage::Following {
            told: after,
            member,
            stream: Box::new(stream),
            waiting: VecDeque::new(),
        };
        Ok(())
    }
}

/// The events of an answer, one for each transaction. An answer never ends within a transaction.
fn changes(answer: &WatchResponse) -> Vec<WatchEvent> {
    let mut transactions: Vec<(Revision, Vec<Change>)> = Vec::new();
    for event in answer.events() {
        let Some(pair) = event.kv() else { continue };
        let at = revision(pair.mod_revision());
        let change = match event.event_type() {
            EventType::Put => entry(pair.clone()).map(Change::Put),
            EventType::Delete => pair
                .key_str()
                .ok()
                .and_then(|key| Key::parse(key).ok())
                .map(Change::Delete),
        };
        let Some(change) = change else { continue };
        match transactions.last_mut() {
            Some((last, changes)) if *last == at => changes.push(change),
            _ => transactions.push((at, vec![change])),
        }
    }
    transactions
        .into_iter()
        .map(|(revision, changes)| WatchEvent::Changes { changes, revision })
        .collect()
}

/// The largest message to a watch that lags.
const MOST_BYTES: usize = 16 * 1024 * 1024;
