//! Advice and shorthands do not lead to another app, or to more apps than the one that is named.

use axum::http::StatusCode;

use crate::world::World;

#[tokio::test]
async fn the_words_of_other_platforms_count_only_as_the_first_command() {
    let mut world = World::with_hosts(0).await;
    let user = world.user().await;
    user.says("create addons").await;
    user.says("-a addons addons").await;
    user.says("help rollback").await;
    for (command, wrong) in [
        ("deployment stop", "scale"),
        ("deployment rollback", "'release'"),
    ] {
        let told = user.is_told(&format!("-a addons {command}")).await;
        assert!(!told.contains(wrong), "{told}");
    }
}

#[tokio::test]
async fn a_command_for_many_apps_is_refused_when_one_is_named() {
    let mut world = World::with_hosts(0).await;
    let user = world.user().await;
    user.says("create blog").await;
    for command in [
        "metrics otlp https://example.org",
        "drain --all-apps add syslog://example.org:514",
        "drain add --team shops syslog://example.org:514",
        "alert --all-apps add https://example.org",
    ] {
        let told = user.is_told(&format!("-a blog {command}")).await;
        assert!(told.contains("and -a only one"), "{command}: {told}");
    }
}

#[tokio::test]
async fn the_app_may_be_named_between_deploy_and_image() {
    let mut world = World::with_hosts(0).await;
    let user = world.user().await;
    let told = user.is_told("deploy -a blog image nginx").await;
    assert!(told.contains("app blog does not exist"), "{told}");
    let told = user.is_told("-a blog deploy . image nginx").await;
    assert!(told.contains("not both"), "{told}");
}

#[tokio::test]
async fn the_doctor_tells_what_was_found_and_that_a_request_failed() {
    for failing in ["/alerts", "/deployments"] {
        let mut world = World::with_hosts(0).await;
        world.blog(0).await;
        let user = world.user_with_faults(move |request| {
            let fails = request.uri().path().ends_with(failing);
            fails.then_some(StatusCode::INTERNAL_SERVER_ERROR)
        });
        let said = String::from_utf8(user.await.flynn("doctor").await.stdout).unwrap();
        assert!(said.contains("No host has room"), "{failing}: {said}");
        assert!(said.contains("was not checked"), "{failing}: {said}");
    }
}
