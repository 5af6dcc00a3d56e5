//! Log drains, under the keys that hosts follow.
//!
//! Hosts know no teams. Each app of a team has a copy of the team's drains, with the id `<drain>.<app>`.

use flynn_discovery::backend::{Condition, Prefix};
use flynn_sched::{
    Namespace,
    remote::log_drain::{DrainedApp, LogDrain},
};

use super::{Store, Txn, prefix, values};
use crate::{
    Error, Result,
    model::{App, Drain, EventKind, Time},
    platform::request_marker,
};

/// The most drains of one app or team, and the most for all apps. Each costs every host a task and a connection.
const MAX_DRAINS: usize = 8;

/// Whose lines a drain has.
#[derive(Debug, Clone, Copy)]
pub(crate) enum DrainScope<'a> {
    App(&'a App),
    Team(&'a str),
    Cluster,
}

impl Store {
    /// The drains with their credentials, newest first.
    pub(crate) async fn drains(&self, of: DrainScope<'_>) -> Result<Vec<LogDrain>> {
        self.list(&drains_prefix(of)?).await.map(values)
    }

    pub(crate) async fn add_drain(&self, of: DrainScope<'_>, drain: &LogDrain) -> Result<()> {
        let key = drains_prefix(of)?.key(&drain.id)?;
        self.change("the drains", || async {
            let mut others = self.drains(of).await?;
            others.retain(|other| !is_copy(&other.id));
            if let Some(same) = others.iter().find(|other| other.target == drain.target) {
                let what = format!("a drain to {}", same.shown_url);
                return Err(Error::Exists { what });
            }
            if others.len() >= MAX_DRAINS {
                let why = format!("there are {MAX_DRAINS} drains already: remove one first");
                return Err(Error::Conflict { why });
            }
            let mut txn = Txn::default();
            if let DrainScope::App(app) = of {
                self.expect_alive(&mut txn, app).await?;
            }
            let told = shown(drain);
            txn.expect(&key, Condition::Absent)
                .put(key.clone(), drain)
                .changed("drain", (), &drain.shown_url)
                .event(EventKind::Drain, &told.app, &told.id, &told);
            Ok((txn, ()))
        })
        .await
    }

    pub(crate) async fn remove_drain(&self, of: DrainScope<'_>, id: &str) -> Result<LogDrain> {
        if is_copy(id) {
            let why = "this drain belongs to the app's team: remove it with `flynn drain --team TEAM remove`";
            return Err(Error::refused(why));
        }
        let missing = || Error::missing(format_args!("drain {id}"));
        let key = drains_prefix(of)?.key(id).map_err(|_| missing())?;
        self.change("the drains", || async {
            let stored = self.read::<LogDrain>(&key).await?.ok_or_else(missing)?;
            let (mut txn, told) = (Txn::default(), shown(&stored.value));
            txn.unchanged(&stored)
                .delete(key.clone())
                .changed("drain", &stored.value.shown_url, ())
                .event(EventKind::DrainDeletion, &told.app, &told.id, &told);
            Ok((txn, stored.value))
        })
        .await
    }

    /// Gives the apps of a team, or of all teams, their team's drains as they are now.
    pub(crate) async fn copy_team_drains(&self, team: Option<&str>) -> Result<()> {
        let store = self.unaudited();
        let is_meant = |app: &&App| {
            app.team.is_some() && team.is_none_or(|it| app.team.as_deref() == Some(it))
        };
        for app in self.apps().await?.iter().filter(is_meant) {
            let plan = || async {
                let mut txn = Txn::default();
                if let Some(stored) = self.find_app(&app.id).await? {
                    self.plan_team_drains(txn.unchanged(&stored), &stored.value)
                        .await?;
                }
                Ok((txn, ()))
            };
            store.change("the drains", plan).await?;
        }
        Ok(())
    }

    /// Adds to `txn` that an app has the drains of its team, and of no other.
    pub(super) async fn plan_team_drains(&self, txn: &mut Txn, app: &App) -> Result<()> {
        let Some(team) = &app.team else { return Ok(()) };
        let own = drains_prefix(DrainScope::App(app))?;
        let mut surplus = self.drains(DrainScope::App(app)).await?;
        surplus.retain(|it| is_copy(&it.id));
        for drain in self.drains(DrainScope::Team(team)).await? {
            let copy = LogDrain {
                id: format!("{}.{}", drain.id, app.id),
                app: Some(drained(app)?),
                created_ms: Time::now().as_millis(),
                ..drain
            };
            match surplus.iter().position(|it| it.id == copy.id) {
                Some(kept) => drop(surplus.remove(kept)),
                None => drop(txn.put(own.key(&copy.id)?, &copy)),
            }
        }
        for drain in surplus {
            txn.delete(own.key(&drain.id)?);
        }
        Ok(())
    }
}

/// Is this the id of an app's copy of a team's drain?
pub(super) fn is_copy(id: &str) -> bool {
    id.contains('.')
}

/// The facts about a drain's app that hosts need.
pub(crate) fn drained(app: &App) -> Result<DrainedApp> {
    Ok(DrainedApp {
        namespace: Namespace::parse(&*app.id)?,
        name: app.first_name().to_owned(),
        request_marker: request_marker(&app.id),
    })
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

pub(super) fn drains_prefix(of: DrainScope<'_>) -> Result<Prefix> {
    Ok(match of {
        DrainScope::App(app) => LogDrain::of(Some(&Namespace::parse(&*app.id)?)),
        DrainScope::Team(team) => prefix(format_args!("people/drains/{team}"))?,
        DrainScope::Cluster => LogDrain::of(None),
    })
}
