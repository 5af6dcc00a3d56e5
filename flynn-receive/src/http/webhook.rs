//! Webhooks of GitHub, Gitea and Forgejo: a push to a branch there deploys the branch here.

use std::{io, sync::Arc, time::Duration};

use axum::{
    Extension,
    body::Body,
    extract::{Path, Request, State},
};
use flynn_controller::model::{App, Push, Role, Time};
use flynn_discovery::{
    http::{Failure, Json},
    one_line,
};
use futures::TryStreamExt as _;
use hmac::{Hmac, KeyInit as _, Mac as _};
use http::{HeaderMap, StatusCode};
use http_body_util::Limited;
use serde::{Deserialize, Serialize};
use sha2::Sha256;
use tokio::{
    fs,
    io::AsyncWriteExt as _,
    sync::{Semaphore, SemaphorePermit},
    time::{sleep, timeout},
};
use tracing::warn;

use super::Api;
use crate::{
    Console, Error, Result,
    deploy::{MAX_OVERTAKEN, Outcome, Turn},
    git::{NO_ROOM, without_login},
    pusher::Pusher,
};

/// The repository and branch that an app is deployed from.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Webhook {
    repository: String,
    branch: String,
    /// Signs the calls.
    #[serde(default)]
    secret: String,
    /// The output of the last build.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    output: String,
    /// A build runs, or waits for its turn.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_building: bool,
}

impl Webhook {
    fn of(app: &App) -> Option<Self> {
        serde_json::from_str(app.meta.get(App::WEBHOOK)?).ok()
    }

    /// Is the call signed with the secret?
    fn has_signed(&self, headers: &HeaderMap, body: &[u8]) -> bool {
        let signature = headers.get(SIGNATURE);
        let signature = signature.and_then(|value| value.to_str().ok()?.strip_prefix("sha256="));
        let signature = signature.and_then(|hex| hex::decode(hex).ok());
        let mut expected = Hmac::<Sha256>::new_from_slice(self.secret.as_bytes())
            .expect("a key may have any length");
        expected.update(body);
        signature.is_some_and(|signature| expected.verify_slice(&signature).is_ok())
    }
}

type Answer<T> = Result<T, Failure>;

async fn app(pusher: &Pusher, name: &str) -> Answer<App> {
    let app = pusher.controller.app(name).await.map_err(refuse)?;
    let role = pusher.check_role(&app.id).await;
    role.map_err(|error| Failure::new(StatusCode::FORBIDDEN, "webhook", one_line(&error)))?;
    Ok(app)
}

fn refuse(error: flynn_controller::http::ClientError) -> Failure {
    let status = error.status().unwrap_or(StatusCode::SERVICE_UNAVAILABLE);
    Failure::new(status, "webhook", error.to_string())
}

pub(super) async fn show(
    State(api): State<Arc<Api>>,
    Extension(pusher): Extension<Pusher>,
    Path(name): Path<String>,
) -> Answer<Json<Option<Webhook>>> {
    let app = app(&pusher, &name).await?;
    let output = fs::read(api.pushes.repositories.log_of(&app.id)).await;
    let output = output.unwrap_or_default();
    Ok(Json(Webhook::of(&app).map(|webhook| Webhook {
        output: String::from_utf8_lossy(&output).into_owned(),
        is_building: api.pushes.repositories.promise_of(&app.id).exists(),
        ..webhook
    })))
}

/// Sets the repository and branch, with a new secret. A change of only the branch keeps the secret, which the forge has.
pub(super) async fn set(
    Extension(pusher): Extension<Pusher>,
    Path(name): Path<String>,
    Json(new): Json<Webhook>,
) -> Answer<Json<Option<Webhook>>> {
    if !new.repository.starts_with("https://") && !new.repository.starts_with("http://") {
        let why = "must be a URL that begins with https://";
        return Err(Failure::validation("repository", why));
    }
    let mut app = app(&pusher, &name).await?;
    // The controller hides the old login.
    let url = |it: &Webhook| without_login(&it.repository).0;
    let secret = match Webhook::of(&app) {
        Some(old) if url(&old) == url(&new) && old.branch != new.branch => old.secret,
        _ => uuid::Uuid::new_v4().simple().to_string(),
    };
    let new = Webhook {
        secret,
        output: String::new(),
        is_building: false,
        ..new
    };
    let json = serde_json::to_string(&new).expect("it is JSON");
    app.meta.insert(App::WEBHOOK.to_owned(), json);
    let changed = pusher.controller.set_meta(&app.id, &app.meta).await;
    Ok(Json(Webhook::of(&changed.map_err(refuse)?)))
}

