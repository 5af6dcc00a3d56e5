//! Every change that a workflow writes fails once, happens twice, or is the last of whoever writes it. The end is always
//! the same, and nothing is left over.

use std::{
    collections::{BTreeMap, BTreeSet},
    panic::AssertUnwindSafe,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use flynn_controller::{
    Controller, Error, Platform, Result,
    model::{
        App, AppUpdate, Autoscale, Cron, EventQuery, ProcessType, Release, Restore, SecretValue,
        TeamLimits, Time, Volume,
    },
};
use flynn_discovery::{
    Backend,
    backend::{Prefix, list_all},
};
use flynn_sched::{ClusterState, DiscoveryCluster, Phase};
use futures::{FutureExt as _, StreamExt as _, stream};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    databases::{Databases, for_app, postgres},
    faulty::{Fault, Faulty},
    streams::FakeStreams,
    world::{DEADLINE, World, is_scaled, platform, release_of, scale_to},
};

/// What goes wrong while a workflow runs.
#[derive(Debug, Clone, Copy)]
enum Disturbance {
    None,
    /// With the change of this number that the user's requests make.
    User(usize, Fault),
    /// With the change of this number that the controller makes.
    Controller(usize, Fault),
    /// The controller hears of each change only after this time.
    Lag(Duration),
    /// The controller's watches break after so many changes.
    Missed(usize),
}

/// A user of a platform where something goes wrong.
struct User {
    world: World,
    platform: Platform,
    /// A job that has written to these uses a quarter of a processor.
    streams: Arc<FakeStreams>,
}

/// What is there in the end, by kind, and how many changes users and controllers made.
type End = (BTreeMap<String, usize>, usize, usize);

/// Runs `workflow` once undisturbed, then once with each disturbance that it can meet.
#[expect(clippy::future_not_send, reason = "a test runs on a thread of its own")]
async fn survives(workflow: impl AsyncFn(&User)) {
    let (end, users, controllers) = run(&workflow, Disturbance::None, None).await;
    let on_user = [Fault::Refused, Fault::AnswerLost];
    let on_controller = [
        Fault::Refused,
        Fault::DiesAfter,
        Fault::DiesBefore,
        Fault::AnswerLost,
    ];
    let mut disturbances = vec![Disturbance::Lag(Duration::from_millis(150))];
    disturbances.extend((2..5).map(Disturbance::Missed));
    for fault in on_user {
        disturbances.extend((0..users).map(|n| Disturbance::User(n, fault)));
    }
    // Each change fails once and is made twice: with `FLYNN_SOAK` in both ways, else in turn.
    let is_soak = std::env::var_os("FLYNN_SOAK").is_some();
    for n in 0..controllers {
        let faults = on_controller.into_iter().enumerate();
        let faults = faults.filter(|(which, _)| is_soak || which / 2 == n % 2);
        disturbances.extend(faults.map(|(_, fault)| Disturbance::Controller(n, fault)));
    }
    let runs = stream::iter(disturbances).map(async |disturbance| {
        let other = AssertUnwindSafe(run(&workflow, disturbance, Some(&end)));
        let Ok((other, ..)) = other.catch_unwind().await else {
            return Some(format!("{disturbance:?}: it did not get there; see above"));
        };
        let kinds: BTreeSet<&String> = end.keys().chain(other.keys()).collect();
        let differing = kinds
            .into_iter()
            .filter(|kind| end.get(*kind) != other.get(*kind));
        let differing = differing.map(|kind| {
            let count = |end: &BTreeMap<String, usize>| end.get(kind).copied().unwrap_or_default();
            format!("\n  {kind}: {} instead of {}", count(&other), count(&end))
        });
        let differing: String = differing.collect();
        (!differing.is_empty()).then(|| format!("{disturbance:?}: {differing}"))
    });
    // The runs share one thread, and each must end in time on a busy machine.
    let others: Vec<String> = runs
        .buffer_unordered(10)
        .filter_map(async |it| it)
        .collect()
        .await;
    assert!(others.is_empty(), "another end:\n{}", others.join("\n"));
}

