//! The original Flynn's log sinks: they are the syslog drains for all apps.

use axum::extract::Path;
use flynn_discovery::http::Json;
use flynn_sched::remote::log_drain::{LogDrain, Target};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{For, Object};
use crate::{
    Error, Result,
    model::{NewDrain, Place, Role, Time},
    store::drains::DrainScope,
};

/// A syslog drain for all apps, as the original's clients know it.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct Sink {
    id: String,
    /// `syslog`.
    kind: String,
    config: SinkConfig,
    created_at: Option<Time>,
    updated_at: Option<Time>,
}

#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
struct SinkConfig {
    /// `syslog://HOST:PORT` or `syslog+tls://HOST:PORT`.
    url: String,
    /// Text to put before each line. Answers show `…` in its place: it may be a token.
    template: String,
    /// Name apps by their ids.
    use_ids: bool,
    /// Must be false: certificates are always verified.
    insecure: bool,
    /// `rfc6587`.
    format: String,
}

impl From<LogDrain> for Sink {
    fn from(drain: LogDrain) -> Self {
        let created_at = Some(Time::from_millis(drain.created_ms));
        Self {
            id: drain.id,
            kind: SYSLOG.to_owned(),
            config: SinkConfig {
                url: drain.shown_url,
                template: if drain.prefix.is_empty() { "" } else { "…" }.to_owned(),
                use_ids: drain.uses_ids,
                insecure: false,
                format: OCTET_COUNTING.to_owned(),
            },
            created_at,
            updated_at: created_at,
        }
    }
}

pub(in crate::http) async fn all(For(platform): For) -> Result<Json<Vec<Sink>>> {
    platform.require(Role::Admin, &Place::CLUSTER)?;
    let drains = platform
        .store()
        .drains(DrainScope::Cluster)
        .await?
        .into_iter();
    let sinks = drains.filter(|drain| matches!(drain.target, Target::Syslog(_)));
    Ok(Json(sinks.map(Sink::from).collect()))
}

pub(in crate::http) async fn one(platform: For, Path(id): Path<String>) -> Result<Json<Sink>> {
    let Json(sinks) = all(platform).await?;
    let sink = sinks.into_iter().find(|sink| sink.id == id);
    Ok(Json(sink.ok_or_else(|| Error::missing("the sink"))?))
}

pub(in crate::http) async fn add(
    For(platform): For,
    Object(Sink { kind, config, .. }): Object<Sink>,
) -> Result<Json<Sink>> {
    platform.require(Role::Admin, &Place::CLUSTER)?;
    let refusals = [
        (
            kind != SYSLOG || !config.url.starts_with(SYSLOG),
            "a sink must be of the kind syslog: add other kinds with `flynn drain add`",
        ),
        (
            config.insecure,
            "certificates are always verified: name your own authority with `flynn drain add --authority`",
        ),
        (
            !["", OCTET_COUNTING].contains(&&*config.format),
            "the only format is rfc6587: leave out --format",
        ),
        (
            config.template.contains("{{"),
            "the prefix cannot be a template: use plain text; each line names its app and job",
        ),
    ];
    if let Some((_, why)) = refusals.into_iter().find(|(applies, _)| *applies) {
        return Err(Error::refused(why));
    }
    let new = NewDrain {
        url: config.url,
        prefix: config.template,
        use_ids: config.use_ids,
        ..NewDrain::default()
    };
    Ok(Json(
        platform
            .create_drain(DrainScope::Cluster, new)
            .await?
            .into(),
    ))
}

pub(in crate::http) async fn remove(For(platform): For, id: Path<String>) -> Result<Json<Sink>> {
    let Json(sink) = one(For(platform.clone()), id).await?;
    platform.remove_cluster_drain(&sink.id).await?;
    Ok(Json(sink))
}

const SYSLOG: &str = "syslog";
const OCTET_COUNTING: &str = "rfc6587";
