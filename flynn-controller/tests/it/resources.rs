//! Databases: a provider makes them, apps are told where they are, and removed ones can be had back.

mod doctor;
mod providers;
mod purges;
mod rotation;
mod unfinished;

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use axum::http::StatusCode;
use flynn_controller::{
    Error,
    http::Secret,
    model::{App, EventQuery, Provider, Rewind, Time},
    provider::SERVICE,
    secret::key_of,
};
use flynn_discovery::{
    Instance, RegisterOptions, Registration, Registry, ServiceName, backend::Condition,
};

use crate::{
    cli::{FLYNN, User},
    databases::{Databases, HOUR_MS, for_app, postgres, use_databases},
    postgres::Postgres,
    replay::processes::Processes,
    world::{World, release_of},
};

fn after(hours: u64) -> Time {
    Time::from_millis(Time::now().as_millis() + hours * HOUR_MS)
}

/// A world with the apps `shop` and `blog`, and a provider `postgres`.
async fn world_with(databases: &Arc<Databases>) -> World {
    let world = World::with_hosts(1).await;
    for name in ["shop", "blog"] {
        world.platform.create_app(App::named(name)).await.unwrap();
    }
    let provider = postgres(&databases.serve().await);
    world.platform.add_provider(provider).await.unwrap();
    world
}

/// Serves `databases` as the cell's own provider.
async fn register(world: &World, databases: &Arc<Databases>) -> Registration {
    let registry = Registry::new(Arc::clone(&world.backend));
    let url = databases.serve().await;
    let instance = Instance::new("1", url.trim_start_matches("http://"), "http").unwrap();
    let service = ServiceName::parse(format!("{SERVICE}-postgres")).unwrap();
    let registered = registry.register(&service, instance, RegisterOptions::default());
    registered.await.unwrap()
}

#[tokio::test]
async fn a_database_is_made_shared_removed_and_restored() {
    let databases = Arc::new(Databases::default());
    let mut world = world_with(&databases).await;
    let user = world.user().await;
    let env = async |app: &str| user.says(&format!("-a {app} env")).await;
    assert!(user.says("provider").await.contains("postgres  http://"));
    let told = user.is_told("-a shop resource add redis").await;
    assert!(told.contains("provider redis does not exist"), "{told}");

    let said = user.says("-a shop resource add postgres --size 3").await;
    assert_eq!(said, "shop finds shop-postgres at $DATABASE_URL now.\n");
    let first = env("shop").await;
    assert!(
        first.contains("DATABASE_URL=postgres://databases/1\n"),
        "{first}"
    );
    user.says("-a blog resource attach shop-postgres").await;
    assert_eq!(env("blog").await, first);

    // What the app has already stays.
    let said = user
        .says("-a shop resource add postgres --name cache")
        .await;
    assert_eq!(said, "shop finds cache at $CACHE_DATABASE_URL now.\n");
    assert!(env("shop").await.contains(&*first));
    let told = user.is_told("-a shop resource remove postgres").await;
    assert!(
        told.contains("several databases of the kind postgres"),
        "{told}"
    );
    user.says("-a shop resource remove cache").await;
    assert_eq!(env("shop").await, first);

    let said = user.says("-a shop resource remove postgres").await;
    for part in ["any more; other apps do.", "resource rotate shop-postgres"] {
        assert!(said.contains(part), "{said}");
    }
    assert_eq!(env("shop").await, "");
    let said = user.says("-a blog resource remove shop-postgres").await;
    let restore = "`flynn -a blog resource restore shop-postgres` brings it back";
    assert!(said.contains(restore), "{said}");
    let listed = user.says("resource").await;
    assert!(listed.contains("removed, kept until 20"), "{listed}");
    let attached = user.flynn("-a shop resource attach shop-postgres").await;
    assert!(!attached.status.success());
    user.says("-a shop resource restore shop-postgres").await;
    assert_eq!(env("shop").await, first);
    let listed = user.says("-a shop resource").await;
    let row = "postgres  shop-postgres  shop  2 h ago";
    assert!(listed.lines().any(|it| it.trim_end() == row), "{listed}");
    let json = user.says("--json resource").await;
    assert!(!json.contains("postgres://"), "{json}");
}

