//! Who sends a request: tokens and keys, logins, the audit log's part of a request, and streams that end with the caller's rights.

use std::{
    future::pending,
    hash::{BuildHasher as _, Hash, RandomState},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use axum::{
    body::{Body, HttpBody as _},
    extract::{ConnectInfo, FromRequest as _, MatchedPath, Request, State},
    middleware::Next,
    response::{IntoResponse as _, Response},
};
use flynn_discovery::http::{Failure, Json, MAX_JSON_BYTES, presented_key, read_body};
use futures::StreamExt as _;
use http::{HeaderMap, StatusCode};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{For, Object, Server};
use crate::{
    Result, Store,
    auth::{Authenticator, Caller},
    http::{
        DASHBOARD_HEADER, ONLY_APP_HEADER, PUSHER_HEADER, Secret, WEBHOOK_HEADER,
        open_requests::too_many,
    },
    model::{Login, Role},
};

/// How many changes an account may ask one controller for in a day. More would soon push all else out of the audit log.
const MAX_CHANGES: u32 = 10_000;
/// A request counts as one more change for so many bytes. Otherwise one account could write 10 GiB a day into the store.
const BYTES_OF_A_CHANGE: usize = 4 << 10;
pub(super) const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// How many logins may fail in [`FAILURES_COUNT_FOR`]: for one name from one address, and ten times as many for either alone.
const MAX_FAILURES: u32 = 10;
pub(super) const FAILURES_COUNT_FOR: Duration = Duration::from_secs(15 * 60);

/// How many refusals of an account one controller records in a day.
const MAX_REFUSALS: u32 = 100;

/// Every path but four needs a key or a token; a wrong one is answered with a bare 401.
pub(super) async fn authenticate(
    State(server): State<Server>,
    mut request: Request,
    next: Next,
) -> Response {
    let path = request.uri().path();
    if matches!(path, "/ping" | "/openapi.json" | "/ca-cert" | "/login") {
        return next.run(request).await;
    }
    let from = addresses(&request, server.dashboard.as_ref());
    let client = from.first().copied();
    let identify = async |headers: &HeaderMap| match caller(&server, headers, client).await {
        Ok(Some(caller)) => Ok(caller),
        Ok(None) => Err(StatusCode::UNAUTHORIZED.into_response()),
        Err(error) => Err(error.into_response()),
    };
    let mut caller = match identify(request.headers()).await {
        Ok(caller) => caller,
        Err(refusal) => return refusal,
    };
    let open = caller.token().map(|_| server.open.add(caller.rights()));
    let (open, _by_address) = match open.transpose() {
        Ok(open) => (open, None),
        // It has the same bound then as the request of a stranger.
        Err(failure) if is_for_revocation(&request) => match server.open.add_unknown(client) {
            None => return failure.into_response(),
            counted => (None, counted),
        },
        Err(failure) => return failure.into_response(),
    };
    let is_change = !request.method().is_safe();
    if is_change && !caller.has_api_key() {
        request = match count_change(&server, &caller, request).await {
            Ok(request) => request,
            Err(failure) => return failure.into_response(),
        };
        // The caller may have held the body back until after the loss of its rights.
        caller = match identify(request.headers()).await {
            Ok(caller) => caller,
            Err(refusal) => return refusal,
        };
    }
    let mut platform = server.platform.for_caller(caller.clone());
    if is_change {
        let action = format!("{} {}", request.method(), request.uri().path());
        platform = platform.audited(&action, caller.credential(), from);
    }
    request.extensions_mut().insert(For(platform.clone()));
    request.extensions_mut().insert(open.clone());
    let key = presented_key(request.headers()).filter(|_| caller.token().is_none());
    let key = ApiKey(key.map(|key| (key, Arc::clone(&server.authenticator))));
    request.extensions_mut().insert(key.clone());
    let records = FurtherRecords(&server, &caller, platform.store());
    let response = next.run(request).await;
    drop(records);
    let status = response.status();
    let is_refused = status == StatusCode::FORBIDDEN
        && is_change
        && server.changes.take((caller.name(), status), MAX_REFUSALS);
    if (is_refused || status.is_success())
        && let Err(error) = platform.store().audit_end(is_refused).await
    {
        tracing::warn!(%error, "a request that changed nothing is missing in the audit log");
    }
    if response.body().size_hint().exact().is_some() {
        return response;
    }
    let lost = async move {
        tokio::select! {
            () = platform.rights_lost() => {}
            () = key.until_revoked() => {}
        }
        drop(open);
    };
    response.map(|body| Body::from_stream(body.into_data_stream().take_until(lost)))
}

/// Counts a request's audit records after the first as changes of the day. A deployment writes one for each volume that it makes.
/// They are counted when this is dropped, since a client may hang up before the end.
struct FurtherRecords<'r>(&'r Server, &'r Caller, &'r Store);

