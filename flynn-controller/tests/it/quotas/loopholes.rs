//! Requests that are each within a quota must not exceed it by their order or their timing.

use std::{sync::Arc, time::Duration};

use flynn_controller::{
    Error,
    model::{App, Cron, Limits, NewDeployment, Release, TeamLimits},
};
use flynn_sched::{ClusterState, GroupId};

use super::{jobs, of_red};
use crate::{
    databases::{Databases, for_app, postgres},
    faulty::{Fault, Faulty},
    world::{World, release_of, scale_to},
};

/// The quota counts only one release of a deployment. If it admitted the request, a cancel before the write would let both stay.
#[tokio::test]
async fn a_release_that_is_being_deployed_is_refused_before_the_quota_is_asked() {
    let world = World::with_hosts(0).await;
    let platform = &world.platform;
    let (shop, first) = of_red(platform, "shop").await;
    platform.put_quota("red", jobs(3)).await.unwrap();
    platform.scale(scale_to(&first, 3)).await.unwrap();
    let next = platform.create_release(release_of(&shop, "sleep")).await;
    let next = next.unwrap();
    platform.deploy("shop", &next.id).await.unwrap();
    for release in [&first, &next] {
        let refused = platform.scale(scale_to(release, 4)).await.unwrap_err();
        assert!(matches!(refused, Error::Conflict { .. }), "{refused}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_cron_that_is_deleted_while_its_replacement_waits_leaves_no_room() {
    let world = World::with_hosts(0).await;
    let platform = &world.platform;
    let (_, release) = of_red(platform, "shop").await;
    let cron = Cron {
        schedule: "@daily".to_owned(),
        args: vec!["sleep".to_owned()],
        ..Cron::default()
    };
    let cron = platform.put_cron("shop", cron).await.unwrap();
    platform.put_quota("red", jobs(1)).await.unwrap();
    let mut slow = Faulty::over(Arc::clone(&world.backend));
    // The first commit takes the team's lock.
    slow.planned = Some((0, Fault::Late(Duration::from_secs(3))));
    let slow = crate::world::platform(&(Arc::new(slow) as _), Arc::clone(&world.cluster));
    let (replaced, ()) = tokio::join!(slow.put_cron("shop", cron), async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        platform.delete_cron("shop", "sleep").await.unwrap();
        platform.scale(scale_to(&release, 1)).await.unwrap();
    });
    let refusal = replaced.unwrap_err().to_string();
    assert!(refusal.contains("its quota is 1"), "{refusal}");
}

/// The app `shop` of the team `red`, whose one job never comes up.
async fn stuck(world: &World) -> (App, Release) {
    let platform = &world.platform;
    let (shop, _) = of_red(platform, "shop").await;
    let release = platform.create_release(release_of(&shop, "hang")).await;
    let release = release.unwrap();
    platform.set_release("shop", &release.id).await.unwrap();
    platform.scale(scale_to(&release, 1)).await.unwrap();
    (shop, release)
}

/// A release whose deployment is cancelled while so many of its jobs are up.
async fn cancelled(world: &World, app: &App, count: u32) -> Release {
    let platform = &world.platform;
    let current = world.store().app(&app.id).await.unwrap().unwrap().release;
    let current = world.store().release(&current.unwrap()).await;
    let current = current.unwrap().unwrap();
    platform.scale(scale_to(&current, count)).await.unwrap();
    // Its worker never comes up, so the deployment waits.
    let mut release = release_of(app, "sleep");
    let hangs = current.processes["web"].clone();
    release.processes.insert("worker".to_owned(), hangs);
    let release = platform.create_release(release).await.unwrap();
    let new = NewDeployment {
        processes: [("worker".to_owned(), 1)].into(),
        ..NewDeployment::of(&release.id)
    };
    let deployment = platform.create_deployment(&app.id, new).await.unwrap();
    world.until_up(&release, "web", count as usize).await;
    platform.cancel_deployment(&deployment.id).await.unwrap();
    platform.scale(scale_to(&current, 1)).await.unwrap();
    let is_worker = |id: &GroupId| id.as_str().ends_with(".worker");
    let is_gone = |state: &ClusterState| !state.groups().any(|it| is_worker(&it.id));
    world.until("the worker is gone", is_gone).await;
    release
}

#[tokio::test]
async fn only_the_two_largest_failed_releases_keep_their_jobs() {
    let world = World::with_hosts(1).await;
    let _controller = world.controller();
    let (shop, _) = stuck(&world).await;
    let first = cancelled(&world, &shop, 3).await;
    let second = cancelled(&world, &shop, 1).await;
    let third = cancelled(&world, &shop, 2).await;
    world.until_up(&second, "web", 0).await;
    world.until_up(&first, "web", 3).await;
    world.until_up(&third, "web", 2).await;
}

#[tokio::test]
async fn jobs_of_a_cancelled_deployment_take_room_from_other_apps_only() {
    let world = World::with_hosts(1).await;
    let (platform, _controller) = (&world.platform, world.controller());
    let (shop, current) = stuck(&world).await;
    let (_, blog) = of_red(platform, "blog").await;
    platform.put_quota("red", jobs(3)).await.unwrap();
    let failed = cancelled(&world, &shop, 2).await;
    assert_eq!(platform.quota("red").await.unwrap().used.jobs, 2);
    // An empty formation does not hide them.
    platform.scale(scale_to(&failed, 0)).await.unwrap();
    let refused = platform.scale(scale_to(&blog, 2)).await.unwrap_err();
    assert!(
        refused.to_string().contains("would have 4 jobs"),
        "{refused}"
    );
    platform.scale(scale_to(&current, 3)).await.unwrap();
    platform.deploy("shop", &failed.id).await.unwrap();
}

#[tokio::test]
async fn jobs_that_were_scaled_by_hand_count_while_their_release_is_deployed() {
    let world = World::with_hosts(0).await;
    let platform = &world.platform;
    let (shop, current) = of_red(platform, "shop").await;
    let other = platform.create_release(release_of(&shop, "sleep")).await;
    let other = other.unwrap();
    platform.put_quota("red", jobs(4)).await.unwrap();
    for release in [&current, &other] {
        platform.scale(scale_to(release, 2)).await.unwrap();
    }
    platform.deploy("shop", &other.id).await.unwrap();
    assert_eq!(platform.quota("red").await.unwrap().used.jobs, 4);
}

#[tokio::test]
async fn a_team_with_many_removed_databases_gets_no_new_one() {
    let mut world = World::with_hosts(0).await;
    let _controller = world.controller();
    let user = world.user().await;
    let platform = &world.platform;
    let provider = postgres(&Arc::new(Databases::default()).serve().await);
    platform.add_provider(provider).await.unwrap();
    of_red(platform, "shop").await;
    of_red(platform, "blog").await;
    let set_quota = async |most: u64| {
        let limits = TeamLimits {
            databases: Some(most),
            ..TeamLimits::default()
        };
        platform.put_quota("red", limits).await.unwrap();
    };
    let add = async |app: &str| platform.add_resource("postgres", for_app(app)).await;
    set_quota(1).await;
    add("blog").await.unwrap();
    user.says("-a blog delete -y").await;
    let mut last = String::new();
    for _ in 0..10 {
        last = add("shop").await.unwrap().id;
        platform.remove_resource("postgres", &last).await.unwrap();
    }
    let refused = add("shop").await.unwrap_err().to_string();
    assert!(refused.contains("has 11 removed databases"), "{refused}");

    platform.purge_resource("postgres", &last).await.unwrap();
    last = add("shop").await.unwrap().id;
    platform.remove_resource("postgres", &last).await.unwrap();
    add("shop").await.unwrap_err();
    set_quota(11).await;
    add("shop").await.unwrap();
}

#[tokio::test]
async fn a_request_above_the_limit_counts_against_the_quota() {
    let world = World::with_hosts(4).await;
    let platform = &world.platform;
    let (shop, _) = of_red(platform, "shop").await;
    let quota = TeamLimits {
        memory_bytes: Some(1 << 30),
        ..TeamLimits::default()
    };
    platform.put_quota("red", quota).await.unwrap();
    let mut release = release_of(&shop, "sleep");
    let (request, limit) = (Some(2 << 30), Some(32 << 20));
    let web = release.processes.get_mut("web").unwrap();
    web.resources.memory = Some(Limits { request, limit });
    let release = platform.create_release(release).await.unwrap();
    let refused = platform.scale(scale_to(&release, 1)).await.unwrap_err();
    assert!(refused.to_string().contains("quota"), "{refused}");
}