#[tokio::test]
async fn no_empty_database_takes_the_place_of_one_that_is_half_removed() {
    let databases = Arc::new(Databases::default());
    let mut world = world_with(&databases).await;
    let user = world.user().await;
    user.says("-a shop resource add postgres").await;
    // The first step of `resource remove`.
    user.says("-a shop env unset DATABASE_URL PGHOST").await;
    let told = user.is_told("-a shop resource add postgres").await;
    let remedy = "-a shop resource attach shop-postgres";
    assert!(told.contains(remedy), "{told}");
    let refused = world
        .platform
        .add_resource("postgres", for_app("shop"))
        .await;
    assert!(matches!(refused, Err(Error::Invalid { .. })), "{refused:?}");
    assert_eq!(databases.count(), 1);
    user.says(remedy).await;
    let told = user.is_told("-a shop resource add postgres").await;
    assert!(told.contains("shop has shop-postgres already"), "{told}");
    assert_eq!(databases.count(), 2);
}

#[tokio::test]
async fn a_rollback_to_a_removed_database_says_how_to_get_that_back() {
    let databases = Arc::new(Databases::default());
    let mut world = world_with(&databases).await;
    let user = world.user().await;
    user.says("-a shop resource add postgres").await;
    user.says("-a shop resource remove postgres").await;
    let told = user.is_told("-a shop release rollback v1 -y").await;
    let restore = "-a shop resource restore shop-postgres";
    assert!(told.contains(restore), "{told}");
    user.says(restore).await;
    assert!(!user.says("resource").await.contains("removed"));
}

#[tokio::test]
async fn a_release_that_leads_to_another_database_than_the_app_s_is_named() {
    for removal in ["remove postgres", "remove postgres --purge -y"] {
        let mut world = world_with(&Arc::default()).await;
        let _controller = world.controller();
        let user = world.user().await;
        user.says("-a shop resource add postgres").await;
        user.says(&format!("-a shop resource {removal}")).await;
        user.says("-a blog resource add postgres").await;
        user.says("-a shop resource add postgres --name new").await;
        let (unused, removed) = (
            "does not use its database new",
            "An operator brings it back",
        );
        assert!(!user.says("-a shop explain").await.contains(unused));
        user.says("-a shop release rollback v1 -y").await;
        let said = user.says("-a shop explain").await;
        assert!(said.contains(unused), "{said}");
        assert_eq!(said.contains(removed), removal == "remove postgres");
        // The new database has the same PGHOST.
        let unset = "$ flynn -a shop env unset DATABASE_URL\n";
        assert_eq!(said.contains(unset), said.contains(removed), "{said}");
        let told = user.is_told("-a shop pg restore --at 2020-01-01").await;
        assert!(told.contains(unused), "{told}");
        user.says("-a shop resource attach new --replace").await;
        let said = user.says("-a shop explain").await;
        assert!(!said.contains(unused) && !said.contains(removed), "{said}");
    }
}

#[tokio::test]
async fn a_variable_that_replaces_the_app_s_database_gets_a_warning() {
    let databases = Arc::new(Databases::default());
    *databases.env.lock() = [("DATABASE_URL", "postgres://own"), ("PGPASSWORD", "x")].into();
    let mut world = world_with(&databases).await;
    let user = world.user().await;
    user.says("-a shop resource add postgres").await;
    let told = user
        .is_told("-a shop env set DATABASE_URL=postgres://other")
        .await;
    assert!(
        told.contains("DATABASE_URL was the URL of shop-postgres"),
        "{told}"
    );
    assert!(told.contains("-a shop release rollback v1`"), "{told}");
    user.says("-a shop release rollback v1 -y").await;
    let url = user.says("-a shop env get DATABASE_URL --reveal").await;
    assert_eq!(url, "postgres://own\n");
    assert_eq!(
        user.is_told("-a shop env set OTHER_DATABASE_URL=x").await,
        ""
    );
}

