//! Volumes: they belong to the app, keep its jobs on their host, and can be had back for a while.

mod closed_host;
mod releases;

use std::{sync::Arc, time::Duration};

use axum::http::StatusCode;
use flynn_controller::{
    http::Client,
    model::{
        App, Autoscale, EventKind, Job, NewDeployment, Port, ProcessType, Release, Restore,
        ScaleRequest, Time, Volume, VolumeRequest,
    },
    platform::MAX_VOLUMES,
};
use flynn_sched::{Cluster as _, JobId};

use crate::{
    faulty::{Fault, Faulty},
    streams::FakeStreams,
    world::{World, event_where, platform, release_of, scale_to},
};

/// An app with two jobs of `web`.
async fn blog(world: &World, client: &Client) -> (App, Release) {
    let app = client.create_app(&App::named("blog")).await.unwrap();
    let release = client
        .create_release(&release_of(&app, "ok"))
        .await
        .unwrap();
    client.set_release(&app.id, &release.id).await.unwrap();
    client.scale(&scale_to(&release, 2)).await.unwrap();
    world.until_up(&release, "web", 2).await;
    (app, release)
}

fn data(path: &str, host: &str) -> Volume {
    Volume {
        job_type: "web".to_owned(),
        path: path.to_owned(),
        host_id: host.to_owned(),
        size_bytes: Some(1 << 30),
        ..Volume::default()
    }
}

#[tokio::test]
async fn a_volume_command_that_fails_halfway_says_what_it_has_changed() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    world.blog(1).await;
    let user = world
        .user_with_faults(|request| {
            let is_scale = request.uri().path().contains("/scale/");
            is_scale.then_some(StatusCode::CONFLICT)
        })
        .await;
    for (command, part) in [
        ("add web /data", "/data is on host0 now"),
        ("remove /data", "`flynn -a blog volume restore "),
    ] {
        let told = user.is_told(&format!("-a blog volume {command}")).await;
        assert!(told.contains(part), "{command}: {told}");
    }
}

#[tokio::test]
async fn whoever_adds_a_cron_learns_that_it_sees_no_volume() {
    let mut world = World::with_hosts(1).await;
    world.blog(0).await;
    let user = world.user().await;
    let is_warned = async |name: &str| {
        let add = format!("-a blog cron add @daily {name}");
        user.is_told(&add).await.contains("volumes")
    };
    assert!(!is_warned("report").await);
    user.says("-a blog volume add web /data").await;
    assert!(is_warned("backup").await);
}

#[tokio::test]
async fn two_volumes_of_a_type_cannot_have_one_variable() {
    let world = World::with_hosts(1).await;
    world.blog(0).await;
    let add = async |path: &str| world.platform.add_volume("blog", data(path, "")).await;
    let first = add("/data/a-b").await.unwrap();
    let error = add("/data/a_b").await.unwrap_err().to_string();
    assert!(error.contains("FLYNN_VOLUME_DATA_A_B"), "{error}");
    assert_eq!(add("/data/a-b").await.unwrap().id, first.id);
}

#[tokio::test]
async fn of_two_volumes_with_one_path_the_one_of_the_named_type_is_removed() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let mut release = world.blog(0).await;
    let web = release.processes["web"].clone();
    release.processes.insert(
        "store".to_owned(),
        ProcessType {
            ports: Vec::new(),
            ..web
        },
    );
    release.id.clear();
    let release = world.platform.create_release(release).await.unwrap();
    world
        .platform
        .set_release("blog", &release.id)
        .await
        .unwrap();
    let user = world.user().await;
    for command in ["add web /data", "add store /data", "remove web /data"] {
        user.says(&format!("-a blog volume {command}")).await;
    }
    let volumes = world.platform.volumes("blog").await.unwrap();
    let mut used = volumes.iter().filter(|it| it.decommissioned_at.is_none());
    assert_eq!(used.next().unwrap().job_type, "store");
}

