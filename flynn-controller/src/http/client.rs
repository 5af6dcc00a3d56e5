//! The client of the controller's API.

mod releases;
mod warnings;

use std::collections::BTreeMap;

use flynn_discovery::http::{Client as Http, ClientError, Secret, Upgraded, segment};
use flynn_router::{Route, RouteId};
use futures::stream::BoxStream;
use http::Method;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use super::{
    ATTACH_PROTOCOL, EventQuery, LogQuery, ONLY_APP_HEADER, PUSHER_HEADER, WEBHOOK_HEADER,
    query::with_query,
};
use crate::model::{
    App, AuditQuery, AuditRecord, Deployment, Event, ExpandedFormation, Formation, Issued, Job,
    Key, LogLine, Login, NewDeployment, NewExec, NewJob, NewRoute, Release, ScaleRequest, Volume,
};

pub use self::releases::Rollback;
#[cfg(feature = "cli")]
pub(crate) use self::warnings::overlap_warning;

/// The client of the controller's API: one method for each operation. Apps are named by id or by name.
///
/// An app or another object that does not exist is an error with
/// [`is_not_found`](ClientError::is_not_found), except where a method answers with an `Option`.
#[derive(Debug, Clone)]
pub struct Client {
    http: Http,
}

/// The result of a request.
pub(super) type Answer<T> = Result<T, ClientError>;

#[expect(
    clippy::missing_errors_doc,
    reason = "each method is one request; ClientError says what can happen to it"
)]
impl Client {
    /// A client of the controllers at `endpoints`, each a URL like `http://127.0.0.1:80`. Does not connect yet.
    pub fn new(endpoints: Vec<String>, key: Secret) -> Answer<Self> {
        Http::new(endpoints).map(|http| Self::over(http.with_key(key)))
    }

    /// A client over one that was set up by the caller.
    #[must_use]
    pub fn over(http: Http) -> Self {
        Self {
            http: http.with_noun("controller"),
        }
    }

    /// The receiver's client with the rights and the name of the owner of an SSH key.
    #[must_use]
    pub fn for_key(&self, key: &Key) -> Self {
        self.for_pusher(&format!("key:{}", segment(&key.id)))
    }

    /// The receiver's client with the rights of an app's webhook: those of a developer of that app. It is refused once the webhook
    /// that `app` has is removed or replaced.
    #[must_use]
    pub fn for_webhook(&self, app: &App) -> Self {
        let Self { http } = self.for_pusher(&format!("webhook:{}", segment(&app.id)));
        Self {
            http: http.with_header(WEBHOOK_HEADER, header_value(&app.webhook_stamp())),
        }
    }

    /// The same caller with no more rights than a developer of `app`.
    #[must_use]
    pub fn only_for(&self, app: &App) -> Self {
        let id = header_value(&segment(&app.id));
        Self {
            http: self.http.clone().with_header(ONLY_APP_HEADER, id),
        }
    }

    fn for_pusher(&self, pusher: &str) -> Self {
        Self {
            http: self
                .http
                .clone()
                .with_header(PUSHER_HEADER, header_value(pusher)),
        }
    }

