//! What `flynn logout` keeps.

use axum::http::StatusCode;
use flynn_controller::cli::config::Config;

use crate::world::{KEY, World};

#[tokio::test]
async fn a_refused_logout_keeps_the_key_of_the_cluster() {
    let mut world = World::with_hosts(1).await;
    let user = world
        .user_with_faults(|_| Some(StatusCode::UNAUTHORIZED))
        .await;
    let told = user.is_told("logout").await;
    assert!(told.contains("so it is kept"), "{told}");
    let config = Config::load(&user.dir.path().join("flynnrc")).unwrap();
    assert_eq!(config.clusters[0].key, KEY);
}
