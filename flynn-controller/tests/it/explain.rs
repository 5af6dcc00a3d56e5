//! `flynn explain` and `flynn doctor`.

use std::{net::TcpListener, sync::Arc};

use flynn_controller::{
    cli::config::Config,
    model::{App, Artifact, Limits, ProcessType, Release, Time},
    reconcile::group_id,
};
use flynn_sched::{Cluster as _, ClusterState, Host, HostId, HostLink as _, Resources};
use serde_json::json;

use crate::{
    cli::User,
    streams::FakeStreams,
    world::{KEY, World, live, release_of, scale_to},
};

#[tokio::test]
async fn an_app_that_is_not_as_wanted_is_explained_with_the_command_that_mends_it() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let streams = Arc::new(FakeStreams::new());
    let platform = world.platform_with(Arc::<FakeStreams>::clone(&streams));
    let user = User::of(&mut world, platform).await;
    let app = world.platform.create_app(App::named("blog")).await.unwrap();
    let explained = user.says("-a blog explain").await;
    assert_eq!(
        explained,
        "! blog has no release yet, so nothing of it can run. Push its code with git, or deploy its directory:\n    $ flynn -a blog deploy DIRECTORY\n"
    );

    // Another app has most of the one host.
    let other = world.platform.create_app(App::named("big")).await.unwrap();
    let large = |mut release: Release, name: &str| {
        let limits = Limits {
            request: Some(40 << 30),
            limit: Some(40 << 30),
        };
        let mut process = ProcessType::command(["ok"]);
        process.resources.memory = Some(limits);
        release.processes.insert(name.to_owned(), process);
        release
    };
    let release = large(release_of(&other, "ok"), "web");
    let release = world.platform.create_release(release).await.unwrap();
    let set = world.platform.set_release("big", &release.id);
    set.await.unwrap();
    user.says("-a big share 100").await;
    user.says("-a big scale web=1").await;

    let release = large(release_of(&app, "crash"), "worker");
    let release = world.platform.create_release(release).await.unwrap();
    let set = world.platform.set_release("blog", &release.id);
    set.await.unwrap();
    user.says("-a blog share 100").await;
    user.says("-a blog scale --no-wait web=1 worker=1").await;
    let is_so = |state: &ClusterState| {
        let is_blocked = |group| {
            state
                .group_status(group)
                .is_some_and(|it| it.blocked.is_some())
        };
        let worker = group_id(&release.app_id, &release.id, "worker").unwrap();
        let is_crashing = |job: &Arc<flynn_sched::Job>| job.status.restarts > 1;
        is_blocked(&worker) && state.jobs().any(is_crashing)
    };
    world
        .until("one job crashes, and one has no place", is_so)
        .await;
    let state = world.cluster.snapshot().await.unwrap();
    let crashing = state.jobs().find(|job| job.status.restarts > 1).unwrap();
    streams.write(crashing.id.as_str(), 1, "stderr", "no database");
    let web = user.says("-a blog explain web").await;
    let mut lines = web.lines();
    assert_eq!(lines.next(), Some("web: 0 of 1 job up"));
    let why = "! web.1 crashed: exited with status 1 after 0.2 s. web.1 was started again ";
    assert!(lines.next().unwrap().starts_with(why), "{web}");
    assert_eq!(lines.next(), Some("    | no database"));
    assert_eq!(lines.next(), Some("    $ flynn -a blog log -j web.1"));
    let worker = user.says("-a blog explain worker").await;
    let why = "needs 40 GiB of memory, ";
    assert!(worker.contains(why), "{worker}");
    assert!(
        worker.ends_with("    $ flynn -a blog limit -t worker\n"),
        "{worker}"
    );

    let doctor = user.flynn("doctor").await;
    assert_eq!(doctor.status.code(), Some(1));
    let said = String::from_utf8(doctor.stdout).unwrap();
    assert!(said.contains("! blog: web.1 crashed"), "{said}");
    assert!(said.contains(why) && !said.contains("! big"), "{said}");
    assert!(!said.contains("No job of"), "the cause is enough: {said}");
    let well = user.says("-a big doctor").await;
    assert!(well.starts_with("Found nothing wrong."), "{well}");

    user.says("-a big route add http big.example.org --maintenance")
        .await;
    let closed = user.says("-a big explain").await;
    assert!(closed.ends_with(" --no-maintenance\n"), "{closed}");
    let told = user
        .is_told("-a big route add http big.example.org/api")
        .await;
    assert!(told.contains("does not take --maintenance from"), "{told}");
}

