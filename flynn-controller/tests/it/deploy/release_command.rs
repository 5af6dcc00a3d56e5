//! The release command of a deployment.

use std::sync::Arc;

use flynn_controller::model::{
    App, Counts, Deployment, DeploymentStatus, Job, JobState, ProcessType, Release, ScaleRequest,
};
use flynn_sched::{Cluster as _, HostId, HostLink as _, JobStatus, Phase};

use super::{ended, running};
use crate::world::{World, a_host, release_of, scale_to};

/// Begins to deploy another release of the app, with this release command.
async fn deploys_after(world: &World, app: &App, command: &str) -> (Release, Deployment) {
    let mut release = release_of(app, "sleep");
    let command = ProcessType::command([command]);
    release.processes.insert("release".to_owned(), command);
    let release = world.platform.create_release(release).await.unwrap();
    let deployment = world.platform.deploy("blog", &release.id).await.unwrap();
    (release, deployment)
}

/// The jobs that ran a release command.
async fn commands(world: &World) -> Vec<Job> {
    let mut jobs = world.platform.jobs("blog").await.unwrap();
    jobs.retain(|job| job.process_type == "release");
    jobs
}

#[tokio::test]
async fn a_release_command_runs_before_any_new_job_and_blocks_them_when_it_fails() {
    let world = World::with_hosts(1).await;
    let _controller = world.controller();
    let (app, old) = running(&world, "all-at-once", 2).await;

    let (failing, deployment) = deploys_after(&world, &app, "fail").await;
    let events = ended(world.store(), &deployment).await;
    assert_eq!(
        events.last().unwrap().error,
        "The release command failed: exited with status 3 after 0.1 s. The previous release is still running."
    );
    assert!(events.iter().all(|event| event.job_type.is_empty()));
    let formation = world.store().formation(&app.id, &failing.id).await.unwrap();
    assert_eq!(formation, None, "no new job was ever wanted");
    assert_eq!(
        world.platform.app("blog").await.unwrap().release,
        Some(old.id.clone())
    );

    let (new, deployment) = deploys_after(&world, &app, "finish").await;
    let events = ended(world.store(), &deployment).await;
    let told = events
        .iter()
        .map(|event| (&*event.job_type, event.job_state));
    let told: Vec<_> = told.filter(|(_, state)| state.is_some()).collect();
    assert_eq!(told[0], ("release", Some(JobState::Down)));
    assert_eq!(told[1], ("web", Some(JobState::Starting)));
    world.until_up(&new, "web", 2).await;
    assert_eq!(commands(&world).await.len(), 2, "one for each deployment");

    let counts = Counts::from([("release".to_owned(), 1)]);
    let scale = ScaleRequest::to(&app.id, &new.id, counts);
    let refused = world.platform.scale(scale).await.unwrap_err();
    assert!(
        refused.to_string().contains("cannot be scaled"),
        "{refused}"
    );
}

#[tokio::test]
async fn when_a_controller_dies_the_release_command_goes_on_and_runs_once() {
    let world = World::with_hosts(1).await;
    let first = world.controller();
    let (app, old) = running(&world, "all-at-once", 1).await;
    let (new, deployment) = deploys_after(&world, &app, "hang").await;
    let is_command = |job: &Arc<flynn_sched::Job>| job.group.as_str().ends_with(".release");
    world
        .until("the command runs", |state| {
            state
                .jobs()
                .any(|job| is_command(job) && job.status.phase == Phase::Starting)
        })
        .await;
    drop(first);
    let _second = world.controller();
    let state = world.cluster.snapshot().await.unwrap();
    let job = state.jobs().find(|job| is_command(job)).unwrap();
    let done = JobStatus {
        phase: Phase::Done,
        exit_status: Some(0),
        ..JobStatus::default()
    };
    let report = vec![(job.id.clone(), done)];
    world.cluster.report(&job.host, report).await.unwrap();
    let events = ended(world.store(), &deployment).await;
    assert_eq!(events.last().unwrap().status, DeploymentStatus::Complete);
    world.until_up(&new, "web", 1).await;
    world.until_up(&old, "web", 0).await;
    assert_eq!(commands(&world).await.len(), 1);
}

/// A migration may be wanted before the app is started, and it stays stopped.
#[tokio::test]
async fn the_release_command_of_a_stopped_app_runs_too() {
    let world = World::with_hosts(1).await;
    let _controller = world.controller();
    let (app, old) = running(&world, "all-at-once", 1).await;
    world.platform.scale(scale_to(&old, 0)).await.unwrap();
    let (new, deployment) = deploys_after(&world, &app, "finish").await;
    let events = ended(world.store(), &deployment).await;
    assert_eq!(events.last().unwrap().status, DeploymentStatus::Complete);
    let formation = world.store().formation(&app.id, &new.id).await.unwrap();
    assert_eq!(
        formation.unwrap().processes,
        Counts::from([("web".to_owned(), 0)])
    );
    assert_eq!(commands(&world).await.len(), 1);
}

#[tokio::test]
async fn a_release_command_waits_until_a_cancelled_one_has_stopped() {
    let world = World::with_hosts(0).await;
    let host = HostId::parse("host0").unwrap();
    let _membership = world.cluster.join(a_host(&host)).await.unwrap();
    let _controller = world.controller();
    let (app, _) = running(&world, "all-at-once", 0).await;
    let (_, first) = deploys_after(&world, &app, "hang").await;
    world
        .until("it is placed", |it| it.jobs().count() == 1)
        .await;
    let state = world.cluster.snapshot().await.unwrap();
    let job = state.jobs().next().unwrap().id.clone();
    let report = |phase| {
        let status = JobStatus {
            phase,
            ..JobStatus::default()
        };
        world.cluster.report(&host, vec![(job.clone(), status)])
    };
    report(Phase::Up).await.unwrap();
    world.platform.cancel_deployment(&first.id).await.unwrap();

    let (_, second) = deploys_after(&world, &app, "hang").await;
    // Once this later change is in the cell, the leader has seen the second command, too.
    let other = world.platform.create_app(App::named("shop")).await.unwrap();
    let later = world
        .platform
        .create_release(release_of(&other, "ok"))
        .await
        .unwrap();
    world.platform.set_release("shop", &later.id).await.unwrap();
    world.platform.scale(scale_to(&later, 1)).await.unwrap();
    let has_group = |state: &flynn_sched::ClusterState, id: &str| {
        state.groups().any(|it| it.id.as_str().contains(id))
    };
    world
        .until("shop has a group", |it| has_group(it, &later.id))
        .await;
    let state = world.cluster.snapshot().await.unwrap();
    assert!(!has_group(&state, &second.id));

    report(Phase::Done).await.unwrap();
    world
        .until("the second command begins", |it| has_group(it, &second.id))
        .await;
}
