//! Alerts: the leading controller looks for problems, and tells each receiver once.
//!
//! ```text
//!   store, cell, hosts ──▶ rules ──▶ a ledger for each receiver, in the store ──▶ Courier ──▶ e-mail, webhook, Slack
//! ```
//!
//! A message is sent first and noted in the store afterwards: a controller that dies between the two causes a repetition, never a loss.

pub(crate) mod ledger;
#[cfg(feature = "alerts")]
mod network;
pub(crate) mod rules;

use std::{fmt, time::Duration};

use async_trait::async_trait;
use flynn_sched::remote::log_drain::{Resource, Server};
use serde::{Deserialize, Serialize};

#[cfg(feature = "alerts")]
pub use self::network::NetworkCourier;
use crate::model::{Alert, Time, opaque_debug};

/// Sends alerts and metrics to the receivers that users name. With the feature `alerts`, `NetworkCourier` is one.
#[async_trait]
pub trait Courier: fmt::Debug + Send + Sync + 'static {
    /// Sends one message. A receiver that `is_of_app` was named by a user who must not reach the inside of the cell.
    ///
    /// # Errors
    ///
    /// A sentence for the receiver's owner. It holds no credential, and no text of the receiver.
    async fn send(&self, to: &Target, is_of_app: bool, message: &Message) -> Result<(), String>;

    /// Posts metrics with these headers. It must refuse the cell's own addresses.
    ///
    /// # Errors
    ///
    /// As [`send`](Self::send).
    async fn post(
        &self,
        to: &Resource,
        headers: &[(String, String)],
        body: Vec<u8>,
    ) -> Result<(), String>;
}

/// Gives up on a courier's call after 20 s: clients of the controller wait for 30 s.
pub(crate) async fn within_deadline(
    call: impl Future<Output = Result<(), String>>,
) -> Result<(), String> {
    const DEADLINE: Duration = Duration::from_secs(20);
    let late = |_| Err(format!("no answer within {} s", DEADLINE.as_secs()));
    tokio::time::timeout(DEADLINE, call)
        .await
        .unwrap_or_else(late)
}

/// Where messages go. `Debug` leaves out everything: paths hold tokens.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "kind")]
#[expect(clippy::exhaustive_enums, reason = "a courier must handle every kind")]
pub enum Target {
    /// E-mail. A server without `is_tls` must offer STARTTLS.
    Mail {
        /// The mail server.
        server: Server,
        /// The user and the password.
        login: Option<(String, String)>,
        /// The sender's address.
        from: String,
        /// The recipients' addresses.
        to: Vec<String>,
    },
    /// A POST with the [`Message`] as JSON.
    Webhook(Resource),
    /// A POST with `{"text": …}`.
    Slack(Resource),
    /// A GET, regularly while the platform works.
    Heartbeat(Resource),
}

opaque_debug!(Target);

/// The news for one receiver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Message {
    /// The cluster's domain.
    pub cluster: String,
    /// Problems that began or ended.
    pub alerts: Vec<Notice>,
}

/// A problem began, or is over.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Notice {
    /// The problem.
    #[serde(flatten)]
    pub alert: Alert,
    /// When it was first seen. Together with kind, app and subject, this identifies it.
    pub since: Time,
    /// Is it over?
    pub is_over: bool,
}

impl Message {
    /// One line, for the subject of an e-mail.
    #[must_use]
    pub fn subject(&self) -> String {
        let first = self
            .alerts
            .first()
            .map(Notice::headline)
            .unwrap_or_default();
        match self.alerts.len() {
            ..2 => format!("[{}] {first}", self.cluster),
            count => format!("[{}] {first}, and {} more", self.cluster, count - 1),
        }
    }

    /// A paragraph for each notice.
    #[must_use]
    pub fn text(&self) -> String {
        let paragraph = |notice: &Notice| {
            let since = notice.since.timestamp().strftime("%Y-%m-%d %H:%M UTC");
            let mut text = format!("[{}] {} (began {since})", self.cluster, notice.headline());
            if !notice.is_over {
                text += &format!("\n{}", notice.alert.text);
                text.extend(
                    notice
                        .alert
                        .command
                        .iter()
                        .map(|it| format!("\n    $ {it}")),
                );
            }
            text
        };
        let paragraphs: Vec<String> = self.alerts.iter().map(paragraph).collect();
        paragraphs.join("\n\n")
    }
}

impl Notice {
    fn headline(&self) -> String {
        let over = if self.is_over { "Resolved: " } else { "" };
        match &*self.alert.app {
            "" => format!("{over}{}", self.alert.title),
            app => format!("{over}{app}: {}", self.alert.title),
        }
    }
}
