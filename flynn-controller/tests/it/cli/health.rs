//! `flynn health`.

use crate::world::World;

#[tokio::test]
async fn a_failing_path_restarts_no_job_of_a_web_without_ports() {
    let mut world = World::with_hosts(1).await;
    world.blog(0).await;
    let user = world.user().await;
    user.says("-a blog health /ready").await;
    let client = world.client().await;
    let release = client.current_release("blog").await.unwrap().unwrap();
    let service = release.processes["web"].ports[0].service.as_ref();
    let check = service.unwrap().check.as_ref().unwrap();
    assert_eq!((&*check.path, check.kill_down), ("/ready", false));
}
