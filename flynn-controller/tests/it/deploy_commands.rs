//! The commands of `flynn` that replace an app's jobs.

use std::{collections::BTreeSet, process::Stdio, sync::Arc};

use flynn_controller::{
    model::{App, Deployment, ProcessType},
    reconcile::group_id,
};
use flynn_sched::{Cluster as _, HostLink as _, JobId, JobStatus, Phase, spec::CheckKind};
use futures::StreamExt as _;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader},
    process::Command,
    time::timeout,
};

use crate::{
    cli::{FLYNN, User},
    deploy::ended,
    streams::FakeStreams,
    world::{DEADLINE, World, controller_of, live, release_of, up},
};

#[tokio::test]
async fn a_restart_replaces_the_jobs_of_a_type_while_enough_are_up() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let streams = Arc::new(FakeStreams::new());
    let platform = world.platform_with(streams);
    let user = User::of(&mut world, platform).await;
    // The platform's own apps, too.
    let app = App {
        meta: [(App::SYSTEM.to_owned(), "true".to_owned())].into(),
        ..App::named("router")
    };
    let app = world.platform.create_app(app).await.unwrap();
    let mut release = release_of(&app, "ok");
    let web = release.processes["web"].clone();
    release.processes.insert("worker".to_owned(), web);
    let release = world.platform.create_release(release).await.unwrap();
    let set = world.platform.set_release("router", &release.id);
    set.await.unwrap();
    user.says("-a router scale web=2 worker=1").await;
    let jobs = async |name: &str| {
        let state = world.cluster.snapshot().await.unwrap();
        let group = group_id(&release.app_id, &release.id, name).unwrap();
        let active = state
            .jobs_of(&group)
            .filter(|job| !job.status.phase.is_final());
        active
            .map(|job| job.id.clone())
            .collect::<BTreeSet<JobId>>()
    };
    let (web, worker) = (jobs("web").await, jobs("worker").await);
    let mut states = world.cluster.watch();
    let mut fewest = usize::MAX;
    let watching = async {
        while let Some(state) = states.next().await {
            fewest = fewest.min(up(&state.unwrap(), &release, "web"));
        }
    };
    let said = tokio::select! {
        said = user.says("-a router restart web") => said,
        () = watching => panic!("the cell has ended"),
    };
    assert!(said.starts_with("Restarted in "), "{said}");
    // A new job has the name of the one that it replaces.
    assert_eq!(
        user.says("-a router ps -q").await,
        "web.1\nweb.2\nworker.1\n"
    );
    assert_eq!(fewest, 2, "a job was missing");
    let new = jobs("web").await;
    assert!(new.len() == 2 && new.is_disjoint(&web), "{new:?}, {web:?}");
    assert_eq!(jobs("worker").await, worker);

    // What the user knew is gone: the error says what there is.
    let old = web.first().unwrap();
    let output = user.flynn(&format!("-a router exec {old} ps")).await;
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(said.contains("does not run; these do: web."), "{said}");
}

#[tokio::test]
async fn a_failed_deployment_is_told_with_the_last_lines_of_its_job() {
    let mut world = World::with_hosts(1).await;
    let streams = Arc::new(FakeStreams::new());
    let platform = world.platform_with(Arc::<FakeStreams>::clone(&streams));
    let _controller = controller_of(platform.clone());
    let user = User::of(&mut world, platform.clone()).await;
    let app = platform.create_app(App::named("blog")).await.unwrap();
    let mut release = release_of(&app, "ok");
    let first = platform.create_release(release.clone()).await.unwrap();
    platform.set_release("blog", &first.id).await.unwrap();
    let command = ProcessType::command(["hang"]);
    release.processes.insert("release".to_owned(), command);
    platform.create_release(release).await.unwrap();
    let change = user.flynn("-a blog release rollback -y v2");
    let fails = async {
        world
            .until("the release command runs", |state| {
                state.jobs().any(|job| job.status.phase == Phase::Starting)
            })
            .await;
        let state = world.cluster.snapshot().await.unwrap();
        let job = state.jobs().next().unwrap();
        for line in 1..=22 {
            streams.write(job.id.as_str(), line, "stderr", &format!("line {line}"));
        }
        let crashed = JobStatus {
            phase: Phase::Crashed,
            exit_status: Some(1),
            error: Some("exited with status 1 after 0.2 s".to_owned()),
            ..JobStatus::default()
        };
        let report = vec![(job.id.clone(), crashed)];
        world.cluster.report(&job.host, report).await.unwrap();
    };
    let (output, ()) = tokio::join!(change, fails);
    let told = String::from_utf8(output.stderr).unwrap();
    let why = "The release command failed: exited with status 1 after 0.2 s.";
    let lines: Vec<String> = (3..=22).map(|line| format!("  | line {line}\n")).collect();
    let lines = format!("The last lines it wrote:\n{}", lines.concat());
    assert!(told.contains(&lines) && told.contains(why), "{told}");
    let shown = user.says("-a blog deployment").await;
    assert!(shown.contains(why) && shown.ends_with(&lines), "{shown}");
}

