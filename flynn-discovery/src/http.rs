//! HTTP as every Flynn component speaks it: server, keys, errors, JSON, streams, client; and the discovery API itself.
//!
//! The conventions are those of the original system, so that its clients work unchanged:
//!
//! - errors are `{"code","message","detail"?,"retry"}` ([`Failure`]);
//! - a key is the password of HTTP basic authentication with an empty user, or a bearer token ([`Routes::guarded`]);
//! - streams are server-sent events in one strict dialect ([`events()`]), or lines of JSON ([`ndjson`]);
//! - `X-Request-ID` is accepted, echoed and logged ([`serve`]).

mod auth;
mod client;
mod client_error;
mod endpoints;
mod envelope;
mod json;
pub(crate) mod kv;
pub mod metrics;
mod routes;
mod server;
mod services;
mod status;
mod stream;
mod stream_reader;
mod upgrade;

pub use crate::Secret;
pub use auth::{Keys, presented_key, unauthorized};
pub use axum::body::Body;
pub use client::Client;
pub use client_error::ClientError;
pub use endpoints::segment;
pub use envelope::Failure;
pub use json::{BODY_READ_TIMEOUT, Json, MAX_JSON_BYTES, SlowBodies, read_body};
pub use kv::{MAX_COMMIT_BYTES, kv_router};
pub use routes::{Policy, Right, Routes};
pub use server::{serve, serve_as};
#[cfg(feature = "raft")]
pub use services::RaftMembers;
pub use services::{RaftInfo, discovery_router, instance_id};
pub use status::{Health, status_route};
pub use stream::{KEEP_ALIVE, events, events_with_id, ndjson, wants_events};
pub use stream_reader::{MAX_LINE_BYTES, STREAM_SILENCE};
pub use upgrade::{PendingUpgrade, Upgraded, accept_upgrade};