#[tokio::test]
async fn the_doctor_names_ten_apps_that_have_no_job_up_and_counts_the_others() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let user = world.user().await;
    world.blog(0).await;
    let platform = &world.platform;
    for number in 0..11 {
        let name = format!("shop{number}");
        let app = platform.create_app(App::named(&name)).await.unwrap();
        let release = platform.create_release(release_of(&app, "hang")).await;
        let release = release.unwrap();
        platform.set_release(&name, &release.id).await.unwrap();
        platform.scale(scale_to(&release, 1)).await.unwrap();
    }
    world
        .until("all jobs are placed", |state| state.jobs().count() == 11)
        .await;
    let starting = user.says("-a shop0 doctor").await;
    assert!(starting.starts_with("Found nothing wrong."), "{starting}");

    let arch = std::env::consts::ARCH;
    let faketime = format!("/usr/lib/{arch}-linux-gnu/faketime/libfaketimeMT.so.1");
    if !std::path::Path::new(&faketime).exists() {
        return eprintln!("skipped: libfaketime is not installed");
    }
    let later = async |args: &str| {
        let mut flynn = user.command(crate::cli::FLYNN);
        flynn.env("LD_PRELOAD", &faketime).env("FAKETIME", "+2m");
        flynn.env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        flynn.args(args.split(' ')).output().await.unwrap()
    };
    let doctor = later("-a shop0 doctor").await;
    let said = String::from_utf8(doctor.stdout).unwrap();
    let down = "! shop0: No job of web is up. This shows the cause and the remedy:\n    $ flynn -a shop0 explain web\n";
    assert!(said.ends_with(down), "{said}");
    assert_eq!(doctor.status.code(), Some(1));
    let said = String::from_utf8(later("doctor").await.stdout).unwrap();
    assert_eq!(said.matches("No job of web is up").count(), 10, "{said}");
    assert!(said.contains("up of 1 more process type."), "{said}");
    assert!(!said.contains("blog"), "{said}");
}

#[tokio::test]
async fn a_doctor_who_reaches_no_controller_says_why() {
    let user = User::at("127.0.0.1:1");
    let mut world = World::with_hosts(0).await;
    let platform = world.platform.clone();
    let stranger = User::of(&mut world, platform).await;
    let config = stranger.dir.path().join("flynnrc");
    let text = std::fs::read_to_string(&config).unwrap();
    std::fs::write(&config, text.replace(KEY, "another")).unwrap();
    for (user, why, command) in [
        (
            user,
            "! Nothing answers at http://127.0.0.1:",
            "systemctl status flynn-host",
        ),
        (
            stranger,
            "! The controller at http://controller.example.com refuses the key",
            "flynn cluster add --force test example.com KEY --addresses 127.0.0.1:",
        ),
    ] {
        let output = user.flynn("doctor").await;
        assert_eq!(output.status.code(), Some(1));
        let said = String::from_utf8(output.stdout).unwrap();
        assert!(said.starts_with(why), "{said}");
        assert!(said.contains(&format!("\n    $ {command}")), "{said}");
    }
}

#[tokio::test]
async fn a_git_url_at_which_nothing_answers_is_found() {
    let mut world = World::with_hosts(1).await;
    let user = world.user().await;
    let init = user.command("git").args(["init", "-q"]).status().await;
    assert!(init.unwrap().success());
    let doctor = async |addr: &str| {
        let path = user.dir.path().join("flynnrc");
        let mut config = Config::load(&path).unwrap();
        config.clusters[0].git_url = format!("ssh://git@{addr}");
        config.save(&path).unwrap();
        String::from_utf8(user.flynn("doctor").await.stdout).unwrap()
    };
    let receiver = TcpListener::bind("127.0.0.1:0").unwrap();
    let said = doctor(&receiver.local_addr().unwrap().to_string()).await;
    assert!(!said.contains("Nothing answers"), "{said}");
    let said = doctor("127.0.0.1:1").await;
    let why = "! Nothing answers at ssh://git@127.0.0.1:1,";
    assert!(said.contains(why), "{said}");
}

#[tokio::test]
async fn a_release_names_its_image() {
    let mut world = World::with_hosts(0).await;
    let user = world.user().await;
    let app = world.platform.create_app(App::named("blog")).await.unwrap();
    let sha256 = "0".repeat(64);
    let image = Artifact::image("nginx:1", &sha256);
    let image = world.platform.create_artifact(image).await.unwrap();
    let mut release = release_of(&app, "ok");
    release.artifacts.push(image.id);
    let release = world.platform.create_release(release).await.unwrap();
    let shown = user
        .says(&format!("-a blog release show {}", release.name()))
        .await;
    let line = format!("Image:     nginx:1@sha256:{sha256}");
    assert!(shown.contains(&line), "{shown}");
}

#[tokio::test]
async fn a_silent_host_is_found_unless_it_is_new_or_lost() {
    let mut world = World::with_hosts(0).await;
    let user = world.user().await;
    let mut members = Vec::new();
    for (id, began_ms, silent) in [
        ("deaf", 1, vec!["old", "new", "dead", "gone"]),
        ("old", 1, vec![]),
        ("new", Time::now().as_millis(), vec![]),
        ("dead", 1, vec!["old"]),
    ] {
        let mut host = json!(Host::new(HostId::parse(id).unwrap(), Resources::default()));
        host["addr"] = json!(id);
        host["began_ms"] = json!(began_ms);
        host["silent_peers"] = json!(silent);
        let host = serde_json::from_value(host).unwrap();
        members.push(world.cluster.join(host).await.unwrap());
    }
    members.pop().unwrap().leave().await.unwrap();
    world
        .until("a host is lost", |state| state.lost_hosts().count() == 1)
        .await;
    let said = String::from_utf8(user.flynn("doctor").await.stdout).unwrap();
    assert!(
        said.contains("Host deaf hears nothing from old through WireGuard"),
        "{said}"
    );
    assert_eq!(said.matches("51820").count(), 1, "{said}");
}