#[tokio::test]
async fn whoever_adds_a_volume_in_place_of_a_removed_one_learns_the_way_back() {
    let mut world = World::with_hosts(1).await;
    world.blog(0).await;
    let (user, platform) = (world.user().await, &world.platform);
    let old = platform
        .add_volume("blog", data("/data", ""))
        .await
        .unwrap();
    platform.remove_volume("blog", &old.id).await.unwrap();
    let told = user.is_told("-a blog volume add web /data").await;
    assert!(told.contains("/data begins empty"), "{told}");
    assert!(told.contains("an operator types"), "{told}");
    let resized = user.is_told("-a blog volume add web /data 2G").await;
    assert!(!resized.contains("begins empty"), "{resized}");

    for advice in told.split('`').filter_map(|it| it.strip_prefix("flynn ")) {
        user.says(advice).await;
    }
    assert_eq!(platform.volume("blog", "/data").await.unwrap().id, old.id);

    let told = user.is_told("-a blog volume restore /data").await;
    assert!(told.contains("/data; remove that one first"), "{told}");
    // Two removed volumes have the path then.
    let said = user.says("-a blog volume remove /data").await;
    assert!(said.contains(&format!("restore {}`", old.id)), "{said}");
}

/// The next app of that name would mount it.
#[tokio::test]
async fn an_app_that_is_gone_gets_no_volume() {
    let world = World::with_hosts(0).await;
    let add = |volumes: &mut Vec<Volume>| {
        volumes.push(data("/data", "host0"));
        Ok(())
    };
    let added = world.store().change_volumes("gone", &add).await;
    assert!(added.unwrap_err().to_string().contains("app gone"));
}

#[tokio::test]
async fn nobody_is_told_to_give_up_a_volume_for_one_whose_host_is_gone() {
    let mut world = World::with_hosts(1).await;
    let release = world.blog(0).await;
    let user = world.user().await;
    let lost = Volume {
        id: "old".to_owned(),
        app: release.app_id,
        ..data("/data", "lost")
    };
    let add = |volumes: &mut Vec<Volume>| {
        volumes.push(lost.clone());
        Ok(())
    };
    world.store().change_volumes("blog", &add).await.unwrap();
    world.platform.remove_volume("blog", "old").await.unwrap();
    for command in ["list", "add web /data", "restore old"] {
        let output = user.flynn(&format!("-a blog volume {command}")).await;
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(said.contains("(lost is down)"), "{command}: {said}");
        assert!(!said.contains("volume remove"), "{command}: {said}");
        assert!(!said.contains("remove that one"), "{command}: {said}");
    }
    // Otherwise it would be purged when its host comes back too late.
    world.platform.remove_volume("blog", "/data").await.unwrap();
    world.platform.restore_volume("blog", "old").await.unwrap();
}

/// Waits until both jobs are up on the host, with volumes at these paths and no others.
async fn until_on(world: &World, host: &str, paths: &[&str]) {
    world
        .until(&format!("both are on {host} with {paths:?}"), |state| {
            let live = state.jobs().filter(|job| !job.status.phase.is_final());
            let live: Vec<_> = live.collect();
            let is_so = |job: &&Arc<flynn_sched::Job>| {
                let seen = job.spec.volumes.iter().map(|volume| volume.label());
                let is_there = host.is_empty() || job.host.as_str() == host;
                is_there && !job.is_stopping && seen.eq(paths.iter().copied())
            };
            live.len() == 2 && live.iter().all(is_so)
        })
        .await;
}

fn first_deployment(release: &Release) -> NewDeployment {
    NewDeployment {
        processes: [("web".to_owned(), 2)].into(),
        ..NewDeployment::of(&release.id)
    }
}

