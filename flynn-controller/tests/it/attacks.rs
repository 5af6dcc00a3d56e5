//! What attackers did to similar platforms, tried by people with few rights. And what ends when somebody loses theirs.

mod weak_rights;

use std::sync::{Arc, atomic::Ordering};

use flynn_controller::{
    Platform,
    http::{Client, EventQuery, LogQuery, Secret},
    model::{App, AuditQuery, EventKind, Grant, Login, NewExec, Place, Restore, Role, Time, Token},
    store::{AUDIT_KEPT, NewEvent},
};
use flynn_discovery::backend::{Condition, Key};
use flynn_sched::{Cluster as _, Transaction};
use futures::{Stream, StreamExt as _};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
    time::timeout,
};

use crate::{
    faulty::Faulty,
    platform::operators,
    rights::{HUSH, PASSWORD, People, SSH_KEY, Scene, data, person},
    world::{DEADLINE, KEY, RECEIVER_KEY},
};

#[tokio::test]
async fn the_attacks_on_similar_platforms_fail() {
    let people = People::new().await;
    let scene = Scene::new(&people).await;
    let mallory = person(
        &scene.client(KEY),
        "mallory",
        Role::Developer,
        Place::app("own"),
    )
    .await;
    let scope = Grant {
        role: Role::Viewer,
        place: Place::CLUSTER,
    };
    let scoped = token(&scene.client(&mallory), "mallory", Some(scope), None).await;
    let unscoped = token(&scene.client(&mallory), "mallory", None, None).await;
    let mut successes = Vec::new();
    let attacks = std::fs::read_to_string(data("attacks.txt")).unwrap();
    for line in attacks
        .lines()
        .filter(|it| !it.is_empty() && !it.starts_with('#'))
    {
        let [who, request, status, part] = line.split('|').map(str::trim).collect::<Vec<_>>()[..]
        else {
            panic!("{line} is not understood");
        };
        let key = match who {
            "mallory" => &mallory,
            "scoped" => &scoped,
            "unscoped" => &unscoped,
            "invitation" => &scene.names["invitation"],
            role => people.token(role),
        };
        let answer = scene.send(key, request).await;
        if answer.0.to_string() != status
            || !answer.1.contains(part)
            || answer.1.contains("hush-crimson")
        {
            successes.push(format!("{who}: {request}: {answer:?}"));
        }
    }
    assert!(successes.is_empty(), "{successes:#?}");

    // Only the receiver speaks for the owner of a key.
    let key = scene
        .client(KEY)
        .key(&scene.names["key"])
        .await
        .unwrap()
        .unwrap();
    let spoken = async |secret| scene.client(secret).for_key(&key).apps().await;
    assert!(spoken(&mallory).await.is_err() && spoken(KEY).await.is_err());
    assert_eq!(spoken(RECEIVER_KEY).await.unwrap().len(), 5);
}

#[tokio::test]
async fn only_an_admin_lets_an_upgrade_trust_the_apps() {
    let people = People::new().await;
    let scene = Scene::new(&people).await;
    let upgrade = r#"POST /providers/{provider}/resources/{resource}/upgrade {"trusts_apps":true}"#;
    for (who, expected) in [("cluster operator", 403), ("cluster admin", 200)] {
        let (status, why) = scene.send(people.token(who), upgrade).await;
        assert_eq!(status, expected, "{who}: {why}");
    }
}

#[tokio::test]
async fn a_role_for_the_name_of_an_app_is_none_for_the_cluster() {
    let people = People::new().await;
    let scene = Scene::new(&people).await;
    let place = Place {
        app_name: Some("own".to_owned()),
        ..Place::CLUSTER
    };
    let bob = person(&scene.client(KEY), "mistyped", Role::Admin, place).await;
    let apps = scene.client(&bob).apps().await.unwrap();
    assert_eq!(apps.iter().map(|it| &it.name).collect::<Vec<_>>(), ["own"]);
}

