//! Deployments over a real cell.

mod release_command;
mod stand_ins;

use std::sync::Arc;

use flynn_controller::{
    Store,
    model::{
        App, AppUpdate, Counts, Deployment, DeploymentEvent, DeploymentStatus, EventKind, JobState,
        NewDeployment, Port, ProcessType, Release, ScaleRequest, Volume,
    },
    reconcile::{META_TRIAL, group_id},
};
use flynn_discovery::backend::{Condition, Key};
use flynn_sched::Cluster as _;
use futures::StreamExt as _;
use tokio::task::JoinHandle;

use crate::world::{DEADLINE, World, event_where, is_scaled, live, release_of, scale_to, up};

/// An app with this strategy whose first release runs `count` times.
async fn running(world: &World, strategy: &str, count: u32) -> (App, Release) {
    let app = App {
        strategy: strategy.to_owned(),
        ..App::named("blog")
    };
    let app = world.platform.create_app(app).await.unwrap();
    let first = world
        .platform
        .create_release(release_of(&app, "ok"))
        .await
        .unwrap();
    let deployment = world.platform.deploy("blog", &first.id).await.unwrap();
    assert_eq!(deployment.status, DeploymentStatus::Complete, "nothing ran");
    world.platform.scale(scale_to(&first, count)).await.unwrap();
    world
        .until_up(&first, "web", count.try_into().unwrap())
        .await;
    (app, first)
}

/// Begins to deploy another release of the app, with this command.
async fn deploys(world: &World, app: &App, command: &str) -> (Release, Deployment) {
    let release = release_of(app, command);
    let release = world.platform.create_release(release).await.unwrap();
    let deployment = world.platform.deploy("blog", &release.id).await.unwrap();
    (release, deployment)
}

/// Counts the jobs of both releases that are up, until all have moved from one to the other; tells the lowest count.
fn fewest_up(world: &World, from: &Release, to: &Release, count: usize) -> JoinHandle<usize> {
    let (from, to) = (from.clone(), to.clone());
    let mut states = world.cluster.watch();
    tokio::spawn(async move {
        let mut fewest = usize::MAX;
        while let Some(Ok(state)) = states.next().await {
            fewest = fewest.min(up(&state, &from, "web") + up(&state, &to, "web"));
            if up(&state, &to, "web") == count && live(&state, &from, "web") == 0 {
                break;
            }
        }
        fewest
    })
}

pub(crate) async fn ended(store: &Store, deployment: &Deployment) -> Vec<DeploymentEvent> {
    let mut events = store.watch_events(Some(0));
    let mut seen = Vec::new();
    let done = async {
        loop {
            let event = events.next().await.unwrap().unwrap();
            if event.kind == EventKind::Deployment && event.object_id == deployment.id {
                let event: DeploymentEvent = serde_json::from_value(event.data).unwrap();
                let is_last = event.status.is_final();
                seen.push(event);
                if is_last {
                    return;
                }
            }
        }
    };
    tokio::time::timeout(DEADLINE, done)
        .await
        .expect("the deployment ends");
    seen
}

#[tokio::test]
async fn one_by_one_moves_all_jobs_and_is_never_below_the_count() {
    let world = World::with_hosts(2).await;
    let _controller = world.controller();
    let (_, old) = running(&world, "one-by-one", 3).await;
    let new = world
        .platform
        .create_release(release_of(
            &App {
                id: old.app_id.clone(),
                ..App::default()
            },
            "ok",
        ))
        .await
        .unwrap();
    let least = fewest_up(&world, &old, &new, 3);
    let deployment = world.platform.deploy("blog", &new.id).await.unwrap();
    assert_eq!(deployment.status, DeploymentStatus::Pending);
    let events = ended(world.store(), &deployment).await;
    assert_eq!(events.last().unwrap().status, DeploymentStatus::Complete);
    let told: Vec<(bool, JobState)> = events
        .iter()
        .filter_map(|event| Some((event.release == new.id, event.job_state?)))
        .collect();
    let once = [
        (true, JobState::Starting),
        (true, JobState::Up),
        (false, JobState::Stopping),
        (false, JobState::Down),
    ];
    assert_eq!(told, [once, once, once].concat());
    world.until_up(&new, "web", 3).await;
    world.until_up(&old, "web", 0).await;
    assert_eq!(
        tokio::time::timeout(DEADLINE, least)
            .await
            .unwrap()
            .unwrap(),
        3
    );
    assert_eq!(
        world.platform.app("blog").await.unwrap().release,
        Some(new.id)
    );
}

