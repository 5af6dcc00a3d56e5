//! `flynn limit`.

use flynn_controller::model::App;
use flynn_sched::Cluster as _;

use crate::world::World;

#[tokio::test]
async fn the_default_limits_are_shown_before_the_first_push() {
    let mut world = World::with_hosts(0).await;
    let user = world.user().await;
    world.platform.create_app(App::named("shop")).await.unwrap();
    let defaults = "(default):  cpu=1000  max_fd=10000  memory=1GiB  temp_disk=100MiB\n";
    assert_eq!(user.says("-a shop limit").await, defaults);
    user.says("-a shop env set A=1").await;
    assert_eq!(user.says("-a shop limit").await, defaults);
}

#[tokio::test]
async fn limits_are_shown_and_set_in_a_new_release() {
    let mut world = World::with_hosts(0).await;
    let user = world.user().await;
    world.blog(0).await;
    let shown = user.says("-a blog limit").await;
    assert_eq!(
        shown.trim_end(),
        "web:  cpu=1000  max_fd=10000  memory=1GiB  temp_disk=100MiB"
    );
    let set = "-a blog limit set web memory=512M cpu=500 max_fd=2000 max_pids=100 disk=1G";
    assert_eq!(user.says(set).await, "Created release v2.\n");
    assert_eq!(user.says(set).await, "Nothing changes.\n");
    let shown = user.says("-a blog limit -t web").await;
    assert_eq!(
        shown.trim_end(),
        "web:  cpu=500  max_fd=2000  max_pids=100  memory=512MiB  temp_disk=1GiB"
    );
    user.says("-a blog limit set slugbuilder memory=2G").await;
    let shown = user.says("-a blog limit -t slugbuilder").await;
    assert!(shown.contains("memory=2GiB  temp_disk=8GiB"), "{shown}");
    let unknown = user.flynn("-a blog limit set wbe memory=1G").await;
    let said = String::from_utf8(unknown.stderr).unwrap();
    assert!(said.contains("the app has no process type wbe"), "{said}");
    assert!(said.contains("flynn.toml, under [limit.wbe]"), "{said}");
}

#[tokio::test]
async fn a_one_off_job_gets_the_limits_of_web_that_are_above_the_defaults() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let user = world.user().await;
    world.blog(0).await;
    user.says("-a blog limit set web memory=2G disk=50M").await;
    user.says("-a blog run -d sleep").await;
    let state = world.cluster.snapshot().await.unwrap();
    let limit = state.groups().next().unwrap().spec.limit;
    assert_eq!((limit.memory_bytes, limit.disk_bytes), (2 << 30, 100 << 20));
}

#[tokio::test]
async fn no_limit_is_raised_above_what_the_largest_host_has() {
    let mut world = World::with_hosts(1).await;
    let user = world.user().await;
    world.blog(0).await;
    for (limit, why) in [
        (
            "memory=900G",
            "no host has 900 GiB of memory for web; the most is 64 GiB",
        ),
        (
            "cpu=100000",
            "no host has 100000 thousandths of a processor for web; the most is 64000",
        ),
    ] {
        let said = user
            .is_told(&format!("-a blog limit set web {limit}"))
            .await;
        assert!(said.contains(why), "{said}");
    }
    user.says("-a blog limit set web memory=64G cpu=64000")
        .await;
}
