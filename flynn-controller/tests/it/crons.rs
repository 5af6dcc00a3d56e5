//! Commands that run by a timetable, and counts that follow the load.

use std::{sync::Arc, time::Duration};

use flynn_controller::{
    Controller, Platform, Running,
    http::EventQuery,
    model::{App, Autoscale, Cron, EventKind, JobState, ProcessType, ScaleRequest},
};
use futures::StreamExt as _;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    cli::User,
    streams::FakeStreams,
    world::{DEADLINE, World, controller_of, event_where, is_scaled, job_of, release_of, scale_to},
};

#[tokio::test]
async fn a_command_runs_by_a_timetable_until_it_is_removed() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let client = world.client().await;
    let app = client.create_app(&App::named("blog")).await.unwrap();
    let cron = |schedule: &str, args: &[&str]| Cron {
        schedule: schedule.to_owned(),
        args: args.iter().map(|arg| (*arg).to_owned()).collect(),
        ..Cron::default()
    };
    let put = async |cron: Cron| client.put_cron("blog", &cron).await;
    let daily = put(cron("@daily", &["./bin/Report.sh"])).await;
    assert_eq!(daily.unwrap().name, "report");
    let waits = &client.crons("blog").await.unwrap()[0];
    let why = waits.error.as_deref().unwrap();
    assert!(why.contains("no release yet"), "{why}");

    let release = client.create_release(&release_of(&app, "ok")).await;
    let release = release.unwrap();
    client.deploy("blog", &release.id).await.unwrap();
    let jobs = EventQuery::of("blog").only(&[EventKind::Job]).with_past();
    let mut events = client.events(&jobs, None).await.unwrap();
    // With six fields, the first one is of seconds.
    let often = put(cron("* * * * * *", &["finish"])).await;
    assert!(often.unwrap().next_run.is_some());
    let is_run = |event: &_| {
        job_of(event).is_some_and(|(state, job)| {
            state == JobState::Down && job.meta.get(Cron::META).is_some_and(|it| it == "finish")
        })
    };
    for _ in 0..2 {
        event_where(&mut events, "a run that has ended", is_run).await;
    }
    for (wrong, why) in [
        (cron("61 * * * *", &["x"]), "61"),
        (cron("@daily", &[]), "must name a command"),
        (cron("@daily", &["-"]), "begin with a letter"),
    ] {
        let error = put(wrong).await.unwrap_err();
        assert!(error.to_string().contains(why), "{error}");
    }

    let platform = world.platform_with(Arc::new(FakeStreams::new()));
    let user = User::of(&mut world, platform).await;
    let table = user.says("-a blog cron").await;
    assert!(table.contains("succeeded"), "{table}");
    let log = table.split("flynn -a blog ").nth(1).unwrap();
    let log = log.lines().next().unwrap();
    assert!(log.starts_with("log -j "), "{table}");
    user.says(&format!("-a blog {log}")).await;
    user.says("-a blog cron remove finish").await;
    user.says("-a blog cron add --name backup @yearly sh -c true")
        .await;
    let table = user.says("-a blog cron").await;
    assert!(
        table.contains("backup") && !table.contains("finish"),
        "{table}"
    );
    let runs = |state: &flynn_sched::ClusterState| {
        let mut groups = state.groups();
        groups.all(|group| !group.id.as_str().contains(".cron.finish"))
    };
    world.until("nothing is left of the cron", runs).await;
}

