//! Which database `resource remove --purge` means, and what keeps a database from being purged.

use std::sync::Arc;

use super::{after, world_with};
use crate::{
    databases::Databases,
    world::{release_of, scale_to},
};

#[tokio::test]
async fn a_kind_does_not_mean_another_app_s_removed_database_of_that_name() {
    let mut world = world_with(&Arc::default()).await;
    let user = world.user().await;
    for command in [
        "-a blog resource add postgres --name postgres",
        "-a blog resource remove postgres",
        "-a shop resource add postgres",
    ] {
        user.says(command).await;
    }
    let purge = "-a shop resource remove postgres --purge";
    let told = user.is_told(purge).await;
    assert!(told.contains("database shop-postgres of shop?"), "{told}");
    let said = user.says(&format!("{purge} -y")).await;
    assert_eq!(said, "Purged shop-postgres.\n");
    let told = user.is_told(&format!("{purge} -y")).await;
    assert!(told.contains("shop has no database postgres"), "{told}");
}

#[tokio::test]
async fn a_kind_that_fits_a_removed_database_and_one_in_use_purges_neither() {
    let mut world = world_with(&Arc::default()).await;
    let user = world.user().await;
    for command in ["add postgres", "remove postgres", "add postgres --name new"] {
        user.says(&format!("-a shop resource {command}")).await;
    }
    for kind in ["postgres", "pg"] {
        let purge = format!("-a shop resource remove {kind} --purge -y");
        let told = user.is_told(&purge).await;
        for part in ["(new, in use)", "(shop-postgres, removed at "] {
            assert!(told.contains(part), "{told}");
        }
    }
    assert_eq!(world.platform.all_resources().await.unwrap().len(), 2);
}

#[tokio::test]
async fn a_removed_database_called_pg_does_not_get_another_one_purged() {
    let mut world = world_with(&Arc::default()).await;
    let user = world.user().await;
    user.says("-a blog resource add postgres --name pg").await;
    user.says("-a blog resource remove pg").await;
    user.is_told("-a shop resource remove pg --purge -y").await;
    user.says("-a shop resource add postgres").await;
    let told = user.is_told("-a shop resource remove pg --purge -y").await;
    assert!(told.contains("several databases"), "{told}");
}

#[tokio::test]
async fn a_removed_database_returns_to_all_apps_that_still_use_it() {
    let mut world = world_with(&Arc::default()).await;
    let user = world.user().await;
    user.says("-a shop resource add postgres").await;
    user.says("-a blog resource attach shop-postgres").await;
    let platform = &world.platform;
    platform
        .remove_resource("postgres", "shop-postgres")
        .await
        .unwrap();
    platform.purge_resources(after(7 * 24 + 2)).await.unwrap();
    for app in ["shop", "blog"] {
        user.says(&format!("-a {app} resource remove postgres"))
            .await;
    }
}

#[tokio::test]
async fn a_database_that_is_restored_for_another_app_returns_to_one_that_still_uses_it() {
    let databases = Arc::new(Databases::default());
    let url = "postgres://:password@databases";
    *databases.env.lock() = [("DATABASE_URL", url)].into();
    let mut world = world_with(&databases).await;
    let user = world.user().await;
    for command in [
        "-a shop resource add postgres",
        &format!("-a shop env set OWN={url}"),
        "-a shop resource remove postgres",
    ] {
        user.says(command).await;
    }
    let restored = user.flynn("-a blog resource restore shop-postgres").await;
    let told = String::from_utf8(restored.stderr).unwrap();
    assert!(told.contains("shop has shop-postgres again"), "{told}");
    user.says("-a blog resource remove postgres").await;
    let purged = world.platform.purge_resources(after(7 * 24 + 2));
    purged.await.unwrap();
    assert_eq!(databases.count(), 1);
}

