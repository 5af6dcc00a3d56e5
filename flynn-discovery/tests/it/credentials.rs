//! Certificates: who a caller is, and who is refused.

use std::{collections::HashMap, sync::Arc, time::Duration};

use axum::{Extension, Router, routing::get};
use flynn_discovery::{
    Backend, Credentials, Error, Identity,
    backend::{
        Access, Claim, Condition, Key, LeaseId, MemoryBackend, Op, RemoteBackend, RestrictedBackend,
    },
    credentials::{Authority, Certificate, KeyPair},
    http::{Client, ClientError, Json, Keys, Policy, Right, kv_router, serve_as},
};
use futures::FutureExt as _;
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// Tells callers who they are.
async fn serve_whoami(certificate: &Certificate) -> String {
    let whoami = async |caller: Option<Extension<Identity>>| {
        Json(caller.map(|Extension(caller)| caller.to_string()))
    };
    serve(certificate, Router::new().route("/whoami", get(whoami))).await
}

async fn serve(certificate: &Certificate, app: Router) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    let credentials = certificate.clone().into();
    tokio::spawn(serve_as(listener, credentials, app, std::future::pending()));
    url
}

async fn ask(url: &str, as_: impl Into<Credentials>) -> Result<Option<String>, ClientError> {
    let client = Client::new(vec![url.to_owned()])?.with_credentials(as_, Identity::HOST);
    client.get("/whoami").await
}

fn identity(role: &str, host: &str) -> Identity {
    Identity {
        role: role.to_owned(),
        host: host.to_owned(),
        admission: 7,
    }
}

#[tokio::test]
async fn a_server_knows_who_calls_and_refuses_who_is_of_another_cell() {
    let authority = Authority::from_pem(&Authority::generate().to_pem()).unwrap();
    let host = authority.issue(&identity("host", "host1")).unwrap();
    let router = authority.issue(&identity("router", "host2")).unwrap();
    let router = Certificate::from_pem(&router.to_pem()).unwrap();
    assert_eq!(*router.identity(), identity("router", "host2"));

    let url = serve_whoami(&host).await;
    let name = ask(&url, router.clone()).await.unwrap();
    assert_eq!(name.as_deref(), Some("router of host2"));
    let cell = Credentials::Fingerprint(authority.fingerprint());
    assert_eq!(ask(&url, cell).await.unwrap(), None);

    let stranger = Authority::generate();
    let cell = Credentials::Fingerprint(stranger.fingerprint());
    let error = ask(&url, cell).await.unwrap_err().to_string();
    assert!(error.contains("of another cell"), "{error}");
    let same_name = stranger.issue(&identity("host", "host1")).unwrap();
    ask(&url, same_name).await.unwrap_err();
    // No other program of the cell is taken for a host.
    ask(&serve_whoami(&router).await, host).await.unwrap_err();
}

#[tokio::test]
async fn a_host_that_was_removed_is_refused_also_on_connections_that_it_has() {
    let authority = Authority::generate();
    let [one, two] = ["host1", "host2"].map(|host| authority.issue(&identity("host", host)));
    let (one, two) = (one.unwrap(), two.unwrap());
    let url = serve_whoami(&one).await;
    let client = Client::new(vec![url.clone()]).unwrap();
    let client = client.with_credentials(two.clone(), Identity::HOST);
    let who = async || client.get::<Option<String>>("/whoami").await;
    assert!(who().await.unwrap().is_some());
    // It has joined again since, under the same name.
    one.admit(HashMap::from([("host1".into(), 7), ("host2".into(), 8)]));
    who().await.unwrap_err();
    ask(&url, two.clone()).await.unwrap_err();
    // Nobody asks such a host either.
    let url = serve_whoami(&two).await;
    let error = ask(&url, one).await.unwrap_err().to_string();
    assert!(error.contains("no longer in the cell"), "{error}");
}

