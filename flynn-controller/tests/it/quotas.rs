//! The quotas of teams bind every way to get more, and no way to keep what a team has.

mod autoscale;
mod loopholes;

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use flynn_controller::{
    Platform,
    auth::Caller,
    model::{
        App, Autoscale, Counts, Cron, Job, JobState, NewDeployment, NewJob, ProcessResources,
        ProcessType, Release, ScaleRequest, TeamLimits,
    },
    reconcile::one_off_spec,
};
use flynn_sched::{
    Cluster, ClusterState, DiscoveryCluster, Group, GroupKind, Transaction,
    transaction::{Change, Committed},
};
use futures::{future::join_all, stream::BoxStream};

use crate::{
    databases::{Databases, for_app, postgres, use_databases},
    faulty::{Fault, Faulty},
    streams::FakeStreams,
    world::{
        World, a_host, controller_of, event_where, job_of, obey, platform, release_of, scale_to,
    },
};

/// An app of the team `red`, with a current release that has the types `web` and `worker`.
async fn of_red(platform: &Platform, name: &str) -> (App, Release) {
    let app = App {
        team: crate::world::red(platform).await,
        ..App::named(name)
    };
    let app = platform.create_app(app).await.unwrap();
    let mut release = release_of(&app, "sleep");
    release
        .processes
        .insert("worker".to_owned(), ProcessType::command(["sleep"]));
    let release = platform.create_release(release).await.unwrap();
    platform.set_release(name, &release.id).await.unwrap();
    (app, release)
}

fn jobs(most: u64) -> TeamLimits {
    TeamLimits {
        jobs: Some(most),
        ..TeamLimits::default()
    }
}

fn command(name: &str) -> NewJob {
    NewJob {
        args: vec![name.to_owned()],
        ..NewJob::default()
    }
}

#[tokio::test]
async fn a_team_at_its_limit_gets_no_more_and_can_deploy() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let user = world.user().await;
    let platform = &world.platform;
    let (shop, first) = of_red(platform, "shop").await;
    of_red(platform, "blog").await;
    user.says("quota red --jobs 3 --memory 3G --cpu 0.5").await;
    user.says("-a shop scale web=2").await;
    user.says("-a blog cron add @daily ./backup").await;
    user.says("-a blog cron add @hourly ./backup").await;
    let why = "team red would have 4 jobs, and its quota is 3; scale one of its apps down, or ask an admin of the cluster for `flynn quota red --jobs N`";
    for more in ["scale web=1", "run -d sleep", "cron add @daily ./other"] {
        let told = user.is_told(&format!("-a blog {more}")).await;
        assert!(told.contains(why), "{more}: {told}");
    }

    let mut large = release_of(&shop, "sleep");
    let web = &mut large.processes.get_mut("web").unwrap().resources;
    web.memory.get_or_insert_default().limit = Some(2 << 30);
    let large = platform.create_release(large).await.unwrap();
    let refused = platform.deploy("shop", &large.id).await.unwrap_err();
    assert!(
        refused
            .to_string()
            .contains("`flynn quota red --memory SIZE`"),
        "{refused}"
    );

    // It is over its quota now.
    let shown = user.says("quota red --jobs 1 --cpu none").await;
    let shown = shown.split_whitespace().collect::<Vec<_>>().join(" ");
    for part in [
        "cpu 0.15 none jobs 3 1",
        "blog ci team red would have 4 jobs",
    ] {
        assert!(shown.contains(part), "{shown}");
    }
    platform.kill("shop", "web.1").await.unwrap();
    world.until_up(&first, "web", 2).await;
    user.says("-a shop env set COLOUR=red").await;
    user.says("-a shop scale web=1").await;
}

/// Resources with this limit of memory, and the default request.
fn with_gibs(gibs: i64) -> ProcessResources {
    let mut resources = ProcessResources::default();
    resources.memory.get_or_insert_default().limit = Some(gibs << 30);
    resources
}