pub(super) async fn remove(
    Extension(pusher): Extension<Pusher>,
    Path(name): Path<String>,
) -> Answer<()> {
    let mut app = app(&pusher, &name).await?;
    app.meta.remove(App::WEBHOOK);
    let changed = pusher.controller.set_meta(&app.id, &app.meta).await;
    changed.map(drop).map_err(refuse)
}

/// Deploys the branch now, with the rights of the caller, but at most as a developer of the app. The answer comes at once; the build goes on.
pub(super) async fn deploy(
    State(api): State<Arc<Api>>,
    Extension(pusher): Extension<Pusher>,
    Path(name): Path<String>,
) -> Answer<()> {
    let app = app(&pusher, &name).await?;
    let Some(webhook) = Webhook::of(&app) else {
        let why = format!(
            "{} has no repository: connect one with `flynn webhook add`",
            app.name
        );
        return Err(Failure::new(StatusCode::CONFLICT, "webhook", why));
    };
    if api.pushes.repositories.is_full() {
        return Err(Failure::unavailable(NO_ROOM));
    }
    // A removed owner may still control the repository.
    check_owner(&api, &app).await?;
    let what = format!("deploy branch {}", webhook.branch);
    let noted = pusher.controller.note_push(&app.id, &Push { what }).await;
    noted.map_err(refuse)?;
    // Somebody else may have chosen the repository, so its `flynn.toml` must not raise limits or use rights in the cluster.
    let pusher = Pusher {
        controller: pusher.controller.only_for(&app),
        may_set_limits: false,
        ..pusher
    };
    begin(&api, app, Some(pusher), true).map_err(|error| {
        let why = format!("the receiver cannot write to its disk ({error}): try again");
        Failure::unavailable(why)
    })
}

/// Fails if the account that has set the webhook may not deploy the app any more.
async fn check_owner(api: &Api, app: &App) -> Answer<()> {
    let role = api
        .pushes
        .pipeline
        .webhook_of(app)
        .controller
        .role(&app.id)
        .await;
    match role {
        Ok(role) if role >= Role::Developer => Ok(()),
        Err(error) if error.status().is_none_or(|it| it.is_server_error()) => Err(refuse(error)),
        _ => {
            let why = format!(
                "whoever connected the repository may not deploy {0} any more: check the repository, and connect it again with `flynn -a {0} webhook add`",
                app.name
            );
            Err(Failure::new(StatusCode::CONFLICT, "webhook", why))
        }
    }
}

/// Handles a forge's call. Answers at once, and builds in the background.
pub(super) async fn called(
    State(api): State<Arc<Api>>,
    Path(name): Path<String>,
    request: Request,
) -> (StatusCode, String) {
    #[derive(Deserialize)]
    struct Call {
        #[serde(rename = "ref", default)]
        pushed: String,
    }
    let wrong = || {
        let why = "the signature is wrong: enter the secret that `flynn webhook` shows\n";
        (StatusCode::FORBIDDEN, why.to_owned())
    };
    let later = |why: &str| {
        (
            StatusCode::SERVICE_UNAVAILABLE,
            format!("{why}: try again\n"),
        )
    };
    // Anybody may call, so read the body only after the cheap checks.
    let (head, body) = request.into_parts();
    if !head.headers.contains_key(SIGNATURE) {
        return wrong();
    }
    let app = match api.pushes.pipeline.app(&name).await {
        Ok(app) => app,
        Err(Error::Refused { .. }) => return wrong(),
        Err(_) => return later("the controller does not answer"),
    };
    let Some(webhook) = Webhook::of(&app) else {
        return wrong();
    };
    let reading = timeout(PATIENCE, read(body, &api.buffered));
    let Ok(Ok(Some((body, _room)))) = api.slow_calls.wait(reading).await else {
        return later("the call did not arrive whole");
    };
    if !webhook.has_signed(&head.headers, &body) {
        return wrong();
    }
    let Ok(Call { pushed }) = serde_json::from_slice(&body) else {
        let why = "choose application/json as the content type of the webhook\n";
        return (StatusCode::UNSUPPORTED_MEDIA_TYPE, why.to_owned());
    };
    let Webhook { branch, .. } = &webhook;
    if pushed != format!("refs/heads/{branch}") {
        return (StatusCode::OK, format!("only {branch} is deployed\n"));
    }
    if api.pushes.repositories.is_full() {
        return (StatusCode::SERVICE_UNAVAILABLE, format!("{NO_ROOM}\n"));
    }
    let answer = format!(
        "{branch} is being deployed; `flynn -a {} webhook` shows how it goes\n",
        app.name
    );
    if let Err(error) = begin(&api, app, None, true) {
        warn!(%error, "a webhook's build could not be promised");
        return later("the receiver cannot write to its disk");
    }
    (StatusCode::ACCEPTED, answer)
}