#[tokio::test]
async fn a_cluster_without_room_is_found() {
    let mut world = World::with_hosts(0).await;
    let user = world.user().await;
    let doctor = user.flynn("doctor").await;
    let said = String::from_utf8(doctor.stdout).unwrap();
    let why = "! No host has room for another job.";
    assert!(said.starts_with(why), "{said}");
}

#[tokio::test]
async fn the_doctor_of_one_app_says_that_it_skips_the_hosts() {
    let mut world = World::with_hosts(0).await;
    let user = world.user().await;
    world.platform.create_app(App::named("blog")).await.unwrap();
    for (command, skips) in [("-a blog doctor", true), ("doctor", false)] {
        let told = user.is_told(command).await;
        assert_eq!(told.contains("hosts are not checked"), skips, "{told}");
    }
}

#[tokio::test]
async fn the_doctor_only_mentions_a_deployment_that_was_taken_back() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let user = world.user().await;
    let old = world.blog(1).await;
    let app = world.platform.app("blog").await.unwrap();
    let next = world.platform.create_release(release_of(&app, "crash"));
    let next = next.await.unwrap();
    let deployment = world.platform.deploy("blog", &next.id).await.unwrap();
    crate::deploy::ended(world.store(), &deployment).await;
    world.until_up(&old, "web", 1).await;
    let doctor = user.flynn("-a blog doctor").await;
    assert!(doctor.status.success(), "{doctor:?}");
    assert!(doctor.stdout.starts_with(b"Found nothing else wrong."));
    let told = String::from_utf8(doctor.stderr).unwrap();
    assert!(told.contains("blog: The deployment of v2 failed"), "{told}");
}

#[tokio::test]
async fn a_paused_deployment_is_named_and_no_false_alarm_raised() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let user = world.user().await;
    let old = world.blog(1).await;
    let app = world.platform.app("blog").await.unwrap();
    let next = world.platform.create_release(release_of(&app, "hang"));
    let next = next.await.unwrap();
    let deployment = world.platform.deploy("blog", &next.id).await.unwrap();
    let has_begun = |state: &ClusterState| live(state, &next, "web") == 1;
    world.until("the new job starts", has_begun).await;
    let paused = world.platform.pause_deployment(&deployment.id);
    paused.await.unwrap();
    let why = "The deployment of v2 is paused. This lets it go on:\n    $ flynn -a blog deployment resume\n";
    assert_eq!(
        user.says("-a blog explain").await,
        format!("web: 1 of 1 job up\n! {why}")
    );
    let doctor = user.flynn("-a blog doctor").await;
    let said = String::from_utf8(doctor.stdout).unwrap();
    assert_eq!(said, format!("! blog: {why}"));
    world.until_up(&old, "web", 1).await;
}

#[tokio::test]
async fn jobs_of_another_release_are_named_with_the_command_that_stops_them() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let user = world.user().await;
    let old = world.blog(1).await;
    let app = world.platform.app("blog").await.unwrap();
    let next = world.platform.create_release(release_of(&app, "ok"));
    let next = next.await.unwrap();
    world.platform.set_release("blog", &next.id).await.unwrap();
    user.says("-a blog scale web=1").await;

    let stop = "-a blog scale --release v1 web=0";
    let said = user.says("-a blog explain").await;
    let why = "! v1 is not the current release, but still has jobs: web.";
    assert!(said.contains(why), "{said}");
    assert!(said.ends_with(&format!("    $ flynn {stop}\n")), "{said}");
    user.says(stop).await;
    world.until_up(&old, "web", 0).await;
    let said = user.says("-a blog explain").await;
    assert!(said.ends_with("blog is as wanted.\n"), "{said}");
}

#[tokio::test]
async fn a_volume_without_its_process_type_and_the_least_count_of_jobs_are_named() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let user = world.user().await;
    let mut release = world.blog(0).await;
    user.says("-a blog autoscale web --min 2 --max 3").await;
    let said = user.says("-a blog explain").await;
    assert!(said.contains("$ flynn -a blog scale web=2"), "{said}");

    user.says("-a blog volume add web /data").await;
    assert!(!user.says("-a blog explain").await.contains("/data"));
    let web = release.processes.remove("web").unwrap();
    release.processes.insert("store".to_owned(), web);
    release.id.clear();
    let renamed = world.platform.create_release(release).await.unwrap();
    let set = world.platform.set_release("blog", &renamed.id).await;
    set.unwrap();
    let said = user.says("-a blog explain").await;
    assert!(said.contains("No job sees the volume /data"), "{said}");
    assert!(said.contains("have an operator remove"), "{said}");
}