#[tokio::test]
async fn all_at_once_moves_all_jobs() {
    let world = World::with_hosts(1).await;
    let _controller = world.controller();
    let (app, old) = running(&world, "all-at-once", 2).await;
    let (new, deployment) = deploys(&world, &app, "sleep").await;
    ended(world.store(), &deployment).await;
    world.until_up(&new, "web", 2).await;
    world.until_up(&old, "web", 0).await;
    assert_eq!(
        world.store().formation(&app.id, &old.id).await.unwrap(),
        None
    );
}

/// How the deployment of a command ends whose jobs have no health check, so that they count as up only after a while.
async fn end_without_a_check(command: &str) -> DeploymentStatus {
    let world = World::with_hosts(1).await;
    let _controller = world.controller();
    // With five jobs, one crash of each is enough to give up.
    let (app, _) = running(&world, "all-at-once", 5).await;
    let mut release = release_of(&app, command);
    release.processes.get_mut("web").unwrap().ports = vec![Port::default()];
    let release = world.platform.create_release(release).await.unwrap();
    let deployment = world.platform.deploy("blog", &release.id).await.unwrap();
    let events = ended(world.store(), &deployment).await;
    events.last().unwrap().status
}

#[tokio::test]
async fn a_release_is_deployed_on_a_host_whose_clock_is_ahead() {
    let end = end_without_a_check("ahead").await;
    assert_eq!(end, DeploymentStatus::Complete);
}

#[tokio::test]
async fn a_release_that_crashes_after_a_second_fails_on_a_host_whose_clock_is_behind() {
    let end = end_without_a_check("behind").await;
    assert_eq!(end, DeploymentStatus::Failed);
}

#[tokio::test]
async fn a_stopped_process_type_keeps_its_count_when_jobs_move_one_by_one() {
    let world = World::with_hosts(1).await;
    let (platform, _controller) = (&world.platform, world.controller());
    let (app, _) = running(&world, "one-by-one", 0).await;
    let counts = Counts::from([("web".to_owned(), 1), ("worker".to_owned(), 0)]);
    let mut release = release_of(&app, "sleep");
    let worker = ProcessType::command(["sleep"]);
    release.processes.insert("worker".to_owned(), worker);
    let old = platform.create_release(release.clone()).await.unwrap();
    let new = platform.create_release(release).await.unwrap();
    platform.set_release("blog", &old.id).await.unwrap();
    let request = ScaleRequest::to(&app.id, &old.id, counts.clone());
    platform.scale(request).await.unwrap();
    let deployment = platform.deploy("blog", &new.id).await.unwrap();
    ended(world.store(), &deployment).await;
    let formation = world.store().formation(&app.id, &new.id).await.unwrap();
    assert_eq!(formation.unwrap().processes, counts);
}

