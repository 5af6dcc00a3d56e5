//! New passwords for databases.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use flynn_controller::{
    Error,
    model::{EventQuery, ProcessType, Provider},
};

use super::world_with;
use crate::{
    databases::{Databases, for_app},
    deploy::ended,
    faulty::{Fault, Faulty},
    world::{event_where, platform, release_of, scale_to},
};

#[tokio::test]
async fn a_new_password_waits_for_no_deployment_and_no_canary() {
    let mut world = world_with(&Arc::default()).await;
    let user = world.user().await;
    let platform = &world.platform;
    user.says("-a shop resource add postgres").await;
    user.says("-a shop deployment strategy canary").await;
    let shop = platform.app("shop").await.unwrap();
    let env = platform.current_release("shop").await.unwrap().unwrap().env;
    let next = async || {
        let mut release = release_of(&shop, "sleep");
        release.env.clone_from(&env);
        platform.create_release(release).await.unwrap()
    };
    let first = next().await;
    platform.set_release("shop", &first.id).await.unwrap();
    platform.scale(scale_to(&first, 1)).await.unwrap();
    let open = platform.deploy("shop", &next().await.id).await.unwrap();
    assert!(open.canary.is_some());
    let rotate = async || platform.rotate_resource("postgres", "shop-postgres").await;
    let refused = rotate().await.unwrap_err().to_string();
    assert!(refused.contains("is being deployed"), "{refused}");

    platform.cancel_deployment(&open.id).await.unwrap();
    let mut renewed = release_of(&shop, "sleep");
    let outdated = next().await;
    rotate().await.unwrap().add_to(&mut renewed.env);
    let outdated = platform.deploy("shop", &outdated.id).await.unwrap();
    assert!(outdated.canary.is_some());
    platform.cancel_deployment(&outdated.id).await.unwrap();
    let renewed = platform.create_release(renewed).await.unwrap();
    let urgent = platform.deploy("shop", &renewed.id).await.unwrap();
    assert_eq!(urgent.canary, None);
}

#[tokio::test]
async fn a_release_command_that_fails_does_not_keep_a_new_password_from_the_app() {
    let mut world = world_with(&Arc::default()).await;
    let _controller = world.controller();
    let user = world.user().await;
    let platform = &world.platform;
    user.says("-a shop resource add postgres").await;
    let mut release = release_of(&platform.app("shop").await.unwrap(), "sleep");
    release.env = platform.current_release("shop").await.unwrap().unwrap().env;
    let command = ProcessType::command(["fail"]);
    release.processes.insert("release".to_owned(), command);
    let release = platform.create_release(release).await.unwrap();
    platform.set_release("shop", &release.id).await.unwrap();
    platform.scale(scale_to(&release, 1)).await.unwrap();

    user.says("-a shop resource rotate postgres").await;
    let renewed = platform.current_release("shop").await.unwrap().unwrap();
    assert_ne!(renewed.env, release.env);
    world.until_up(&renewed, "web", 1).await;
    let told = user.is_told("-a shop env set OTHER=1").await;
    assert!(told.contains("The release command failed"), "{told}");

    // Another database may be empty, so the command runs for it.
    platform
        .rotate_resource("postgres", "shop-postgres")
        .await
        .unwrap();
    let mut moved = release_of(&platform.app("shop").await.unwrap(), "sleep");
    moved.processes = release.processes;
    moved.env = [("DATABASE_URL", "postgres://elsewhere")].into();
    let moved = platform.create_release(moved).await.unwrap();
    let deployment = platform.deploy("shop", &moved.id).await.unwrap();
    let error = ended(world.store(), &deployment).await.pop().unwrap().error;
    assert!(error.contains("The release command failed"), "{error}");
}