#[tokio::test]
async fn a_developer_does_not_publish_an_operators_service() {
    let people = People::new().await;
    let scene = Scene::new(&people).await;
    let run = Transaction::default().put_group(operators("own-db"));
    scene.world.cluster.commit(run).await.unwrap();
    let publish = r#"POST /apps/own/routes {"type":"tcp","service":"own-db"}"#;
    let (status, why) = scene.send(people.token("anybody"), publish).await;
    assert!(status == 400 && why.contains("an operator"), "{why}");
}

#[tokio::test]
async fn a_developer_who_asks_for_one_event_does_not_have_all_read() {
    let people = People::new().await;
    let scene = Scene::new(&people).await;
    let world = &scene.world;
    let backend = Arc::new(Faulty::over(Arc::clone(&world.backend)));
    let cluster = Arc::clone(&world.cluster);
    let caller = world.platform.caller_with(people.token("developer")).await;
    let platform =
        Platform::new(Arc::<Faulty>::clone(&backend), cluster).for_caller(caller.unwrap().unwrap());
    let own = platform.apps().await.unwrap().remove(0).id;
    for n in 0..1000 {
        let app = if n < 999 { own.as_str() } else { "other" };
        let event = NewEvent::new(EventKind::Route, app, "route", &n);
        world.store().record(event).await.unwrap();
    }
    let newest = EventQuery {
        count: Some(1),
        kinds: vec![EventKind::Route],
        ..EventQuery::default()
    };
    let events = platform.events(newest).await.unwrap();
    assert_eq!(events.len(), 1);
    assert_eq!(events[0].data, 998);
    assert_eq!(backend.pages.load(Ordering::SeqCst), 1);
}

async fn token(
    own: &Client,
    account: &str,
    scope: Option<Grant>,
    expires_at: Option<Time>,
) -> String {
    let wanted = Token {
        name: "test".to_owned(),
        scope,
        expires_at,
        ..Token::default()
    };
    own.create_token(account, &wanted).await.unwrap().secret
}

#[tokio::test]
async fn guessing_a_password_is_stopped_and_tells_no_names() {
    let mut world = crate::world::World::with_hosts(0).await;
    let client = world.client().await;
    let token = person(&client, "bob", Role::Viewer, Place::CLUSTER).await;
    let login = async |name: &str, password: &str| {
        let login = Login {
            name: name.to_owned(),
            password: password.to_owned(),
            new_password: None,
        };
        client
            .login(&login)
            .await
            .map_err(|error| error.to_string())
    };
    let unknown = login("nobody", PASSWORD).await.unwrap_err();
    login("bob", PASSWORD).await.unwrap();
    let guesses = futures::future::join_all((0..15).map(|_| login("bob", "guess"))).await;
    let tried = guesses
        .iter()
        .filter(|it| it.as_ref().unwrap_err() == &unknown);
    // Keys may share a count, so there may be fewer.
    assert!((1..=10).contains(&tried.count()));
    assert!(
        login("bob", PASSWORD)
            .await
            .unwrap_err()
            .contains("15 minutes")
    );
    assert!(world.platform.caller_with(&token).await.unwrap().is_some());
    let invitation = Login {
        name: "bob".to_owned(),
        password: client.reset_account("bob").await.unwrap().secret,
        new_password: Some(PASSWORD.to_owned()),
    };
    client.login(&invitation).await.unwrap();
    login("bob", PASSWORD).await.unwrap();
}

#[tokio::test]
async fn an_invitation_works_once_and_not_after_its_maker_has_gone() {
    let people = People::new().await;
    let scene = Scene::new(&people).await;
    let accept = |name: &str, secret: &str| {
        format!(
            r#"POST /login {{"name":"{name}","password":"{secret}","new_password":"{PASSWORD}"}}"#
        )
    };
    let eve = accept("crimson-eve", &scene.names["invitation"]);
    assert_eq!(scene.send("", &eve).await.0, 200);
    assert_eq!(scene.send("", &eve).await.0, 403);

    let invite = r#"POST /accounts {"name":"back-door","grant":{"role":"admin","place":{"team":"crimson"}}}"#;
    let invited: serde_json::Value =
        serde_json::from_str(&scene.send(people.token("admin"), invite).await.1).unwrap();
    scene.client(KEY).delete_account("the-admin").await.unwrap();
    let namesake = r#"POST /accounts {"name":"the-admin","grant":{"role":"admin","place":{"team":"crimson"}}}"#;
    assert_eq!(scene.send(KEY, namesake).await.0, 200);
    let back = accept("back-door", invited["secret"].as_str().unwrap());
    assert_eq!(scene.send("", &back).await.0, 403);
}