#[tokio::test]
async fn no_database_is_restored_from_a_cut_dump_or_to_the_future() {
    let databases = Arc::new(Databases::default());
    *databases.env.lock() = [("MYSQL_HOST", "databases")].into();
    let mut world = world_with(&databases).await;
    let user = world.user().await;
    user.says("-a shop resource add postgres").await;
    let begun = "/*M!999999\\- enable the sandbox mode */\n-- MariaDB dump 10.19\nDROP TABLE t;\n";
    let whole = format!(
        "{begun}{}-- Dump completed on 2026-12-24\n",
        "DO 1;\n".repeat(9999)
    );
    for (dump, is_cut) in [
        (begun, true),
        ("", true),
        (&whole, false),
        ("DROP TABLE t;", false),
    ] {
        std::fs::write(user.dir.path().join("dump.sql"), dump).unwrap();
        // No such database: the file is checked first.
        let told = user.is_told("-a blog mysql restore -f dump.sql").await;
        assert_eq!(told.contains("is cut off"), is_cut, "{told}");
    }
    let told = user.is_told("-a shop mysql restore --at 2999-01-01").await;
    assert!(told.contains("is in the future"), "{told}");
    let zoned = "-a shop mysql restore --at 2020-01-01T10:00[Europe/Zurich]";
    let told = user.is_told(zoned).await;
    assert!(told.contains("takes a time in UTC"), "{told}");
}

#[tokio::test]
async fn a_rollback_to_a_database_that_is_shared_no_more_leaves_that_out() {
    let databases = Arc::new(Databases::default());
    *databases.env.lock() = [("DATABASE_URL", "postgres://:password@databases")].into();
    let mut world = world_with(&databases).await;
    let user = world.user().await;
    user.says("-a shop resource add postgres").await;
    user.says("-a blog resource attach shop-postgres").await;
    user.says("-a shop resource remove postgres").await;
    let refused = world.platform.deploy("shop", "v1").await.unwrap_err();
    assert!(refused.to_string().contains("no longer has"), "{refused}");
    let told = user.is_told("-a shop release rollback v1 -y").await;
    assert!(!told.contains("operator"), "{told}");
    let remedy = "-a shop resource attach shop-postgres";
    assert!(told.contains(remedy), "{told}");
    assert_eq!(user.says("-a shop env").await, "");
    for name in ["own", "second"] {
        user.says(&format!("-a shop resource add postgres --name {name}"))
            .await;
    }
    let own = user.says("-a shop env").await;
    user.says("-a shop release rollback v1 -y").await;
    assert_eq!(user.says("-a shop env").await, own);
    user.says(remedy).await;
    user.says("-a shop release rollback v1 -y").await;
}

#[tokio::test]
async fn the_advice_after_a_rollback_leads_from_a_purged_database_to_the_present_one() {
    let databases = Arc::new(Databases::default());
    let mut world = world_with(&databases).await;
    let user = world.user().await;
    user.says("-a shop resource add postgres").await;
    user.says("-a shop resource remove postgres --purge -y")
        .await;
    // It takes the place of the purged one.
    user.says("-a blog resource add postgres").await;
    user.says("-a shop resource add postgres").await;
    let present = user.says("-a shop env").await;
    let told = user.is_told("-a shop release rollback v1 -y").await;
    for command in told.split('`').filter_map(|it| it.strip_prefix("flynn ")) {
        user.says(command).await;
    }
    assert_eq!(user.says("-a shop env").await, present, "{told}");
}

#[tokio::test]
async fn a_second_database_that_replaces_the_first_loses_its_own_variables() {
    let mut world = world_with(&Arc::default()).await;
    let user = world.user().await;
    user.says("-a shop resource add postgres").await;
    user.says("-a shop resource add postgres --name cache")
        .await;
    let said = user.says("-a shop resource attach cache --replace").await;
    assert_eq!(said, "shop finds cache at $DATABASE_URL now.\n");
}

/// Clients repeat a request after a transient error. The answer to that would hide that the first one may have changed the data.
#[tokio::test]
async fn a_restore_whose_provider_dies_is_not_repeated_and_its_outcome_is_called_unknown() {
    let databases = Arc::new(Databases::default());
    let world = world_with(&databases).await;
    let provider = Provider {
        name: "dying".to_owned(),
        url: format!("{}/dying", databases.serve().await),
        ..Provider::default()
    };
    let platform = &world.platform;
    platform.add_provider(provider).await.unwrap();
    let added = platform.add_resource("dying", for_app("shop")).await;
    let (id, to) = (added.unwrap().id, Rewind { at: Time::now() });
    let error = platform
        .rewind_resource("dying", &id, to)
        .await
        .unwrap_err();
    assert!(!error.is_transient(), "{error}");
    assert!(
        error.to_string().contains("may still be under way"),
        "{error}"
    );
    databases.loses_next_answer.store(true, Ordering::SeqCst);
    let error = platform.rotate_resource("dying", &id).await.unwrap_err();
    assert!(error.is_transient(), "a rotation is safe to repeat");
}

