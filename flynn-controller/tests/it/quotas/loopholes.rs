//! Requests that are each within a quota must not exceed it by their order or their timing.

use flynn_controller::Error;

use super::{jobs, of_red};
use crate::world::{World, release_of, scale_to};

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