#[expect(clippy::future_not_send, reason = "a test runs on a thread of its own")]
async fn run(
    workflow: &impl AsyncFn(&User),
    disturbance: Disturbance,
    wanted: Option<&BTreeMap<String, usize>>,
) -> End {
    let world = World::with_hosts(2).await;
    let mut of_user = Faulty::over(Arc::clone(&world.backend));
    let mut of_controller = Faulty::over(Arc::clone(&world.backend));
    match disturbance {
        Disturbance::None => {}
        Disturbance::User(turn, fault) => of_user.planned = Some((turn, fault)),
        Disturbance::Controller(turn, fault) => of_controller.planned = Some((turn, fault)),
        Disturbance::Lag(lag) => of_controller.lag = lag,
        Disturbance::Missed(changes) => of_controller.watch_length = changes,
    }
    let (of_user, of_controller) = (Arc::new(of_user), Arc::new(of_controller));
    let streams = Arc::new(FakeStreams::new());
    let user = User {
        platform: platform_over(&of_user, &streams),
        streams,
        world,
    };
    let controllers = async {
        loop {
            // The claim is short, so that the next controller need not wait long.
            let _running = Controller::new(platform_over(&of_controller, &user.streams))
                .with_claim_ttl(Duration::from_millis(600))
                .with_scale_every(Duration::from_millis(200))
                .start();
            of_controller.death.notified().await;
        }
    };
    let work = async {
        workflow(&user).await;
        until_quiet(&*user.world.backend, wanted).await
    };
    let end = tokio::select! {
        end = timeout(DEADLINE * 2, work) => end,
        () = controllers => unreachable!("there is always a controller"),
    };
    let Ok(end) = end else {
        panic!("the workflow does not end after {disturbance:?}");
    };
    let commits = |faulty: &Faulty| faulty.commits.load(Ordering::SeqCst);
    (end, commits(&of_user), commits(&of_controller))
}

fn platform_over(faulty: &Arc<Faulty>, streams: &Arc<FakeStreams>) -> Platform {
    let backend: Arc<dyn Backend> = Arc::<Faulty>::clone(faulty);
    let cluster = DiscoveryCluster::new(Arc::clone(&backend));
    platform(&backend, Arc::new(cluster)).with_streams(Arc::<FakeStreams>::clone(streams))
}

/// Waits until everything is as wanted, or changes no more.
async fn until_quiet(
    backend: &dyn Backend,
    wanted: Option<&BTreeMap<String, usize>>,
) -> BTreeMap<String, usize> {
    let begun = Instant::now();
    // Counts pauses, not the time that passed: a thread that did not run was not quiet.
    let (pause, mut quiet) = (Duration::from_millis(100), Duration::ZERO);
    let mut last = what_is_there(backend).await;
    loop {
        sleep(pause).await;
        quiet += pause;
        let now = what_is_there(backend).await;
        if now != last {
            (last, quiet) = (now, Duration::ZERO);
        }
        let patience = match wanted {
            Some(wanted) if last == *wanted => Duration::from_millis(250),
            Some(_) => DEADLINE / 2,
            None => Duration::from_secs(1),
        };
        if quiet > patience || begun.elapsed() > DEADLINE {
            return last;
        }
    }
}

/// How many records there are of each kind. Names that differ in every run are left out.
async fn what_is_there(backend: &dyn Backend) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for entry in list_all(backend, &Prefix::root()).await.unwrap() {
        let is_known = |part: &&str| part.len() < 12 && !part.bytes().all(|b| b.is_ascii_digit());
        let parts = entry.key.as_str().split(['/', '.']);
        let mut kind: Vec<String> = parts.filter(is_known).map(str::to_owned).collect();
        if let Ok(value) = serde_json::from_slice::<serde_json::Value>(&entry.value) {
            let event = &value["event"];
            let told = ["/object_type", "/data/state", "/data/status"];
            let told = told.iter().filter_map(|path| event.pointer(path));
            if event["object_type"] == "job" {
                // A controller that was away may see only what became of a job.
                continue;
            }
            let state = ["/state", "/status", "/deployment/status"];
            let state = state.iter().filter_map(|path| value.pointer(path));
            kind.extend(told.chain(state).map(ToString::to_string));
        }
        *counts.entry(kind.join(" ")).or_default() += 1;
    }
    counts
}