#[tokio::test]
async fn a_copy_of_a_sealed_url_keeps_a_database_shared_and_prevents_its_purge() {
    let databases = Arc::new(Databases::default());
    let url = "postgres://:password@databases";
    *databases.env.lock() = [("DATABASE_URL", url)].into();
    let mut world = world_with(&databases).await;
    let user = world.user().await;
    user.says("-a shop resource add postgres").await;
    user.says("-a blog resource attach shop-postgres").await;
    user.says(&format!("-a blog env set OWN={url}?pool=5"))
        .await;
    let told = user.is_told("-a blog resource remove postgres").await;
    assert!(told.contains("still leads to shop-postgres"), "{told}");
    assert!(told.contains("blog now runs without the"), "{told}");
    user.says("-a blog env unset OWN").await;
    user.says("-a blog resource remove postgres").await;

    user.says(&format!("-a shop env set --secret OWN={url}"))
        .await;
    user.says("-a shop resource remove postgres").await;
    let purged = world.platform.purge_resources(after(7 * 24 + 2)).await;
    purged.unwrap();
    assert_eq!(databases.count(), 1);
}

#[tokio::test]
async fn a_database_is_not_removed_while_another_app_has_a_copy_of_its_url() {
    let databases = Arc::new(Databases::default());
    let url = "postgres://:password@databases";
    *databases.env.lock() = [("DATABASE_URL", url), ("PGPORT", "5432")].into();
    let mut world = world_with(&databases).await;
    let (user, platform) = (world.user().await, world.platform.clone());
    user.says("-a shop resource add postgres").await;
    user.says(&format!("-a blog env set --secret OWN={url}?pool=5"))
        .await;
    let removed = platform.remove_resource("postgres", "shop-postgres").await;
    for told in [
        removed.unwrap_err().to_string(),
        user.is_told("-a shop delete -y").await,
        user.is_told("-a shop resource remove postgres").await,
    ] {
        let remedy = "`flynn -a blog resource attach shop-postgres`";
        assert!(told.contains(remedy), "{told}");
    }
    let release = platform.current_release("shop").await.unwrap().unwrap();
    assert!(release.env.contains_key("DATABASE_URL"), "nothing changed");
    user.says("-a blog resource attach shop-postgres").await;
    platform.delete_app("shop").await.unwrap();
}

#[tokio::test]
async fn a_removed_database_is_not_purged_while_another_app_has_a_copy_of_its_url() {
    let databases = Arc::new(Databases::default());
    let url = "postgres://:password@databases";
    *databases.env.lock() = [("DATABASE_URL", url)].into();
    let mut world = world_with(&databases).await;
    let (user, _controller) = (world.user().await, world.controller());
    user.says("-a shop resource add postgres").await;
    user.says("-a shop delete -y").await;
    user.says(&format!("-a blog env set OWN={url}")).await;
    let purged = world.platform.purge_resource("postgres", "shop-postgres");
    for told in [
        purged.await.unwrap_err().to_string(),
        user.is_told("-a shop delete --purge -y").await,
    ] {
        assert!(told.contains("blog has a copy of the URL"), "{told}");
    }
    assert_eq!(databases.count(), 1);
}

#[tokio::test]
async fn neither_a_port_nor_a_former_password_keeps_a_database() {
    let databases = Arc::new(Databases::default());
    let url = "postgres://:password@databases";
    *databases.env.lock() = [("DATABASE_URL", url), ("PGPORT", "5432")].into();
    let mut world = world_with(&databases).await;
    let user = world.user().await;
    user.says("-a shop resource add postgres").await;
    user.says("-a blog env set PGPORT=5432").await;
    user.says("-a shop resource remove postgres").await;
    user.says("-a shop resource restore shop-postgres").await;
    user.says(&format!("-a blog env set OWN={url}")).await;
    user.says("-a shop resource rotate postgres").await;
    user.says("-a shop resource remove postgres").await;
}

#[tokio::test]
async fn a_restored_app_shares_its_database_with_one_that_still_uses_it() {
    let databases = Arc::new(Databases::default());
    let url = "postgres://:password@databases";
    *databases.env.lock() = [("DATABASE_URL", url)].into();
    let mut world = world_with(&databases).await;
    let (user, _controller) = (world.user().await, world.controller());
    for command in [
        "-a shop resource add postgres",
        "-a blog resource attach shop-postgres",
        "-a blog delete -y",
        &format!("-a shop env set OWN={url}"),
        "-a shop resource remove postgres",
        "restore blog",
        "-a blog delete --purge -y",
    ] {
        user.says(command).await;
    }
    assert_eq!(databases.count(), 1);
}

