//! Who deploys, and with which rights.

use std::time::Duration;

use flynn_controller::{
    http::{Client, ClientError},
    model::{App, Key, Push, Role},
};
use http::StatusCode;
use tokio::time::sleep;

use crate::{Error, Result};

/// The person or webhook that deploys.
#[derive(Debug, Clone)]
pub(crate) struct Pusher {
    /// For the log: the account, the comment of the key, or its fingerprint.
    pub(crate) name: String,
    /// The controller with the pusher's rights and name.
    pub(crate) controller: Client,
    /// The pusher could raise the app's limits with `flynn limit`, too. A webhook, and an SSH key without an account, cannot.
    pub(crate) may_set_limits: bool,
}

impl Pusher {
    /// The pusher with this SSH key, if the controller knows it. Nothing is cached, so a key works as soon as it is added.
    pub(crate) async fn of_key(controller: &Client, fingerprint: &str) -> Result<Option<Self>> {
        let Some(id) = Key::id_from(fingerprint) else {
            return Ok(None);
        };
        let known = controller.key(&id).await;
        let known = known.map_err(|error| Error::Unavailable {
            what: "the controller",
            why: error.to_string(),
        })?;
        Ok(known.map(|known| {
            let mut names = [&*known.account, &known.comment].into_iter();
            let name = names.find(|it| !it.is_empty()).unwrap_or(fingerprint);
            Self {
                name: name.to_owned(),
                controller: controller.for_key(&known),
                may_set_limits: !known.account.is_empty(),
            }
        }))
    }

    /// Refuses a pusher who is no developer of the app. An app that they may not see does not exist for them.
    pub(crate) async fn check_role(&self, app: &str) -> Result<()> {
        self.ask(app, None)
            .await
            .map_err(|error| self.refusal(app, error))
    }

    /// Checks the role again just before an action, and records `what` in the audit log.
    ///
    /// It asks by the app's id: the name may be another app's by now.
    pub(crate) async fn note(&self, app: &App, what: String) -> Result<()> {
        self.ask(&app.id, Some(what))
            .await
            .map_err(|error| self.refusal(&app.name, error))
    }

    /// Ends when the pusher is no developer of the app any more.
    pub(crate) async fn until_refused(&self, app: &App) -> Error {
        const INTERVAL: Duration = Duration::from_secs(5);
        let refusals = [
            StatusCode::UNAUTHORIZED,
            StatusCode::FORBIDDEN,
            StatusCode::NOT_FOUND,
        ];
        loop {
            sleep(INTERVAL).await;
            if let Err(error) = self.ask(&app.id, None).await
                && error.status().is_some_and(|it| refusals.contains(&it))
            {
                return self.refusal(&app.name, error);
            }
        }
    }

    /// Asks the controller. The audit log gets `what`, and each refusal.
    pub(crate) async fn ask(&self, app: &str, what: Option<String>) -> Result<(), ClientError> {
        if what.is_none() && self.controller.role(app).await? >= Role::Developer {
            return Ok(());
        }
        let what = what.unwrap_or_default();
        self.controller.note_push(app, &Push { what }).await
    }

    pub(crate) fn refusal(&self, app: &str, error: ClientError) -> Error {
        match error.status() {
            Some(StatusCode::NOT_FOUND) => Error::no_app(app),
            Some(StatusCode::FORBIDDEN) => Error::refused(error.to_string()),
            Some(StatusCode::UNAUTHORIZED) => Error::refused(format!(
                "the account or key behind {} was removed: ask an admin of the cluster",
                self.name
            )),
            _ => Error::upstream("the app could not be looked up", error),
        }
    }
}