#[tokio::test]
async fn a_new_password_reaches_all_apps_their_own_variables_and_earlier_releases() {
    let mut world = world_with(&Arc::default()).await;
    let _controller = world.controller();
    let user = world.user().await;
    let url = async |app: &str, name: &str| {
        user.says(&format!("-a {app} env get {name} --reveal"))
            .await
    };
    user.says("-a shop resource add postgres").await;
    user.says("-a blog resource attach shop-postgres").await;
    user.says("-a blog env set OWN=postgres://databases/1?pool=5")
        .await;
    // The first attempt ends before any app has heard of it.
    let interrupted = world.platform.rotate_resource("postgres", "shop-postgres");
    interrupted.await.unwrap();
    user.says("-a shop resource rotate postgres").await;
    let new = "postgres://:password-2@databases";
    assert_eq!(url("shop", "DATABASE_URL").await.trim(), new);
    assert_eq!(url("blog", "OWN").await, format!("{new}?pool=5\n"));

    user.says("-a blog release rollback v1 -y").await;
    assert_eq!(url("blog", "DATABASE_URL").await.trim(), new);
    let events = world.store().events(&EventQuery::default()).await.unwrap();
    assert!(
        !serde_json::to_string(&events)
            .unwrap()
            .contains("password-1")
    );

    let told = user.is_told("-a shop resource failover postgres").await;
    assert!(
        told.contains("postgres does not offer `failover`"),
        "{told}"
    );
}

#[tokio::test]
async fn a_new_password_reaches_the_variables_of_a_process_type() {
    let mut world = world_with(&Arc::default()).await;
    let _controller = world.controller();
    let user = world.user().await;
    let platform = &world.platform;
    let current = async || platform.current_release("shop").await.unwrap().unwrap();
    user.says("-a shop resource add postgres").await;
    user.says("-a shop resource rotate postgres").await;
    let mut release = release_of(&platform.app("shop").await.unwrap(), "sleep");
    release.env = current().await.env;
    release.processes.get_mut("web").unwrap().env = release.env.clone();
    let release = platform.create_release(release).await.unwrap();
    platform.set_release("shop", &release.id).await.unwrap();

    let rollback = format!("release rollback {} -y", release.name());
    for command in ["resource rotate postgres", &rollback] {
        user.says(&format!("-a shop {command}")).await;
        let renewed = current().await;
        assert_ne!(renewed.env, release.env);
        assert_eq!(renewed.processes["web"].env, renewed.env, "{command}");
    }
    // As after a rotation whose deployment has failed.
    let interrupted = platform.rotate_resource("postgres", "shop-postgres");
    interrupted.await.unwrap();
    user.says("-a shop resource attach shop-postgres").await;
    let renewed = current().await;
    assert_eq!(renewed.processes["web"].env, renewed.env);
}

#[tokio::test]
async fn a_new_password_reaches_an_app_that_has_only_its_own_copy_of_the_url() {
    let mut world = world_with(&Arc::default()).await;
    let _controller = world.controller();
    let user = world.user().await;
    user.says("-a shop resource add postgres").await;
    user.says("-a shop resource rotate postgres").await;
    let release = world.platform.current_release("shop").await.unwrap();
    user.says("-a shop env set --secret DB=postgres://:password-1@databases")
        .await;
    for name in release.unwrap().env.keys() {
        user.says(&format!("-a shop env unset {name}")).await;
    }
    let current = async || {
        let release = world.platform.current_release("shop").await.unwrap();
        release.unwrap().name()
    };
    let before = current().await;
    user.says("-a shop resource rotate pg").await;
    let url = user.says("-a shop env get DB --reveal").await;
    assert_eq!(url.trim(), "postgres://:password-2@databases");

    user.says(&format!("-a shop release rollback {before} -y"))
        .await;
    assert_eq!(user.says("-a shop env get DB --reveal").await, url);

    // A release with the present secret needs no copy.
    let renewed = current().await;
    user.says("-a shop env set OTHER=1").await;
    user.says(&format!("-a shop release rollback {renewed} -y"))
        .await;
    assert_eq!(current().await, renewed);
}

#[tokio::test]
async fn an_app_that_an_interrupted_rotation_left_behind_is_explained() {
    let mut world = world_with(&Arc::default()).await;
    let _controller = world.controller();
    let user = world.user().await;
    user.says("-a shop resource add postgres").await;
    let interrupted = world.platform.rotate_resource("postgres", "shop-postgres");
    interrupted.await.unwrap();
    let remedy = "-a shop resource attach shop-postgres";
    let said = user.says("-a shop explain").await;
    assert!(said.contains(remedy), "{said}");
    user.says(remedy).await;
    let said = user.says("-a shop explain").await;
    assert!(!said.contains(remedy), "{said}");
}