/// Viewers read deployments and events, and only admins may read the logs of such an app.
#[tokio::test]
async fn a_failed_deployment_of_a_system_app_keeps_no_lines_of_its_log() {
    let world = World::with_hosts(1).await;
    let streams = Arc::new(FakeStreams::new());
    let platform = world.platform_with(Arc::<FakeStreams>::clone(&streams));
    let _controller = controller_of(platform.clone());
    let app = App {
        meta: [(App::SYSTEM.to_owned(), "true".to_owned())].into(),
        ..App::named("router")
    };
    let app = platform.create_app(app).await.unwrap();
    let mut release = release_of(&app, "ok");
    let first = platform.create_release(release.clone()).await.unwrap();
    platform.set_release("router", &first.id).await.unwrap();
    let command = ProcessType::command(["hang"]);
    release.processes.insert("release".to_owned(), command);
    let second = platform.create_release(release).await.unwrap();
    let deployment = platform.deploy("router", &second.id).await.unwrap();
    world
        .until("the release command runs", |state| {
            state.jobs().any(|job| job.status.phase == Phase::Starting)
        })
        .await;
    let state = world.cluster.snapshot().await.unwrap();
    let job = state.jobs().next().unwrap();
    streams.write(job.id.as_str(), 1, "stderr", "for admins");
    let crashed = JobStatus {
        phase: Phase::Crashed,
        exit_status: Some(1),
        ..JobStatus::default()
    };
    let report = vec![(job.id.clone(), crashed)];
    world.cluster.report(&job.host, report).await.unwrap();
    let events = ended(world.store(), &deployment).await;
    let last = events.last().unwrap();
    assert!(last.error.contains("release command"), "{}", last.error);
    assert_eq!(last.last_lines, [""; 0]);
}

#[tokio::test]
async fn jobs_must_answer_the_path_that_a_user_sets() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let platform = world.platform.clone();
    let user = User::of(&mut world, platform.clone()).await;
    world.blog(1).await;
    assert_eq!(user.says("-a blog health").await, "tcp\n");
    user.says("-a blog health /ready").await;
    assert_eq!(user.says("-a blog health").await, "/ready\n");
    let release = platform.current_release("blog").await.unwrap().unwrap();
    world.until_up(&release, "web", 1).await;
    let state = world.cluster.snapshot().await.unwrap();
    let mut jobs = state.jobs().filter(|job| !job.status.phase.is_final());
    let service = jobs.next().unwrap().spec.ports[0].service.clone().unwrap();
    let path = "/ready".to_owned();
    assert_eq!(service.name, "blog-web");
    assert_eq!(
        service.check.unwrap().kind,
        CheckKind::Http { path, status: 200 }
    );
    assert!(
        user.is_told("-a blog health ready")
            .await
            .contains("is no path")
    );
}

#[tokio::test]
async fn users_pause_resume_and_interrupt_deployments() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let platform = world.platform.clone();
    let user = User::of(&mut world, platform.clone()).await;
    world.blog(1).await;
    let app = platform.app("blog").await.unwrap();
    let stuck = platform.create_release(release_of(&app, "hang"));
    let stuck = stuck.await.unwrap();
    let mut command = user.command(FLYNN);
    command.args(["-a", "blog", "release", "rollback", "-y", "v2"]);
    let mut command = command.stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(command.stderr.take().unwrap()).lines();
    world
        .until("the new job starts", |state| {
            live(state, &stuck, "web") == 1
        })
        .await;
    let paused = user.is_told("-a blog deployment pause").await;
    assert!(paused.contains("`flynn deployment resume` lets it go on"));
    // The command handles Ctrl-C only from the moment when it follows the deployment.
    let follows = async {
        let mut line = String::new();
        while !line.contains("Paused.") {
            line = lines.next_line().await.unwrap().expect("it goes on");
        }
    };
    timeout(DEADLINE, follows).await.expect("the pause is told");
    let shown = user.says("-a blog deployment").await;
    assert!(shown.contains(" paused "), "{shown}");
    let resumed = user.is_told("-a blog deployment resume").await;
    assert_eq!(resumed, "The deployment goes on.\n");

    let pid = command.id().unwrap().to_string();
    let sent = Command::new("kill").args(["-INT", &pid]).status().await;
    assert!(sent.unwrap().success());
    timeout(DEADLINE, command.wait()).await.unwrap().unwrap();
    let mut told = String::new();
    lines.get_mut().read_to_string(&mut told).await.unwrap();
    assert!(told.contains("Deployment cancelled. The previous release stays."));
    let deployments = platform.deployments("blog").await.unwrap();
    assert_eq!(deployments[0].error.as_deref(), Some(Deployment::CANCELLED));

    user.says("-a blog deployment strategy canary").await;
    let canary = user.says("-a blog deployment canary").await;
    assert_eq!(canary, "10 % for 60 s\n");
    user.says("-a blog deployment canary 5 300").await;
    assert_eq!(platform.app("blog").await.unwrap().canary().seconds, 300);
}

#[tokio::test]
async fn a_crashing_worker_holds_up_no_change_of_the_web_jobs() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let user = world.user().await;
    let app = world.platform.create_app(App::named("blog")).await.unwrap();
    let release_with = async |behaviour| {
        let mut release = release_of(&app, "ok");
        let worker = ProcessType::command([behaviour]);
        release.processes.insert("worker".to_owned(), worker);
        world.platform.create_release(release).await.unwrap()
    };
    let old = release_with("crash").await;
    world.platform.set_release("blog", &old.id).await.unwrap();
    user.says("-a blog scale --no-wait worker=1").await;
    user.says("-a blog scale web=1").await;
    user.says("-a blog restart web").await;

    // The old web job never stopped, so the cancelled one stands in for none.
    let new = release_with("hang").await;
    let deployment = world.platform.deploy("blog", &new.id).await.unwrap();
    world.until_up(&new, "web", 1).await;
    let cancelled = world.platform.cancel_deployment(&deployment.id);
    cancelled.await.unwrap();
    world.until_up(&new, "web", 0).await;
    world.until_up(&old, "web", 1).await;
    user.says("-a blog volume add web /data").await;
}
