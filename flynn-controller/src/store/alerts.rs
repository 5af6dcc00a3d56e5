//! Receivers of alerts, each with what it has been told; and the time of the last backup.

use flynn_discovery::backend::{Condition, Key, Prefix};
use serde::{Deserialize, Serialize};

use super::{Store, Txn, key, prefix, values};
use crate::{
    Error, Result,
    alert::{Target, ledger::Ledger},
    model::{AlertReceiver, App, EventKind, Time},
};

/// The most receivers of one app, and the most of the cluster.
const MAX_RECEIVERS: usize = 8;

/// A receiver with its credentials.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Receiver {
    pub(crate) shown: AlertReceiver,
    pub(crate) target: Target,
    pub(crate) ledger: Ledger,
}

impl Store {
    /// Notes that a backup of the platform was completed now, so that no alert calls it too old.
    pub async fn note_backup(&self) -> Result<()> {
        self.change("the time of the backup", || async {
            let mut txn = Txn::default();
            txn.put(key("last-backup")?, &Time::now());
            Ok((txn, ()))
        })
        .await
    }

    pub(crate) async fn last_backup(&self) -> Result<Option<Time>> {
        self.lookup(key("last-backup")).await
    }

    /// The receivers of the app with this id, or of the cluster for an empty id; newest first.
    pub(crate) async fn receivers(&self, app: &str) -> Result<Vec<Receiver>> {
        self.list(&scope(app)?).await.map(values)
    }

    pub(crate) async fn all_receivers(&self) -> Result<Vec<Receiver>> {
        self.list(&prefix("alerts")?).await.map(values)
    }

    pub(crate) async fn add_receiver(&self, app: Option<&App>, new: &Receiver) -> Result<()> {
        let shown = &new.shown;
        let key = receiver_key(&shown.app, &shown.id)?;
        self.change("the receivers", || async {
            let others = self.receivers(&shown.app).await?;
            if others.iter().any(|other| other.target == new.target) {
                let what = format!("a receiver at {}", shown.url);
                return Err(Error::Exists { what });
            }
            if others.len() >= MAX_RECEIVERS {
                let why = format!("there are {MAX_RECEIVERS} receivers already: remove one first");
                return Err(Error::Conflict { why });
            }
            let mut txn = Txn::default();
            if let Some(app) = app {
                self.expect_alive(&mut txn, app).await?;
            }
            txn.expect(&key, Condition::Absent)
                .put(key.clone(), new)
                .changed("alert receiver", (), &shown.url)
                .event(EventKind::AlertReceiver, &shown.app, &shown.id, shown);
            Ok((txn, ()))
        })
        .await
    }

    pub(crate) async fn remove_receiver(&self, app: &str, id: &str) -> Result<AlertReceiver> {
        let key = receiver_key(app, id)?;
        self.change("the receivers", || async {
            let stored = self.read::<Receiver>(&key).await?.ok_or_else(missing)?;
            let shown = stored.value.shown.clone();
            let mut txn = Txn::default();
            txn.unchanged(&stored)
                .delete(key.clone())
                .event(EventKind::AlertReceiverDeletion, app, id, &shown)
                .changed("alert receiver", &shown.url, ());
            Ok((txn, shown))
        })
        .await
    }

    /// Changes a receiver as it is in the store now, and writes it only if it differs.
    pub(crate) async fn update_receiver(
        &self,
        shown: &AlertReceiver,
        update: impl Fn(&mut Receiver) + Sync,
    ) -> Result<Receiver> {
        let key = receiver_key(&shown.app, &shown.id)?;
        self.change("a receiver", || async {
            let stored = self.read::<Receiver>(&key).await?.ok_or_else(missing)?;
            let (mut txn, mut receiver) = (Txn::default(), stored.value.clone());
            update(&mut receiver);
            if receiver != stored.value {
                txn.unchanged(&stored).put(key.clone(), &receiver);
            }
            Ok((txn, receiver))
        })
        .await
    }
}

fn scope(app: &str) -> Result<Prefix> {
    match app {
        "" => prefix("alerts/cluster"),
        app => prefix(format_args!("alerts/apps/{app}")),
    }
}

fn receiver_key(app: &str, id: &str) -> Result<Key> {
    scope(app)?.key(id).map_err(|_| missing())
}

/// The id is not repeated: it may be a URL with its password.
fn missing() -> Error {
    Error::missing("that receiver")
}