/// Reads a call's body. Only a large one takes permits, and only for bytes that have arrived, so strangers cannot block calls of
/// the usual size.
async fn read(body: Body, room: &Semaphore) -> Option<(Vec<u8>, SemaphorePermit<'_>)> {
    let (mut all, mut taken) = (Vec::new(), room.try_acquire_many(0).ok()?);
    let mut parts = Body::new(Limited::new(body, MAX_BYTES)).into_data_stream();
    while let Some(part) = parts.try_next().await.ok()? {
        if all.len() + part.len() > USUAL_BYTES {
            taken.merge(room.try_acquire_many(part.len().try_into().ok()?).ok()?);
        }
        all.extend_from_slice(&part);
    }
    Some((all, taken))
}

/// Resumes the builds that were promised before the receiver stopped.
pub(crate) async fn resume(api: Arc<Api>) {
    for id in api.pushes.repositories.promised() {
        let app = loop {
            match api.pushes.pipeline.app(&id).await {
                Err(error) if !matches!(error, Error::Refused { .. }) => {
                    tokio::select! {
                        () = sleep(RETRY) => {}
                        () = api.closing.cancelled() => return,
                    }
                }
                app => break app.ok(),
            }
        };
        let promise = api.pushes.repositories.promise_of(&id);
        let made = promise.metadata().and_then(|it| it.modified());
        let is_old = made.is_ok_and(|made| made.elapsed().is_ok_and(|age| age > PROMISE_AGE));
        let begun = match app {
            Some(app) if !is_old => begin(&api, app, None, false),
            app => {
                warn!(id, is_old, "a promised build is dropped");
                if let Some(App { name, .. }) = app {
                    let why = format!(
                        " !     The build was dropped, because its server was away for over an hour: deploy the branch with `flynn -a {name} webhook deploy`\n"
                    );
                    let _ = fs::write(api.pushes.repositories.log_of(&id), why).await;
                }
                std::fs::remove_file(promise)
            }
        };
        if let Err(error) = begun {
            warn!(id, %error, "a promised build was not resumed");
        }
    }
}

/// Starts a build. A file records the promise, so that a restarted receiver resumes it. Only a new call renews its date.
///
/// The build has the rights of `asker`, or else those of the webhook's owner.
fn begin(api: &Arc<Api>, app: App, asker: Option<Pusher>, is_new: bool) -> io::Result<()> {
    let mut waiting = api.waiting.lock();
    let promise = api.pushes.repositories.promise_of(&app.id);
    if is_new {
        std::fs::write(&promise, "")?;
    }
    // A build is waiting already, and will read the webhook and the branch when it starts.
    if let Some(earlier) = waiting.get_mut(&app.id) {
        *earlier = asker.or_else(|| earlier.take());
        return Ok(());
    }
    waiting.insert(app.id.clone(), asker);
    drop(waiting);
    // For a power cut. If this fails, the build must still run: other calls may count on it already.
    let _ = std::fs::File::open(promise.with_file_name(".")).and_then(|dir| dir.sync_all());
    let working = Arc::clone(api);
    api.tasks.spawn(async move {
        if let Err(error) = build(&working, &app).await {
            warn!(app = app.name, %error, "the output of a webhook's build is lost");
        }
        let waiting = working.waiting.lock();
        if !working.closing.is_cancelled() && !waiting.contains_key(&app.id) {
            let _ = std::fs::remove_file(working.pushes.repositories.promise_of(&app.id));
        }
    });
    Ok(())
}

/// The permits for the clones of an account's webhooks. An account can create any number of apps, and each clone is three processes.
fn clones_of(api: &Api, owner: Option<&String>) -> Arc<Semaphore> {
    const AT_ONCE: usize = 4;
    let mut clones = api.clones.lock();
    let permits = clones.entry(owner.cloned());
    Arc::clone(permits.or_insert_with(|| Arc::new(Semaphore::new(AT_ONCE))))
}