#[tokio::test]
async fn a_client_of_one_host_is_answered_by_no_other() {
    let authority = Authority::generate();
    let [one, two] = ["host1", "host2"].map(|host| authority.issue(&identity("host", host)));
    let (one, two) = (one.unwrap(), two.unwrap());
    let url = serve_whoami(&two).await;
    // It knows the other one from before.
    ask(&url, one.clone()).await.unwrap();
    let cell = Credentials::Fingerprint(authority.fingerprint());
    for credentials in [one.into(), cell] {
        let client = |host| {
            let client = Client::new(vec![url.clone()]).unwrap();
            client.with_credentials_on(credentials.clone(), Identity::HOST, host)
        };
        let who = client("host2").get::<Option<String>>("/whoami").await;
        who.unwrap();
        let who = client("host1").get::<Option<String>>("/whoami").await;
        let error = who.unwrap_err().to_string();
        assert!(error.contains("it was the host of host2"), "{error}");
    }
}

#[tokio::test]
async fn callers_without_a_certificate_take_only_each_others_places() {
    let authority = Authority::generate();
    let host = authority.issue(&identity("host", "host1")).unwrap();
    let (begun, ended) = (CancellationToken::new(), CancellationToken::new());
    let tokens = (begun.clone(), ended.clone());
    let wait = async move || {
        let (begun, ended) = tokens.clone();
        let _ended = ended.drop_guard();
        begun.cancel();
        std::future::pending::<()>().await;
    };
    let app = Router::new().route("/wait", get(wait));
    let url = serve(&host, app.route("/whoami", get(async || Json(())))).await;
    let client = Client::new(vec![url.clone()]).unwrap();
    let cell = Credentials::Fingerprint(authority.fingerprint());
    let client = client.with_credentials(cell, Identity::HOST);
    let stranger = tokio::spawn(async move { client.get::<()>("/wait").await });
    begun.cancelled().await;

    let addr = url.trim_start_matches("https://").to_owned();
    crate::http::allow_many_files();
    // On a busy machine, the first connections would time out before the last are made. The clock stands while a task blocks.
    tokio::time::pause();
    let crowd = move || {
        let connect = |_| std::net::TcpStream::connect(&addr).unwrap();
        let silent = (0..8000).take_while(|_| !ended.is_cancelled());
        (silent.map(connect).collect::<Vec<_>>(), ended)
    };
    let (_silent, ended) = tokio::task::spawn_blocking(crowd).await.unwrap();
    tokio::time::resume();
    assert!(ended.is_cancelled(), "the oldest stranger loses its place");
    let client = Client::new(vec![url]).unwrap();
    let client = client.with_credentials(host, Identity::HOST);
    client.get::<()>("/whoami").await.unwrap();
    stranger.abort();
}

#[tokio::test]
async fn a_certificate_ends_by_date_unless_it_is_renewed() {
    let authority = Authority::generate();
    let host = authority.issue(&identity("host", "host1")).unwrap();
    let url = serve_whoami(&host).await;
    let (router, key) = (identity("router", "host1"), KeyPair::generate());
    let sign = |who, lifetime| authority.sign(who, key.public(), lifetime).unwrap();
    let ended = sign(&router, Some(Duration::ZERO));
    let shown = key.with_certificate(&ended).unwrap();
    // Certificates tell the time in seconds.
    tokio::time::sleep(Duration::from_secs(1)).await;
    ask(&url, shown.clone()).await.unwrap_err();

    // Whoever signs it anew learns from it for whom.
    assert!(!shown.signed().contains("PRIVATE"));
    let read = authority.read(shown.signed()).unwrap();
    assert_eq!(read, (router.clone(), key.public().to_vec()));
    assert!(Authority::generate().read(shown.signed()).is_err());
    let signed = authority.sign(&read.0, &read.1, Some(Duration::from_secs(60)));
    shown.renew(&signed.unwrap()).unwrap();
    assert!(ask(&url, shown.clone()).await.unwrap().is_some());
    assert!(
        shown
            .renew(&sign(&identity("host", "host1"), None))
            .is_err()
    );
    let others = KeyPair::generate();
    let others = authority.sign(&router, others.public(), None).unwrap();
    assert!(shown.renew(&others).is_err());
}

/// A machine whose clock has no battery starts in 1970.
#[test]
fn a_certificate_is_valid_from_the_start_of_1970() {
    let host = Authority::generate().issue(&identity("host", "host1"));
    let host = host.unwrap();
    let der = CertificateDer::from_pem_slice(host.signed().as_bytes()).unwrap();
    assert!(der.windows(13).any(|time| time == b"700101000000Z"));
}