#[tokio::test]
async fn a_release_that_crashes_is_rolled_back_with_the_reason() {
    let world = World::with_hosts(1).await;
    let _controller = world.controller();
    for (strategy, name) in [("one-by-one", "blog"), ("all-at-once", "blog")] {
        if strategy == "all-at-once" {
            let update = AppUpdate {
                strategy: Some(strategy.to_owned()),
                ..AppUpdate::default()
            };
            world.platform.update_app(name, update).await.unwrap();
        } else {
            running(&world, strategy, 2).await;
        }
        let app = world.platform.app(name).await.unwrap();
        let old = world.platform.current_release(name).await.unwrap().unwrap();
        let new = world
            .platform
            .create_release(release_of(&app, "crash"))
            .await
            .unwrap();
        let deployment = world.platform.deploy(name, &new.id).await.unwrap();
        let events = ended(world.store(), &deployment).await;
        let last = events.last().unwrap();
        assert_eq!(last.status, DeploymentStatus::Failed);
        assert!(
            last.error.starts_with("`web` exited with status 1, ")
                && last
                    .error
                    .contains(" times. The previous release is still running."),
            "{}",
            last.error
        );
        let record = world
            .store()
            .deployment(&deployment.id)
            .await
            .unwrap()
            .unwrap();
        assert_eq!(record.deployment.error.as_ref(), Some(&last.error));
        world.until_up(&new, "web", 0).await;
        world.until_up(&old, "web", 2).await;
        assert_eq!(
            world.platform.app(name).await.unwrap().release,
            Some(old.id)
        );
    }
}

#[tokio::test]
async fn a_release_that_never_comes_up_is_rolled_back_when_its_time_is_over() {
    let world = World::with_hosts(1).await;
    let _controller = world.controller();
    let (app, old) = running(&world, "one-by-one", 1).await;
    let update = AppUpdate {
        // Long enough for a busy machine to place the job.
        deploy_timeout: Some(5),
        ..AppUpdate::default()
    };
    world.platform.update_app("blog", update).await.unwrap();
    let (new, deployment) = deploys(&world, &app, "hang").await;
    let events = ended(world.store(), &deployment).await;
    assert_eq!(
        events.last().unwrap().error,
        "`web` did not come up within 5 s: it is still starting, or does not listen on 0.0.0.0:$PORT; `flynn deployment timeout` gives it longer. The previous release is still running."
    );
    world.until_up(&old, "web", 1).await;
    world.until_up(&new, "web", 0).await;
}

/// Its host knows that long before the time of the step is over.
#[tokio::test]
async fn a_release_that_listens_on_a_wrong_port_is_rolled_back_as_soon_as_that_is_known() {
    let world = World::with_hosts(1).await;
    let _controller = world.controller();
    let (app, _) = running(&world, "all-at-once", 1).await;
    let (_, deployment) = deploys(&world, &app, "deaf").await;
    assert!(deployment.timeout.unwrap() > DEADLINE.as_secs().try_into().unwrap());
    let events = ended(world.store(), &deployment).await;
    assert_eq!(
        events.last().unwrap().error,
        "`web` never opened port 8000 within 30 s. It must listen on 0.0.0.0, on the port in $PORT. If it needs more time, raise `flynn deployment timeout` and push a new commit. The previous release is still running."
    );
}

#[tokio::test]
async fn when_a_controller_dies_in_a_deployment_another_goes_on() {
    let world = World::with_hosts(2).await;
    let first = world.controller();
    let (app, old) = running(&world, "one-by-one", 4).await;
    let (new, deployment) = deploys(&world, &app, "ok").await;
    let deployed = new.clone();
    world
        .until("the deployment is on its way", move |state| {
            up(state, &deployed, "web") >= 1
        })
        .await;
    // As kill -9 does: nothing is given back.
    drop(first);
    let moved = world
        .store()
        .formation(&app.id, &new.id)
        .await
        .unwrap()
        .unwrap()
        .processes["web"];
    assert!(moved < 4, "it was killed on the way");
    let _second = world.controller();
    let events = ended(world.store(), &deployment).await;
    assert_eq!(events.last().unwrap().status, DeploymentStatus::Complete);
    world.until_up(&new, "web", 4).await;
    world.until_up(&old, "web", 0).await;
    let starts = events
        .iter()
        .filter(|event| event.job_state == Some(JobState::Starting))
        .count();
    assert_eq!(starts, 4, "no step was taken twice: {events:?}");
}