#[tokio::test]
async fn the_first_jobs_of_an_app_have_the_volumes_that_were_added_before_its_push() {
    let mut world = World::with_hosts(2).await;
    let _controller = world.controller();
    let (user, platform) = (world.user().await, &world.platform);
    let app = platform.create_app(App::named("blog")).await.unwrap();
    let said = user.says("-a blog volume add web /data --host host0").await;
    assert!(said.contains("to one-down-one-up."), "{said}");
    user.says("-a blog volume move /data -y --host host1").await;

    // `flynn env set` makes such a release.
    let mut empty = release_of(&app, "ok");
    empty.processes.clear();
    let empty = platform.create_release(empty).await.unwrap();
    platform.set_release("blog", &empty.id).await.unwrap();
    user.says("-a blog volume add web /cache").await;
    for (name, why) in [("release", "no process type"), ("a.b", "letters, digits")] {
        let add = format!("-a blog volume add {name} /data");
        let told = user.is_told(&add).await;
        assert!(told.contains(why), "{told}");
    }

    let release = platform.create_release(release_of(&app, "ok")).await;
    let new = first_deployment(&release.unwrap());
    let refused = platform.create_deployment("blog", new.clone()).await;
    let error = refused.unwrap_err().to_string();
    assert!(error.contains("several jobs of web"), "{error}");
    user.says("-a blog deployment strategy all-at-once").await;
    platform.create_deployment("blog", new).await.unwrap();
    until_on(&world, "host1", &["/data", "/cache"]).await;
}

#[tokio::test]
async fn no_volume_is_added_under_several_jobs_if_the_strategy_keeps_it_for_one() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let (user, platform) = (world.user().await, &world.platform);
    let app = platform.create_app(App::named("blog")).await.unwrap();
    let release = platform.create_release(release_of(&app, "ok")).await;
    let release = release.unwrap();
    platform.set_release("blog", &release.id).await.unwrap();
    user.says("-a blog scale web=2").await;
    user.says("-a blog volume add web /uploads").await;
    user.says("-a blog deployment strategy one-down-one-up")
        .await;
    let told = user.is_told("-a blog volume add web /data").await;
    assert!(told.contains("several jobs of web"), "{told}");
    // A volume that is there can still get another size.
    user.says("-a blog volume add web /uploads 2G").await;
}

#[tokio::test]
async fn no_volume_is_added_during_the_first_deployment() {
    // Without a controller, the deployment does not end.
    let world = World::with_hosts(1).await;
    let platform = &world.platform;
    let app = platform.create_app(App::named("blog")).await.unwrap();
    let release = platform.create_release(release_of(&app, "ok")).await;
    let new = first_deployment(&release.unwrap());
    platform.create_deployment("blog", new).await.unwrap();
    let added = platform.add_volume("blog", data("/data", "")).await;
    let error = added.unwrap_err().to_string();
    assert!(error.contains("is in progress"), "{error}");
}

#[tokio::test]
async fn the_single_job_of_a_volume_stops_first_unless_another_server_would_pause() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let client = world.client().await;
    for (name, count, others, ports, strategy) in [
        ("alone", 1, 0, 1, "one-down-one-up"),
        ("shared", 2, 0, 0, "all-at-once"),
        ("with-worker", 1, 1, 0, "one-down-one-up"),
        ("with-server", 1, 1, 1, "all-at-once"),
        ("with-servers", 1, 2, 1, "one-down-one-up"),
    ] {
        let app = client.create_app(&App::named(name)).await.unwrap();
        let mut release = release_of(&app, "ok");
        let other = ProcessType {
            ports: vec![Port::default(); ports],
            ..ProcessType::command(["ok"])
        };
        release.processes.insert("other".to_owned(), other);
        let release = client.create_release(&release).await.unwrap();
        client.set_release(&app.id, &release.id).await.unwrap();
        let counts = [("web".to_owned(), count), ("other".to_owned(), others)];
        let request = ScaleRequest::to(&app.id, &release.id, counts.into());
        client.scale(&request).await.unwrap();
        client.add_volume(name, &data("/data", "")).await.unwrap();
        assert_eq!(client.app(name).await.unwrap().strategy, strategy);
    }
}

