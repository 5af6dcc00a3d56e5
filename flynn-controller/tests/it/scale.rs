//! When a scale is complete, and what is said until then.

use std::sync::Arc;

use flynn_controller::{
    auth::Caller,
    http::EventQuery,
    model::{
        App, EventKind, JobState, Limits, NewDeployment, NewJob, Port, ProcessType, Release,
        ScaleRequest,
    },
};
use flynn_discovery::backend::{Key, Op};
use flynn_sched::Group;

use crate::{
    cli::User,
    world::{World, event_where, is_scaled, job_of, live, release_of, scale_to, up},
};

fn to_host(release: &Release, host: &str) -> ScaleRequest {
    let tags = [("host".to_owned(), host.to_owned())].into();
    ScaleRequest {
        new_tags: Some([("web".to_owned(), tags)].into()),
        ..scale_to(release, 1)
    }
}

#[tokio::test]
async fn a_scale_to_another_host_is_complete_when_the_job_has_moved() {
    let mut world = World::with_hosts(2).await;
    let _controller = world.controller();
    let client = world.client().await;
    let app = client.create_app(&App::named("blog")).await.unwrap();
    let release = client
        .create_release(&release_of(&app, "ok"))
        .await
        .unwrap();
    let mut events = world.store().watch_events(Some(0));
    client.scale(&to_host(&release, "host0")).await.unwrap();
    let first = event_where(&mut events, "a job", |event| job_of(event).is_some()).await;
    assert_eq!(job_of(&first).unwrap().0, JobState::Pending);
    event_where(&mut events, "it is scaled", is_scaled).await;

    client.scale(&to_host(&release, "host1")).await.unwrap();
    event_where(&mut events, "it has moved", is_scaled).await;
    let jobs = client.jobs("blog").await.unwrap();
    let hosts: Vec<&str> = jobs
        .iter()
        .filter(|job| job.is_active())
        .map(|job| &*job.host_id)
        .collect();
    assert_eq!(hosts, ["host1"]);

    let request = client.scale(&to_host(&release, "host7")).await.unwrap();
    let blocked = event_where(&mut events, "nothing can take it", |event| {
        job_of(event).is_some_and(|(state, _)| state == JobState::Blocked)
    })
    .await;
    let (_, job) = job_of(&blocked).unwrap();
    let why = job.host_error.clone().unwrap();
    assert!(why.contains("host=host7"), "{why}");
    assert!(client.jobs("blog").await.unwrap().contains(&job));
    world
        .until("the old one stays", |state| up(state, &release, "web") == 1)
        .await;
    let query = EventQuery::of("blog")
        .only(&[EventKind::ScaleRequest])
        .about(&request.id);
    let told = client.list_events(&query).await.unwrap();
    assert_eq!(told.len(), 1, "it is not complete: {told:?}");
}

#[tokio::test]
async fn a_scale_whose_jobs_keep_crashing_is_not_complete_and_they_are_listed() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let client = world.client().await;
    let app = client.create_app(&App::named("blog")).await.unwrap();
    let mut release = release_of(&app, "flap");
    // Without a service there is no health check.
    release.processes.get_mut("web").unwrap().ports = vec![Port::default()];
    let release = client.create_release(&release).await.unwrap();
    let mut events = world.store().watch_events(Some(0));
    client.scale(&scale_to(&release, 1)).await.unwrap();
    event_where(&mut events, "it crashes again and again", |event| {
        assert!(!is_scaled(event), "{event:?}");
        job_of(event).is_some_and(|(state, job)| {
            let is_seen = state == JobState::Crashed && job.restarts >= Some(3);
            assert!(!is_seen || job.is_active());
            is_seen && job.host_error.is_some()
        })
    })
    .await;
    assert_eq!(client.active_jobs().await.unwrap().len(), 1);
}

