//! The autoscaler waits for a team's lock, as people do.

use std::{sync::Arc, time::Duration};

use flynn_controller::model::{Counts, ScaleRequest};

use super::{autoscaled, jobs};
use crate::{
    faulty::{Fault, Faulty},
    world::{World, platform},
};

#[tokio::test(start_paused = true)]
async fn the_load_does_not_undo_a_scale_to_zero_that_it_has_waited_for() {
    let world = World::with_hosts(1).await;
    let stop_slowly = async || {
        world.platform.put_quota("red", jobs(9)).await.unwrap();
        let release = world.platform.app("shop").await.unwrap().release.unwrap();
        let mut slow = Faulty::over(Arc::clone(&world.backend));
        // The first commit takes the team's lock.
        slow.planned = Some((1, Fault::Late(Duration::from_secs(2))));
        let slow = platform(&(Arc::new(slow) as _), Arc::clone(&world.cluster));
        let stop = ScaleRequest::to("shop", release, Counts::from([("web".to_owned(), 0)]));
        tokio::spawn(async move { slow.scale(stop).await.unwrap() });
        // Time is paused, so the lock is taken when this ends.
        tokio::time::sleep(Duration::from_millis(1)).await;
    };
    let counts = autoscaled(&world, &[("web", 1)], stop_slowly).await;
    assert_eq!(counts["web"], 0);
}
