//! A provider of databases.

use std::{
    collections::BTreeMap,
    future::pending,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use axum::{
    Router,
    body::Body,
    extract::{Path, Query, State},
    http::StatusCode,
    response::{IntoResponse as _, Response},
    routing::post,
};
use flynn_controller::{
    Platform,
    model::{Env, NewResource, Provider, Release, Time},
    provider::{Database, DatabaseId, NewDatabase, Rotation},
};
use flynn_discovery::http::{Failure, Json, serve};
use futures::stream;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::{net::TcpListener, sync::Notify};

/// A provider, which is somebody else's service: it has its databases in memory.
#[derive(Debug, Default)]
pub(crate) struct Databases {
    /// The keys of the databases, by id.
    made: Mutex<BTreeMap<String, String>>,
    /// The variables of those that are made from now on; one with the id if there are none.
    pub(crate) env: Mutex<Env>,
    pub(crate) refuses: AtomicBool,
    pub(crate) loses_next_answer: AtomicBool,
    /// The answer to all deletions, which then delete nothing.
    pub(crate) deletion_failure: Mutex<Option<StatusCode>>,
    pub(crate) ignores_keys: AtomicBool,
    pub(crate) has_old_backups: AtomicBool,
    pub(crate) lacks_primary: AtomicBool,
    pub(crate) lacks_copy: AtomicBool,
    pub(crate) tells_no_status: AtomicBool,
    pub(crate) status_hangs: AtomicBool,
    /// Told when a password has changed, before the answer is sent.
    pub(crate) rotated: Notify,
    /// Told when a restore has begun that never ends.
    pub(crate) rewinding: Notify,
}

impl Databases {
    /// Begins to serve; returns the URL.
    pub(crate) async fn serve(self: &Arc<Self>) -> String {
        let (says, now) = (|it: Value| post(async || Json(it)), Time::now());
        let routes = post(make).get(status).delete(delete);
        let routes = Router::new()
            .route("/{kind}", routes)
            .route("/{kind}/rotate", post(rotate))
            // One kind has all that a provider may offer.
            .route("/whole/rewind", says(json!({"at": now, "undo": now})))
            .route("/dying/rewind", post(|| async { broken_answer() }))
            .route("/silent/rewind", post(rewind_for_ever))
            .route("/silent/rotate", post(pending::<()>))
            .route("/whole/failover", says(json!({"addr": "a:1"})))
            .route("/whole/upgrade", says(json!({"version": "2"})))
            .with_state(Arc::clone(self));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async { serve(listener, routes, pending()).await.unwrap() });
        url
    }

    pub(crate) fn count(&self) -> usize {
        self.made.lock().len()
    }
}

async fn rewind_for_ever(State(all): State<Arc<Databases>>) {
    all.rewinding.notify_one();
    pending::<()>().await;
}

async fn make(State(all): State<Arc<Databases>>, Json(new): Json<NewDatabase>) -> Response {
    if all.refuses.load(Ordering::SeqCst) {
        return Failure::validation("size", "must be 1 or 3").into_response();
    }
    let id = {
        let mut made = all.made.lock();
        let mut known = made.iter().filter(|(_, key)| **key == new.key);
        let known = known.next().map(|(id, _)| id.clone());
        let known = known.filter(|_| !all.ignores_keys.load(Ordering::SeqCst));
        let id = known.unwrap_or_else(|| format!("/databases/{}", made.len() + 1));
        made.insert(id.clone(), new.key);
        id
    };
    if all.loses_next_answer.swap(false, Ordering::SeqCst) {
        return broken_answer();
    }
    let mut env = all.env.lock().clone();
    if env.is_empty() {
        env.insert("DATABASE_URL".to_owned(), format!("postgres:/{id}"));
        env.insert("PGHOST".to_owned(), "leader.postgres.discoverd".to_owned());
    }
    Json(Database { id, env }).into_response()
}

async fn rotate(
    State(all): State<Arc<Databases>>,
    Query(which): Query<DatabaseId>,
    Json(rotation): Json<Rotation>,
) -> Response {
    if all.loses_next_answer.swap(false, Ordering::SeqCst) {
        return broken_answer();
    }
    if all.refuses.load(Ordering::SeqCst) {
        return Failure::validation("number", "is not wanted now").into_response();
    }
    let url = format!("postgres://:password-{}@databases", rotation.number);
    let env = [("DATABASE_URL", &*url)].into();
    all.rotated.notify_one();
    Json(Database { id: which.id, env }).into_response()
}

async fn status(
    State(all): State<Arc<Databases>>,
    Path(_): Path<String>,
    Query(_): Query<DatabaseId>,
) -> Json<Value> {
    if all.status_hangs.load(Ordering::SeqCst) {
        pending::<()>().await;
    }
    if all.tells_no_status.load(Ordering::SeqCst) {
        return Json(json!("no status"));
    }
    let is_old = all.has_old_backups.load(Ordering::SeqCst);
    let at_ms = Time::now().as_millis() - if is_old { 49 } else { 2 } * HOUR_MS;
    let has_primary = !all.lacks_primary.load(Ordering::SeqCst);
    Json(json!({
        "backup_at": Time::from_millis(at_ms),
        "has_primary": has_primary,
        "has_copies": !all.lacks_copy.load(Ordering::SeqCst),
    }))
}

async fn delete(State(all): State<Arc<Databases>>, Query(which): Query<DatabaseId>) -> StatusCode {
    if let Some(status) = *all.deletion_failure.lock() {
        return status;
    }
    let mut made = all.made.lock();
    made.retain(|id, key| *id != which.id && !(which.id.is_empty() && *key == which.key));
    StatusCode::OK
}

pub(crate) const HOUR_MS: u64 = 3_600_000;

/// The provider at this URL, as the platform is to know it.
pub(crate) fn postgres(url: &str) -> Provider {
    Provider {
        name: "postgres".to_owned(),
        url: format!("{url}/postgres"),
        ..Provider::default()
    }
}

pub(crate) fn for_app(app: &str) -> NewResource {
    NewResource {
        apps: vec![app.to_owned()],
        ..NewResource::default()
    }
}

/// Gives an app a current release with the variables of all its databases.
pub(crate) async fn use_databases(platform: &Platform, app: &str) {
    let mut release = Release {
        app_id: app.to_owned(),
        ..Release::default()
    };
    for database in platform.resources(app).await.unwrap() {
        database.add_to(&mut release.env);
    }
    let release = platform.create_release(release).await.unwrap();
    platform.set_release(app, &release.id).await.unwrap();
}

/// The answer of a provider that dies.
fn broken_answer() -> Response {
    let broken = Err::<Vec<u8>, _>(io::Error::other("it dies"));
    Body::from_stream(stream::iter([Ok(b"{".to_vec()), broken])).into_response()
}