#[tokio::test]
async fn a_rotation_whose_new_password_was_not_recorded_is_explained() {
    let databases = Arc::new(Databases::default());
    let mut world = world_with(&databases).await;
    let _controller = world.controller();
    let user = world.user().await;
    user.says("-a shop resource add postgres").await;
    let rotate = async || {
        world
            .platform
            .rotate_resource("postgres", "shop-postgres")
            .await
    };
    let remedy = "-a shop resource rotate shop-postgres";
    let is_advised = async || user.says("-a shop explain").await.contains(remedy);

    databases.refuses.store(true, Ordering::SeqCst);
    rotate().await.unwrap_err();
    assert!(!is_advised().await);

    databases.refuses.store(false, Ordering::SeqCst);
    databases.loses_next_answer.store(true, Ordering::SeqCst);
    rotate().await.unwrap_err();
    assert!(is_advised().await);
    user.says(remedy).await;
    assert!(!is_advised().await);
}

#[tokio::test]
async fn a_new_password_is_recorded_though_the_client_hangs_up() {
    let databases = Arc::new(Databases::default());
    let world = world_with(&databases).await;
    let platform = &world.platform;
    let added = platform.add_resource("postgres", for_app("shop")).await;
    let id = added.unwrap().id;
    tokio::select! {
        biased;
        () = databases.rotated.notified() => {}
        rotated = platform.rotate_resource("postgres", &id) => panic!("it ended: {rotated:?}"),
    }
    let mut events = world.store().watch_events(Some(0));
    event_where(&mut events, "the new password is recorded", |event| {
        event.data["rotations"] == 1
    })
    .await;
}

#[tokio::test]
async fn clients_that_hang_up_leave_only_so_many_rotations() {
    let world = world_with(&Arc::default()).await;
    let added = world.platform.add_resource("postgres", for_app("shop"));
    let id = added.await.unwrap().id;
    let mut stuck = Faulty::over(Arc::clone(&world.backend));
    stuck.planned = Some((0, Fault::DiesBefore));
    let stuck = platform(&(Arc::new(stuck) as _), Arc::clone(&world.cluster));
    let stuck = stuck.audited("POST /rotate", String::new(), Vec::new());
    let runtime = tokio::runtime::Handle::current().metrics();
    let before = runtime.num_alive_tasks();
    tokio::time::pause();
    for _ in 0..200 {
        let rotation = stuck.rotate_resource("postgres", &id);
        let hung_up = tokio::time::timeout(Duration::from_millis(1), rotation);
        assert!(matches!(
            hung_up.await,
            Err(_) | Ok(Err(Error::Conflict { .. }))
        ));
    }
    assert!(runtime.num_alive_tasks() < before + 100);
}

#[tokio::test]
async fn the_rotations_of_one_app_do_not_delay_those_of_another() {
    let databases = Arc::new(Databases::default());
    let world = world_with(&databases).await;
    let platform = &world.platform;
    let silent = Provider {
        name: "silent".to_owned(),
        url: format!("{}/silent", databases.serve().await),
        ..Provider::default()
    };
    platform.add_provider(silent).await.unwrap();
    for (provider, app) in [("silent", "shop"), ("postgres", "blog")] {
        platform.add_resource(provider, for_app(app)).await.unwrap();
    }
    for _ in 0..100 {
        let rotation = platform.rotate_resource("silent", "shop-silent");
        let _ = tokio::time::timeout(Duration::from_millis(1), rotation).await;
    }
    // More than may run at once: a rotation that has ended does not count.
    for _ in 0..10 {
        let rotation = platform.rotate_resource("postgres", "blog-postgres");
        let rotated = tokio::time::timeout(Duration::from_secs(10), rotation).await;
        rotated.expect("blog does not wait for shop").unwrap();
    }
}