impl User {
    /// Asks again when an answer says that this may help.
    async fn asks<T>(&self, ask: impl AsyncFn(&Platform) -> Result<T>) -> T {
        loop {
            match ask(&self.platform).await {
                Ok(answer) => return answer,
                Err(error) => assert!(error.is_transient(), "{error}"),
            }
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Runs an app so many times.
    async fn runs(&self, app: App, count: u32) -> (App, Release) {
        let app = self
            .asks(async |platform| platform.create_app(app.clone()).await)
            .await;
        let release = self.deploys(release_of(&app, "sleep")).await;
        self.scales(&release, count).await;
        (app, release)
    }

    async fn scales(&self, release: &Release, count: u32) {
        let request = self
            .asks(async |platform| platform.scale(scale_to(release, count)).await)
            .await;
        let of_request = EventQuery {
            object_id: Some(request.id),
            ..EventQuery::default()
        };
        let is_done = async || {
            let events = self.world.store().events(&of_request).await.unwrap();
            events.iter().any(is_scaled)
        };
        while !is_done().await {
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Makes the app `blog` with a secret and a volume, and deletes it.
    async fn deletes(&self) {
        let app = App {
            team: crate::world::red(&self.world.platform).await,
            ..blog("one-by-one")
        };
        let limits = TeamLimits {
            jobs: Some(1),
            ..TeamLimits::default()
        };
        // Only the steps after the deletion are disturbed: `a_deletion` has those before.
        let platform = &self.world.platform;
        platform.put_quota("red", limits).await.unwrap();
        let app = platform.create_app(app).await.unwrap();
        let release = platform
            .create_release(release_of(&app, "sleep"))
            .await
            .unwrap();
        platform.set_release("blog", &release.id).await.unwrap();
        let value = "hunter2".to_owned();
        platform.seal("blog", SecretValue { value }).await.unwrap();
        let volume = Volume {
            job_type: "web".to_owned(),
            path: "/data".to_owned(),
            ..Volume::default()
        };
        platform.add_volume("blog", volume).await.unwrap();
        platform.delete_app("blog").await.unwrap();
        while platform.deleted_apps().await.unwrap().is_empty() {
            sleep(Duration::from_millis(50)).await;
        }
    }

    async fn deploys(&self, release: Release) -> Release {
        let release = self
            .asks(async |platform| platform.create_release(release.clone()).await)
            .await;
        self.asks(async |platform| platform.deploy("blog", &release.id).await)
            .await;
        release
    }
}

fn blog(strategy: &str) -> App {
    App {
        strategy: strategy.to_owned(),
        meta: [(App::CANARY_SECONDS.to_owned(), "1".to_owned())].into(),
        ..App::named("blog")
    }
}

#[tokio::test]
async fn a_deployment() {
    survives(async |user| {
        let (app, old) = user.runs(blog("one-by-one"), 2).await;
        let new = user.deploys(release_of(&app, "sleep")).await;
        user.world.until_up(&new, "web", 2).await;
        user.world.until_up(&old, "web", 0).await;
    })
    .await;
}

#[tokio::test]
async fn a_deployment_that_fails() {
    survives(async |user| {
        let (app, _) = user.runs(blog("all-at-once"), 1).await;
        user.deploys(release_of(&app, "deaf")).await;
    })
    .await;
}

#[tokio::test]
async fn a_deployment_that_tries_a_canary_after_its_release_command() {
    survives(async |user| {
        let (app, _) = user.runs(blog("canary"), 2).await;
        let mut new = release_of(&app, "sleep");
        let command = ProcessType::command(["finish"]);
        new.processes
            .insert(ProcessType::RELEASE.to_owned(), command);
        let new = user.deploys(new).await;
        user.world.until_up(&new, "web", 2).await;
    })
    .await;
}

#[tokio::test]
async fn a_deployment_that_is_cancelled() {
    survives(async |user| {
        let (app, _) = user.runs(blog("all-at-once"), 1).await;
        user.deploys(release_of(&app, "hang")).await;
        // A deployment that is cancelled before its first step leaves fewer events.
        while user.world.store().jobs(None).await.unwrap().len() < 2 {
            sleep(Duration::from_millis(50)).await;
        }
        let cancel = async |platform: &Platform| {
            let deployment = platform.deployments("blog").await?.remove(0);
            platform.cancel_deployment(&deployment.id).await
        };
        user.asks(cancel).await;
    })
    .await;
}

#[tokio::test]
async fn another_name_and_another_scale() {
    survives(async |user| {
        let (app, release) = user.runs(blog("one-by-one"), 1).await;
        let update = AppUpdate {
            name: Some("diary".to_owned()),
            ..AppUpdate::default()
        };
        user.asks(async |platform| platform.update_app(&app.id, update.clone()).await)
            .await;
        user.scales(&release, 3).await;
        user.scales(&release, 0).await;
    })
    .await;
}

#[tokio::test]
async fn a_cron_that_runs_and_is_removed() {
    survives(async |user| {
        user.runs(blog("one-by-one"), 1).await;
        // Its first run does not end, and so it is the only one.
        let cron = Cron {
            name: "backup".to_owned(),
            schedule: "* * * * * *".to_owned(),
            args: vec!["sleep".to_owned()],
            ..Cron::default()
        };
        user.asks(async |platform| platform.put_cron("blog", cron.clone()).await)
            .await;
        let jobs = |state: &ClusterState| {
            let jobs = state.jobs();
            jobs.filter(|job| job.status.phase == Phase::Up).count()
        };
        while user.world.store().jobs(None).await.unwrap().len() < 2 {
            sleep(Duration::from_millis(50)).await;
        }
        let remove = async |platform: &Platform| match platform.delete_cron("blog", "backup").await
        {
            Err(Error::NotFound { .. }) => Ok(()),
            other => other,
        };
        user.asks(remove).await;
        user.world
            .until("it is over", |state| jobs(state) == 1)
            .await;
    })
    .await;
}

#[tokio::test]
async fn a_deletion() {
    survives(async |user| {
        user.runs(blog("one-by-one"), 2).await;
        let databases = Arc::new(Databases::default());
        let provider = postgres(&databases.serve().await);
        user.asks(async |platform| platform.add_provider(provider.clone()).await)
            .await;
        user.asks(async |platform| platform.add_resource("postgres", for_app("blog")).await)
            .await;
        assert_eq!(databases.count(), 1);
        let delete = async |platform: &Platform| match platform.delete_app("blog").await {
            Err(Error::NotFound { .. }) => Ok(()),
            other => other,
        };
        user.asks(delete).await;
    })
    .await;
}

/// The answer to an earlier attempt may have been lost.
fn or_done<T>(answer: Result<T>) -> Result<()> {
    match answer {
        Ok(_) | Err(Error::NotFound { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

#[tokio::test]
async fn a_restore() {
    survives(async |user| {
        user.deletes().await;
        user.asks(async |it| or_done(it.restore_app("blog", Restore::default()).await))
            .await;
        assert_eq!(user.world.platform.routes("blog").await.unwrap().len(), 1);
    })
    .await;
}

#[tokio::test]
async fn a_purge() {
    survives(async |user| {
        user.deletes().await;
        user.asks(async |it| or_done(it.purge_app("blog").await))
            .await;
        // The leading controller finishes what was interrupted, every ten minutes.
        let leader = user
            .world
            .platform_with(Arc::<FakeStreams>::clone(&user.streams));
        leader.purge_apps(Time::now()).await.unwrap();
        leader.purge_volumes(Time::now()).await.unwrap();
        assert_eq!(user.world.store().releases(None).await.unwrap(), []);
        assert_eq!(user.world.store().volumes().await.unwrap(), BTreeMap::new());
    })
    .await;
}

#[tokio::test]
async fn a_count_that_follows_the_load() {
    survives(async |user| {
        let (_, release) = user.runs(blog("one-by-one"), 1).await;
        let jobs = user.world.store().jobs(None).await.unwrap();
        user.streams.write(&jobs[0].uuid, 1, "stdout", "busy");
        let policy = Autoscale {
            min: 1,
            max: 3,
            cpu: 10,
            cooldown_seconds: None,
        };
        user.asks(async |platform| platform.put_autoscale("blog", "web", policy).await)
            .await;
        user.world.until_up(&release, "web", 3).await;
    })
    .await;
}

#[tokio::test]
async fn a_new_password() {
    survives(async |user| {
        let app = blog("one-by-one");
        user.asks(async |platform| platform.create_app(app.clone()).await)
            .await;
        let provider = postgres(&Arc::new(Databases::default()).serve().await);
        user.asks(async |platform| platform.add_provider(provider.clone()).await)
            .await;
        user.asks(async |platform| platform.add_resource("postgres", for_app("blog")).await)
            .await;
        let rotate = async |it: &Platform| it.rotate_resource("postgres", "blog-postgres").await;
        assert_eq!(user.asks(rotate).await.rotations, Some(1));
    })
    .await;
}