#[tokio::test]
async fn a_restore_that_takes_long_is_not_to_be_repeated() {
    let databases = Arc::new(Databases::default());
    let world = world_with(&databases).await;
    let provider = Provider {
        name: "silent".to_owned(),
        url: format!("{}/silent", databases.serve().await),
        ..Provider::default()
    };
    let platform = &world.platform;
    platform.add_provider(provider).await.unwrap();
    let added = platform.add_resource("silent", for_app("shop")).await;
    let (id, to) = (added.unwrap().id, Rewind { at: Time::now() });
    let wait = async {
        databases.rewinding.notified().await;
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(601)).await;
    };
    let (rewound, ()) = tokio::join!(platform.rewind_resource("silent", &id, to), wait);
    let error = rewound.unwrap_err();
    assert!(!error.is_transient(), "{error}");
    let advice = "do not repeat the command, but have an admin look";
    assert!(error.to_string().contains(advice), "{error}");
}

#[tokio::test]
async fn whoever_asks_again_gets_the_database_that_was_begun() {
    let databases = Arc::new(Databases::default());
    let mut world = world_with(&databases).await;
    let client = world.client().await;
    databases.refuses.store(true, Ordering::SeqCst);
    let refused = client.add_resource("postgres", &for_app("shop")).await;
    let refused = refused.unwrap_err().to_string();
    assert!(refused.contains("must be 1 or 3"), "{refused}");
    assert_eq!(world.store().resources().await.unwrap(), []);

    databases.refuses.store(false, Ordering::SeqCst);
    databases.loses_next_answer.store(true, Ordering::SeqCst);
    let add = async || client.add_resource("postgres", &for_app("shop")).await;
    add().await.unwrap_err();
    assert_eq!(client.resources("shop").await.unwrap(), []);
    let made = add().await.unwrap();
    assert_eq!((&*made.name, databases.count()), ("shop-postgres", 1));
    use_databases(&world.platform, "shop").await;
    assert_eq!(add().await.unwrap().name, "shop-postgres-2");
    use_databases(&world.platform, "shop").await;

    // One that makes another one each time is told to delete what nobody needs.
    databases.ignores_keys.store(true, Ordering::SeqCst);
    let (one, other) = tokio::join!(add(), add());
    assert_eq!(one.unwrap().id, other.unwrap().id);
    assert_eq!(databases.count(), 3);
}

#[tokio::test]
async fn a_database_is_deleted_a_week_after_its_app_if_nobody_uses_it() {
    let databases = Arc::new(Databases::default());
    let mut world = world_with(&databases).await;
    let _controller = world.controller();
    let user = world.user().await;
    let platform = &world.platform;
    let add = async |app: &str| platform.add_resource("postgres", for_app(app)).await;
    let of_shop = add("shop").await.unwrap();
    let of_blog = add("blog").await.unwrap();
    databases.loses_next_answer.store(true, Ordering::SeqCst);
    let mut second = for_app("blog");
    second.name = Some("second".to_owned());
    let lost = platform.add_resource("postgres", second).await;
    assert!(matches!(lost, Err(Error::Unavailable { .. })));
    assert_eq!(databases.count(), 3);

    let said = user.says("-a shop delete -y").await;
    let restore = "`flynn -a APP resource restore shop-postgres`";
    assert!(said.contains(restore), "{said}");
    let events = world.store().events(&EventQuery::default()).await.unwrap();
    let events = serde_json::to_string(&events).unwrap();
    assert!(events.contains(&*of_shop.id) && !events.contains("postgres://"));
    // Its variables stay in the release of the app, as after a rollback.
    let app = platform.app("blog").await.unwrap();
    let mut release = release_of(&app, "ok");
    of_blog.add_to(&mut release.env);
    let release = platform.create_release(release).await.unwrap();
    platform.set_release("blog", &release.id).await.unwrap();
    platform
        .remove_resource("postgres", &of_blog.id)
        .await
        .unwrap();

    for status in [401, 403, 408, 429, 503] {
        *databases.deletion_failure.lock() = StatusCode::from_u16(status).ok();
        platform.purge_resources(after(2)).await.unwrap();
        let records = world.store().resources().await.unwrap();
        assert_eq!((databases.count(), records.len()), (3, 3), "{status}");
    }
    *databases.deletion_failure.lock() = None;
    platform.purge_resources(after(2)).await.unwrap();
    assert_eq!(databases.count(), 2, "what nobody ever got is gone");
    platform.purge_resources(after(7 * 24)).await.unwrap();
    assert_eq!(databases.count(), 2);
    platform.purge_resources(after(7 * 24 + 2)).await.unwrap();
    assert_eq!(databases.count(), 1);
    let left = platform.all_resources().await.unwrap();
    assert_eq!(left.len(), 1);
    assert!(left[0].is_of(&app.id) && left[0].id != of_shop.id);
}