#[tokio::test]
async fn two_controllers_at_once_do_everything_once() {
    let world = World::with_hosts(2).await;
    let _controllers = [world.controller(), world.controller()];
    let (app, old) = running(&world, "one-by-one", 2).await;
    let (new, deployment) = deploys(&world, &app, "sleep").await;
    let events = ended(world.store(), &deployment).await;
    let starts = events
        .iter()
        .filter(|event| event.job_state == Some(JobState::Starting))
        .count();
    assert_eq!(starts, 2, "{events:?}");
    world.until_up(&new, "web", 2).await;
    world.until_up(&old, "web", 0).await;
}

/// As a push does it.
#[tokio::test]
async fn a_first_deployment_starts_what_it_is_told_or_leaves_nothing() {
    let world = World::with_hosts(1).await;
    let _controller = world.controller();
    let app = world.platform.create_app(App::named("blog")).await.unwrap();
    let first = Counts::from([("web".to_owned(), 1)]);
    for (behaviour, ending, running) in [
        ("crash", DeploymentStatus::Failed, 0),
        ("sleep", DeploymentStatus::Complete, 1),
    ] {
        let release = release_of(&app, behaviour);
        let release = world.platform.create_release(release).await.unwrap();
        let new = NewDeployment {
            processes: first.clone(),
            ..NewDeployment::of(&release.id)
        };
        let begun = world.platform.create_deployment("blog", new);
        let events = ended(world.store(), &begun.await.unwrap()).await;
        let last = events.last().unwrap();
        assert_eq!(last.status, ending, "{events:?}");
        world.until_up(&release, "web", running).await;
        let current = world.platform.app("blog").await.unwrap().release;
        assert_eq!(current, (running > 0).then_some(release.id));
        if running == 0 {
            assert!(
                last.error
                    .contains(" times. Nothing of the app is running."),
                "{events:?}"
            );
        }
    }
}

#[tokio::test]
async fn a_deployment_that_cannot_succeed_is_cancelled_and_the_next_begins() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let client = world.client().await;
    let (app, old) = running(&world, "one-by-one", 1).await;
    let stuck = client
        .create_release(&release_of(&app, "hang"))
        .await
        .unwrap();
    let deployment = client.deploy("blog", &stuck.id).await.unwrap();
    let stuck_id = stuck.id.clone();
    world
        .until("its job is placed", |state| live(state, &stuck, "web") == 1)
        .await;
    let cancelled = client.cancel_deployment(&deployment.id).await.unwrap();
    assert_eq!(cancelled.status, DeploymentStatus::Failed);
    assert_eq!(cancelled.error.as_deref(), Some("It was cancelled."));
    world.until_up(&old, "web", 1).await;
    world
        .until("it is gone", |state| live(state, &stuck, "web") == 0)
        .await;
    assert_eq!(client.release(&stuck_id).await.unwrap().served_at, None);

    let good = client
        .create_release(&release_of(&app, "sleep"))
        .await
        .unwrap();
    let deployment = client.deploy("blog", &good.id).await.unwrap();
    let events = ended(world.store(), &deployment).await;
    assert_eq!(events.last().unwrap().status, DeploymentStatus::Complete);
    assert!(client.release(&good.id).await.unwrap().served_at.is_some());
}

#[tokio::test]
async fn a_deployment_that_is_cancelled_before_its_first_step_takes_none() {
    let world = World::with_hosts(1).await;
    let controller = world.controller();
    let (app, _) = running(&world, "all-at-once", 1).await;
    controller.stop().await;
    let (_, deployment) = deploys(&world, &app, "ok").await;
    let cancelled = world.platform.cancel_deployment(&deployment.id).await;
    assert_eq!(cancelled.unwrap().status, DeploymentStatus::Failed);

    let _controller = world.controller();
    let (_, next) = deploys(&world, &app, "ok").await;
    let events = ended(world.store(), &next).await;
    assert_eq!(events.last().unwrap().status, DeploymentStatus::Complete);
    let events = ended(world.store(), &deployment).await;
    let statuses: Vec<_> = events.iter().map(|event| event.status).collect();
    assert_eq!(
        statuses,
        [DeploymentStatus::Pending, DeploymentStatus::Failed]
    );
}