#[tokio::test]
async fn no_second_job_starts_on_a_volume_unasked() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let client = world.client().await;
    let (_, release) = blog(&world, &client).await;
    client.scale(&scale_to(&release, 1)).await.unwrap();
    client.add_volume("blog", &data("/data", "")).await.unwrap();
    let policy = Autoscale {
        min: 1,
        max: 2,
        cpu: 60,
        cooldown_seconds: None,
    };
    let by_load = client.put_autoscale("blog", "web", &policy).await;
    let by_hand = client.scale(&scale_to(&release, 2)).await;
    for error in [by_load.unwrap_err(), by_hand.unwrap_err()] {
        let error = error.to_string();
        assert!(error.contains("volume /data at the same time"), "{error}");
    }
    client.scale(&scale_to(&release, 0)).await.unwrap();
    let error = client.scale(&scale_to(&release, 2)).await.unwrap_err();
    assert!(error.to_string().contains("at the same time"), "{error}");
}

#[tokio::test]
async fn no_job_of_another_release_starts_on_a_volume_unasked() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let client = world.client().await;
    let (app, release) = blog(&world, &client).await;
    client.scale(&scale_to(&release, 1)).await.unwrap();
    client.add_volume("blog", &data("/data", "")).await.unwrap();
    let other = client.create_release(&release_of(&app, "ok")).await;
    let other = scale_to(&other.unwrap(), 1);
    let error = client.scale(&other).await.unwrap_err();
    assert!(error.to_string().contains("at the same time"), "{error}");
    client.scale(&scale_to(&release, 0)).await.unwrap();
    client.scale(&other).await.unwrap();
}

#[tokio::test]
async fn a_volume_is_not_restored_under_several_jobs_unasked() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let (client, platform) = (world.client().await, &world.platform);
    let (_, release) = blog(&world, &client).await;
    client.scale(&scale_to(&release, 1)).await.unwrap();
    client.add_volume("blog", &data("/data", "")).await.unwrap();
    platform.remove_volume("blog", "/data").await.unwrap();
    client.scale(&scale_to(&release, 2)).await.unwrap();
    let error = platform.restore_volume("blog", "/data").await.unwrap_err();
    assert!(error.to_string().contains("at the same time"), "{error}");
    client.scale(&scale_to(&release, 1)).await.unwrap();
    platform.restore_volume("blog", "/data").await.unwrap();
}

#[tokio::test]
async fn the_only_job_of_an_app_stops_first_if_its_release_names_a_volume() {
    let world = World::with_hosts(1).await;
    let platform = &world.platform;
    let app = platform.create_app(App::named("db")).await.unwrap();
    let mut release = release_of(&app, "ok");
    release.processes.get_mut("web").unwrap().volumes = vec![VolumeRequest {
        path: "/data".to_owned(),
        ..VolumeRequest::default()
    }];
    let release = platform.create_release(release).await.unwrap();
    platform.set_release("db", &release.id).await.unwrap();
    platform.scale(scale_to(&release, 1)).await.unwrap();
    let app = platform.app("db").await.unwrap();
    assert_eq!(app.strategy, "one-down-one-up");
}

#[tokio::test]
async fn a_release_command_cannot_name_a_volume() {
    let world = World::with_hosts(1).await;
    let app = world.platform.create_app(App::named("db")).await.unwrap();
    let mut command = ProcessType::command(["ok"]);
    command.volumes = vec![VolumeRequest {
        path: "/data".to_owned(),
        ..VolumeRequest::default()
    }];
    let mut release = release_of(&app, "ok");
    release.processes.insert("release".to_owned(), command);
    let refused = world.platform.create_release(release).await;
    let error = refused.unwrap_err().to_string();
    assert!(error.contains("volumes for the type release"), "{error}");
}

