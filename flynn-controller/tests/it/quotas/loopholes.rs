//! Requests that are each within a quota must not exceed it by their order or their timing.

use std::{sync::Arc, time::Duration};

use flynn_controller::{Error, model::Cron};

use super::{jobs, of_red};
use crate::{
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