#[tokio::test]
async fn one_down_one_up_stops_a_cancelled_job_before_the_old_one_is_back() {
    let world = World::with_hosts(1).await;
    let _controller = world.controller();
    let (app, _) = running(&world, "one-down-one-up", 1).await;
    let volume = Volume {
        job_type: "web".to_owned(),
        path: "/data".to_owned(),
        ..Volume::default()
    };
    let platform = world.platform_with(Arc::new(crate::streams::FakeStreams::new()));
    platform.add_volume("blog", volume).await.unwrap();
    let with_worker = async |command| {
        let mut release = release_of(&app, "sleep");
        let worker = ProcessType::command([command]);
        release.processes.insert("worker".to_owned(), worker);
        let release = world.platform.create_release(release).await.unwrap();
        let deployment = world.platform.deploy("blog", &release.id).await.unwrap();
        (release, deployment)
    };
    let (old, deployment) = with_worker("sleep").await;
    ended(world.store(), &deployment).await;
    let worker = ScaleRequest::to(&app.id, &old.id, [("worker".to_owned(), 1)].into());
    world.platform.scale(worker).await.unwrap();
    let (new, deployment) = with_worker("hang").await;
    let is_stuck = |state: &flynn_sched::ClusterState| live(state, &new, "worker") == 1;
    world.until("web has moved", is_stuck).await;

    let mut states = world.cluster.watch();
    world
        .platform
        .cancel_deployment(&deployment.id)
        .await
        .unwrap();
    let [old, new] = [old, new].map(|it| group_id(&app.id, &it.id, "web").unwrap());
    let is_back = async {
        loop {
            let state = states.next().await.unwrap().unwrap();
            if state.group(&old).is_some() {
                return state;
            }
        }
    };
    let state = tokio::time::timeout(DEADLINE, is_back).await.unwrap();
    assert!(state.group(&new).is_none(), "both would use the volume");
}

#[tokio::test]
async fn a_release_that_failed_before_can_be_scaled_to_nothing() {
    let world = World::with_hosts(1).await;
    let (app, _) = {
        let controller = world.controller();
        let running = running(&world, "all-at-once", 1).await;
        controller.stop().await;
        running
    };
    let (new, cancelled) = deploys(&world, &app, "sleep").await;
    world
        .platform
        .cancel_deployment(&cancelled.id)
        .await
        .unwrap();
    let _controller = world.controller();
    let again = world.platform.deploy("blog", &new.id).await.unwrap();
    ended(world.store(), &again).await;
    world.platform.scale(scale_to(&new, 0)).await.unwrap();
    world.until_up(&new, "web", 0).await;
}

#[tokio::test]
async fn a_process_type_that_is_gone_stops_and_holds_up_nothing() {
    let world = World::with_hosts(1).await;
    let _controller = world.controller();
    let app = world.platform.create_app(App::named("blog")).await.unwrap();
    let mut old = release_of(&app, "sleep");
    let web = old.processes["web"].clone();
    old.processes.insert("worker".to_owned(), web);
    let old = world.platform.create_release(old).await.unwrap();
    let both = NewDeployment {
        processes: Counts::from([("web".to_owned(), 1), ("worker".to_owned(), 1)]),
        ..NewDeployment::of(&old.id)
    };
    let begun = world.platform.create_deployment("blog", both);
    let begun = begun.await.unwrap();
    ended(world.store(), &begun).await;
    let new = world
        .platform
        .create_release(release_of(&app, "sleep"))
        .await
        .unwrap();
    let begun = world.platform.deploy("blog", &new.id).await.unwrap();
    let events = ended(world.store(), &begun).await;
    assert_eq!(events.last().unwrap().status, DeploymentStatus::Complete);
    world.until_up(&new, "web", 1).await;
    world.until_up(&old, "worker", 0).await;
}