#[tokio::test]
async fn a_cron_is_named_after_its_program_and_its_options_come_before_its_command() {
    let mut world = World::with_hosts(1).await;
    let user = world.user().await;
    world.blog(0).await;
    user.says("-a blog cron add @daily PATH=/bin ./report.sh")
        .await;
    let crons = world.platform.crons("blog").await.unwrap();
    assert_eq!(crons[0].name, "report");
    let again = "-a blog cron add @hourly PATH=/bin ./report.sh";
    let told = user.is_told(again).await;
    assert!(told.contains("former schedule, @daily"), "{told}");
    user.says("-a blog cron add @daily ./report.sh all").await;
    world.platform.delete_cron("blog", "report").await.unwrap();
    user.says("-a blog cron add @hourly ./report.sh all").await;
    let crons = world.platform.crons("blog").await.unwrap();
    let names: Vec<_> = crons.iter().map(|cron| &*cron.name).collect();
    assert_eq!(
        names,
        ["report-2"],
        "a name that became free is no reason for two"
    );

    let late = "-a blog cron add @daily ./mail --zone Europe/Berlin";
    let told = user.is_told(late).await;
    assert!(told.contains("`--zone` would be an argument"), "{told}");
    user.says("-a blog cron add @daily -- ./dns --zone example.com")
        .await;
}

#[tokio::test]
async fn the_count_of_a_process_type_follows_its_load() {
    let mut world = World::with_hosts(1).await;
    // Each job that has written something uses a quarter of a processor.
    let streams = Arc::new(FakeStreams::new());
    let platform = world.platform_with(Arc::<FakeStreams>::clone(&streams));
    let _controller = Controller::new(platform.clone())
        .with_scale_every(Duration::from_secs(1))
        .start();
    let client = world.client().await;
    let app = client.create_app(&App::named("blog")).await.unwrap();
    let release = client.create_release(&release_of(&app, "ok")).await;
    let release = release.unwrap();
    client.deploy("blog", &release.id).await.unwrap();
    client.scale(&scale_to(&release, 1)).await.unwrap();
    world.until_up(&release, "web", 1).await;
    let job = &client.jobs("blog").await.unwrap()[0];
    streams.write(&job.uuid, 1, "stdout", "busy");

    let user = User::of(&mut world, platform).await;
    let scaled = EventQuery::of("blog").only(&[EventKind::ScaleRequest]);
    let mut events = client.follow_from_now(scaled).await.unwrap();
    user.says("-a blog autoscale web --max 9 --cpu 10%").await;
    assert!(user.says("-a blog autoscale").await.contains("10 %"));
    let patience = Controller::SCALE_EVERY * 2 + DEADLINE;
    let event = timeout(patience, events.next())
        .await
        .expect("it is scaled");
    let event = event.unwrap().unwrap();
    let request: ScaleRequest = serde_json::from_value(event.data).unwrap();
    assert_eq!(request.new_processes.unwrap()["web"], 3);
    assert_eq!(event.caller, "autoscaler");
    event_where(&mut events, "its jobs are up", is_scaled).await;
    user.says("-a blog autoscale web --off").await;
    let app = client.app("blog").await.unwrap();
    assert!(app.autoscale.is_empty());
}

/// The app `blog` with a controller. Each job should use a tenth of a processor. One uses a quarter; the load of others is unknown.
struct Loaded {
    platform: Platform,
    release: String,
    _running: (Running, World),
}

impl Loaded {
    async fn start(streams: FakeStreams, count: u32) -> Self {
        Self::start_with(streams, "ok", count, count as usize).await
    }

    async fn start_with(streams: FakeStreams, command: &str, count: u32, up: usize) -> Self {
        let (world, streams) = (World::with_hosts(1).await, Arc::new(streams));
        let platform = world.platform_with(Arc::<FakeStreams>::clone(&streams));
        let controller = controller_of(platform.clone());
        let app = platform.create_app(App::named("blog")).await.unwrap();
        let release = platform.create_release(release_of(&app, command)).await;
        let release = release.unwrap();
        platform.set_release("blog", &release.id).await.unwrap();
        platform.scale(scale_to(&release, count)).await.unwrap();
        let are_up =
            |state: &flynn_sched::ClusterState| crate::world::up(state, &release, "web") == up;
        world.until("the jobs are up", are_up).await;
        let jobs = platform.jobs("blog").await.unwrap();
        let job = jobs.iter().find(|job| job.state == JobState::Up).unwrap();
        streams.write(&job.uuid, 1, "stdout", "busy");
        let policy = Autoscale {
            min: 1,
            max: 9,
            cpu: 10,
            cooldown_seconds: Some(1),
        };
        platform.put_autoscale("blog", "web", policy).await.unwrap();
        Self {
            platform,
            release: release.id,
            _running: (controller, world),
        }
    }