#[tokio::test]
async fn a_request_that_is_held_back_does_not_outlive_its_account() {
    let people = People::new().await;
    let scene = Scene::new(&people).await;
    let body = r#"{"name":"back-door","is_service":true,"grant":{"role":"admin","place":{"team":"crimson"}}}"#;
    let head = format!(
        "POST /accounts HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {}\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\nExpect: 100-continue\r\n\r\n",
        people.token("admin"),
        body.len()
    );
    let addr = scene.url.trim_start_matches("http://");
    let mut stream = BufReader::new(TcpStream::connect(addr).await.unwrap());
    let mut status_after = async |text: &str| {
        stream.write_all(text.as_bytes()).await.unwrap();
        let mut line = String::new();
        while line.trim().is_empty() {
            assert_ne!(stream.read_line(&mut line).await.unwrap(), 0);
        }
        line.trim().to_owned()
    };
    assert_eq!(status_after(&head).await, "HTTP/1.1 100 Continue");
    scene.client(KEY).delete_account("the-admin").await.unwrap();
    assert_eq!(status_after(body).await, "HTTP/1.1 401 Unauthorized");
}

async fn ends(what: &str, stream: impl Stream) {
    timeout(DEADLINE, stream.count()).await.expect(what);
}

#[tokio::test]
async fn streams_and_terminals_end_with_the_right_to_them() {
    let people = People::new().await;
    for loss in [
        "DELETE /accounts/the-developer",
        "POST /accounts/the-developer/reset",
        r#"POST /accounts/the-developer/revoke {"team":"crimson"}"#,
        "PUT /apps/{app}/team/blue",
    ] {
        let scene = Scene::new(&people).await;
        let (app, job) = (&scene.names["app"], &scene.names["job"]);
        let client = scene.client(people.token("developer"));
        let follow = LogQuery {
            follow: true,
            lines: Some(0),
            ..LogQuery::default()
        };
        let log = client.log(app, &follow).await.unwrap();
        let mut events = client
            .events(&EventQuery::of(app).with_past(), None)
            .await
            .unwrap();
        let shell = NewExec {
            args: vec!["sh".to_owned()],
            ..NewExec::default()
        };
        let mut terminal = client.exec(app, job, &shell).await.unwrap();
        // Another token ends nothing.
        token(&client, "the-developer", None, None).await;
        scene.client(KEY).delete_cron(app, "crimson").await.unwrap();
        let mut has_had_cron = false;
        while let Some(app) = events.next().await.map(|it| it.unwrap().data) {
            match app.get("crons") {
                Some(_) => has_had_cron = true,
                None if has_had_cron && app.get("strategy").is_some() => break,
                None => {}
            }
        }

        assert_eq!(scene.send(KEY, loss).await.0, 200);
        ends(loss, log).await;
        ends(loss, events).await;
        let _ = timeout(DEADLINE, terminal.read_to_end(&mut Vec::new()))
            .await
            .expect(loss);
        assert!(client.app(app).await.is_err(), "{loss}");
    }
}

#[tokio::test]
async fn a_stream_ends_whose_app_left_the_team_while_it_was_opened() {
    let people = People::new().await;
    let scene = Scene::new(&people).await;
    let platform = &scene.world.platform;
    let caller = platform.caller_with(people.token("developer")).await;
    let platform = platform.for_caller(caller.unwrap().unwrap());
    assert_eq!(scene.send(KEY, "PUT /apps/{app}/team/blue").await.0, 200);
    timeout(DEADLINE, platform.rights_lost()).await.unwrap();
}

