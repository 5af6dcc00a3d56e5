//! What `flynn doctor` says about databases.

use std::sync::{Arc, atomic::Ordering};

use axum::http::StatusCode;
use flynn_controller::{http::Secret, model::Provider, provider::SERVICE};

use super::{register, world_with};
use crate::databases::{Databases, for_app, postgres};

#[tokio::test]
async fn a_database_without_a_primary_is_found_and_explained() {
    let databases = Arc::new(Databases::default());
    let mut world = world_with(&databases).await;
    let user = world.user().await;
    user.says("-a shop resource add postgres").await;
    for lacks_primary in [false, true] {
        databases
            .lacks_primary
            .store(lacks_primary, Ordering::SeqCst);
        for (command, is_affected) in [
            ("doctor", true),
            ("-a shop explain", true),
            ("-a blog doctor", false),
        ] {
            let said = String::from_utf8(user.flynn(command).await.stdout).unwrap();
            let is_told = said.contains("    $ flynn -a postgres log");
            assert_eq!(is_told, lacks_primary && is_affected, "{command}: {said}");
        }
    }
}

#[tokio::test]
async fn the_doctor_names_a_database_that_lacks_a_copy() {
    let databases = Arc::new(Databases::default());
    let mut world = world_with(&databases).await;
    let user = world.user().await;
    user.says("-a shop resource add postgres").await;
    for lacks_copy in [false, true] {
        databases.lacks_copy.store(lacks_copy, Ordering::SeqCst);
        let said = String::from_utf8(user.flynn("doctor").await.stdout).unwrap();
        let is_told = said.contains("A copy of shop-postgres is missing");
        assert_eq!(is_told, lacks_copy, "{said}");
    }
}

#[tokio::test]
async fn the_doctor_names_a_database_of_whose_servers_it_learns_nothing() {
    let databases = Arc::new(Databases::default());
    let mut world = world_with(&databases).await;
    world.platform = world.platform.clone().with_credentials(Secret::new("key"));
    let user = world.user().await;
    user.says("-a shop resource add postgres").await;
    databases.tells_no_status.store(true, Ordering::SeqCst);
    let _registered = register(&world, &databases).await;
    let own = Provider {
        name: "own".to_owned(),
        ..postgres(&format!("discovery://{SERVICE}"))
    };
    world.platform.add_provider(own).await.unwrap();
    let added = world.platform.add_resource("own", for_app("blog")).await;
    added.unwrap();
    for (command, names_blog) in [
        ("doctor", true),
        ("-a blog doctor", true),
        ("-a shop doctor", false),
    ] {
        let said = String::from_utf8(user.flynn(command).await.stdout).unwrap();
        assert_eq!(said.contains("status of blog-own"), names_blog, "{said}");
        assert!(
            !said.contains("shop-postgres"),
            "other providers need not tell a status"
        );
    }
}

#[tokio::test]
async fn the_doctor_names_a_database_whose_check_fails_unless_it_is_gone() {
    let mut world = world_with(&Arc::default()).await;
    let added = world
        .platform
        .add_resource("postgres", for_app("shop"))
        .await;
    added.unwrap();
    for (status, is_told) in [
        (StatusCode::INTERNAL_SERVER_ERROR, true),
        (StatusCode::NOT_FOUND, false),
    ] {
        let user = world
            .user_with_faults(move |request| {
                let is_check = request.uri().path().contains("/resources/");
                is_check.then_some(status)
            })
            .await;
        let said = String::from_utf8(user.flynn("-a shop doctor").await.stdout).unwrap();
        let why = "The status of shop-postgres is unknown.";
        assert_eq!(said.contains(why), is_told, "{said}");
    }
}
