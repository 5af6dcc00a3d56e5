//! Alerts: from `flynn alert add` to a real mail server and a real HTTP server.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    process::Stdio,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use flynn_controller::{
    Controller, Platform, Running,
    alert::NetworkCourier,
    http::{EventQuery, Secret},
    model::{AlertKind, App, Cron, EventKind, Job, JobState, Time},
    provider::SERVICE,
};
use flynn_discovery::{
    Backend, Instance, RegisterOptions, Registration, Registry,
    backend::{Condition, Prefix, list_all},
};
use flynn_router::{Certificate, PrivateKey, RouteStore as _};
use flynn_sched::{Cluster as _, ClusterState, GroupStatus, Transaction, transaction::Change};
use futures::StreamExt as _;
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader, Lines},
    process::{Child, ChildStdout},
    time::{sleep, timeout},
};

use crate::{
    cli::User,
    databases::{Databases, for_app, postgres},
    streams::FakeStreams,
    world::{DEADLINE, World, release_of, scale_to},
};

/// A platform that sends alerts, its user, and the servers of `alert_receivers.py`.
struct Alerting {
    world: World,
    platform: Platform,
    streams: Arc<FakeStreams>,
    user: User,
    ports: BTreeMap<String, u16>,
    lines: Lines<BufReader<ChildStdout>>,
    /// Messages that arrived and were not asked for yet.
    unread: Vec<Value>,
    _servers: Child,
}

impl Alerting {
    async fn start() -> Self {
        let mut world = World::with_hosts(1).await;
        let courier = NetworkCourier::new(Arc::clone(&world.backend), "127.0.0.1");
        let streams = Arc::new(FakeStreams::new());
        let platform = world.platform_with(Arc::<FakeStreams>::clone(&streams));
        let platform = platform
            .with_courier(Arc::new(courier))
            .with_credentials(Secret::new("key"));
        let user = User::of(&mut world, platform.clone()).await;
        let pair = rcgen::generate_simple_self_signed(["127.0.0.99".to_owned()]).unwrap();
        let (dir, key) = (user.dir.path(), pair.signing_key.serialize_pem());
        fs::write(dir.join("ca.pem"), pair.cert.pem()).unwrap();
        fs::write(dir.join("identity.pem"), key + &pair.cert.pem()).unwrap();
        // Debian's Python has aiosmtpd.
        let mut python = user.command("/usr/bin/python3");
        python.args(["-Wignore", "-c", include_str!("alert_receivers.py")]);
        python.stdout(Stdio::piped()).stderr(Stdio::null());
        let mut servers = python.spawn().unwrap();
        let mut lines = BufReader::new(servers.stdout.take().unwrap()).lines();
        let ports = lines.next_line().await.unwrap();
        let ports = ports.expect("python3-aiosmtpd is missing: run .ci/setup test");
        Self {
            world,
            platform,
            streams,
            user,
            ports: serde_json::from_str(&ports).unwrap(),
            lines,
            unread: Vec::new(),
            _servers: servers,
        }
    }

    fn controller(&self) -> Running {
        let controller = Controller::new(self.platform.clone());
        controller
            .with_alert_every(Duration::from_millis(20))
            .start()
    }

    fn at(&self, server: &str) -> String {
        format!("127.0.0.99:{}", self.ports[server])
    }

    /// The next message for a path or for recipients.
    async fn next(&mut self, at: &str) -> Value {
        loop {
            if let Some(index) = self.unread.iter().position(|it| it["at"] == at) {
                return self.unread.remove(index)["body"].take();
            }
            let line = timeout(DEADLINE, self.lines.next_line()).await;
            let line = line.unwrap_or_else(|_| panic!("nothing at {at}: {:?}", self.unread));
            self.unread
                .push(serde_json::from_str(&line.unwrap().unwrap()).unwrap());
        }
    }

    /// The next message of a webhook, as `KIND APP IS_OVER` for each alert.
    async fn news(&mut self, path: &str) -> String {
        let message = self.next(&format!("POST {path}")).await;
        let alerts = message["alerts"].as_array().unwrap().iter();
        let alerts = alerts.map(|it| format!("{} {} {}", it["kind"], it["app"], it["is_over"]));
        alerts.collect::<Vec<_>>().join(", ").replace('"', "")
    }

