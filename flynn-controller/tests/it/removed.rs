//! What was removed gives no access any more.

use std::sync::Arc;

use flynn_controller::{
    auth::BackendKeys,
    http::{Client, EventQuery, Secret, Server},
    model::NewExec,
};
use futures::StreamExt as _;
use tokio::{io::AsyncReadExt as _, time::timeout};

use crate::{
    rights::{People, Scene},
    streams::FakeStreams,
    world::DEADLINE,
};

#[tokio::test]
async fn streams_and_terminals_end_with_their_api_key() {
    let mut scene = Scene::new(&People::new().await).await;
    let backend = Arc::clone(&scene.world.backend);
    let key = BackendKeys::create(&*backend, "admin").await.unwrap();
    let keys = Arc::new(BackendKeys::follow(Arc::clone(&backend)));
    let platform = scene.world.platform_with(Arc::new(FakeStreams::new()));
    let router = Server::new(platform.clone(), keys).into_router();
    let url = scene.world.serve_wrapped(platform, |_| router).await;
    let client = Client::new(vec![url], Secret::new(key)).unwrap();
    let (app, job) = (&scene.names["app"], &scene.names["job"]);
    let query = EventQuery::of(app).with_past();
    let mut events = client.events(&query, None).await.unwrap();
    let shell = NewExec {
        args: vec!["sh".to_owned()],
        ..NewExec::default()
    };
    let mut terminal = client.exec(app, job, &shell).await.unwrap();
    events.next().await.unwrap().unwrap();

    BackendKeys::create(&*backend, "admin").await.unwrap();
    let ended = timeout(DEADLINE, events.count()).await;
    ended.expect("the stream ends");
    let _ = timeout(DEADLINE, terminal.read_to_end(&mut Vec::new()))
        .await
        .expect("the terminal ends");
}
