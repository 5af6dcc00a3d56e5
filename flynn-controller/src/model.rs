//! What travels on the wire: the resources of the controller's API, field by field as existing Flynn clients know them.
//!
//! Unknown fields are ignored, `null` stands for absent, and what is empty is left out where those clients expect it.
//! Identities of apps, releases and so on are UUIDs in text form; they are made by the server and only looked up after.

mod alert;
mod app;
mod app_load;
mod artifact;
mod audit;
mod cron;
mod deleted;
mod deployment;
mod drain;
mod env;
mod event;
mod formation;
mod host;
mod job;
mod key;
mod metrics;
mod people;
mod process;
mod quota;
mod release;
mod resource;
mod route;
mod secret;
mod time;
mod volume;

pub use alert::{Alert, AlertKind, AlertReceiver, Alerts, NewAlertReceiver};
pub use app::{App, AppUpdate, Autoscale, Share};
pub use app_load::{AppLoad, RouteLoad};
pub use artifact::Artifact;
pub(crate) use audit::cut;
pub use audit::{AuditQuery, AuditRecord, Change, Push};
pub use cron::{Cron, Overlap};
pub use deleted::{DeletedApp, Restore, Restored};
pub use deployment::{Canary, Deployment, DeploymentEvent, DeploymentStatus, NewDeployment};
pub use drain::{Drain, NewDrain};
pub use env::Env;
pub use event::{
    AppDeletion, AppDeletionEvent, AppRelease, Event, EventKind, EventQuery, ReleaseDeletion,
    ReleaseDeletionEvent, Scale,
};
#[doc(no_inline)]
pub use flynn_router::Route;
pub use formation::{Counts, ExpandedFormation, Formation, ScaleRequest, ScaleState, Tags};
pub use host::HostSummary;
pub use job::{Job, JobState, LogLine, NewExec, NewJob};
pub use key::Key;
pub use metrics::{History, HistoryQuery, MetricsExport, NewMetricsExport, ScrapeTarget, Series};
pub use people::{Account, Grant, Issued, Login, NewAccount, Place, Rights, Role, Team, Token};
pub use process::{
    HealthCheck, Limits, Port, PortService, ProcessResources, ProcessType, VolumeRequest,
};
#[cfg(feature = "cli")]
pub(crate) use quota::cores;
pub use quota::{Refusal, TeamLimits, TeamQuota, TeamUsage};
pub use release::Release;
pub(crate) use release::{check_env, check_text};
pub use resource::{NewResource, Primary, Provider, Resource, Rewind, Rewound, Upgrade, Upgraded};
pub use route::{NewCertificate, NewRoute, PrivatePem, open_paths};
pub use secret::{Reveal, SecretValue};
pub use time::Time;
pub use volume::{Volume, check_volume_path};

use serde::{Deserialize, Deserializer};

use crate::{Error, Result};

/// The longest name of an app.
pub const MAX_NAME_LEN: usize = 100;

/// The longest name of a process type.
pub const MAX_TYPE_LEN: usize = 63;

/// Checks the name of an app: groups of `a-z` and `0-9` joined by single dashes, at most [`MAX_NAME_LEN`] bytes,
/// and no UUID: apps are found by both, and such a name could be another app's identity.
///
/// # Errors
///
/// [`Error::Invalid`] says what is allowed.
pub fn check_name(name: &str) -> Result<()> {
    let fits = name.len() <= MAX_NAME_LEN
        && name.split('-').all(|part| {
            !part.is_empty()
                && part
                    .bytes()
                    .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit())
        });
    if !fits {
        return Err(Error::invalid(
            "name",
            "must be at most 100 of a-z and 0-9, in parts joined by single dashes",
        ));
    }
    if check_id("name", name).is_ok() {
        return Err(Error::invalid("name", "must not be a UUID"));
    }
    Ok(())
}

/// Checks the name of a process type: 1 to [`MAX_TYPE_LEN`] letters, digits, dashes and underscores.
///
/// # Errors
///
/// [`Error::Invalid`] says what is allowed.
pub fn check_type(name: &str) -> Result<()> {
    let fits = !name.is_empty()
        && name.len() <= MAX_TYPE_LEN
        && name
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_');
    if fits {
        Ok(())
    } else {
        Err(Error::invalid(
            "processes",
            format!(
                "has a type {name:?}: use 1 to {MAX_TYPE_LEN} letters, digits, dashes and underscores"
            ),
        ))
    }
}

/// Checks an identity that a client chose: a UUID in text form.
///
/// # Errors
///
/// [`Error::Invalid`] names the field.
pub fn check_id(field: &'static str, id: &str) -> Result<()> {
    let is_canonical = id.len() == 36
        && uuid::Uuid::try_parse(id).is_ok()
        && !id.bytes().any(|b| b.is_ascii_uppercase());
    if is_canonical {
        Ok(())
    } else {
        Err(Error::invalid(field, "must be a UUID"))
    }
}

/// A new identity.
#[must_use]
pub fn new_id() -> String {
    uuid::Uuid::new_v4().to_string()
}

/// Gives a type that holds a secret a `Debug` that shows only the type's name.
macro_rules! opaque_debug {
    ($type:ident) => {
        impl ::std::fmt::Debug for $type {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                f.write_str(concat!(stringify!($type), "(..)"))
            }
        }
    };
}
pub(crate) use opaque_debug;

/// A whole command: `entrypoint`, or `args` if there is none, and then `cmd`.
fn full_args(args: &[String], entrypoint: &[String], cmd: &[String]) -> Vec<String> {
    let command = if entrypoint.is_empty() {
        args
    } else {
        entrypoint
    };
    [command, cmd].concat()
}

/// Reads `null` as the default: Go clients send it for an empty map, list or string.
fn nullable<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// Reads an empty string as absent, as Go's `omitempty` writes it.
fn empty_is_none<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    Ok(Option::<String>::deserialize(deserializer)?.filter(|text| !text.is_empty()))
}

/// Go's `omitempty`: true for `false`, zero, `None`, and an empty text, list or map.
fn is_empty<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// A list in the query of a URL: its items with commas between them. An empty list is left out.
pub(crate) mod commas {
    use serde::{
        Deserialize as _, Deserializer, Serialize as _, Serializer,
        de::{DeserializeOwned, value::StrDeserializer},
    };

    pub(crate) fn serialize<S: Serializer>(
        items: &[impl ToString],
        to: S,
    ) -> Result<S::Ok, S::Error> {
        let items: Vec<String> = items.iter().map(ToString::to_string).collect();
        (!items.is_empty()).then(|| items.join(",")).serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>, T: DeserializeOwned>(
        from: D,
    ) -> Result<Vec<T>, D::Error> {
        let text = String::deserialize(from)?;
        let items = text.split(',').filter(|item| !item.is_empty());
        let items = items.map(StrDeserializer::<D::Error>::new);
        items.map(T::deserialize).collect()
    }
}

#[cfg(test)]
mod tests;