#[tokio::test]
async fn an_app_gets_its_strategy_though_its_first_volume_is_interrupted() {
    let world = World::with_hosts(1).await;
    let app = world.platform.create_app(App::named("db")).await.unwrap();
    let release = release_of(&app, "ok");
    let release = world.platform.create_release(release).await.unwrap();
    world.platform.set_release("db", &release.id).await.unwrap();
    let mut faulty = Faulty::over(Arc::clone(&world.backend));
    faulty.planned = Some((0, Fault::DiesAfter));
    let faulty = Arc::new(faulty);
    let dying = platform(
        &(Arc::<Faulty>::clone(&faulty) as _),
        Arc::clone(&world.cluster),
    );
    tokio::select! {
        added = dying.add_volume("db", data("/data", "")) => panic!("it ended: {added:?}"),
        () = faulty.death.notified() => {}
    }
    let repeated = world.platform.add_volume("db", data("/data", "")).await;
    repeated.unwrap();
    let app = world.platform.app("db").await.unwrap();
    assert_eq!(app.strategy, "one-down-one-up");
}

#[tokio::test]
async fn the_jobs_of_a_type_follow_its_volumes_whatever_their_release() {
    let mut world = World::with_hosts(3).await;
    let _controller = world.controller();
    let client = world.client().await;
    let (app, _) = blog(&world, &client).await;

    let volume = client.add_volume("blog", &data("/data", "")).await.unwrap();
    until_on(&world, &volume.host_id, &["/data"]).await;
    let other = ["host0", "host1", "host2"]
        .into_iter()
        .find(|host| *host != volume.host_id)
        .unwrap();

    for (wanted, why) in [
        (
            data("/data/more", ""),
            "is taken by the volume /data; choose another, or have an operator",
        ),
        (data("/usr/lib", ""), "must not be /usr/lib"),
        (data("/cache", other), "its volume /data is on"),
        (data("/cache", "host7"), "there are host0, host1, host2"),
        (
            Volume {
                job_type: "worker".to_owned(),
                ..data("/cache", "")
            },
            "has web",
        ),
    ] {
        let error = client.add_volume("blog", &wanted).await.unwrap_err();
        assert!(error.to_string().contains(why), "{error}");
    }

    // A release that knows nothing of volumes.
    let next = client
        .create_release(&release_of(&app, "ok"))
        .await
        .unwrap();
    let deployment = client.deploy("blog", &next.id).await.unwrap();
    crate::deploy::ended(world.store(), &deployment).await;
    world.until_up(&next, "web", 2).await;
    until_on(&world, &volume.host_id, &["/data"]).await;

    let mut events = world.store().watch_events(Some(0));
    client
        .add_volume("blog", &data("/cache", ""))
        .await
        .unwrap();
    event_where(&mut events, "it is told", |event| {
        event.kind == EventKind::Volume && event.data["path"] == "/cache"
    })
    .await;
    until_on(&world, &volume.host_id, &["/data", "/cache"]).await;
    let present = client.move_volume("blog", "/data", &volume.host_id).await;
    let error = present.unwrap_err().to_string();
    assert!(error.contains("already: name another host"), "{error}");
    let moved = client.move_volume("blog", "/data", other).await.unwrap();
    assert_eq!(moved.former_hosts, [volume.host_id]);
    until_on(&world, other, &["/data", "/cache"]).await;
    client.remove_volume("blog", "/cache").await.unwrap();
    until_on(&world, other, &["/data"]).await;
    client.restore_volume("blog", "/cache").await.unwrap();
    until_on(&world, other, &["/data", "/cache"]).await;

    let job = flynn_controller::model::NewJob {
        args: vec!["ok".to_owned()],
        mounts_from: "web".to_owned(),
        ..Default::default()
    };
    let Job { uuid, host_id, .. } = client.run("blog", &job).await.unwrap();
    assert_eq!(host_id, other);
    let state = world.cluster.snapshot().await.unwrap();
    let placed = state.job(&JobId::parse(uuid).unwrap()).unwrap();
    assert_eq!(placed.spec.volumes.len(), 2);
}