    async fn count_after(&self, millis: u64) -> u32 {
        sleep(Duration::from_millis(millis)).await;
        let formation = self.platform.formation("blog", &self.release).await;
        formation.unwrap().processes["web"]
    }
}

fn slow_hosts(millis: u64) -> FakeStreams {
    let mut streams = FakeStreams::new();
    streams.usage_delay = Some(Duration::from_millis(millis));
    streams
}

#[tokio::test(start_paused = true)]
async fn the_autoscaler_sees_work_between_its_rounds() {
    let mut streams = FakeStreams::new();
    streams.bursts_since = Some(Instant::now());
    assert_eq!(Loaded::start(streams, 1).await.count_after(5000).await, 3);
}

#[tokio::test(start_paused = true)]
async fn the_autoscaler_waits_for_an_overloaded_host() {
    let blog = Loaded::start(slow_hosts(2000), 1).await;
    assert_eq!(blog.count_after(10_000).await, 3);
}

#[tokio::test(start_paused = true)]
async fn jobs_of_unknown_load_let_an_app_grow_but_not_shrink() {
    let blog = Loaded::start(FakeStreams::new(), 2).await;
    assert_eq!(blog.count_after(5000).await, 3);
    let blog = Loaded::start(FakeStreams::new(), 6).await;
    assert_eq!(blog.count_after(5000).await, 6);
}

#[tokio::test(start_paused = true)]
async fn an_app_does_not_shrink_while_its_jobs_crash() {
    let blog = Loaded::start_with(FakeStreams::new(), "survivor", 6, 1).await;
    assert_eq!(blog.count_after(5000).await, 6);
}

#[tokio::test(start_paused = true)]
async fn a_round_that_waits_for_a_host_does_not_scale_after_autoscaling_has_ended() {
    let blog = Loaded::start(slow_hosts(900), 1).await;
    assert_eq!(blog.count_after(500).await, 1);
    blog.platform.delete_autoscale("blog", "web").await.unwrap();
    assert_eq!(blog.count_after(10_000).await, 1);
}

#[tokio::test]
async fn the_crons_of_an_app_share_a_bound_on_arguments() {
    let world = World::with_hosts(0).await;
    let platform = &world.platform;
    platform.create_app(App::named("blog")).await.unwrap();
    let cron = |program: &str| Cron {
        schedule: "@daily".to_owned(),
        args: vec![program.to_owned(); 1025],
        ..Cron::default()
    };
    platform.put_cron("blog", cron("a")).await.unwrap();
    let error = platform.put_cron("blog", cron("b")).await.unwrap_err();
    assert!(error.to_string().contains("2048 arguments"), "{error}");
}

#[tokio::test]
async fn an_app_autoscales_at_most_a_hundred_process_types() {
    let world = World::with_hosts(0).await;
    let platform = &world.platform;
    let policy = Autoscale {
        min: 1,
        max: 2,
        cpu: 50,
        cooldown_seconds: None,
    };
    let app = App {
        autoscale: (0..99).map(|n| (format!("old{n}"), policy)).collect(),
        ..App::named("blog")
    };
    let app = platform.create_app(app).await.unwrap();
    let mut release = release_of(&app, "ok");
    let worker = ProcessType::command(["ok"]);
    release.processes.insert("worker".to_owned(), worker);
    let release = platform.create_release(release).await.unwrap();
    platform.set_release("blog", &release.id).await.unwrap();
    for (process, is_ok) in [("web", true), ("worker", false), ("web", true)] {
        let result = platform.put_autoscale("blog", process, policy).await;
        assert_eq!(result.is_ok(), is_ok, "{process}: {result:?}");
    }
}