#[tokio::test]
async fn a_token_ends_at_its_time_with_its_streams() {
    let people = People::new().await;
    let scene = Scene::new(&people).await;
    let own = scene.client(people.token("viewer"));
    let soon = Time::from_millis(Time::now().as_millis() + 3000);
    let client = scene.client(&token(&own, "the-viewer", None, Some(soon)).await);
    // On a machine that is slow enough, it has ended already.
    if let Ok(events) = client.events(&EventQuery::default(), None).await {
        ends("the stream", events).await;
        assert!(
            own.tokens("the-viewer").await.unwrap()[0]
                .last_used_at
                .is_some()
        );
    }
    assert!(client.apps().await.is_err());
}

#[tokio::test]
async fn a_stream_of_all_events_has_only_the_apps_of_its_reader() {
    let people = People::new().await;
    let scene = Scene::new(&people).await;
    let client = scene.client(people.token("anybody"));
    let mut events = client
        .events(&EventQuery::default().with_past(), None)
        .await
        .unwrap();
    let admin = scene.client(KEY);
    admin.delete_cron("crimson-shop", "crimson").await.unwrap();
    client.create_app(&App::named("last")).await.unwrap();
    loop {
        let event = timeout(DEADLINE, events.next()).await.unwrap();
        let text = serde_json::to_string(&event.unwrap().unwrap()).unwrap();
        assert!(!text.contains("crimson") && !text.contains(HUSH), "{text}");
        if text.contains(r#""name":"last""#) {
            break;
        }
    }
}

#[tokio::test]
async fn the_audit_log_keeps_the_newest_records_for_their_time() {
    let scene = Scene::new(&People::new().await).await;
    let (admin, store) = (scene.client(KEY), scene.world.store());
    let records = async || admin.audit(&AuditQuery::default()).await.unwrap();
    let all = records().await;
    store.purge_audit(Time::now(), 3).await.unwrap();
    // The team keeps its two newest, and the cluster its only one.
    let kept = records().await;
    assert_eq!((kept.len(), &kept[..2]), (3, &all[..2]));
    assert_eq!(kept[2].place, Place::CLUSTER);
    let later = Time::now().as_millis() + u64::try_from(AUDIT_KEPT.as_millis()).unwrap();
    store
        .purge_audit(Time::from_millis(later + 1000), 3)
        .await
        .unwrap();
    assert_eq!(records().await, []);
}