impl Drop for FurtherRecords<'_> {
    fn drop(&mut self) {
        let Self(server, caller, store) = self;
        for _ in 1..store.audit_count() {
            server.changes.take(account_of(caller), MAX_CHANGES);
        }
    }
}

/// The API key of a request, with the authenticator that knows it. A request with a token has none.
#[derive(Clone, Default)]
pub(super) struct ApiKey(Option<(Secret, Arc<dyn Authenticator>)>);

impl ApiKey {
    pub(super) async fn until_revoked(&self) {
        match &self.0 {
            Some((key, authenticator)) => authenticator.until_revoked(key.expose()).await,
            None => pending().await,
        }
    }
}

/// Does the request only take rights away, or look up what `flynn` needs for that?
///
/// The limits of an account do not refuse these, or a leaked token could block its own removal. None is a stream, and each change
/// succeeds only once for each token, key, role or account that was made. A reset can be repeated, so it is not among them.
fn is_for_revocation(request: &Request) -> bool {
    let route = request.extensions().get::<MatchedPath>();
    matches!(
        (
            request.method().as_str(),
            route.map_or("", MatchedPath::as_str)
        ),
        (
            "GET",
            "/rights" | "/accounts/{account}/tokens" | "/keys" | "/teams"
        ) | ("POST", "/logout" | "/accounts/{account}/revoke")
            | (
                "DELETE",
                "/accounts/{account}" | "/accounts/{account}/tokens/{token}" | "/keys/{key}"
            )
    )
}

/// Reads the body of a change, and counts the change among those that an account may ask for in a day.
async fn count_change(
    server: &Server,
    caller: &Caller,
    request: Request,
) -> Result<Request, Failure> {
    let name = caller.name();
    let is_free = is_for_revocation(&request);
    let (head, body) = request.into_parts();
    let reading = read_body(body, MAX_JSON_BYTES);
    if is_free {
        // The request may be beyond the open requests of its account.
        let body = server.slow_bodies.wait(reading).await??;
        return Ok(Request::from_parts(head, body.into()));
    }
    let body = reading.await?;
    let changes = 1 + body.len() / BYTES_OF_A_CHANGE;
    if !(0..changes).all(|_| server.changes.take(account_of(caller), MAX_CHANGES)) {
        return Err(too_many(format!(
            "{name} has asked for {MAX_CHANGES} changes within a day, counting one more for each {} KiB and each further audit record: try again tomorrow",
            BYTES_OF_A_CHANGE >> 10
        )));
    }
    Ok(Request::from_parts(head, body.into()))
}

/// Whose changes of the day a caller uses. A token that only reads has a count of its own, or its holder could keep the account
/// from changing anything.
fn account_of(caller: &Caller) -> (&str, bool) {
    let scope = caller.rights().scope.as_ref();
    (
        caller.name(),
        scope.is_some_and(|it| it.role == Role::Viewer),
    )
}

