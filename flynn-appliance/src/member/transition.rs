//! The transition of a server to a new role, while the cluster may go on changing.

use std::{pin::pin, sync::Arc, time::Duration};

use flynn_discovery::{backend::Revision, one_line};
use futures::{FutureExt as _, future::BoxFuture};
use tokio::{
    sync::Mutex,
    time::{Instant, sleep, sleep_until},
};

use super::{Events, PAUSE, Worker, next};
use crate::{
    Link, Result, Stop,
    cluster::{Role, Step},
};

/// An unfinished call of [`Datastore::create`](crate::Datastore::create).
///
/// It may load a backup for hours, so a stall of the store must not begin it anew. But it rests while the member has no lease: it
/// writes to the archive, which another founder may be using by then.
pub(super) struct Creating {
    /// The revision of the state that made this member the founder.
    founded: Revision,
    /// The mutex only makes it `Sync`.
    call: Mutex<BoxFuture<'static, Result<()>>>,
}

impl Worker {
    /// Gives the server a role. Gives up when the cluster changes so that another role is due.
    pub(super) async fn assume(&mut self, role: Role, events: &mut Events) -> Result<()> {
        tracing::info!(?role, "the member has a new role");
        // It was replaced while it had no lease.
        if self.is_starting_primary() && !matches!(role, Role::Lead(_)) {
            self.stop(Stop::AtOnce).await;
        }
        self.has_failed = false;
        let is_same = self.local.role.as_ref() == Some(&role);
        let failing_since = self.local.detached_since.filter(|_| is_same);
        // A start, a promotion and a copy take as long as the data need. A change of the sync does not.
        let changes_sync = self.has_led && matches!(role, Role::Lead(_));
        let deadline = Instant::now() + SYNC_CHANGE;
        self.local.forget();
        if matches!(role, Role::Join { failures: 1.., .. }) {
            self.crashes.note_new_data();
        } else {
            self.join_pauses.reset();
        }
        // Set the role first, so that `is_still_due` decides as if the server had it.
        self.local.role = Some(role.clone());
        self.may_lead |= matches!(role, Role::Lead(_));
        if !self.is_primary() {
            self.registration = None;
        }
        let is_new = (self.view.state.as_ref()).is_some_and(|it| it.generation == 1);
        if !is_new || self.has_led || !matches!(role, Role::Lead(_)) {
            self.creating = None;
        } else if !self.create(&role, events).await? {
            self.local.forget();
            return Ok(());
        }
        let mut copied = Ok(());
        if let Role::Join {
            primary,
            upstream,
            failures,
        } = &role
        {
            self.begin_copy(primary, *failures > 0);
            match self.finish_copy(events).await? {
                Some(outcome) if outcome.is_err() || self.view.peers.contains_key(upstream) => {
                    copied = outcome;
                }
                _ => {
                    self.local.forget();
                    return Ok(());
                }
            }
        }
        let datastore = Arc::clone(&self.datastore);
        let peers = self.view.peers.clone();
        let work = async {
            match &role {
                Role::Wait => Ok(()),
                Role::StandBy => datastore.stand_by().await,
                Role::Lead(writes) => datastore.lead(writes).await,
                Role::Follow { upstream, is_sync } => {
                    datastore.follow(&peers[upstream], *is_sync).await
                }
                Role::Join { upstream, .. } => {
                    copied?;
                    datastore.follow(&peers[upstream], false).await
                }
            }
        };
        let mut work = pin!(work);
        loop {
            tokio::select! {
                done = &mut work => match done {
                    Ok(()) => {
                        self.may_lead = matches!(role, Role::Lead(_));
                        self.has_led = self.may_lead;
                        if role == Role::StandBy {
                            self.local.link = Some(Link::Follows { is_attached: false });
                            self.is_online = true;
                        }
                        return Ok(());
                    }
                    Err(error) if self.may_lead => return Err(error),
                    // Stop the server, so that the others do not count on it.
                    Err(error) if role == Role::StandBy && self.is_online => return Err(error),
                    Err(error) => {
                        if role == Role::StandBy && !is_same {
                            tracing::error!("the sync cannot take over until its server starts: if that goes on, start the primary's host");
                        }
                        tracing::info!(error = %one_line(&error), "trying again");
                        // Count as detached: after a while, the member gives up its place or its data.
                        let now = Instant::now().into_std();
                        self.local.detached_since = Some(failing_since.unwrap_or(now));
                        self.has_failed = true;
                        return self.pause_after(&role, events).await;
                    }
                },
                event = next(events) => self.view.apply(event?),
                () = sleep_until(deadline), if changes_sync => {
                    let why = format!("it took more than {SYNC_CHANGE:?}");
                    return Err(self.failed("change its sync", &why));
                }
            }
            if !self.is_still_due(&role) {
                self.local.forget();
                return Ok(());
            }
        }
    }

    /// Makes the first data of a new cluster, or goes on with the attempt of an earlier lease. `false` if `role` is not due any more.
    async fn create(&mut self, role: &Role, events: &mut Events) -> Result<bool> {
        let founded = self.view.version;
        self.creating.take_if(|it| it.founded != founded);
        let created = loop {
            let creating = self.creating.get_or_insert_with(|| {
                let datastore = Arc::clone(&self.datastore);
                let call = Mutex::new(async move { datastore.create().await }.boxed());
                Creating { founded, call }
            });
            tokio::select! {
                done = creating.call.get_mut() => break done.map(|()| true),
                event = next(events) => self.view.apply(event?),
            }
            if !self.is_still_due(role) {
                break Ok(false);
            }
        };
        self.creating = None;
        created
    }

    /// Waits after a failure to take `role`. A copy of all data waits longer each time, but only while the same members are to be
    /// joined. A join that reuses the data does not: it has only [`MAX_DETACHED`](crate::cluster::MAX_DETACHED) to succeed.
    async fn pause_after(&mut self, role: &Role, events: &mut Events) -> Result<()> {
        let Role::Join {
            primary,
            upstream,
            failures: 1..,
        } = role
        else {
            sleep(PAUSE).await;
            return Ok(());
        };
        let until = Instant::now() + self.join_pauses.next().unwrap_or(PAUSE);
        while let Step::Be(Role::Join {
            primary: due,
            upstream: last,
            ..
        }) = self.next_step()
            && due == *primary
            && last == *upstream
        {
            tokio::select! {
                () = sleep_until(until) => break,
                event = next(events) => self.view.apply(event?),
            }
        }
        Ok(())
    }

    /// A join goes on when other copies come or go, as long as its upstream is alive.
    fn is_still_due(&mut self, role: &Role) -> bool {
        match (role, self.next_step()) {
            (
                Role::Join {
                    primary, upstream, ..
                },
                Step::Be(Role::Join {
                    primary: due,
                    failures: 0,
                    ..
                }),
            ) => *primary == due && self.view.peers.contains_key(upstream),
            // A primary that keeps crashing would interrupt it each time that it registers.
            (Role::StandBy, Step::Be(Role::Follow { upstream, .. })) => {
                !self.view.peers[&upstream].is_online
            }
            (role, due) => due == Step::Be(role.clone()),
        }
    }
}

/// How long a primary may take to change its sync before it is started anew, which frees all locks and connections.
const SYNC_CHANGE: Duration = Duration::from_secs(60);