#[tokio::test]
async fn only_the_receiver_reads_the_login_of_a_webhook() {
    let people = People::new().await;
    let scene = Scene::new(&people).await;
    let (developer, admin) = (scene.client(people.token("developer")), scene.client(KEY));
    let (receiver, shop) = (scene.client(RECEIVER_KEY), "crimson-shop");
    let set = async |repository: &str, branch: &str| {
        let webhook = format!(r#"{{"repository":"{repository}","branch":"{branch}"}}"#);
        let meta = [(App::WEBHOOK.to_owned(), webhook)].into();
        developer.set_meta(shop, &meta).await
    };
    let (url, hidden) = (
        "https://ann:p@ss@forge.test/a@b",
        "https://***@forge.test/a@b",
    );
    for app in [
        set(url, "main").await,
        developer.app(shop).await,
        developer.link("crimson-blog", shop).await,
        admin.move_app(shop, "crimson").await,
    ] {
        let app = app.unwrap();
        assert!(app.meta[App::WEBHOOK].contains(hidden), "{app:?}");
    }

    // Clients send back the meta that they were shown.
    let stored = receiver.app(shop).await.unwrap().meta;
    let shown = admin.app(shop).await.unwrap().meta;
    admin.set_meta(shop, &shown).await.unwrap();
    assert_eq!(receiver.app(shop).await.unwrap().meta, stored);

    set(hidden, "next").await.unwrap();
    for other in [
        "https://***@other.test/a@b",
        "https://***@forge.test/c",
        "http://***@forge.test/a@b",
    ] {
        set(other, "main").await.unwrap_err();
    }
    let stored = receiver.app(shop).await.unwrap().meta;
    let webhook = &stored[App::WEBHOOK];
    assert!(
        webhook.contains(url) && webhook.contains("next"),
        "{webhook}"
    );
}

#[tokio::test]
async fn another_branch_does_not_take_a_webhook_over() {
    let people = People::new().await;
    let scene = Scene::new(&people).await;
    let (developer, admin) = (scene.client(people.token("developer")), scene.client(KEY));
    let owner_after = async |client: &Client, branch: &str, secret: &str| {
        let url = format!("https://for-{branch}:token@forge.test/shop");
        let webhook = serde_json::json!({ "repository": url, "branch": branch, "secret": secret });
        let meta = [(App::WEBHOOK.to_owned(), webhook.to_string())].into();
        let mut app = client.set_meta("crimson-shop", &meta).await.unwrap();
        app.meta.remove(App::WEBHOOK_OWNER)
    };
    owner_after(&developer, "main", "first").await;
    let owner = owner_after(&admin, "next", "first").await;
    assert_eq!(owner.as_deref(), Some("the-developer"));
    assert_eq!(owner_after(&admin, "next", "second").await, None);
}

#[tokio::test]
async fn a_webhook_and_ssh_keys_end_with_their_owner() {
    let people = People::new().await;
    let scene = Scene::new(&people).await;
    let (developer, admin) = (scene.client(people.token("developer")), scene.client(KEY));
    let meta = [(App::WEBHOOK, "mine"), (App::WEBHOOK_OWNER, "the-admin")];
    let meta = meta
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .into();
    let app = developer.set_meta("crimson-shop", &meta).await.unwrap();
    let webhook = scene.client(RECEIVER_KEY).for_webhook(&app);
    assert_eq!(webhook.rights().await.unwrap().name, "the-developer");
    assert_eq!(webhook.apps().await.unwrap().len(), 1);

    let key = developer
        .add_key(&SSH_KEY.replace("KJl", "KJm"))
        .await
        .unwrap();
    admin.reset_account("the-developer").await.unwrap();
    assert_eq!(admin.key(&key.id).await.unwrap(), None);
    admin.delete_account("the-developer").await.unwrap();
    assert!(webhook.rights().await.is_err());

    // A later account of that name does not bring it back, also not with a forged time.
    let team = Place::team("crimson");
    let heir = scene.client(&person(&admin, "the-developer", Role::Developer, team).await);
    let mut meta = app.meta;
    meta.insert("webhook.set_at".to_owned(), Time::now().to_string());
    heir.set_meta("crimson-shop", &meta).await.unwrap();
    assert!(webhook.rights().await.is_err());
    meta.insert(App::WEBHOOK.to_owned(), "another".to_owned());
    let app = heir.set_meta("crimson-shop", &meta).await.unwrap();
    let webhook = scene.client(RECEIVER_KEY).for_webhook(&app);
    assert_eq!(webhook.rights().await.unwrap().name, "the-developer");
}

#[tokio::test]
async fn the_audit_log_has_the_address_that_the_router_tells_and_whole_commands() {
    let people = People::new().await;
    let scene = Scene::new(&people).await;
    let forged = "10.1.1.1, 203.0.113.9".parse().unwrap();
    let http = scene.http(people.token("developer"));
    let client = Client::over(http.with_header("x-forwarded-for".parse().unwrap(), forged));
    let padded = NewExec {
        args: vec![" ".repeat(1000), "rm".to_owned()],
        ..NewExec::default()
    };
    client
        .exec("crimson-shop", &scene.names["job"], &padded)
        .await
        .unwrap();
    let admin = scene.client(KEY);
    let last = admin.audit(&AuditQuery::default()).await.unwrap().remove(0);
    assert_eq!(last.from[0].to_string(), "203.0.113.9");
    assert!(last.changes[0].after.as_str().unwrap().ends_with("rm"));

    // The controller logs each record.
    let controller = App {
        meta: [(App::SYSTEM.to_owned(), "true".to_owned())].into(),
        ..App::named("controller")
    };
    scene.world.platform.create_app(controller).await.unwrap();
    let log = scene.send(people.token("cluster operator"), "GET /apps/controller/log");
    assert_eq!(log.await.0, 403);
}

#[tokio::test]
async fn strangers_do_not_lock_a_person_out_at_the_address_of_an_earlier_login() {
    let mut world = crate::world::World::with_hosts(0).await;
    let url = world.serve(world.platform.clone()).await;
    let at = |number: u8| {
        let http = flynn_discovery::http::Client::new(vec![url.clone()]).unwrap();
        let address = format!("203.0.113.{number}").parse().unwrap();
        let http = http.with_header("x-forwarded-for".parse().unwrap(), address);
        Client::over(http.with_key(Secret::new(KEY)))
    };
    let login = |password: &str| Login {
        name: "bob".to_owned(),
        password: password.to_owned(),
        new_password: None,
    };
    person(&at(1), "bob", Role::Viewer, Place::CLUSTER).await;
    for guess in 0..100 {
        at(100 + guess).login(&login("guess")).await.unwrap_err();
    }
    let elsewhere = at(2).login(&login(PASSWORD)).await.unwrap_err();
    assert!(elsewhere.to_string().contains("15 minutes"), "{elsewhere}");
    let as_if_invited = Login {
        new_password: Some(PASSWORD.to_owned()),
        ..login("flynn_guess")
    };
    let refused = at(2).login(&as_if_invited).await.unwrap_err();
    assert!(refused.to_string().contains("15 minutes"), "{refused}");
    at(1).login(&login(PASSWORD)).await.unwrap();
}

#[tokio::test]
async fn large_requests_use_up_the_changes_of_a_day_sooner() {
    let people = People::new().await;
    let scene = Scene::new(&people).await;
    let large = format!("POST /apps/own {{}}{}", " ".repeat(1_000_000));
    for _ in 0..40 {
        assert_eq!(scene.send(people.token("anybody"), &large).await.0, 200);
    }
    let (status, why) = scene.send(people.token("anybody"), &large).await;
    assert_eq!(status, 429, "{why}");

    // The account can still take rights away, and nothing else.
    let own = scene.client(people.token("anybody"));
    for (request, expected) in [
        ("POST /apps/own {}", 429),
        ("POST /accounts/the-viewer/reset", 429),
        ("DELETE /accounts/the-anybody/tokens/none", 404),
        ("DELETE /accounts/none", 404),
        ("DELETE /keys/none", 404),
    ] {
        let (status, why) = scene.send(people.token("anybody"), request).await;
        assert_eq!(status, expected, "{request}: {why}");
    }
    own.revoke("the-anybody", &Place::team("blue"))
        .await
        .unwrap();
    own.logout().await.unwrap();
}

#[tokio::test]
async fn the_streams_of_a_leaked_token_do_not_block_its_removal() {
    let people = People::new().await;
    let scene = Scene::new(&people).await;
    let own = scene.client(people.token("viewer"));
    let thief = scene.client(&token(&own, "the-viewer", None, None).await);
    // An account without a role reaches its limit with fewer connections.
    let revoke = r#"POST /accounts/the-viewer/revoke {"team":"crimson"}"#;
    assert_eq!(scene.send(KEY, revoke).await.0, 200);
    let mut streams = Vec::new();
    for _ in 0..32 {
        streams.push(thief.events(&EventQuery::default(), None).await.unwrap());
    }
    for (request, expected) in [
        ("GET /apps", 429),
        ("GET /rights", 200),
        ("GET /teams", 200),
        ("GET /keys", 200),
    ] {
        let (status, why) = scene.send(people.token("viewer"), request).await;
        assert_eq!(status, expected, "{request}: {why}");
    }
    let leaked = own.tokens("the-viewer").await.unwrap().remove(0);
    own.delete_token("the-viewer", &leaked.id).await.unwrap();
    for stream in streams {
        ends("the thief's stream", stream).await;
    }
}

#[tokio::test]
async fn only_an_admin_of_the_cluster_follows_all_formations() {
    let people = People::new().await;
    let scene = Scene::new(&people).await;
    for (who, refusal) in [
        ("admin", Some(403)),
        ("cluster operator", Some(403)),
        ("cluster admin", None),
    ] {
        let http = scene.http(people.token(who));
        let opened = http.events::<serde_json::Value>("/formations", None).await;
        let status = opened.err().map(|error| error.status().unwrap().as_u16());
        assert_eq!(status, refusal, "{who}");
    }
}

#[tokio::test]
async fn a_team_pushes_no_other_teams_records_out_of_the_audit_log() {
    let people = People::new().await;
    let scene = Scene::new(&people).await;
    let admin = scene.client(KEY);
    let before = admin.audit(&AuditQuery::default()).await.unwrap();
    for _ in 0..40 {
        let changed = scene.send(people.token("anybody"), "POST /apps/own {}");
        assert_eq!(changed.await.0, 200);
    }
    let store = scene.world.store();
    store.purge_audit(Time::now(), 40).await.unwrap();
    let after = admin.audit(&AuditQuery::default()).await.unwrap();
    assert_eq!(after.len(), 40);
    assert!(after.ends_with(&before));
}

#[tokio::test]
async fn only_an_admin_of_the_cluster_removes_a_damaged_route() {
    let people = People::new().await;
    let scene = Scene::new(&people).await;
    let key = Key::parse(format!("router/routes/http/{}", scene.names["route"])).unwrap();
    let damage = scene.world.backend.put(&key, "{".into(), Condition::Any);
    damage.await.unwrap();
    let remove = "DELETE /apps/{app}/routes/http/{route}";
    assert_eq!(scene.send(people.token("admin"), remove).await.0, 403);
    assert_eq!(scene.send(KEY, remove).await.0, 200);
    let again = r#"POST /apps/{app}/routes {"type":"http","domain":"*.crimson.test","service":"crimson-shop-web","drain_backends":true}"#;
    assert_eq!(scene.send(KEY, again).await.0, 200);
}

#[tokio::test]
async fn nobody_restores_another_teams_app_by_mistake() {
    let people = People::new().await;
    let Scene { world, .. } = &Scene::new(&people).await;
    let _controller = world.controller();
    let mut ids = Vec::new();
    for team in ["crimson", "blue"] {
        let app = App {
            team: Some(team.to_owned()),
            ..App::named("pay")
        };
        ids.push(world.platform.create_app(app).await.unwrap().id);
        delete(&world.platform, "pay").await;
    }
    let restore = async |app| world.platform.restore_app(app, Restore::default()).await;
    let refused = restore("pay").await.unwrap_err().to_string();
    assert!(refused.contains(&ids[0]), "{refused}");
    restore(&ids[0]).await.unwrap();
}

async fn delete(platform: &Platform, app: &str) {
    platform.delete_app(app).await.unwrap();
    let is_gone = async {
        while platform.app(app).await.is_ok() {
            tokio::time::sleep(std::time::Duration::from_millis(2)).await;
        }
    };
    timeout(DEADLINE, is_gone).await.expect("it is deleted");
}

#[tokio::test]
async fn a_stranger_does_not_use_up_the_roles_of_a_person() {
    let people = People::new().await;
    let scene = Scene::new(&people).await;
    let (platform, _controller) = (&scene.world.platform, scene.world.controller());
    let grant = |place| Grant {
        role: Role::Viewer,
        place,
    };
    for number in 0..200 {
        let app = platform.create_app(App::named(format!("a{number}"))).await;
        let given = platform.grant("the-viewer", grant(Place::app(app.unwrap().id)));
        given.await.expect("an admin of the cluster has no limit");
    }
    let (blue, own) = (scene.client(people.token("anybody")), Place::app("own"));
    blue.grant("the-viewer", &grant(own.clone()))
        .await
        .unwrap_err();
    for app in ["a0", "a1"] {
        delete(platform, app).await;
        platform.purge_app(app).await.unwrap();
    }
    blue.grant("the-viewer", &grant(own)).await.unwrap();
}