/// The app `shop` of the team `red`, with one job, and a quota of 3 GiB.
async fn with_three_gibs(world: &World) -> (App, Release) {
    let (shop, release) = of_red(&world.platform, "shop").await;
    let limits = TeamLimits {
        memory_bytes: Some(3 << 30),
        ..TeamLimits::default()
    };
    world.platform.put_quota("red", limits).await.unwrap();
    world.platform.scale(scale_to(&release, 1)).await.unwrap();
    (shop, release)
}

#[tokio::test]
async fn a_quota_counts_the_memory_that_jobs_and_large_builds_may_use() {
    let world = World::with_hosts(1).await;
    let platform = &world.platform;
    let (_, release) = with_three_gibs(&world).await;
    let refused = platform.scale(scale_to(&release, 4)).await.unwrap_err();
    let why = "would have 4 GiB of memory limits, and its quota is 3 GiB";
    assert!(refused.to_string().contains(why), "{refused}");

    let receiver = platform.for_caller(Caller::holder("receive"));
    let build = |gibs| NewJob {
        meta: [(NewJob::BUILD_META.to_owned(), "1".to_owned())].into(),
        resources: Some(with_gibs(gibs)),
        ..command("sleep")
    };
    receiver.run("shop", &build(4)).await.unwrap_err();
    receiver.run("shop", &build(3)).await.unwrap();
    platform.run("shop", &command("sleep")).await.unwrap_err();
    receiver.run("shop", &build(1)).await.unwrap();
}