/// Deploys the branch's present commit, and writes the output to the app's log file.
async fn build(api: &Api, app: &App) -> Result<()> {
    let failed = || Error::storage("keep the output of a build");
    let pipeline = &api.pushes.pipeline;
    let pusher = pipeline.webhook_of(app);
    let turn = tokio::select! {
        turn = pipeline.next_turn(app, &pusher) => Some(turn),
        () = api.closing.cancelled() => None,
    };
    let asker = api.waiting.lock().remove(&app.id).flatten();
    let Some(mut turn) = turn else { return Ok(()) };
    let path = api.pushes.repositories.log_of(&app.id);
    let mut log = fs::File::create(&path).await.map_err(failed())?;
    let (console, mut written) = Console::new();
    let working = async {
        if let Err(error) = deploy_branch(api, &mut turn, asker.as_ref(), &console).await {
            console.line(format!(" !     {}", one_line(&error))).await;
        }
        drop(console);
    };
    let keeping = async move {
        let mut size = 0;
        while let Some(bytes) = written.recv().await {
            size += bytes.len();
            if size > 2 * KEPT_OUTPUT_BYTES {
                log.flush().await.map_err(failed())?;
                let all = fs::read(&path).await.map_err(failed())?;
                let end = &all[all.len().saturating_sub(KEPT_OUTPUT_BYTES)..];
                log = fs::File::create(&path).await.map_err(failed())?;
                log.write_all(end).await.map_err(failed())?;
                size = end.len() + bytes.len();
            }
            log.write_all(&bytes).await.map_err(failed())?;
        }
        log.flush().await.map_err(failed())
    };
    tokio::join!(working, keeping).1
}

/// Fetches the branch and deploys it. Begins anew if another commit was deployed meanwhile, because that one may be newer.
async fn deploy_branch(
    api: &Api,
    turn: &mut Turn,
    asker: Option<&Pusher>,
    console: &Console,
) -> Result<()> {
    let pipeline = &api.pushes.pipeline;
    for _ in 0..MAX_OVERTAKEN {
        // The webhook may have been changed or removed while this build waited.
        turn.app = pipeline.app(&turn.app.id).await?;
        let Some(Webhook {
            repository, branch, ..
        }) = Webhook::of(&turn.app)
        else {
            return Ok(());
        };
        // The code of a repository must not get the rights of another webhook's owner.
        turn.pusher = match asker {
            Some(asker) => asker.clone(),
            None => pipeline.webhook_of(&turn.app),
        };
        let role = turn.pusher.ask(&turn.app.id, None).await;
        role.map_err(|error| turn.pusher.refusal(&turn.app.name, error))?;
        turn.replaces = Some(pipeline.deployed(&turn.app).await?.unwrap_or_default());
        console
            .line(format!("-----> {}: fetching {branch}...", Time::now()))
            .await;
        let source = api.pushes.repositories.scratch()?;
        let source = source.path();
        let limits = api.pushes.source_limits;
        let repositories = &api.pushes.repositories;
        let owner = turn.app.meta.get(App::WEBHOOK_OWNER);
        let clones = clones_of(api, owner);
        let fetch = async {
            if clones.available_permits() == 0 {
                let waiting = "       Waiting for the clones of this account's other webhooks.";
                console.line(waiting).await;
            }
            let _permit = clones.acquire().await;
            let remote = (&*repository, &*branch);
            repositories
                .fetch(remote, owner.is_some(), source, limits)
                .await
        };
        let commit = tokio::select! {
            // The shutdown comes first: it frees the permits of other clones, and this one must not begin then.
            biased;
            () = api.closing.cancelled() => return Err(Error::Stopped { what: "the build" }),
            refusal = turn.pusher.until_refused(&turn.app) => return Err(refusal),
            commit = fetch => commit?,
        };
        let over = api.closing.child_token();
        let deployed = pipeline.deploy(turn, source, Some(&commit), console, &over);
        if pipeline.while_allowed(turn, &over, deployed).await?? == Outcome::Live {
            return Ok(());
        }
        console
            .line("-----> Another commit was deployed during this build")
            .await;
    }
    let name = &turn.app.name;
    Err(Error::refused(format!(
        "other commits of {name} kept being deployed first: deploy the branch with `flynn -a {name} webhook deploy`"
    )))
}

const SIGNATURE: &str = "x-hub-signature-256";
/// The most bytes of a call: GitHub's own limit.
const MAX_BYTES: usize = 25 << 20;
/// At least so much of the end of a build's output is kept, and at most twice as much.
const KEPT_OUTPUT_BYTES: usize = 512 << 10;
/// How long a call may take to arrive.
const PATIENCE: Duration = Duration::from_secs(10);
/// An older promise is not kept: the app may have been rolled back or mended since.
const PROMISE_AGE: Duration = Duration::from_secs(3600);

/// The pause before a silent controller is asked again.
const RETRY: Duration = Duration::from_secs(1);
/// Most calls are smaller.
const USUAL_BYTES: usize = 64 << 10;
/// The most bytes of all larger calls that are being read.
pub(crate) const MAX_BUFFERED: usize = 8 * MAX_BYTES;