#[tokio::test]
async fn a_database_is_not_purged_while_a_deleted_app_could_get_it_back() {
    let databases = Arc::new(Databases::default());
    let mut world = world_with(&databases).await;
    let (user, _controller) = (world.user().await, world.controller());
    for command in [
        "-a shop resource add postgres",
        "-a blog resource attach shop-postgres",
        "-a shop delete -y",
    ] {
        user.says(command).await;
    }
    let purge = "-a blog resource remove postgres --purge -y";
    let told = user.is_told(purge).await;
    assert!(told.contains("nothing was changed"), "{told}");
    user.says("-a blog resource remove postgres").await;
    let told = user.is_told(purge).await;
    assert!(told.contains("the deleted app shop gets it back"), "{told}");
    // The advice holds even if a live app has taken the name.
    user.says("create shop").await;
    let advice = told.split('`').nth(1).unwrap();
    user.says(&format!("{} -y", advice.trim_start_matches("flynn ")))
        .await;
    user.says("-a shop env").await;
    assert_eq!(databases.count(), 1);
    user.says(purge).await;
    assert_eq!(databases.count(), 0);
}

#[tokio::test]
async fn a_database_is_not_purged_while_a_rollback_to_it_is_deployed() {
    let databases = Arc::new(Databases::default());
    let mut world = world_with(&databases).await;
    let (user, controller) = (world.user().await, world.controller());
    let platform = &world.platform;
    let current = async || platform.current_release("shop").await.unwrap().unwrap();
    let first = release_of(&platform.app("shop").await.unwrap(), "sleep");
    let first = platform.create_release(first).await.unwrap();
    platform.set_release("shop", &first.id).await.unwrap();
    user.says("-a shop resource add postgres").await;
    let with_database = current().await;
    user.says("-a shop resource remove postgres").await;
    platform.scale(scale_to(&current().await, 1)).await.unwrap();
    controller.stop().await;

    platform.deploy("shop", &with_database.id).await.unwrap();
    assert_ne!(current().await.id, with_database.id);
    platform.purge_resources(after(7 * 24 + 2)).await.unwrap();
    assert_eq!(databases.count(), 1);
}

#[tokio::test]
async fn an_app_with_a_copied_url_is_told_that_this_keeps_no_database() {
    let url = "postgres://db1:x@leader.postgres.discoverd:1114/db1";
    let databases = Arc::new(Databases::default());
    *databases.env.lock() = [
        ("DATABASE_URL", url),
        ("PGHOST", "leader.postgres.discoverd"),
        ("PGUSER", "db1"),
    ]
    .into();
    let mut world = world_with(&databases).await;
    let user = world.user().await;
    user.says("-a shop resource add postgres").await;
    for (app, set, is_warned) in [
        ("shop", format!("QUEUE={url}?pool=2"), false),
        ("shop", format!("OTHER={}", url.replace("db1", "db2")), true),
        ("blog", format!("--secret DATABASE_URL={url}"), true),
    ] {
        let told = user.is_told(&format!("-a {app} env set {set}")).await;
        assert_eq!(told.contains("resource attach NAME"), is_warned, "{told}");
    }
}

#[tokio::test]
async fn a_database_is_not_deleted_under_the_jobs_of_an_earlier_release() {
    let databases = Arc::new(Databases::default());
    let mut world = world_with(&databases).await;
    let (user, platform) = (world.user().await, &world.platform);
    let app = platform.app("shop").await.unwrap();
    let release = platform.create_release(release_of(&app, "ok")).await;
    let release = release.unwrap().id;
    platform.set_release("shop", &release).await.unwrap();
    user.says("-a shop resource add postgres").await;
    let with_it = platform.current_release("shop").await.unwrap().unwrap();
    user.says("-a shop resource remove postgres").await;

    platform.scale(scale_to(&with_it, 1)).await.unwrap();
    platform.purge_resources(after(7 * 24 + 2)).await.unwrap();
    assert_eq!(databases.count(), 1);
}