#[tokio::test]
async fn a_paused_deployment_stays_as_it_is_until_it_is_resumed() {
    let mut world = World::with_hosts(1).await;
    let client = world.client().await;
    let controller = world.controller();
    let (app, old) = running(&world, "one-by-one", 2).await;
    controller.stop().await;
    let (new, deployment) = deploys(&world, &app, "sleep").await;
    let paused = client.pause_deployment(&deployment.id).await.unwrap();
    assert_eq!(paused.status, DeploymentStatus::Paused);

    let _controller = world.controller();
    let other = world
        .platform
        .create_app(App::named("other"))
        .await
        .unwrap();
    let release = world
        .platform
        .create_release(release_of(&other, "ok"))
        .await
        .unwrap();
    world.platform.deploy("other", &release.id).await.unwrap();
    let mut events = world.store().watch_events(Some(0));
    world.platform.scale(scale_to(&release, 1)).await.unwrap();
    event_where(&mut events, "the controller has looked at all", |event| {
        is_scaled(event) && event.app == other.id
    })
    .await;
    assert_eq!(client.deployment(&deployment.id).await.unwrap(), paused);
    world.until_up(&old, "web", 2).await;

    let resumed = client.resume_deployment(&deployment.id).await.unwrap();
    assert_eq!(resumed.status, DeploymentStatus::Running);
    let events = ended(world.store(), &deployment).await;
    assert_eq!(events.last().unwrap().status, DeploymentStatus::Complete);
    world.until_up(&new, "web", 2).await;
    let over = client.pause_deployment(&deployment.id).await.unwrap();
    assert_eq!(over.status, DeploymentStatus::Complete, "it stays as it is");
}

#[tokio::test]
async fn a_canary_serves_before_the_other_jobs_follow_and_ends_it_when_it_crashes() {
    let world = World::with_hosts(1).await;
    let _controller = world.controller();
    let (app, old) = running(&world, "canary", 3).await;
    let settings = [(App::CANARY_PERCENT, "5"), (App::CANARY_SECONDS, "1")];
    let settings = settings.map(|(key, value)| (key.to_owned(), value.to_owned()));
    let update = AppUpdate {
        meta: Some(settings.into()),
        ..AppUpdate::default()
    };
    world.platform.update_app("blog", update).await.unwrap();

    let (bad, deployment) = deploys(&world, &app, "crash").await;
    let events = ended(world.store(), &deployment).await;
    assert_eq!(
        events.last().unwrap().error,
        "`web` exited with status 1, once. The previous release is still running. If it could not listen, let it use 0.0.0.0 and the port in $PORT."
    );
    let formation = world.store().formation(&app.id, &bad.id).await.unwrap();
    assert_eq!(formation, None, "no other job was wanted");
    world.until_up(&old, "web", 3).await;

    let mut states = world.cluster.watch();
    let (new, deployment) = deploys(&world, &app, "ok").await;
    let on_trial = async {
        loop {
            let state = states.next().await.unwrap().unwrap();
            let percent = state
                .jobs()
                .find_map(|job| job.spec.metadata.get(META_TRIAL));
            if let Some(percent) = percent {
                assert_eq!(live(&state, &new, "web"), 0, "the canary is alone");
                return percent.clone();
            }
        }
    };
    let percent = tokio::time::timeout(DEADLINE, on_trial).await.unwrap();
    assert_eq!(percent, "5");
    let events = ended(world.store(), &deployment).await;
    assert_eq!(events.last().unwrap().status, DeploymentStatus::Complete);
    world.until_up(&new, "web", 3).await;
    world
        .until("the canary is gone", |state| {
            let mut live = state.jobs().filter(|job| !job.status.phase.is_final());
            live.all(|job| !job.spec.metadata.contains_key(META_TRIAL))
        })
        .await;
}