#[tokio::test]
async fn a_command_does_not_wait_for_a_volume_that_is_gone() {
    let mut world = World::with_hosts(1).await;
    let client = world.client().await;
    let release = world.blog(0).await;
    let lost = Volume {
        app: release.app_id,
        ..data("/data", "lost")
    };
    let add = |volumes: &mut Vec<Volume>| {
        volumes.push(lost.clone());
        Ok(())
    };
    world.store().change_volumes("blog", &add).await.unwrap();
    let job = flynn_controller::model::NewJob {
        args: vec!["ok".to_owned()],
        mounts_from: "web".to_owned(),
        ..Default::default()
    };
    let error = client.run("blog", &job).await.unwrap_err().to_string();
    assert!(
        error.contains("/data cannot be used (lost is down)"),
        "{error}"
    );
}

#[tokio::test]
async fn a_removed_volume_can_be_restored_for_a_week_though_its_app_was_deleted() {
    let mut world = World::with_hosts(2).await;
    let _controller = world.controller();
    let streams = Arc::new(FakeStreams::new());
    let platform = world.platform_with(Arc::<FakeStreams>::clone(&streams));
    let client = world.client_of(platform.clone()).await;
    let (app, _) = blog(&world, &client).await;
    let volume = client
        .add_volume("blog", &data("/data", "host0"))
        .await
        .unwrap();
    client.move_volume("blog", &volume.id, "").await.unwrap();

    let mut events = world.store().watch_events(Some(0));
    client.delete_app("blog").await.unwrap();
    event_where(&mut events, "it is deleted", |event| {
        event.kind == EventKind::AppDeletion
    })
    .await;
    client
        .restore_app(&app.id, &Restore::default())
        .await
        .unwrap();
    let restored = client.volume("blog", "/data").await.unwrap();
    assert_eq!((&restored.id, &*restored.host_id), (&volume.id, "host1"));
    until_on(&world, "host1", &["/data"]).await;

    client.remove_volume("blog", "/data").await.unwrap();
    let after = |days: u64| {
        let later = Duration::from_secs(days * 24 * 3600).as_millis();
        Time::from_millis(Time::now().as_millis() + u64::try_from(later).unwrap())
    };
    platform.purge_volumes(after(7)).await.unwrap();
    assert_eq!(client.volumes("blog").await.unwrap().len(), 1);
    assert!(streams.removed.lock().is_empty());
    platform.purge_volumes(after(8)).await.unwrap();
    assert_eq!(client.volumes("blog").await.unwrap(), []);
    let both = ["host0", "host1"].map(|host| format!("{host}/{}", volume.id));
    assert_eq!(*streams.removed.lock(), both);
    // By `add` and `move`, and not by the restore.
    assert_eq!(*streams.made.lock(), both);
    // A volume on a lost host cannot be deleted yet, and does not count towards the limit.
    let old = Volume {
        decommissioned_at: Some(Time::from_millis(0)),
        ..data("/old", "lost")
    };
    let fill = |volumes: &mut Vec<Volume>| {
        volumes.extend(vec![old.clone(); MAX_VOLUMES]);
        Ok(())
    };
    world.store().change_volumes("blog", &fill).await.unwrap();
    client.add_volume("blog", &data("/new", "")).await.unwrap();
}