#[test]
fn keys_are_not_printed_and_fit_only_their_own_certificate() {
    let authority = Authority::generate();
    let key = KeyPair::generate();
    let signed = authority.sign(&identity("host", "host1"), key.public(), None);
    let signed = signed.unwrap();
    for (role, host) in [
        ("operator.host", "host1"),
        ("host", "host1.operator"),
        ("host", ""),
    ] {
        let signed = authority.sign(&identity(role, host), key.public(), None);
        assert!(signed.is_err());
    }
    let own = key.with_certificate(&signed).unwrap();
    assert_eq!(format!("{own:?}"), "Certificate(host of host1)");
    assert!(KeyPair::generate().with_certificate(&signed).is_err());
    let fingerprint = authority.fingerprint();
    assert_eq!(fingerprint.to_string().parse().ok(), Some(fingerprint));
}

/// Hosts claim rooms, and put things into their own: `room/1` is whose the `thing/1/…` are. Everybody has all `free/…`. Workers end
/// only their own leases, and have twenty at most.
#[derive(Debug)]
struct Rooms;

impl Policy for Rooms {
    fn may(&self, _: &Identity, right: Right) -> bool {
        right == Right::Store
    }

    fn may_touch(&self, _: &Identity, _: Access, keys: &str) -> bool {
        ["free/", "room/", "thing/"]
            .iter()
            .any(|dir| keys.starts_with(dir))
    }

    fn claim(&self, _: &Identity, op: &Op) -> Claim {
        match op.key().as_str().split('/').collect::<Vec<_>>()[..] {
            ["room" | "thing", number, ..] => {
                Claim::Named(Key::parse(format!("room/{number}")).unwrap())
            }
            _ => Claim::Nothing,
        }
    }

    fn may_end(&self, caller: &Identity, holder: Option<&Identity>) -> bool {
        holder.map_or(caller.role == Identity::HOST, |it| it.host == caller.host)
    }

    fn max_leases(&self, caller: &Identity) -> Option<usize> {
        (caller.role == Identity::WORKER).then_some(20)
    }
}

/// The store as two workers and a server see it, and as it is.
async fn rooms() -> ([RemoteBackend; 3], Arc<MemoryBackend>) {
    let authority = Authority::generate();
    let store = Arc::new(MemoryBackend::new());
    let keys = Keys::new(Vec::new()).with_policy(Rooms);
    let app = kv_router(Arc::clone(&store) as Arc<dyn Backend>).guarded(keys);
    let host = authority.issue(&identity("host", "host1")).unwrap();
    let url = serve(&host, app).await;
    let connect = async |role, host| {
        let certificate = authority.issue(&identity(role, host)).unwrap();
        let remote = RemoteBackend::connect(vec![url.clone()], Some(certificate.into()));
        remote.await.unwrap()
    };
    let callers = [
        connect("worker", "work1").await,
        connect("worker", "work2").await,
        connect("host", "host1").await,
    ];
    (callers, store)
}

#[tokio::test]
async fn a_lease_is_renewed_and_ended_only_by_the_host_that_was_granted_it() {
    let ([one, two, server], store) = rooms().await;
    let lease = one.grant(Duration::from_secs(60)).await.unwrap().id;
    for other in [&two, &server] {
        let refused = [other.keep_alive(lease).await, other.revoke(lease).await];
        for result in refused {
            assert!(matches!(result, Err(Error::Denied { .. })), "{result:?}");
        }
    }
    one.keep_alive(lease).await.unwrap();
    one.revoke(lease).await.unwrap();
    let is_lost = |result| matches!(result, Err(Error::LeaseLost { .. }));
    assert!(is_lost(store.keep_alive(lease).await));
    assert!(is_lost(one.keep_alive(lease).await));
    one.revoke(lease).await.unwrap();
    one.revoke(LeaseId(999)).await.unwrap();

    // One that nobody knows the host of: a worker is told that there is none.
    let lease = store.grant(Duration::from_secs(60)).await.unwrap().id;
    assert!(is_lost(one.keep_alive(lease).await));
    one.revoke(lease).await.unwrap();
    server.keep_alive(lease).await.unwrap();
    server.revoke(lease).await.unwrap();
    assert!(is_lost(store.keep_alive(lease).await));
}