#[tokio::test]
async fn a_build_with_processors_in_the_wrong_unit_is_refused() {
    let world = World::with_hosts(1).await;
    with_three_gibs(&world).await;
    let build = NewJob {
        resources: serde_json::from_str(r#"{"cpu": {"limit": 2}}"#).unwrap(),
        ..command("sleep")
    };
    let receiver = world.platform.for_caller(Caller::holder("receive"));
    let refused = receiver.run("shop", &build).await.unwrap_err();
    assert!(refused.to_string().contains("write 2000"), "{refused}");
}

#[tokio::test]
async fn a_release_command_counts_where_it_may_use_more_memory_than_the_apps_jobs() {
    let world = World::with_hosts(1).await;
    let platform = &world.platform;
    let (shop, _) = with_three_gibs(&world).await;
    let deploy = async |gibs| {
        let mut release = release_of(&shop, "sleep");
        let mut process = ProcessType::command(["sleep"]);
        process.resources = with_gibs(gibs);
        let name = ProcessType::RELEASE.to_owned();
        release.processes.insert(name, process);
        let release = platform.create_release(release).await.unwrap();
        platform.deploy("shop", &release.id).await
    };
    let refused = deploy(4).await.unwrap_err().to_string();
    assert!(refused.contains("`flynn limit set release "), "{refused}");
    deploy(3).await.unwrap();
    let used = platform.quota("red").await.unwrap().used;
    assert_eq!(used.memory_bytes, 3 << 30);
}

#[tokio::test]
async fn requests_at_the_same_moment_do_not_exceed_a_quota_together() {
    let world = World::with_hosts(1).await;
    let (_, release) = of_red(&world.platform, "shop").await;
    world.platform.put_quota("red", jobs(3)).await.unwrap();
    // Each controller has its own copy of the cell, which lags.
    let controller = || {
        let mut slow = Faulty::over(Arc::clone(&world.backend));
        slow.lag = Duration::from_millis(100);
        platform(
            &world.backend,
            Arc::new(DiscoveryCluster::new(Arc::new(slow))),
        )
    };
    let scales = ["web", "worker"].map(async |name| {
        let counts = Counts::from([(name.to_owned(), 2)]);
        controller()
            .scale(ScaleRequest::to("shop", &release.id, counts))
            .await
    });
    assert_eq!(join_all(scales).await.into_iter().flatten().count(), 1);
    let runs = (0..5).map(async |_| controller().run("shop", &command("sleep")).await);
    assert_eq!(join_all(runs).await.into_iter().flatten().count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_slow_write_does_not_let_another_request_past_the_quota() {
    let world = World::with_hosts(0).await;
    let (_, shop) = of_red(&world.platform, "shop").await;
    let (_, blog) = of_red(&world.platform, "blog").await;
    world.platform.put_quota("red", jobs(3)).await.unwrap();
    let mut slow = Faulty::over(Arc::clone(&world.backend));
    // The first commit takes the team's lock.
    slow.planned = Some((1, Fault::Late(Duration::from_secs(18))));
    let slow = platform(&(Arc::new(slow) as _), Arc::clone(&world.cluster));
    let (first, second) = tokio::join!(slow.scale(scale_to(&shop, 2)), async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        world.platform.scale(scale_to(&blog, 2)).await
    });
    first.unwrap();
    let refusal = second.unwrap_err().to_string();
    assert!(refusal.contains("its quota is 3"), "{refusal}");
}

#[tokio::test(start_paused = true)]
async fn a_slow_write_whose_client_hangs_up_lets_no_other_request_past_the_quota() {
    let world = World::with_hosts(0).await;
    let (_, shop) = of_red(&world.platform, "shop").await;
    let (_, blog) = of_red(&world.platform, "blog").await;
    world.platform.put_quota("red", jobs(3)).await.unwrap();
    let mut slow = Faulty::over(Arc::clone(&world.backend));
    // The first commit takes the team's lock.
    slow.planned = Some((1, Fault::Late(Duration::from_secs(5))));
    let slow = platform(&(Arc::new(slow) as _), Arc::clone(&world.cluster));
    let slow = slow.audited("PUT /scale", String::new(), Vec::new());
    let first = tokio::time::timeout(Duration::from_secs(1), slow.scale(scale_to(&shop, 2)));
    first.await.unwrap_err();
    let second = world.platform.scale(scale_to(&blog, 2)).await;
    let refusal = second.unwrap_err().to_string();
    assert!(refusal.contains("its quota is 3"), "{refusal}");
}

#[tokio::test]
async fn the_load_scales_a_team_up_to_its_quota() {
    let world = World::with_hosts(1).await;
    let streams = Arc::new(FakeStreams::new());
    let platform = world.platform_with(Arc::<FakeStreams>::clone(&streams));
    let _controller = controller_of(platform.clone());
    let (_, release) = of_red(&platform, "shop").await;
    platform.put_quota("red", jobs(2)).await.unwrap();
    platform.scale(scale_to(&release, 1)).await.unwrap();
    world.until_up(&release, "web", 1).await;
    let job = platform.jobs("shop").await.unwrap().remove(0);
    streams.write(&job.uuid, 1, "stdout", "busy");
    let policy = Autoscale {
        min: 1,
        max: 9,
        cpu: 5,
        cooldown_seconds: None,
    };
    platform.put_autoscale("shop", "web", policy).await.unwrap();
    world.until_up(&release, "web", 2).await;
    let quota = platform.quota("red").await.unwrap();
    assert_eq!(
        (quota.used.jobs, &*quota.refusals[0].caller),
        (2, "autoscaler")
    );
}

/// Scales `shop` to these counts, each of whose jobs is busy. Returns the counts after some rounds of the autoscaler.
async fn autoscaled(world: &World, counts: &[(&str, u32)], prepare: impl AsyncFnOnce()) -> Counts {
    let streams = Arc::new(FakeStreams::new());
    let platform = world.platform_with(Arc::<FakeStreams>::clone(&streams));
    let _controller = controller_of(platform.clone());
    let (_, release) = of_red(&platform, "shop").await;
    let counts: Counts = counts
        .iter()
        .map(|(it, n)| ((*it).to_owned(), *n))
        .collect();
    let request = ScaleRequest::to("shop", &release.id, counts.clone());
    platform.scale(request).await.unwrap();
    for (name, count) in &counts {
        world.until_up(&release, name, *count as usize).await;
    }
    prepare().await;
    for name in counts.keys() {
        let policy = Autoscale {
            min: 1,
            max: 9,
            cpu: 10,
            cooldown_seconds: None,
        };
        platform.put_autoscale("shop", name, policy).await.unwrap();
    }
    for job in platform.jobs("shop").await.unwrap() {
        streams.write(&job.uuid, 1, "stdout", "busy");
    }
    tokio::time::sleep(Duration::from_secs(5)).await;
    let formation = platform.formation("shop", &release.id).await;
    formation.unwrap().processes
}

#[tokio::test(start_paused = true)]
async fn the_last_room_of_a_quota_goes_to_one_of_two_busy_types() {
    let world = World::with_hosts(1).await;
    let limit = async || drop(world.platform.put_quota("red", jobs(3)).await.unwrap());
    let counts = autoscaled(&world, &[("web", 1), ("worker", 1)], limit).await;
    assert_eq!(counts.values().sum::<u32>(), 3);
}

#[tokio::test(start_paused = true)]
async fn the_load_is_not_counted_again_for_jobs_that_are_not_up_yet() {
    let world = World::with_hosts(0).await;
    let mut small = a_host(&"small".parse().unwrap());
    small.max_jobs = Some(1);
    let link = DiscoveryCluster::new(Arc::clone(&world.backend));
    let _host = tokio::spawn(obey(small, Arc::new(link)));
    let counts = autoscaled(&world, &[("web", 1)], async || ()).await;
    assert_eq!(counts["web"], 3);
}

#[tokio::test]
async fn databases_count_when_they_are_made_restored_or_moved() {
    let world = World::with_hosts(0).await;
    let platform = &world.platform;
    let provider = postgres(&Arc::new(Databases::default()).serve().await);
    platform.add_provider(provider).await.unwrap();
    of_red(platform, "shop").await;
    of_red(platform, "blog").await;
    let limits = TeamLimits {
        databases: Some(1),
        ..jobs(0)
    };
    platform.put_quota("red", limits).await.unwrap();
    let add = async |app: &str| platform.add_resource("postgres", for_app(app)).await;
    let made = join_all(["shop", "blog"].map(add)).await;
    let made: Vec<_> = made.into_iter().flatten().collect();
    assert_eq!(made.len(), 1);
    let attach = async |app: &str| platform.attach_resource("postgres", &made[0].id, app).await;
    attach("shop").await.unwrap();
    attach("blog").await.unwrap();
    let news = platform.create_app(App::named("news")).await.unwrap();
    attach("news").await.unwrap();
    platform.move_app(&news.id, "red").await.unwrap();

    platform
        .remove_resource("postgres", &made[0].id)
        .await
        .unwrap();
    add("shop").await.unwrap();
    let refused = attach("blog").await.unwrap_err().to_string();
    assert!(refused.contains("would have 2 databases"), "{refused}");

    platform.create_app(App::named("wiki")).await.unwrap();
    let cron = Cron {
        schedule: "@daily".to_owned(),
        args: vec!["sleep".to_owned()],
        ..Cron::default()
    };
    platform.put_cron("wiki", cron).await.unwrap();
    let wiki = platform.app("wiki").await.unwrap();
    platform.move_app(&wiki.id, "red").await.unwrap_err();
}

#[tokio::test]
async fn a_second_database_that_was_interrupted_is_finished_at_the_limit() {
    let world = World::with_hosts(0).await;
    let platform = &world.platform;
    let databases = Arc::new(Databases::default());
    let provider = postgres(&databases.serve().await);
    platform.add_provider(provider).await.unwrap();
    of_red(platform, "shop").await;
    let limits = TeamLimits {
        databases: Some(2),
        ..jobs(0)
    };
    platform.put_quota("red", limits).await.unwrap();
    let add = async || platform.add_resource("postgres", for_app("shop")).await;
    add().await.unwrap();
    use_databases(platform, "shop").await;
    databases.loses_next_answer.store(true, Ordering::SeqCst);
    add().await.unwrap_err();
    assert_eq!(add().await.unwrap().name, "shop-postgres-2");
    use_databases(platform, "shop").await;
    let refused = add().await.unwrap_err().to_string();
    assert!(refused.contains("would have 3 databases"), "{refused}");
    assert_eq!(databases.count(), 2);
}

#[tokio::test]
async fn builds_use_up_the_minutes_of_the_month_and_no_jobs() {
    let world = World::with_hosts(1).await;
    let platform = &world.platform;
    let (shop, _) = of_red(platform, "shop").await;
    let limits = TeamLimits {
        build_minutes: Some(2),
        ..jobs(0)
    };
    platform.put_quota("red", limits).await.unwrap();
    let build = NewJob {
        meta: [(NewJob::BUILD_META.to_owned(), "1".to_owned())].into(),
        ..command("finish")
    };
    platform.run("shop", &build).await.unwrap_err();

    // A build that began two minutes ago, and whose host has gone.
    let began_ms = flynn_controller::model::Time::now().as_millis() - 121_000;
    let lost = Job {
        uuid: "lost".to_owned(),
        app: shop.id,
        state: JobState::Up,
        meta: build.meta.clone(),
        created_at: Some(flynn_controller::model::Time::from_millis(began_ms)),
        ..Job::default()
    };
    world
        .store()
        .record_jobs(vec![lost], &Default::default())
        .await
        .unwrap();
    let receiver = platform.for_caller(Caller::holder("receive"));
    receiver.run("shop", &build).await.unwrap();
    let mut events = world.store().watch_events(Some(0));
    let _controller = world.controller();
    event_where(&mut events, "the build has ended", |event| {
        job_of(event).is_some_and(|(state, job)| state == JobState::Down && job.uuid == "lost")
    })
    .await;
    let refused = receiver.run("shop", &build).await.unwrap_err().to_string();
    assert!(
        refused.contains("has used its 2 build minutes"),
        "{refused}"
    );
}

#[tokio::test]
async fn a_build_reserves_little() {
    let world = World::with_hosts(1).await;
    of_red(&world.platform, "shop").await;
    let mut resources = ProcessResources::of_builds();
    let (request, limit) = (Some(60_000), Some(60_000));
    resources.cpu = Some(flynn_controller::model::Limits { request, limit });
    let build = NewJob {
        resources: Some(resources),
        ..command("sleep")
    };
    let receiver = world.platform.for_caller(Caller::holder("receive"));
    receiver.run("shop", &build).await.unwrap();
    assert!(world.platform.hosts().await.unwrap()[0].free_cpu_millis > 60_000);
}

#[tokio::test]
async fn a_deployment_hides_no_jobs_and_its_release_command_reserves_little() {
    let world = World::with_hosts(1).await;
    let (platform, _controller) = (&world.platform, world.controller());
    let (app, _) = of_red(platform, "blog").await;
    let mut command = ProcessType::command(["sleep"]);
    command.ports.push(flynn_controller::model::Port::default());
    let all = Some(60_000);
    command.resources.cpu = Some(flynn_controller::model::Limits {
        request: all,
        limit: all,
    });
    let mut release = release_of(&app, "sleep");
    release
        .processes
        .insert(ProcessType::RELEASE.to_owned(), command);
    let release = platform.create_release(release).await.unwrap();
    platform.scale(scale_to(&release, 3)).await.unwrap();
    platform.deploy("blog", &release.id).await.unwrap();
    world
        .until("the command runs", |state| state.jobs().count() == 4)
        .await;
    assert_eq!(platform.quota("red").await.unwrap().used.jobs, 3);
    assert!(platform.hosts().await.unwrap()[0].free_cpu_millis > 60_000);
    let state = world.cluster.snapshot().await.unwrap();
    let listening = state.jobs().filter(|job| !job.spec.ports.is_empty());
    assert_eq!(listening.count(), 3, "the command gets no port");
}

#[tokio::test]
async fn a_deployment_of_only_new_process_types_is_counted() {
    let world = World::with_hosts(1).await;
    let (shop, first) = of_red(&world.platform, "shop").await;
    world.platform.scale(scale_to(&first, 1)).await.unwrap();
    world.platform.put_quota("red", jobs(3)).await.unwrap();
    let other = Release {
        processes: [("other".to_owned(), ProcessType::command(["sleep"]))].into(),
        ..release_of(&shop, "sleep")
    };
    let other = world.platform.create_release(other).await.unwrap();
    let deploy = async |count| {
        let new = NewDeployment {
            processes: [("other".to_owned(), count)].into(),
            ..NewDeployment::of(&other.id)
        };
        world.platform.create_deployment("shop", new).await
    };
    let refused = deploy(4).await.unwrap_err().to_string();
    assert!(refused.contains("quota"), "{refused}");
    deploy(2).await.unwrap();
}

#[tokio::test]
async fn a_deployment_counts_the_jobs_that_its_release_has_already() {
    let world = World::with_hosts(1).await;
    let platform = &world.platform;
    let (shop, first) = of_red(platform, "shop").await;
    platform.put_quota("red", jobs(3)).await.unwrap();
    platform.scale(scale_to(&first, 2)).await.unwrap();
    let idle = platform.create_release(release_of(&shop, "sleep")).await;
    platform
        .set_release("shop", &idle.unwrap().id)
        .await
        .unwrap();
    let deploy = async |count| {
        let new = NewDeployment {
            processes: [("worker".to_owned(), count)].into(),
            ..NewDeployment::of(&first.id)
        };
        platform.create_deployment("shop", new).await
    };
    let refused = deploy(2).await.unwrap_err().to_string();
    assert!(refused.contains("would have 4 jobs"), "{refused}");
    deploy(1).await.unwrap();
    assert_eq!(platform.quota("red").await.unwrap().used.jobs, 3);
}

#[tokio::test]
async fn the_runs_of_a_cron_count_after_they_may_no_longer_overlap() {
    let world = World::with_hosts(0).await;
    let platform = &world.platform;
    let (shop, release) = of_red(platform, "shop").await;
    let cron = Cron {
        schedule: "@daily".to_owned(),
        args: vec!["sleep".to_owned()],
        ..Cron::default()
    };
    let cron = platform.put_cron("shop", cron).await.unwrap();
    let job = NewJob {
        meta: [(Cron::META.to_owned(), cron.name)].into(),
        ..command("sleep")
    };
    let spec = Arc::new(one_off_spec(&shop, &release, &[], &job, false));
    let runs = ["one", "two", "three"].map(|id| {
        let (count, retries) = (1, 0);
        let kind = GroupKind::Batch { count, retries };
        let run = Group::new(id.parse().unwrap(), kind, Arc::clone(&spec));
        Change::PutGroup(Arc::new(run))
    });
    let runs = Transaction {
        changes: runs.into(),
        ..Transaction::default()
    };
    world.cluster.commit(runs).await.unwrap();
    world
        .until("all run", |state| state.groups().count() == 3)
        .await;
    assert_eq!(platform.quota("red").await.unwrap().used.jobs, 3);
}

/// A cell that deletes the formation of a release whenever it is looked at.
#[derive(Debug)]
struct Deleting(Arc<dyn Cluster>, Platform, Release);

#[async_trait::async_trait]
impl Cluster for Deleting {
    async fn snapshot(&self) -> flynn_sched::Result<Arc<ClusterState>> {
        let _ = self.1.delete_formation(&self.2.app_id, &self.2.id).await;
        self.0.snapshot().await
    }

    async fn commit(&self, transaction: Transaction) -> flynn_sched::Result<Committed> {
        self.0.commit(transaction).await
    }

    fn watch(&self) -> BoxStream<'static, flynn_sched::Result<Arc<ClusterState>>> {
        self.0.watch()
    }
}

#[tokio::test]
async fn a_deployment_gets_the_counts_that_were_admitted() {
    let world = World::with_hosts(1).await;
    let (shop, first) = of_red(&world.platform, "shop").await;
    world.platform.scale(scale_to(&first, 1)).await.unwrap();
    world.platform.put_quota("red", jobs(2)).await.unwrap();
    let next = world.platform.create_release(release_of(&shop, "sleep"));
    let new = NewDeployment {
        processes: [("web".to_owned(), 6)].into(),
        ..NewDeployment::of(&next.await.unwrap().id)
    };
    let cluster = Arc::<DiscoveryCluster>::clone(&world.cluster);
    let cluster = Arc::new(Deleting(cluster, world.platform.clone(), first));
    let platform = Platform::new(Arc::clone(&world.backend), cluster);
    let deployment = platform.create_deployment("shop", new).await.unwrap();
    assert_eq!(deployment.processes["web"], 1);
}

/// Each event of a job repeats its command, and the events of all apps share the store.
#[tokio::test]
async fn commands_that_would_fill_the_store_are_refused() {
    let world = World::with_hosts(1).await;
    let (shop, _) = of_red(&world.platform, "shop").await;
    let long = "x".repeat(300 << 10);
    let release = world.platform.create_release(release_of(&shop, &long));
    let job = world.platform.run("shop", &command(&long)).await;
    for refused in [release.await.unwrap_err(), job.unwrap_err()] {
        assert!(refused.to_string().contains(" KiB"), "{refused}");
    }
}

#[tokio::test]
async fn a_job_borrows_no_limit_from_the_release_of_another_app() {
    let world = World::with_hosts(1).await;
    let (shop, _) = of_red(&world.platform, "shop").await;
    of_red(&world.platform, "blog").await;
    let mut release = release_of(&shop, "sleep");
    let limits = serde_json::json!({ "memory": { "request": 1, "limit": 1_u64 << 50 } });
    let resources = &mut release.processes.get_mut("web").unwrap().resources;
    *resources = serde_json::from_value(limits).unwrap();
    let mut job = command("sleep");
    job.resources = Some(resources.clone());
    // As if a larger host had been there.
    release.id = "large".to_owned();
    job.release = world.store().create_release(release).await.unwrap().id;
    let refused = world.platform.run("blog", &job).await.unwrap_err();
    assert!(refused.to_string().contains("no host has"), "{refused}");
}

/// Each process type gets a copy of all variables, and each artifact is looked up.
#[tokio::test]
async fn releases_that_would_stall_the_controller_are_refused() {
    let world = World::with_hosts(0).await;
    let (shop, _) = of_red(&world.platform, "shop").await;
    for (types, artifacts, why) in [
        (2000, 0, "without variables"),
        (100, 0, "use fewer types"),
        (0, 100, "at most 64"),
    ] {
        let mut release = release_of(&shop, "sleep");
        release.env = (0..2000)
            .map(|n| (format!("V{n}"), String::new()))
            .collect();
        let types = (0..types).map(|n| (format!("a{n}"), Default::default()));
        release.processes.extend(types);
        release.artifacts = vec!["same".to_owned(); artifacts];
        let refused = world.platform.create_release(release).await.unwrap_err();
        assert!(refused.to_string().contains(why), "{refused}");
    }
}

/// The record of a job grows when the job is evicted, and must still fit into the store.
#[tokio::test]
async fn a_one_off_job_may_be_larger_than_a_release_but_not_fill_a_commit() {
    let world = World::with_hosts(1).await;
    let _controller = world.controller();
    of_red(&world.platform, "shop").await;
    let padded = |kib: usize| NewJob {
        env: (0..kib)
            .map(|n| (format!("V{n}"), "x".repeat(1024)))
            .collect(),
        ..command("sleep")
    };
    let refused = world.platform.run("shop", &padded(800)).await.unwrap_err();
    assert!(refused.to_string().contains("768 KiB"), "{refused}");
    world.platform.run("shop", &padded(700)).await.unwrap();
}

/// Events repeat them, too.
#[tokio::test]
async fn tags_keys_and_crons_that_would_fill_the_store_are_refused() {
    let world = World::with_hosts(0).await;
    let platform = &world.platform;
    let (_, release) = of_red(platform, "shop").await;
    let long = "x".repeat(100 << 10);
    let tagged = ScaleRequest {
        new_tags: Some([("web".to_owned(), [("a".to_owned(), long.clone())].into())].into()),
        ..scale_to(&release, 0)
    };
    let restarted = ScaleRequest {
        restart: vec!["web".to_owned(); 30_000],
        ..scale_to(&release, 0)
    };
    let key = format!("{} {long}", crate::rights::SSH_KEY);
    let mut crons = Ok(());
    for number in 0..8 {
        let cron = Cron {
            name: format!("cron{number}"),
            schedule: "@daily".to_owned(),
            args: vec!["x".repeat(15 << 10)],
            ..Cron::default()
        };
        crons = platform.put_cron("shop", cron).await.map(drop);
    }
    for (what, result) in [
        ("tags", platform.scale(tagged).await.map(drop)),
        ("restart", platform.scale(restarted).await.map(drop)),
        ("key", platform.add_key(&key).await.map(drop)),
        ("crons", crons),
    ] {
        let refused = result.expect_err(what).to_string();
        assert!(refused.contains(" KiB"), "{refused}");
    }
}
