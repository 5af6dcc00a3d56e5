//! Databases whose creation never finished.

use std::sync::{Arc, atomic::Ordering};

use axum::http::StatusCode;

use super::world_with;
use crate::databases::{Databases, for_app};

#[tokio::test]
async fn an_app_is_deleted_without_an_offer_to_restore_its_unfinished_database() {
    let databases = Arc::new(Databases::default());
    let mut world = world_with(&databases).await;
    let _controller = world.controller();
    let user = world.user().await;
    let platform = &world.platform;
    databases.loses_next_answer.store(true, Ordering::SeqCst);
    let lost = platform.add_resource("postgres", for_app("shop")).await;
    lost.unwrap_err();
    *databases.deletion_failure.lock() = Some(StatusCode::UNAUTHORIZED);

    let said = user.says("-a shop delete -y").await;
    assert!(said.contains("Deleted shop."), "{said}");
    assert!(!said.contains("resource restore"), "{said}");
}