    /// Makes the current release of an app one that behaves so.
    async fn run(&self, app: &App, behaviour: &str) {
        let platform = &self.platform;
        let before = platform.formations(&app.id).await.unwrap();
        let release = platform
            .create_release(release_of(app, behaviour))
            .await
            .unwrap();
        platform.scale(scale_to(&release, 1)).await.unwrap();
        platform.set_release(&app.id, &release.id).await.unwrap();
        for formation in before {
            platform
                .delete_formation(&app.id, &formation.release)
                .await
                .unwrap();
        }
    }
}

#[expect(clippy::future_not_send, reason = "a test runs on one thread")]
async fn until(what: &str, holds: impl AsyncFn() -> bool) {
    let held = async {
        while !holds().await {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(DEADLINE, held).await.expect(what);
}

#[tokio::test]
async fn each_kind_of_receiver_gets_the_test_and_no_secret_is_shown() {
    let mut it = Alerting::start().await;
    it.platform.create_app(App::named("blog")).await.unwrap();
    let mut told = String::new();
    for url in [
        format!(
            "smtp://me@a.test:hunter2@{}?to=a@a.test,b@a.test --authority ca.pem",
            it.at("starttls")
        ),
        format!(
            "smtps://me:hunter2@{}?to=c@a.test --authority ca.pem",
            it.at("tls")
        ),
        format!("http://{}/hunter2?hook", it.at("http")),
        format!("slack+http://{}/hunter2?slack", it.at("http")),
    ] {
        told += &it.user.says(&format!("-a blog alert add {url}")).await;
    }
    told += &it.user.says("-a blog alert test").await;
    let mail = it.next("a@a.test,b@a.test").await;
    assert_eq!(mail["from"], "me@a.test");
    assert_eq!(mail["subject"], "[example.com] blog: this is a test");
    assert_eq!(it.next("c@a.test").await["text"], mail["text"]);
    assert_eq!(it.news("/hunter2?hook").await, "test blog false");
    let slack = it.next("POST /hunter2?slack").await;
    assert!(slack["text"].as_str().unwrap().contains("nothing to do"));

    let host = it.at("http").replace(".99", ".1");
    for (url, why) in [
        (
            format!(
                "smtp://me:hunter22@{}?to=d@a.test --authority ca.pem",
                it.at("starttls")
            ),
            "answered 535",
        ),
        (
            format!("smtp://me:hunter2@{}?to=d@a.test", it.at("starttls")),
            "invalid peer certificate",
        ),
        (
            format!("smtp://me:hunter2@{}?to=d@a.test", it.at("plain")),
            "STARTTLS is not supported",
        ),
        // The greeting is not read to its end, so its code stays unknown.
        (
            format!("smtp://me:hunter2@{}?to=d@a.test", it.at("wordy")),
            "does not speak SMTP",
        ),
        (
            format!("smtp://me:hunter2@{host}?to=d@a.test"),
            "own machines only",
        ),
        (format!("http://{host}/hunter2"), "own machines only"),
        ("http://169.254.169.254/hunter2".to_owned(), "link-local"),
    ] {
        told += &it.user.says(&format!("-a blog alert add {url}")).await;
        let tested = it.user.flynn("-a blog alert test").await;
        assert!(!tested.status.success());
        told += &String::from_utf8_lossy(&tested.stdout);
        told += &it.user.says("-a blog alert --json").await;
        assert!(it.user.says("-a blog alert").await.contains("failing"));
        let newest = it
            .platform
            .alerts("blog")
            .await
            .unwrap()
            .receivers
            .remove(0);
        assert!(newest.last_error.contains(why), "{why} in {newest:?}");
        assert!(
            it.platform
                .remove_cluster_alert_receiver(&newest.id)
                .await
                .is_err()
        );
        it.user
            .says(&format!("-a blog alert remove {}", &newest.id[..8]))
            .await;
    }
    let refusal = it
        .user
        .is_told("-a blog alert add heartbeat+https://a.test/hunter2")
        .await;
    assert!(refusal.contains("--all-apps"), "{refusal}");

    let kinds = [EventKind::AlertReceiver, EventKind::AlertReceiverDeletion];
    let query = EventQuery::of("blog").only(&kinds).with_past();
    let mut events = it.world.client().await.events(&query, None).await.unwrap();
    for _ in 0..18 {
        told += &events.next().await.unwrap().unwrap().data.to_string();
    }
    assert!(!(told.clone() + &refusal).contains("hunter2"), "{told}");

    let _controller = it.controller();
    it.platform.delete_app("blog").await.unwrap();
    let all = Prefix::parse("controller/alerts/").unwrap();
    let are_gone = async || list_all(&*it.world.backend, &all).await.unwrap().is_empty();
    until("the receivers go with their app", are_gone).await;
}

#[tokio::test]
async fn an_app_is_down_also_when_a_deployment_has_stopped_its_last_job() {
    let mut it = Alerting::start().await;
    let _controller = it.controller();
    let blog = it.platform.create_app(App::named("blog")).await.unwrap();
    let add = format!("-a blog alert add http://{}/blog", it.at("http"));
    it.user.says(&add).await;
    let strategy = "-a blog deployment strategy one-down-one-up";
    it.user.says(strategy).await;
    it.run(&blog, "sleep").await;
    let hanging = it.platform.create_release(release_of(&blog, "hang")).await;
    let hanging = hanging.unwrap().id;
    it.platform.deploy("blog", &hanging).await.unwrap();
    assert_eq!(it.news("/blog").await, "app_down blog false");
}

#[tokio::test]
async fn a_problem_is_told_once_though_the_receiver_is_away_and_the_leader_changes() {
    let mut it = Alerting::start().await;
    let first = it.controller();
    let blog = it.platform.create_app(App::named("blog")).await.unwrap();
    let shop = it.platform.create_app(App::named("shop")).await.unwrap();
    let (web, away) = (it.at("http"), it.user.dir.path().join("away"));
    for app in ["blog", "shop"] {
        it.user
            .says(&format!("-a {app} alert add http://{web}/{app}"))
            .await;
    }
    let platform = it.platform.clone();
    let failures = async || platform.alerts("blog").await.unwrap().receivers[0].failures;
    fs::write(&away, "").unwrap();
    it.run(&blog, "crash").await;
    until("the receiver fails twice", async || failures().await > 1).await;
    let listed = it.user.says("-a blog alert").await;
    for part in ["503", "No job of web is up", "$ flynn -a blog explain web"] {
        assert!(listed.contains(part), "{part} in {listed}");
    }
    fs::remove_file(&away).unwrap();
    assert_eq!(it.news("/blog").await, "app_down blog false");
    until("the message is noted", async || failures().await == 0).await;

    first.stop().await;
    let _second = it.controller();
    // When this arrives, the new leader has looked several times. And `shop` has heard nothing of `blog`.
    it.run(&shop, "crash").await;
    assert_eq!(it.news("/shop").await, "app_down shop false");
    it.run(&blog, "sleep").await;
    assert_eq!(it.news("/blog").await, "app_down blog true");

    let bad = platform.create_release(release_of(&blog, "crash")).await;
    platform.deploy("blog", &bad.unwrap().id).await.unwrap();
    assert_eq!(it.news("/blog").await, "deployment_failed blog false");
    let good = platform.create_release(release_of(&blog, "sleep")).await;
    platform.deploy("blog", &good.unwrap().id).await.unwrap();
    assert_eq!(it.news("/blog").await, "deployment_failed blog true");

    let cron = |behaviour: &str| Cron {
        name: "backup".to_owned(),
        schedule: "* * * * * *".to_owned(),
        args: vec![behaviour.to_owned()],
        ..Cron::default()
    };
    platform.put_cron("blog", cron("fail")).await.unwrap();
    assert_eq!(it.news("/blog").await, "cron_failed blog false");
    let explained = it.user.says("-a blog explain").await;
    assert!(explained.contains("the cron backup failed"), "{explained}");
    platform.put_cron("blog", cron("finish")).await.unwrap();
    assert_eq!(it.news("/blog").await, "cron_failed blog true");
}

#[tokio::test]
async fn the_clusters_receiver_hears_of_disks_the_store_backups_and_certificates() {
    let mut it = Alerting::start().await;
    let _controller = it.controller();
    it.platform.create_app(App::named("blog")).await.unwrap();
    let web = it.at("http");
    it.user
        .says(&format!("alert add --all-apps http://{web}/all"))
        .await;
    *it.streams.machines.lock() = (89, vec!["127.0.0.1".to_owned()]);
    assert!(
        it.user
            .says("alert --all-apps")
            .await
            .contains("Nothing is wrong")
    );

    it.streams.machines.lock().0 = 90;
    assert_eq!(it.news("/all").await, "disk_nearly_full null false");
    it.streams.machines.lock().1.push("127.0.0.2".to_owned());
    assert_eq!(it.news("/all").await, "store_without_reserve null false");
    let doctor = String::from_utf8(it.user.flynn("doctor").await.stdout).unwrap();
    assert!(doctor.contains("of 2 voters"), "{doctor}");

    let key = "controller/last-backup".parse().unwrap();
    let put = it
        .world
        .backend
        .put(&key, r#""2020-01-01T00:00:00Z""#.into(), Condition::Any);
    put.await.unwrap();
    assert_eq!(it.news("/all").await, "backup_too_old null false");
    it.world.store().note_backup().await.unwrap();
    assert_eq!(it.news("/all").await, "backup_too_old null true");

    let mut params = rcgen::CertificateParams::new(["blog.example.com".to_owned()]).unwrap();
    params.not_after = rcgen::date_time_ymd(1990, 1, 1);
    let pair = rcgen::KeyPair::generate().unwrap();
    let pem = params.self_signed(&pair).unwrap().pem();
    let certificate = Certificate::new(&pem, PrivateKey::new(pair.serialize_pem())).unwrap();
    let route = it.platform.routes("blog").await.unwrap().remove(0);
    let routes = it.world.store().routes();
    routes
        .put(route.with_certificate(certificate), Condition::Present)
        .await
        .unwrap();
    assert_eq!(it.news("/all").await, "certificate blog false");
    let of_app = it.platform.alerts("blog").await.unwrap().problems;
    assert!(of_app.iter().map(|it| it.kind).eq([AlertKind::Certificate]));
}

#[tokio::test]
async fn the_heartbeat_falls_silent_while_a_critical_part_of_the_platform_is_down() {
    let mut it = Alerting::start().await;
    let _controller = it.controller();
    let web = it.at("http");
    for url in [
        format!("heartbeat+http://{web}/beat"),
        format!("http://{web}/all"),
    ] {
        it.user.says(&format!("alert add --all-apps {url}")).await;
    }
    for _ in 0..3 {
        it.next("GET /beat").await;
    }
    let mut router = App::named("router");
    for key in ["flynn-system-app", "flynn-system-critical"] {
        router.meta.insert(key.to_owned(), "true".to_owned());
    }
    let router = it.platform.create_app(router).await.unwrap();
    it.run(&router, "crash").await;
    assert_eq!(it.news("/all").await, "app_down router false");
    it.unread.clear();
    // This takes more than twenty looks, which is five beats. One beat may have been on its way.
    it.streams.machines.lock().0 = 90;
    it.news("/all").await;
    it.streams.machines.lock().0 = 0;
    it.news("/all").await;
    assert!(it.unread.len() <= 1, "{:?}", it.unread);
    it.unread.clear();
    it.run(&router, "sleep").await;
    it.next("GET /beat").await;
}

/// Makes the app `shop` with an old database of the platform's own provider, which has so many servers.
async fn old_database(
    platform: &Platform,
    store: &Arc<dyn Backend>,
    servers: usize,
) -> (Arc<Databases>, Vec<Registration>) {
    platform.create_app(App::named("shop")).await.unwrap();
    let (databases, mut registered) = (Arc::new(Databases::default()), Vec::new());
    let registry = Registry::new(Arc::clone(store));
    let service = format!("{SERVICE}-postgres").parse().unwrap();
    for id in &["1", "2", "3", "4", "5", "6"][..servers] {
        let url = databases.serve().await;
        let instance = Instance::new(*id, url.trim_start_matches("http://"), "http").unwrap();
        let server = registry.register(&service, instance, RegisterOptions::default());
        registered.push(server.await.unwrap());
    }
    platform
        .add_provider(postgres(&format!("discovery://{SERVICE}")))
        .await
        .unwrap();
    platform
        .add_resource("postgres", for_app("shop"))
        .await
        .unwrap();
    let key = "controller/resources/shop-postgres".parse().unwrap();
    let mut resource: Value =
        serde_json::from_slice(&store.get(&key).await.unwrap().unwrap().value).unwrap();
    resource["created_at"] = "2020-01-01T00:00:00Z".into();
    store
        .put(&key, resource.to_string().into(), Condition::Any)
        .await
        .unwrap();
    (databases, registered)
}

#[tokio::test]
async fn the_doctor_names_a_database_without_a_recent_backup() {
    let mut world = World::with_hosts(1).await;
    world.platform = world.platform.clone().with_credentials(Secret::new("key"));
    let (databases, _registered) = old_database(&world.platform, &world.backend, 1).await;
    let user = world.user().await;
    for is_old in [false, true] {
        databases.has_old_backups.store(is_old, Ordering::SeqCst);
        let said = String::from_utf8(user.flynn("doctor").await.stdout).unwrap();
        let is_named = said.contains("No backup of shop-postgres from the last 48 hours");
        assert_eq!(is_named, is_old, "{said}");
    }
}

#[tokio::test]
async fn an_app_hears_that_the_backups_of_its_database_have_stopped_and_go_on() {
    let mut it = Alerting::start().await;
    let platform = it.platform.clone();
    let (databases, _registered) = old_database(&platform, &it.world.backend, 1).await;
    assert_eq!(platform.alerts("shop").await.unwrap().problems, []);

    let _controller = it.controller();
    it.user
        .says(&format!("-a shop alert add http://{}/shop", it.at("http")))
        .await;
    for is_old in [true, false] {
        databases.has_old_backups.store(is_old, Ordering::SeqCst);
        assert_eq!(
            it.news("/shop").await,
            format!("backup_too_old shop {}", !is_old)
        );
    }
}

#[tokio::test]
async fn a_failed_run_of_a_cron_is_a_problem_after_the_cell_has_forgotten_it() {
    let world = World::with_hosts(1).await;
    let (platform, app) = (&world.platform, world.blog(0).await.app_id);
    let cron = Cron {
        name: "backup".to_owned(),
        schedule: "@yearly".to_owned(),
        args: vec!["finish".to_owned()],
        ..Cron::default()
    };
    platform.put_cron("blog", cron).await.unwrap();
    for (at, state, exit_status) in [(1, JobState::Failed, None), (2, JobState::Down, Some(0))] {
        let run = Job {
            uuid: format!("run{at}"),
            app: app.clone(),
            state,
            exit_status,
            meta: [(Cron::META.to_owned(), "backup".to_owned())].into(),
            created_at: Some(Time::from_millis(at * 1000)),
            ..Job::default()
        };
        let in_cell = BTreeSet::new();
        world
            .store()
            .record_jobs(vec![run], &in_cell)
            .await
            .unwrap();
        let problems = platform.alerts("blog").await.unwrap().problems;
        let is_told = problems.iter().any(|it| it.kind == AlertKind::CronFailed);
        assert_eq!(is_told, state == JobState::Failed);
    }
}

#[tokio::test]
async fn a_run_of_a_cron_that_has_found_no_host_for_an_hour_is_a_problem() {
    let world = World::with_hosts(0).await;
    let _controller = world.controller();
    world.blog(0).await;
    let cron = Cron {
        schedule: "* * * * * *".to_owned(),
        args: vec!["finish".to_owned()],
        ..Cron::default()
    };
    world.platform.put_cron("blog", cron).await.unwrap();
    let waiting = |state: &ClusterState| {
        state.groups().find_map(|group| {
            let status = state.group_status(&group.id).filter(|it| it.missing > 0)?;
            Some((group.id.clone(), GroupStatus::clone(status)))
        })
    };
    world.until("a run waits", |it| waiting(it).is_some()).await;
    let is_told = async || {
        let problems = world.platform.alerts("blog").await.unwrap().problems;
        problems.iter().any(|it| it.kind == AlertKind::CronFailed)
    };
    assert!(!is_told().await);

    let (group, mut status) = waiting(&world.cluster.snapshot().await.unwrap()).unwrap();
    status.since_ms -= 3_601_000;
    let status = Arc::new(status);
    let aged = Transaction::default().with(Change::Note { group, status });
    world.cluster.commit(aged).await.unwrap();
    assert!(is_told().await);
}

#[tokio::test]
async fn backups_are_unknown_when_many_servers_of_a_provider_hang() {
    let world = World::with_hosts(0).await;
    let platform = world.platform.clone().with_credentials(Secret::new("key"));
    let (databases, _registered) = old_database(&platform, &world.backend, 6).await;
    databases.status_hangs.store(true, Ordering::SeqCst);
    tokio::time::pause();
    let problems = platform.alerts("shop").await.unwrap().problems;
    let kinds: Vec<_> = problems.iter().map(|it| it.kind).collect();
    assert_eq!(kinds, [AlertKind::BackupUnknown]);
}
