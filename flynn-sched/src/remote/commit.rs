//! Commits: decide on the mirror, write with compares; where another commit was faster, catch up and decide anew.

use std::{mem, sync::Arc};

use flynn_discovery::{
    Error as StoreError,
    backend::{Compare, Condition, Key, Op},
};
use futures::StreamExt;

use crate::{
    Error, Result, Transaction,
    remote::{
        DiscoveryCluster,
        keys::CellKey,
        mirror::{Mirror, View},
        pending::Pending,
        store_error,
    },
    transaction::{Change, Committed},
};

impl DiscoveryCluster {
    pub(super) async fn commit_transaction(&self, transaction: Transaction) -> Result<Committed> {
        let mut mirror = self.mirror_at(transaction.basis).await?;
        let limits = self.backend.limits();
        // A part with more changes than the store takes ops would be decided in vain.
        let most = MAX_CHANGES.min(limits.ops);
        let mut pending = Pending::new(transaction, limits);
        let mut has_removed = false;
        let mut skipped = 0;
        while let Some(mut part) = pending.next(&mirror, most)? {
            let (compares, ops) = (mem::take(&mut part.compares), mem::take(&mut part.ops));
            match self.backend.commit(compares, ops).await {
                Ok(revision) => {
                    let removes = |change: &Change| matches!(change, Change::Remove(_));
                    has_removed |= part.accepted.iter().any(removes);
                    let mut decided = mem::take(&mut part.state);
                    let has_effect = part.has_effect;
                    pending.carried_out(part, revision);
                    if !has_effect {
                        // The revision is that of the store's last change, which may be outside the cell.
                        continue;
                    }
                    mirror = match self.mirror_at(revision.0).await {
                        Ok(mirror) => mirror,
                        // It is done; only this handle has not seen it yet.
                        Err(_) if pending.is_done() => {
                            decided.reach(revision.0);
                            return Ok(Committed {
                                state: Arc::new(decided),
                                refused: pending.into_refused()?,
                            });
                        }
                        Err(error) => return Err(error),
                    };
                }
                Err(StoreError::Conflict { key }) => {
                    tracing::debug!(%key, "another commit was faster");
                    if !pending.met_another(Self::MAX_ATTEMPTS) {
                        let Some(CellKey::Host(host) | CellKey::HostSeq(host)) =
                            CellKey::parse(&key)
                        else {
                            break;
                        };
                        if skipped == MAX_SKIPPED || !pending.skip_host(&mirror.state, &host) {
                            break;
                        }
                        skipped += 1;
                        tracing::warn!(%host, %key, "the host's key keeps changing, so its changes are refused");
                    }
                    mirror = self.mirror_with(&key, &mirror).await?;
                }
                Err(error) => return Err(store_error("committing a transaction", error)),
            }
        }
        if has_removed {
            self.sweep(&mirror).await;
        }
        Ok(Committed {
            state: mirror.state,
            refused: pending.into_refused()?,
        })
    }

    /// Deletes descriptions that no job uses. If another commit starts a job with one of them meanwhile, it also writes the
    /// description. That changes the version which is compared here, and nothing is deleted until the next removal of a
    /// job.
    async fn sweep(&self, mirror: &Mirror) {
        let (mut compares, mut ops) = (Vec::new(), Vec::new());
        let most = MAX_SWEPT.min(self.backend.limits().ops / 2);
        for (key, version) in mirror.unneeded_descriptions().take(most) {
            let key = key.key().expect("a hash is a segment");
            let condition = Condition::Version(version);
            ops.push(Op::delete(key.clone()));
            compares.push(Compare { key, condition });
        }
        if !ops.is_empty()
            && let Err(error) = self.backend.commit(compares, ops).await
        {
            tracing::debug!(%error, "descriptions that no job needs are left for another time");
        }
    }

    /// The mirror, once it has reached `revision`.
    pub(super) async fn mirror_at(&self, revision: u64) -> Result<Mirror> {
        let mut views = self.views();
        let reached = async {
            while let Some(view) = views.next().await {
                match view {
                    View::Ready(mirror) if mirror.state.revision() >= revision => {
                        return Ok(Mirror::clone(&mirror));
                    }
                    View::Failed(why) if !why.is_transient => return Err(why.into_error()),
                    View::Ready(_) | View::Loading | View::Failed(_) => {}
                }
            }
            std::future::pending().await
        };
        match tokio::time::timeout(Self::MIRROR_TIMEOUT, reached).await {
            Ok(mirror) => mirror,
            Err(elapsed) => Err(Error::Store {
                operation: "waiting for news of the cell",
                is_transient: true,
                source: elapsed.into(),
            }),
        }
    }

    /// The mirror, once it knows of the commit that changed `key` since `known`.
    async fn mirror_with(&self, key: &Key, known: &Mirror) -> Result<Mirror> {
        let entry = self.backend.get(key).await;
        let entry = entry.map_err(|error| store_error("reading a key that has changed", error))?;
        // If the key was deleted, at least one more event comes.
        let deleted = known.state.revision() + 1;
        self.mirror_at(entry.map_or(deleted, |entry| entry.version.0))
            .await
    }
}

/// How many changes are decided at once: more would delay other tasks on the same thread.
const MAX_CHANGES: usize = 1024;
/// How many hosts one transaction skips before it refuses all remaining changes.
const MAX_SKIPPED: usize = 8;
/// How many descriptions are deleted at once.
const MAX_SWEPT: usize = 256;