#[tokio::test]
async fn unreadable_volumes_of_another_app_stop_no_deployment() {
    let world = World::with_hosts(1).await;
    let _controller = world.controller();
    let key = Key::parse("controller/state/volumes/other").unwrap();
    let put = world.backend.put(&key, "{}".into(), Condition::Any);
    put.await.unwrap();
    let (app, _) = running(&world, "all-at-once", 1).await;
    let (_, deployment) = deploys(&world, &app, "sleep").await;
    let events = ended(world.platform.store(), &deployment).await;
    assert_eq!(events.last().unwrap().status, DeploymentStatus::Complete);
}

#[tokio::test]
async fn a_release_that_was_scaled_before_its_deployment_must_be_up_too() {
    let world = World::with_hosts(1).await;
    let _controller = world.controller();
    let (app, first) = running(&world, "all-at-once", 2).await;
    let hangs = world.platform.create_release(release_of(&app, "hang"));
    let hangs = hangs.await.unwrap();
    world.platform.scale(scale_to(&hangs, 2)).await.unwrap();
    let soon = AppUpdate {
        deploy_timeout: Some(1),
        ..AppUpdate::default()
    };
    world.platform.update_app("blog", soon).await.unwrap();
    let deployment = world.platform.deploy("blog", &hangs.id).await.unwrap();
    let events = ended(world.platform.store(), &deployment).await;
    assert_eq!(events.last().unwrap().status, DeploymentStatus::Failed);
    world.until_up(&first, "web", 2).await;
}

#[tokio::test]
async fn one_down_one_up_keeps_its_room_on_a_full_host() {
    let world = World::with_hosts(1).await;
    let _controller = world.controller();
    let (app, first) = running(&world, "one-down-one-up", 1).await;
    // Another job waits for the whole host.
    let state = world.cluster.snapshot().await.unwrap();
    let mut other = (**state.groups().next().unwrap()).clone();
    other.id = flynn_sched::GroupId::parse("0").unwrap();
    (other.owner, other.lineage) = ("test".to_owned(), None);
    Arc::make_mut(&mut other.spec).request = state.hosts().next().unwrap().host.capacity;
    Arc::make_mut(&mut other.spec).ports.clear();
    let id = other.id.clone();
    let put = flynn_sched::Transaction::on(&state).put_group(other);
    world.cluster.commit(put).await.unwrap();
    let waits = |state: &flynn_sched::ClusterState| state.group_status(&id).is_some();
    world.until("the other job waits", waits).await;

    let (_, failing) = deploys(&world, &app, "crash").await;
    ended(world.store(), &failing).await;
    world.until_up(&first, "web", 1).await;
    let (next, _) = deploys(&world, &app, "ok").await;
    world.until_up(&next, "web", 1).await;
}

/// On a full host, the job that was scaled by hand has the room of the old one.
#[tokio::test]
async fn a_failed_one_down_one_up_also_stops_jobs_that_were_scaled_by_hand() {
    let world = World::with_hosts(1).await;
    let _controller = world.controller();
    let (app, first) = running(&world, "one-down-one-up", 1).await;
    let hanging = world.platform.create_release(release_of(&app, "hang"));
    let hanging = hanging.await.unwrap();
    world.platform.scale(scale_to(&hanging, 1)).await.unwrap();
    let deployment = world.platform.deploy("blog", &hanging.id).await.unwrap();
    let is_down = |state: &flynn_sched::ClusterState| live(state, &first, "web") == 0;
    world.until("the old job has stopped", is_down).await;
    let store = world.store();
    let failed = store.fail_deployment(None, &deployment.id, "no", &[]);
    assert_eq!(failed.await.unwrap().status, DeploymentStatus::Failed);
    let formation = store.formation(&app.id, &hanging.id).await;
    assert_eq!(formation.unwrap(), None);
    world.until_up(&first, "web", 1).await;
}