#[tokio::test]
async fn an_app_is_refused_more_than_its_share_and_deploys_with_what_it_has() {
    let world = World::with_hosts(1).await;
    let _controller = world.controller();
    let platform = &world.platform;
    let greedy = App {
        meta: [(App::SHARE.to_owned(), "1".to_owned())].into(),
        ..App::named("greedy")
    };
    let greedy = platform.create_app(greedy).await.unwrap();
    let many = platform.create_release(release_of(&greedy, "ok"));
    let many = many.await.unwrap();
    let first = NewDeployment {
        processes: [("web".to_owned(), 20)].into(),
        ..NewDeployment::of(&many.id)
    };
    for refused in [
        platform.scale(scale_to(&many, 20)).await.map(|_| ()),
        platform
            .create_deployment("greedy", first)
            .await
            .map(|_| ()),
    ] {
        let why = refused.unwrap_err().to_string();
        assert!(why.contains("its share is 1 %"), "{why}");
    }
    // A hundredth of 64 GiB has room for 10 jobs that need 64 MiB each.
    platform.set_release("greedy", &many.id).await.unwrap();
    platform.scale(scale_to(&many, 10)).await.unwrap();
    world.until_up(&many, "web", 10).await;

    let next = platform.create_release(release_of(&greedy, "ok"));
    let next = next.await.unwrap();
    platform.deploy("greedy", &next.id).await.unwrap();
    world.until_up(&next, "web", 10).await;
    world.until_up(&many, "web", 0).await;
}

#[tokio::test]
async fn an_app_has_no_more_jobs_than_it_may_whatever_release_they_are_of() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let platform = world.platform.for_caller(Caller::holder("ci"));
    let user = User::of(&mut world, platform.clone()).await;
    let app = platform.create_app(App::named("shop")).await.unwrap();
    let first = platform.create_release(release_of(&app, "ok")).await;
    let first = first.unwrap();
    platform.set_release("shop", &first.id).await.unwrap();
    let refused = async |args: &str, why: &str| {
        let output = user.flynn(args).await;
        let said = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success() && said.contains(why), "{said}");
    };
    let why = "would have 1000 jobs, and may have 200; run fewer, or have an operator of the cluster raise the limit with `flynn -a shop share --jobs 1000`";
    refused("-a shop scale web=1000", why).await;
    let why = "may have 200 jobs; choose a smaller max, or have an operator of the cluster raise the limit with `flynn -a shop share --jobs 500`";
    refused("-a shop autoscale web --max 500", why).await;
    user.says("-a shop share --jobs 3").await;
    user.says("-a shop scale web=2").await;

    let mut second = release_of(&app, "hang");
    // They need next to nothing.
    let tiny = Limits {
        request: Some(1),
        limit: Some(1 << 20),
    };
    second.processes.get_mut("web").unwrap().resources.memory = Some(tiny);
    let second = platform.create_release(second).await.unwrap();
    let beside = platform.scale(scale_to(&second, 2)).await.unwrap_err();
    assert!(beside.to_string().contains("would have 4 jobs"), "{beside}");

    // While the app is deployed, its jobs are there twice, but for a while only.
    let deployment = platform.deploy("shop", &second.id).await.unwrap();
    world
        .until("a new job is there", |state| {
            live(state, &second, "web") > 0
        })
        .await;
    let command = |args: &str| NewJob {
        args: vec![args.to_owned()],
        ..NewJob::default()
    };
    let one_off = platform.run("shop", &command("ok")).await.unwrap();
    let fourth = platform.run("shop", &command("ok")).await.unwrap_err();
    assert!(fourth.to_string().contains("would have 4 jobs"), "{fourth}");
    platform.cancel_deployment(&deployment.id).await.unwrap();
    world.until_up(&first, "web", 2).await;

    refused("-a shop scale web=3", "would have 4 jobs").await;
    // It can still be pushed.
    let receiver = platform.for_caller(Caller::holder("receive"));
    receiver.run("shop", &command("finish")).await.unwrap();
    platform.kill("shop", &one_off.uuid).await.unwrap();
    world
        .until("no one-off job is under way", |state| {
            let ended = |group: &Arc<Group>| {
                let status = state.group_status(&group.id);
                status.is_some_and(|status| status.is_complete)
            };
            let mut groups = state.groups().filter(|group| group.kind.ends());
            groups.all(ended)
        })
        .await;
    user.says("-a shop scale web=3").await;
    user.says("-a shop share --jobs 1").await;
    user.says("-a shop scale web=2").await;

    platform.delete_formation("shop", &first.id).await.unwrap();
    let anew = NewDeployment {
        processes: [("web".to_owned(), 2)].into(),
        ..NewDeployment::of(&first.id)
    };
    let refused = platform.create_deployment("shop", anew).await.unwrap_err();
    assert!(
        refused.to_string().contains("would have 2 jobs"),
        "{refused}"
    );
}