#[tokio::test]
async fn a_removed_database_stays_while_a_variable_of_the_user_leads_to_it() {
    let databases = Arc::new(Databases::default());
    let world = world_with(&databases).await;
    let platform = &world.platform;
    let database = platform.add_resource("postgres", for_app("blog")).await;
    let database = database.unwrap();
    let app = platform.app("blog").await.unwrap();
    let mut release = release_of(&app, "ok");
    let url = format!("{}?pool=5", database.env["DATABASE_URL"]);
    release.env.insert("OWN".to_owned(), url);
    let release = platform.create_release(release).await.unwrap();
    platform.set_release("blog", &release.id).await.unwrap();
    let removed = platform.remove_resource("postgres", &database.id).await;
    removed.unwrap();
    platform.purge_resources(after(7 * 24 + 2)).await.unwrap();
    assert_eq!(databases.count(), 1);
}

#[tokio::test]
async fn damaged_secrets_prevent_no_deletion_and_no_purge() {
    let databases = Arc::new(Databases::default());
    *databases.env.lock() = [("DATABASE_URL", "postgres://:password@databases")].into();
    let mut world = world_with(&databases).await;
    let user = world.user().await;
    let platform = &world.platform;
    for app in ["shop", "blog"] {
        user.says(&format!("-a {app} env set --secret A=b")).await;
        let added = platform.add_resource("postgres", for_app(app)).await;
        let added = added.unwrap();
        let removed = platform.remove_resource("postgres", &added.id).await;
        removed.unwrap();
        for owner in [&added.id, &added.apps[0]] {
            let key = key_of(owner).unwrap();
            world.backend.delete(&key, Condition::Any).await.unwrap();
        }
    }
    platform.delete_app("shop").await.unwrap();
    platform.purge_resources(after(7 * 24 + 2)).await.unwrap();
    assert_eq!(databases.count(), 0);
}

#[tokio::test]
async fn a_database_lists_each_app_once() {
    let databases = Arc::new(Databases::default());
    let world = world_with(&databases).await;
    let mut new = for_app("shop");
    new.apps.push("shop".to_owned());
    let made = world.platform.add_resource("postgres", new).await.unwrap();
    assert_eq!(made.apps.len(), 1);
}

#[tokio::test]
async fn the_cell_s_own_provider_is_found_through_discovery() {
    let databases = Arc::new(Databases::default());
    let world = world_with(&databases).await;
    let own = format!("discovery://{SERVICE}");
    for url in [
        "discovery://controller",
        "https://provider.example.com",
        "x",
    ] {
        let refused = world.platform.add_provider(postgres(url)).await;
        assert!(matches!(refused, Err(Error::Invalid { .. })), "{url}");
    }
    let taken = world.platform.add_provider(postgres(&own)).await;
    assert!(matches!(taken, Err(Error::Exists { .. })));
    let provider = Provider {
        name: "own".to_owned(),
        ..postgres(&own)
    };
    world.platform.add_provider(provider).await.unwrap();
    let platform = world.platform.clone().with_credentials(Secret::new("key"));
    let none = platform.add_resource("own", for_app("shop")).await;
    let none = none.unwrap_err().to_string();
    assert!(none.contains("nothing runs that makes databases"), "{none}");
    assert!(none.contains("an admin sees with `flynn -a"), "{none}");

    let _registered = register(&world, &databases).await;
    let made = platform.add_resource("own", for_app("shop")).await;
    assert_eq!(made.unwrap().name, "shop-own");
}

