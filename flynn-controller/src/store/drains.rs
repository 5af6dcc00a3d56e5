//! Log drains, under the keys that hosts follow.

use flynn_discovery::backend::{Condition, Prefix};
use flynn_sched::{Namespace, remote::log_drain::LogDrain};

use super::{NewEvent, Store, Txn, values};
use crate::{
    Error, Result,
    model::{App, Drain, EventKind, Time},
};

/// The most drains of one app, and the most for all apps. Each costs every host a task and a connection.
const MAX_DRAINS: usize = 8;

impl Store {
    /// The drains of an app, or those for all apps, with their credentials; newest first.
    pub(crate) async fn drains(&self, app: Option<&App>) -> Result<Vec<LogDrain>> {
        self.list(&drains_prefix(app)?).await.map(values)
    }

    pub(crate) async fn add_drain(&self, app: Option<&App>, drain: &LogDrain) -> Result<()> {
        let key = drains_prefix(app)?.key(&drain.id)?;
        self.change("the drains", || async {
            let others = self.drains(app).await?;
            if let Some(same) = others.iter().find(|other| other.target == drain.target) {
                let what = format!("a drain to {}", same.shown_url);
                return Err(Error::Exists { what });
            }
            if others.len() >= MAX_DRAINS {
                let why = format!("there are {MAX_DRAINS} drains already: remove one first");
                return Err(Error::Conflict { why });
            }
            let mut txn = Txn::default();
            if let Some(app) = app {
                self.expect_alive(&mut txn, app).await?;
            }
            txn.expect(&key, Condition::Absent)
                .put(key.clone(), drain)
                .changed("drain", (), &drain.shown_url)
                .event(event(EventKind::Drain, drain));
            Ok((txn, ()))
        })
        .await
    }

    pub(crate) async fn remove_drain(&self, app: Option<&App>, id: &str) -> Result<LogDrain> {
        let missing = || Error::missing(format_args!("drain {id}"));
        let key = drains_prefix(app)?.key(id).map_err(|_| missing())?;
        self.change("the drains", || async {
            let stored = self.read::<LogDrain>(&key).await?.ok_or_else(missing)?;
            let mut txn = Txn::default();
            txn.unchanged(&stored)
                .delete(key.clone())
                .changed("drain", &stored.value.shown_url, ())
                .event(event(EventKind::DrainDeletion, &stored.value));
            Ok((txn, stored.value))
        })
        .await
    }
}

/// A drain as clients and events have it.
pub(crate) fn shown(drain: &LogDrain) -> Drain {
    let app = drain.app.as_ref().map(|app| app.namespace.to_string());
    Drain {
        id: drain.id.clone(),
        app: app.unwrap_or_default(),
        url: drain.shown_url.clone(),
        process_types: drain.process_types.clone(),
        text: drain.text.clone(),
        created_at: Some(Time::from_millis(drain.created_ms)),
        ..Drain::default()
    }
}

fn event(kind: EventKind, drain: &LogDrain) -> NewEvent {
    let drain = shown(drain);
    NewEvent::new(kind, &drain.app, &drain.id, &drain)
}

fn drains_prefix(app: Option<&App>) -> Result<Prefix> {
    let namespace = app.map(|app| Namespace::parse(&*app.id)).transpose()?;
    Ok(LogDrain::of(namespace.as_ref()))
}