#[tokio::test]
async fn a_host_has_only_so_many_leases_and_they_can_be_revoked_together() {
    let ([one, two, _], store) = rooms().await;
    let grant = async |host: &RemoteBackend| host.grant(Duration::from_secs(60)).await;
    let first = grant(&one).await.unwrap().id;
    for _ in 1..20 {
        grant(&one).await.unwrap();
    }
    let refused = grant(&one).await.unwrap_err().to_string();
    assert!(
        refused.ends_with("may not have more than 20 leases"),
        "{refused}"
    );
    let others = grant(&two).await.unwrap().id;
    one.revoke(first).await.unwrap();
    let last = grant(&one).await.unwrap().id;

    RestrictedBackend::revoke_leases(&*store, "work1")
        .await
        .unwrap();
    assert!(store.keep_alive(last).await.is_err());
    store.keep_alive(others).await.unwrap();
}

#[tokio::test]
async fn a_caller_that_stops_polling_its_commits_holds_up_no_other() {
    let ([one, ..], _) = rooms().await;
    let put = |i| {
        one.commit(
            vec![],
            vec![Op::put(Key::parse(format!("free/{i}")).unwrap(), "")],
        )
    };
    let mut stalled: Vec<_> = (0..20).map(put).collect();
    for commit in &mut stalled {
        assert!(commit.now_or_never().is_none());
    }
    for i in 20..23 {
        let done = tokio::time::timeout(Duration::from_secs(10), put(i)).await;
        done.expect("the commit is sent").unwrap();
    }
}

#[tokio::test]
async fn what_a_host_has_claimed_no_other_host_changes() {
    let ([one, two, _], store) = rooms().await;
    let key = |key: &str| Key::parse(key).unwrap();
    let of = |host: &str| format!(r#"{{"host":"{host}","size":3}}"#);
    let put = |at: &str, value: String| vec![Op::put(key(at), value)];
    let delete = |at: &str| vec![Op::delete(key(at))];

    let with_own = [put("thing/1/a", String::new()), put("room/1", of("work1"))].concat();
    two.commit(vec![], put("room/1", of("work2")))
        .await
        .unwrap();
    for ops in [put("room/1", of("work1")), with_own] {
        let refused = two.commit(vec![], ops).await;
        assert!(matches!(refused, Err(Error::Denied { .. })), "{refused:?}");
    }
    two.commit(vec![], delete("room/1")).await.unwrap();
    one.commit(vec![], put("room/1", of("work1")))
        .await
        .unwrap();
    let both = vec![Op::put(key("thing/1/a"), ""), Op::put(key("thing/1/b"), "")];
    one.commit(vec![], both).await.unwrap();
    for ops in [
        put("room/1", of("work2")),
        delete("room/1"),
        put("thing/1/c", String::new()),
        delete("thing/1/a"),
        put("thing/2/a", String::new()),
        [put("room/2", of("work2")), delete("thing/1/a")].concat(),
    ] {
        let refused = two.commit(vec![], ops.clone()).await;
        let is_refused = matches!(refused, Err(Error::Conflict { .. }));
        assert!(is_refused, "{ops:?}: {refused:?}");
    }
    assert!(store.get(&key("room/2")).await.unwrap().is_none());

    one.delete(&key("thing/1/a"), Condition::Present)
        .await
        .unwrap();
    one.commit(vec![], put("room/1", of("work1")))
        .await
        .unwrap();
    one.commit(vec![], delete("room/1")).await.unwrap();
    two.commit(vec![], put("room/1", of("work2")))
        .await
        .unwrap();
}

mod worker {
    use async_trait::async_trait;
    use flynn_discovery::{
        backend::{Prefix, PrefixedBackend},
        conformance::{Harness, Skip},
    };

    use super::*;

    struct Worker;

    #[async_trait]
    impl Harness for Worker {
        /// What a worker may use of a store keeps the whole contract.
        async fn fresh(&self) -> Result<Arc<dyn Backend>, Skip> {
            let ([worker, ..], _) = rooms().await;
            let free = Prefix::parse("free/").unwrap();
            Ok(Arc::new(PrefixedBackend::new(Arc::new(worker), free)))
        }
    }

    flynn_discovery::backend_conformance!(Worker);
}
