//! The jobs of several releases on one volume.

use flynn_controller::model::NewDeployment;

use crate::world::{World, release_of, scale_to};

#[tokio::test]
async fn no_deployment_starts_a_job_on_the_volume_of_another_release_s_job() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let (user, platform) = (world.user().await, &world.platform);
    let first = world.blog(1).await;
    user.says("-a blog volume add web /data").await;
    let app = platform.app("blog").await.unwrap();
    let release = async || platform.create_release(release_of(&app, "ok")).await;
    // The job of the first release runs on.
    let second = release().await.unwrap();
    platform.set_release("blog", &second.id).await.unwrap();
    platform.scale(scale_to(&second, 1)).await.unwrap_err();

    let new = NewDeployment {
        processes: [("web".to_owned(), 1)].into(),
        ..NewDeployment::of(&release().await.unwrap().id)
    };
    let refused = platform.create_deployment("blog", new.clone()).await;
    let error = refused.unwrap_err().to_string();
    assert!(error.contains("several jobs of web"), "{error}");
    platform.scale(scale_to(&first, 0)).await.unwrap();
    platform.create_deployment("blog", new).await.unwrap();
}