#[tokio::test]
async fn a_rollback_does_not_bring_back_more_jobs_than_the_app_may_have() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let platform = world.platform.for_caller(Caller::holder("ci"));
    let user = User::of(&mut world, platform.clone()).await;
    let app = platform.create_app(App::named("shop")).await.unwrap();
    user.says("-a shop share --jobs 3").await;
    let mut first = release_of(&app, "ok");
    let worker = ProcessType::command(["ok"]);
    first.processes.insert("worker".to_owned(), worker);
    let first = platform.create_release(first).await.unwrap();
    platform.deploy("shop", &first.id).await.unwrap();
    user.says("-a shop scale web=1 worker=2").await;
    let second = platform.create_release(release_of(&app, "ok")).await;
    let deployment = platform.deploy("shop", &second.unwrap().id).await.unwrap();
    crate::deploy::ended(world.store(), &deployment).await;
    user.says("-a shop scale web=3").await;

    let refused = platform.deploy("shop", &first.id).await.unwrap_err();
    assert!(
        refused.to_string().contains("would have 5 jobs"),
        "{refused}"
    );
    user.says("-a shop scale web=1").await;
    platform.deploy("shop", &first.id).await.unwrap();
}

/// One record that cannot be read must not stop the platform.
#[tokio::test]
async fn a_step_of_the_controller_that_fails_holds_up_no_other() {
    let world = World::with_hosts(1).await;
    let damaged = Key::parse("controller/jobs/other/job").unwrap();
    let damage = vec![Op::put(damaged, "{")];
    world.backend.commit(Vec::new(), damage).await.unwrap();
    let _controller = world.controller();
    let app = world.platform.create_app(App::named("blog")).await.unwrap();
    let release = world.platform.create_release(release_of(&app, "ok"));
    let release = release.await.unwrap();
    let mut events = world.store().watch_events(Some(0));
    world.platform.scale(scale_to(&release, 1)).await.unwrap();
    event_where(&mut events, "it is scaled", is_scaled).await;
}

/// A deployment may end between a client's look at the app and its request.
#[tokio::test]
async fn a_scale_for_the_current_release_does_not_bring_a_replaced_one_back() {
    let world = World::with_hosts(0).await;
    let platform = &world.platform;
    let old = world.blog(0).await;
    let mut request = serde_json::to_value(scale_to(&old, 5)).unwrap();
    request["if_current"] = true.into();
    let request = || serde_json::from_value(request.clone()).unwrap();

    let app = platform.app("blog").await.unwrap();
    let new = platform.create_release(release_of(&app, "sleep"));
    let new = new.await.unwrap();
    platform.set_release("blog", &new.id).await.unwrap();
    let refused = platform.scale(request()).await.unwrap_err();
    assert!(refused.to_string().contains("try again"), "{refused}");

    platform.set_release("blog", &old.id).await.unwrap();
    platform.scale(request()).await.unwrap();
}