#[tokio::test]
async fn a_change_that_is_refused_during_a_deployment_leaves_no_directory() {
    // Without a controller, the deployment does not end.
    let world = World::with_hosts(2).await;
    let streams = Arc::new(FakeStreams::new());
    let platform = world.platform_with(Arc::<FakeStreams>::clone(&streams));
    let app = platform.create_app(App::named("blog")).await.unwrap();
    let old = platform.create_release(release_of(&app, "ok"));
    let old = old.await.unwrap();
    platform.set_release("blog", &old.id).await.unwrap();
    platform.scale(scale_to(&old, 1)).await.unwrap();
    let added = platform.add_volume("blog", data("/data", "host0"));
    let volume = added.await.unwrap();
    let new = platform.create_release(release_of(&app, "sleep"));
    let new = new.await.unwrap();
    platform.deploy("blog", &new.id).await.unwrap();

    let added = platform.add_volume("blog", data("/cache", "")).await;
    let moved = platform.move_volume("blog", "/data", "host1").await;
    for refused in [added, moved] {
        let error = refused.unwrap_err().to_string();
        assert!(error.contains("is in progress"), "{error}");
    }
    assert_eq!(*streams.made.lock(), [format!("host0/{}", volume.id)]);
}

#[tokio::test]
async fn a_volume_is_given_another_size_and_removed_ones_of_one_path_are_told_apart() {
    let mut world = World::with_hosts(3).await;
    let _controller = world.controller();
    let client = world.client().await;
    blog(&world, &client).await;
    let volume = client
        .add_volume("blog", &data("/data", "host0"))
        .await
        .unwrap();
    let mut larger = data("/data", "");
    larger.size_bytes = Some(5 << 30);
    let same = client.add_volume("blog", &larger).await.unwrap();
    assert_eq!(
        (same.id, same.size_bytes),
        (volume.id.clone(), Some(5 << 30))
    );

    client.remove_volume("blog", "/data").await.unwrap();
    client.add_volume("blog", &larger).await.unwrap();
    client.remove_volume("blog", "/data").await.unwrap();
    let error = client.restore_volume("blog", "/data").await.unwrap_err();
    assert!(error.to_string().contains(&volume.id), "{error}");
    let restored = client.restore_volume("blog", &volume.id).await.unwrap();
    assert_eq!(restored.id, volume.id);
}

#[tokio::test]
async fn the_volumes_that_a_release_names_are_the_apps_own_where_its_jobs_may_run() {
    let mut world = World::with_hosts(3).await;
    let _controller = world.controller();
    let client = world.client().await;
    let app = client.create_app(&App::named("blog")).await.unwrap();
    let mut release = release_of(&app, "ok");
    let web = release.processes.get_mut("web").unwrap();
    web.volumes = vec![VolumeRequest {
        path: "/data".to_owned(),
        ..VolumeRequest::default()
    }];
    let other = web.clone();
    release.processes.insert("worker".to_owned(), other);
    let release = client.create_release(&release).await.unwrap();
    client.set_release("blog", &release.id).await.unwrap();
    assert_eq!(client.volumes("blog").await.unwrap(), []);

    let mut request = scale_to(&release, 2);
    let tag = [("host".to_owned(), "host1".to_owned())];
    request.new_tags = Some([("web".to_owned(), tag.into())].into());
    client.scale(&request).await.unwrap();
    until_on(&world, "host1", &["/data"]).await;
    let [volume] = client.volumes("blog").await.unwrap().try_into().unwrap();
    assert_eq!((&*volume.host_id, &volume.release), ("host1", &release.id));

    // Each process type has its own, and who removes one is not given another.
    client.remove_volume("blog", "/data").await.unwrap();
    request.new_processes = Some(
        [("web", 2), ("worker", 1)]
            .map(|(t, n)| (t.to_owned(), n))
            .into(),
    );
    client.scale(&request).await.unwrap();
    let volumes = client.volumes("blog").await.unwrap();
    let types: Vec<_> = volumes.iter().map(|volume| &*volume.job_type).collect();
    assert_eq!(types, ["web", "worker"]);
    client.restore_volume("blog", "/data").await.unwrap();
    let error = client.remove_volume("blog", "/data").await.unwrap_err();
    assert!(error.to_string().contains("name one by its id"), "{error}");
}