async fn caller(
    server: &Server,
    headers: &HeaderMap,
    client: Option<IpAddr>,
) -> Result<Option<Caller>> {
    let Some(key) = presented_key(headers) else {
        return Ok(None);
    };
    let caller = match server.authenticator.caller(key.expose()).await? {
        Some(holder) => Some(holder),
        None => {
            let Some(_counted) = server.open.add_unknown(client) else {
                let why =
                    "too many tokens from your address are being checked: try again".to_owned();
                return Err(crate::Error::Unavailable { why });
            };
            server.platform.caller_with(key.expose()).await?
        }
    };
    let caller = match (caller, headers.get(PUSHER_HEADER).map(|it| it.to_str())) {
        (caller, None) => caller,
        (Some(caller), Some(Ok(pusher))) if caller.is_receiver() => {
            let stamp = headers.get(WEBHOOK_HEADER);
            let stamp = stamp.map(|it| it.to_str().unwrap_or_default());
            server.platform.pusher(pusher, stamp).await?
        }
        _ => None,
    };
    match (caller, headers.get(ONLY_APP_HEADER)) {
        (Some(caller), Some(app)) => {
            let platform = server.platform.for_caller(caller.clone());
            let app = platform.app(app.to_str().unwrap_or_default()).await?;
            Ok(caller.only_for(&app))
        }
        (caller, _) => Ok(caller),
    }
}

pub(in crate::http) async fn login(State(server): State<Server>, request: Request) -> Response {
    let from = addresses(&request, server.dashboard.as_ref());
    let reading = Object::<Login>::from_request(request, &());
    let Object(login) = match server.slow_bodies.wait(reading).await {
        Ok(Ok(login)) => login,
        Ok(Err(failure)) | Err(failure) => return failure.into_response(),
    };
    let (name, client) = (login.name.clone(), from.first().copied());
    // The addresses of the name's earlier logins share a count of their own, which strangers cannot use up.
    let facts = match server.platform.before_login(&login, client).await {
        Ok(facts) => facts,
        Err(error) => return error.into_response(),
    };
    let of_name = Attempts::ForName {
        name: &name,
        is_known: facts.is_known,
    };
    let at = client.map(flynn_router::client_key);
    let mut limits = vec![
        (Attempts::FromAddress(at), 10 * MAX_FAILURES),
        (
            Attempts::ForNameAt(&name, at, facts.hash.as_deref()),
            MAX_FAILURES,
        ),
        (of_name, 10 * MAX_FAILURES),
    ];
    // An invitation cannot be guessed, and must work for an account that strangers have locked out by failed logins.
    if facts.is_invitation {
        limits.truncate(1);
    }
    // Counted before the password is tried, or many at once would all get through.
    let failures = &server.failures;
    let counted = limits
        .iter()
        .take_while(|(key, most)| failures.take(key, *most));
    let counted: Vec<_> = counted.map(|(key, _)| key).collect();
    let give_back = || counted.iter().for_each(|key| failures.give_back(key));
    if counted.len() < limits.len() {
        give_back();
        let why = "too many logins have failed: try again in 15 minutes";
        return too_many(why.to_owned()).into_response();
    }
    let platform = server
        .platform
        .audited("POST /login", "password".to_owned(), from);
    let issued = platform.login(login, client).await;
    if matches!(issued, Err(crate::Error::Forbidden { .. })) {
        // Not the name: people type their passwords there.
        tracing::warn!(?client, "a login failed");
    } else {
        give_back();
        if issued.is_ok() {
            // It has written a record, so it counts for the name.
            failures.take(of_name, 10 * MAX_FAILURES);
        }
    }
    issued.map(Json).into_response()
}

/// The counts of failed logins.
#[derive(Clone, Copy, Hash)]
enum Attempts<'a> {
    FromAddress(Option<IpAddr>),
    /// With the hash of the password, so that a new password ends the wait at every controller.
    ForNameAt(&'a str, Option<IpAddr>, Option<&'a str>),
    /// At all addresses of its earlier logins, or at all others.
    ForName {
        name: &'a str,
        is_known: bool,
    },
}

