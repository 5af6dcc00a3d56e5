//! The login in the URL of a webhook's repository. Only the receiver reads it.

use std::collections::BTreeMap;

use serde_json::Value;

use super::Platform;
use crate::{Error, Result, model::App};

impl Platform {
    /// The app with `***` for its webhook's login, unless the caller is the receiver or holds the store.
    pub(super) fn hide_login(&self, mut app: App) -> App {
        if !(self.caller.is_receiver() || self.caller.is_platform())
            && let Some(webhook) = app.meta.get_mut(App::WEBHOOK)
            && let Some((json, _)) = take_login(webhook)
        {
            *webhook = json.to_string();
        }
        app
    }

    /// Puts the stored login back into meta that has `***` for it. No other repository gets the login, also not on the same
    /// server: a build would show its code.
    pub(super) async fn restore_login(
        &self,
        app: &str,
        meta: &mut BTreeMap<String, String>,
    ) -> Result<()> {
        let sent = meta.get(App::WEBHOOK).and_then(|it| take_login(it));
        let Some((mut sent, _)) = sent.filter(|(json, url)| json[REPOSITORY] == *url) else {
            return Ok(());
        };
        let mut app = self.store.app(app).await?.unwrap_or_default();
        let stored = app.meta.remove(App::WEBHOOK).unwrap_or_default();
        let webhook = match take_login(&stored) {
            // The same text, or else the audit log would tell of a change.
            Some((shown, _)) if shown == sent => stored,
            Some((shown, url)) if shown[REPOSITORY] == sent[REPOSITORY] => {
                sent[REPOSITORY] = url;
                sent.to_string()
            }
            _ => {
                return Err(Error::refused(format!(
                    "no login is stored for this repository: write USER:TOKEN in the place of {HIDDEN}"
                )));
            }
        };
        meta.insert(App::WEBHOOK.to_owned(), webhook);
        Ok(())
    }
}

/// A webhook with `***` for its login, and the URL that it had; `None` if it has no login.
fn take_login(webhook: &str) -> Option<(Value, Value)> {
    let mut json: Value = serde_json::from_str(webhook).ok()?;
    let repository = json.get_mut(REPOSITORY)?;
    let hidden = with_hidden_login(repository.as_str()?)?;
    let url = std::mem::replace(repository, hidden.into());
    Some((json, url))
}

/// What tells a webhook from another one: all but its branch and its login.
pub(super) fn identity(webhook: &str) -> Value {
    let mut json = serde_json::from_str(webhook).unwrap_or_else(|_| Value::from(webhook));
    if let Some(fields) = json.as_object_mut() {
        fields.remove("branch");
        if let Some(Value::String(url)) = fields.get_mut(REPOSITORY)
            && let Some(hidden) = with_hidden_login(url)
        {
            *url = hidden.replacen(&format!("{HIDDEN}@"), "", 1);
        }
    }
    json
}

/// A URL with `***` for its login; `None` if it has no login.
fn with_hidden_login(url: &str) -> Option<String> {
    let (scheme, rest) = url.split_once("://")?;
    let at = rest.split('/').next()?.rfind('@')?;
    Some(format!("{scheme}://{HIDDEN}{}", &rest[at..]))
}

const REPOSITORY: &str = "repository";
const HIDDEN: &str = "***";