#[tokio::test]
async fn a_database_is_talked_to_saved_and_read_back_with_its_own_client() {
    let server = Postgres::start().await;
    let databases = Arc::new(Databases::default());
    let host = server.host();
    let env = [
        ("PGHOST", &*host),
        ("PGUSER", "flynn"),
        ("PGDATABASE", "shop"),
    ];
    *databases.env.lock() = env.into();
    let mut world = world_with(&databases).await;
    let _controller = world.controller();
    let platform = world.platform_with(Arc::new(Processes::of(&world)));
    let user = User::of(&mut world, platform).await;
    let told = user.is_told("-a shop pg psql").await;
    assert!(
        told.contains("`flynn -a shop resource add postgres` makes one"),
        "{told}"
    );
    user.says("-a shop resource add postgres").await;

    let sql = async |sql: &str| {
        let mut psql = user.command(FLYNN);
        psql.args(["-a", "shop", "pg", "psql", "--", "-qAtc", sql]);
        let output = psql.output().await.unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    // `pg_restore --clean` fails at the key of a partition, and in an empty database at such a view.
    sql("create schema more; create type more.kind as enum ('a'); create table more.t (n int primary key) partition by list (n); \
         create table more.part partition of more.t default; insert into more.t values (7); \
         create table u (n int primary key, kind more.kind); create view more.v as select n, kind from u group by n")
    .await;
    // The input is a directory, so only a command that reads it fails.
    for (args, code) in [("-a shop pg psql", 1), ("-a shop pg dump -f shop.dump", 0)] {
        let unreadable = std::fs::File::open(user.dir.path()).unwrap();
        let mut flynn = user.command(FLYNN);
        let ended = flynn.args(args.split(' ')).stdin(unreadable).status();
        assert_eq!(ended.await.unwrap().code(), Some(code), "{args}");
    }
    sql("delete from more.t; insert into u values (1)").await;
    user.says("-a shop pg restore -f shop.dump").await;
    assert_eq!(
        sql("select n, (select count(*) from u) from more.t").await,
        "7|0\n"
    );
    let info = user.says("-a shop pg info").await;
    assert!(info.contains("tables      | 3"), "{info}");
    let info = user.says("--json -a shop pg info").await;
    assert!(info.contains("\"tables\":3"), "{info}");

    // Heroku's dumps have things that only a superuser may create.
    sql(
        "create extension pg_stat_statements; create schema _heroku; create schema heroku_ext; \
         create function _heroku.log() returns event_trigger language plpgsql as 'begin end'; \
         create event trigger log_drop on sql_drop execute function _heroku.log()",
    )
    .await;
    user.says("-a shop pg dump -f heroku.dump").await;
    sql("drop event trigger log_drop; drop extension pg_stat_statements; drop schema _heroku, heroku_ext, more cascade; drop table u; \
         create role app; alter database shop owner to app; alter role flynn set role = 'app'")
    .await;
    user.says("-a shop pg restore -f heroku.dump").await;
    assert_eq!(sql("select n from more.t").await, "7\n");
    assert!(sql("show search_path").await.contains("heroku_ext"));

    // A dump that fails leaves no file that looks like one.
    std::fs::write(user.dir.path().join("bad"), "no dump").unwrap();
    let refused = user.flynn("-a shop pg restore -f bad").await;
    assert!(!refused.status.success());
    let told = String::from_utf8(refused.stderr).unwrap();
    assert!(told.contains("`flynn -a shop pg psql --name "), "{told}");
    drop(server);
    assert!(
        !user
            .flynn("-a shop pg dump -f new.dump")
            .await
            .status
            .success()
    );
    let names = std::fs::read_dir(user.dir.path()).unwrap();
    let names: Vec<_> = names.map(|it| it.unwrap().file_name()).collect();
    assert!(
        !names
            .iter()
            .any(|name| name.to_string_lossy().starts_with("new")),
        "{names:?}"
    );
}

#[tokio::test]
async fn a_client_that_is_not_installed_is_named_with_its_package() {
    let databases = Arc::new(Databases::default());
    *databases.env.lock() = [("REDIS_HOST", "redis.discoverd")].into();
    let mut world = world_with(&databases).await;
    let _controller = world.controller();
    let bin = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink("/bin/sh", bin.path().join("sh")).unwrap();
    let mut hosts = Processes::of(&world);
    let path = bin.path().to_str().unwrap().to_owned();
    hosts.env.insert("PATH".to_owned(), path);
    let platform = world.platform_with(Arc::new(hosts));
    let user = User::of(&mut world, platform).await;
    user.says("-a shop resource add postgres").await;
    let told = user.flynn("-a shop redis cli ping").await;
    assert_eq!(told.status.code(), Some(127));
    let told = String::from_utf8(told.stderr).unwrap();
    let why = "redis-cli is not installed on this job's host: install Debian's package redis-tools on all hosts\n";
    assert_eq!(told, why);
}
