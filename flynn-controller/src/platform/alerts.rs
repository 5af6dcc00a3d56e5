//! Alerts: receivers are added, listed, tested and removed.

mod url;
mod watch;

use std::time::Duration;

use futures::future::join_all;

use super::{
    Platform,
    receiver_url::{MAX_AUTHORITY_BYTES, MAX_URL_BYTES},
};
use crate::{
    Error, Result,
    alert::{Message, Notice, Target, ledger::Ledger, rules, within_deadline},
    model::{Alert, AlertReceiver, Alerts, App, NewAlertReceiver, Place, Role, Time, new_id},
    store::alerts::Receiver,
};

impl Platform {
    /// The receivers of an app's alerts, and what is wrong with the app now.
    pub async fn alerts(&self, app: &str) -> Result<Alerts> {
        self.alerts_of(&self.app(app).await?.id).await
    }

    /// The receivers of the cluster's alerts, and what is wrong with the cluster and all apps now.
    pub async fn cluster_alerts(&self) -> Result<Alerts> {
        self.require(Role::Admin, &Place::CLUSTER)?;
        self.alerts_of("").await
    }

    /// Tells a receiver about an app's problems, those that it has already included.
    pub async fn add_alert_receiver(
        &self,
        app: &str,
        new: NewAlertReceiver,
    ) -> Result<AlertReceiver> {
        self.add_receiver(Some(&self.app_for(Role::Operator, app).await?), new)
            .await
    }

    /// Tells a receiver about the problems of the cluster and of all apps, or calls a heartbeat URL.
    pub async fn add_cluster_alert_receiver(&self, new: NewAlertReceiver) -> Result<AlertReceiver> {
        self.require(Role::Admin, &Place::CLUSTER)?;
        self.add_receiver(None, new).await
    }

    /// Removes a receiver of an app.
    pub async fn remove_alert_receiver(&self, app: &str, id: &str) -> Result<AlertReceiver> {
        self.store
            .remove_receiver(&self.app_for(Role::Operator, app).await?.id, id)
            .await
    }

    /// Removes a receiver of the cluster.
    pub async fn remove_cluster_alert_receiver(&self, id: &str) -> Result<AlertReceiver> {
        self.require(Role::Admin, &Place::CLUSTER)?;
        self.store.remove_receiver("", id).await
    }

    /// Sends a test message to each receiver of an app. Those that did not take it have `failures`.
    pub async fn test_alerts(&self, app: &str) -> Result<Vec<AlertReceiver>> {
        let app = self.app_for(Role::Operator, app).await?;
        self.test_receivers(&app.id, &app.name).await
    }

    /// Sends a test message to each receiver of the cluster. Those that did not take it have `failures`.
    pub async fn test_cluster_alerts(&self) -> Result<Vec<AlertReceiver>> {
        self.require(Role::Admin, &Place::CLUSTER)?;
        self.test_receivers("", "").await
    }

    async fn alerts_of(&self, app: &str) -> Result<Alerts> {
        let receivers = self.store.receivers(app).await?.into_iter();
        let found = self.with_all_rights().find_problems_now(app).await?;
        Ok(Alerts {
            receivers: receivers.map(|it| it.shown).collect(),
            problems: found.of(app).map(|(_, alert)| alert.clone()).collect(),
        })
    }

    async fn add_receiver(
        &self,
        app: Option<&App>,
        new: NewAlertReceiver,
    ) -> Result<AlertReceiver> {
        if new.url.len() > MAX_URL_BYTES || new.authority.len() > MAX_AUTHORITY_BYTES {
            return Err(Error::refused(format!(
                "a receiver has a URL of at most {MAX_URL_BYTES} bytes, and at most {MAX_AUTHORITY_BYTES} bytes of authorities"
            )));
        }
        let (target, url) = url::parse(&new.url, &new.authority)?;
        if app.is_some() && matches!(target, Target::Heartbeat(_)) {
            return Err(Error::refused(
                "a heartbeat is about the whole platform: add --all-apps",
            ));
        }
        let shown = AlertReceiver {
            id: new_id(),
            app: app.map(|app| app.id.clone()).unwrap_or_default(),
            url,
            ..AlertReceiver::default()
        };
        let ledger = Ledger::default();
        let receiver = Receiver {
            shown,
            target,
            ledger,
        };
        self.store.add_receiver(app, &receiver).await?;
        Ok(receiver.shown)
    }

    async fn test_receivers(&self, id: &str, name: &str) -> Result<Vec<AlertReceiver>> {
        let notice = Notice {
            alert: Alert {
                app: name.to_owned(),
                ..rules::test()
            },
            since: Time::now(),
            is_over: false,
        };
        let receivers = self.store.receivers(id).await?;
        let tests = receivers
            .iter()
            .map(|it| self.notify(it, vec![notice.clone()]));
        join_all(tests).await.into_iter().collect()
    }

    /// Sends one message, and notes the result in the store.
    async fn notify(&self, receiver: &Receiver, alerts: Vec<Notice>) -> Result<AlertReceiver> {
        let cluster = self
            .default_route_domain
            .as_deref()
            .unwrap_or("flynn")
            .to_owned();
        let (message, shown) = (Message { cluster, alerts }, &receiver.shown);
        let sent = match &self.courier {
            Some(courier) => {
                let sent = courier.send(&receiver.target, !shown.app.is_empty(), &message);
                within_deadline(sent).await
            }
            None => Err("this controller was started without a way to send alerts".to_owned()),
        };
        let now = Some(Time::now());
        let note = |Receiver { shown, ledger, .. }: &mut Receiver| match &sent {
            Ok(()) => {
                ledger.sent(&message.alerts);
                (shown.last_sent_at, shown.failures) = (now, 0);
            }
            Err(why) => {
                (shown.last_error, shown.last_error_at) = (why.clone(), now);
                shown.failures = shown.failures.saturating_add(1);
            }
        };
        // The receiver has the message: do not give up at the first hiccup of the store, or it is sent again.
        for _ in 0..NOTE_RETRIES {
            match self.store.update_receiver(shown, note).await {
                Err(error) if error.is_transient() => {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
                noted => return Ok(noted?.shown),
            }
        }
        Ok(self.store.update_receiver(shown, note).await?.shown)
    }
}

const NOTE_RETRIES: usize = 5;