    pub(super) async fn request<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&(impl Serialize + Sync)>,
    ) -> Answer<T> {
        self.http.request(method, path, body).await
    }

    /// Is anybody there? Needs no key.
    pub async fn ping(&self) -> Answer<()> {
        self.http.get("/ping").await
    }

    /// How the controller is, and its version.
    pub async fn status(&self) -> Answer<Value> {
        self.http.get("/.well-known/status").await
    }

    /// All apps, newest first.
    pub async fn apps(&self) -> Answer<Vec<App>> {
        self.http.get("/apps").await
    }

    /// So many apps in the order of their names: a page of the list. The next one begins after the name of the last
    /// app.
    pub async fn apps_by_name(&self, count: usize, after: Option<&str>) -> Answer<Vec<App>> {
        let after = after.map(|name| format!("&after={}", segment(name)));
        let after = after.unwrap_or_default();
        self.http.get(&format!("/apps?count={count}{after}")).await
    }

    /// Replaces the meta of an app.
    pub async fn set_meta(&self, app: &str, meta: &BTreeMap<String, String>) -> Answer<App> {
        self.http
            .post(&of(app, "/meta"), &json!({ "meta": meta }))
            .await
    }

    /// The current release of an app; `None` if it has none (or does not exist).
    pub async fn current_release(&self, app: &str) -> Answer<Option<Release>> {
        found(self.http.get(&of(app, "/release")).await)
    }

    /// Makes a release the current one, without starting or stopping anything.
    pub async fn set_release(&self, app: &str, release: &str) -> Answer<Release> {
        self.http
            .put(&of(app, "/release"), &json!({ "id": release }))
            .await
    }

    /// The formation of a release; `None` if it was never scaled.
    pub async fn formation(&self, app: &str, release: &str) -> Answer<Option<Formation>> {
        found(self.http.get(&formation(app, release)).await)
    }

    /// All formations with a count above zero.
    pub async fn active_formations(&self) -> Answer<Vec<ExpandedFormation>> {
        self.http.get("/formations?active=true").await
    }

    /// Replaces the counts of a formation; [`scale`](Self::scale) tells more.
    pub async fn put_formation(&self, wanted: &Formation) -> Answer<Formation> {
        self.http
            .put(&formation(&wanted.app, &wanted.release), wanted)
            .await
    }

    /// Asks for other counts. The jobs follow; an event of kind [`EventKind::ScaleRequest`](crate::model::EventKind::ScaleRequest) with the request's id as
    /// object and the state `complete` tells when they have.
    pub async fn scale(&self, request: &ScaleRequest) -> Answer<ScaleRequest> {
        let names = [&*request.app, &*request.release];
        let path = path("/apps/{app}/scale/{release}", &names);
        self.http.put(&path, request).await
    }

    /// The jobs of an app, newest first, those that are over included.
    pub async fn jobs(&self, app: &str) -> Answer<Vec<Job>> {
        self.http.get(&of(app, "/jobs")).await
    }

    /// The same, and what those that run use now.
    pub async fn jobs_with_usage(&self, app: &str) -> Answer<Vec<Job>> {
        self.http.get(&of(app, "/jobs?usage=true")).await
    }

    /// Runs a one-off job; returns when a host has it.
    pub async fn run(&self, app: &str, job: &NewJob) -> Answer<Job> {
        self.http.post(&of(app, "/jobs"), job).await
    }

    /// Runs a one-off job attached: the connection carries its standard streams in attach frames.
    pub async fn run_attached(&self, app: &str, job: &NewJob) -> Answer<Upgraded> {
        self.http
            .upgrade(Method::POST, &of(app, "/jobs"), ATTACH_PROTOCOL, job)
            .await
    }

    /// Runs another command in a running job, by id, UUID or name: the connection carries its standard streams in attach frames.
    pub async fn exec(&self, app: &str, job: &str, command: &NewExec) -> Answer<Upgraded> {
        let path = path("/apps/{app}/jobs/{job}/exec", &[app, job]);
        self.http
            .upgrade(Method::POST, &path, ATTACH_PROTOCOL, command)
            .await
    }

    /// Deploys a release with the scale of the one before. When there is nothing to start it is complete at once.
    pub async fn deploy(&self, app: &str, release: &str) -> Answer<Deployment> {
        self.create_deployment(app, &NewDeployment::of(release))
            .await
    }

    /// One route; its id is written `type/uuid`.
    pub async fn route(&self, app: &str, id: &str) -> Answer<Route> {
        self.http.get(&route(app, id)).await
    }

    /// Changes a route; domain, path and port stay.
    ///
    /// A certificate that the route has already needs no private key.
    pub async fn update_route(&self, app: &str, id: &RouteId, changed: &NewRoute) -> Answer<Route> {
        self.http.put(&route(app, &id.to_string()), changed).await
    }

    /// Deletes a route; its id is written `type/uuid`.
    pub async fn delete_route(&self, app: &str, id: &str) -> Answer<()> {
        self.http.delete(&route(app, id)).await
    }

    /// Moves a volume to another host, where it begins empty, or as it was there last; if `host` is empty, to the one with the
    /// most room. It is named by its id or path.
    pub async fn move_volume(&self, app: &str, volume: &str, host: &str) -> Answer<Volume> {
        let path = path("/apps/{app}/volumes/{volume}/move", &[app, volume]);
        self.http.put(&path, &json!({ "host_id": host })).await
    }

    /// The events over one connection: those after `last_event_id`, or from now on. [`follow`](Self::follow) goes on when it
    /// breaks.
    pub async fn events(
        &self,
        query: &EventQuery,
        last_event_id: Option<i64>,
    ) -> Answer<BoxStream<'static, Answer<Event>>> {
        self.http
            .events(&with_query("/events", query), last_event_id)
            .await
    }

    /// Lists events, newest first.
    pub async fn list_events(&self, query: &EventQuery) -> Answer<Vec<Event>> {
        self.http.get(&with_query("/events", query)).await
    }

    /// One event.
    pub async fn event(&self, id: i64) -> Answer<Event> {
        self.http.get(&format!("/events/{id}")).await
    }

    /// What the jobs of an app wrote, in the order of time, and what they write from now on if the query says so.
    pub async fn log(
        &self,
        app: &str,
        query: &LogQuery,
    ) -> Answer<BoxStream<'static, Answer<LogLine>>> {
        self.http.lines(&with_query(&of(app, "/log"), query)).await
    }

    /// Gives a token for a password or an invitation. Needs no key.
    pub async fn login(&self, login: &Login) -> Answer<Issued> {
        self.http.post("/login", login).await
    }

    /// Records of the audit log, newest first.
    pub async fn audit(&self, query: &AuditQuery) -> Answer<Vec<AuditRecord>> {
        self.http.get(&with_query("/audit", query)).await
    }

    /// The records that are added to the audit log from now on, over one connection.
    pub async fn follow_audit(
        &self,
        query: &AuditQuery,
    ) -> Answer<BoxStream<'static, Answer<AuditRecord>>> {
        self.http.events(&with_query("/audit", query), None).await
    }

    /// Adds an SSH key: one line of a `.pub` file.
    pub async fn add_key(&self, line: &str) -> Answer<Key> {
        self.http.post("/keys", &json!({ "key": line })).await
    }

    /// One SSH key by id or fingerprint; `None` if it may not push.
    pub async fn key(&self, id: &str) -> Answer<Option<Key>> {
        found(self.http.get(&format!("/keys/{}", segment(id))).await)
    }
}

fn header_value(encoded: &str) -> http::HeaderValue {
    encoded.parse().expect("encoded text may be in a header")
}

/// The path of an operation, with these names in it.
pub(super) fn path(template: &str, names: &[&str]) -> String {
    let mut parts = template.split(['{', '}']);
    let mut path = parts.next().unwrap_or_default().to_owned();
    for (name, rest) in names.iter().zip(parts.skip(1).step_by(2)) {
        path.push_str(&segment(name));
        path.push_str(rest);
    }
    path
}

fn of(app: &str, rest: &str) -> String {
    format!("/apps/{}{rest}", segment(app))
}

fn formation(app: &str, release: &str) -> String {
    of(app, &format!("/formations/{}", segment(release)))
}

fn route(app: &str, id: &str) -> String {
    let (kind, uuid) = id.split_once('/').unwrap_or(("http", id));
    of(app, &format!("/routes/{}/{}", segment(kind), segment(uuid)))
}

fn found<T: DeserializeOwned>(answer: Answer<T>) -> Answer<Option<T>> {
    match answer {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error),
    }
}