/// The client's address as the router tells it, then the address that the connection has. Clients write the earlier entries.
///
/// Only the dashboard is believed about one more entry, or a stranger's wrong passwords would lock everybody out of it.
/// It must show its secret: users' jobs have the same address.
fn addresses(request: &Request, dashboard: Option<&Secret>) -> Vec<IpAddr> {
    let shown = request.headers().get(DASHBOARD_HEADER);
    let shown = shown.and_then(|value| value.to_str().ok()).map(Secret::new);
    let is_dashboard = dashboard
        .zip(shown)
        .is_some_and(|(ours, shown)| ours.matches(&shown));
    let peer = request.extensions().get::<ConnectInfo<SocketAddr>>();
    let peer = peer.map(|peer| peer.ip());
    let mut told = forwarded_for(request.headers());
    let client = match told.next().flatten() {
        client if is_dashboard => told.next().flatten().or(client),
        client => client,
    };
    client.into_iter().chain(peer).collect()
}

/// The entries of `X-Forwarded-For`, from the last to the first; `None` for one that is no address.
///
/// A router writes the last entry, and its client may have written any bytes before it.
pub fn forwarded_for(headers: &HeaderMap) -> impl Iterator<Item = Option<IpAddr>> {
    let values = headers.get_all("x-forwarded-for").iter();
    let entries = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    entries
        .rev()
        .map(|entry| str::from_utf8(entry).ok()?.trim().parse().ok())
}

/// Counts what each key does within a time, in memory of a fixed size. Keys may share a count, but nobody can choose with whom.
#[derive(Debug)]
pub(super) struct Throttle {
    window: Duration,
    hasher: RandomState,
    /// When each count began.
    counts: Mutex<Vec<(Instant, u32)>>,
}

impl Throttle {
    const COUNTS: u16 = 1 << 14;

    pub(super) fn new(window: Duration) -> Self {
        Self {
            window,
            hasher: RandomState::new(),
            counts: Mutex::new(vec![(Instant::now(), 0); Self::COUNTS.into()]),
        }
    }

    /// Counts one more, unless there were `most` already.
    fn take(&self, key: impl Hash, most: u32) -> bool {
        let (since, count) = &mut self.counts.lock()[self.index(key)];
        if *count == 0 || since.elapsed() >= self.window {
            (*since, *count) = (Instant::now(), 0);
        }
        let has_room = *count < most;
        *count += u32::from(has_room);
        has_room
    }

    fn give_back(&self, key: impl Hash) {
        let (_, count) = &mut self.counts.lock()[self.index(key)];
        *count = count.saturating_sub(1);
    }

    fn index(&self, key: impl Hash) -> usize {
        let index = self.hasher.hash_one(key) % u64::from(Self::COUNTS);
        usize::try_from(index).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_dashboard_names_its_client() {
        let secret = Secret::new("right");
        for (told, shown, client) in [
            ("203.0.113.9, 10.0.0.1", Some("right"), "203.0.113.9"),
            ("203.0.113.9, 10.0.0.1", Some("guessed"), "10.0.0.1"),
            ("203.0.113.9, 10.0.0.1", None, "10.0.0.1"),
            ("203.0.113.9, 10.0.0.2, 10.0.0.1", Some("right"), "10.0.0.2"),
            ("10.0.0.1", Some("right"), "10.0.0.1"),
            ("é, 203.0.113.9, 10.0.0.1", Some("right"), "203.0.113.9"),
        ] {
            let router = ConnectInfo(SocketAddr::from(([10, 0, 0, 1], 4711)));
            let mut request = Request::get("/").header("x-forwarded-for", told.as_bytes());
            if let Some(shown) = shown {
                request = request.header(DASHBOARD_HEADER, shown);
            }
            let request = request.extension(router).body(Body::empty()).unwrap();
            let believed = addresses(&request, Some(&secret))[0];
            assert_eq!(believed.to_string(), client, "{told} {shown:?}");
            assert_eq!(addresses(&request, None)[0].to_string(), "10.0.0.1");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_has_room_again_when_its_time_is_over() {
        let throttle = Throttle::new(DAY);
        assert!(throttle.take("bob", 2) && throttle.take("bob", 2));
        assert!(!throttle.take("bob", 2));
        throttle.give_back("bob");
        assert!(throttle.take("bob", 2) && !throttle.take("bob", 2));
        tokio::time::advance(DAY).await;
        assert!(throttle.take("bob", 2));
    }
}
