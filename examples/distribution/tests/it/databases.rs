//! Databases of apps.

use std::{fs, process::Command, thread};

use anyhow::{Context as _, Result, ensure};
use flynn_appliance::{Status, cluster::State};
use flynn_controller::model::Time;
use flynn_discovery::{
    Backend as _, ServiceName,
    backend::{Key, Op, Prefix, list_all},
};
use serde_json::{Value, json};

use crate::{
    Scenario,
    fixture::{Cluster, after_a_pause, checked, eventually, pushed, refused, says},
};

pub(crate) const SCENARIOS: &[Scenario] = scenarios! {
    Heavy: an_app_gets_one_in_one_command_and_keeps_it_when_the_primary_dies,
    Heavy: an_app_gets_a_mariadb_and_a_redis_beside_it,
    Heavy: django_and_rails_migrate_theirs_and_outlive_a_fail_over,
    Heavy: an_app_gets_a_mongodb_where_the_operator_has_named_one,
    Beside: they_take_writes_when_the_second_of_two_servers_is_removed,
};

fn an_app_gets_one_in_one_command_and_keeps_it_when_the_primary_dies(
    cluster: &Cluster,
) -> Result<()> {
    pushed(cluster, "todo")?;
    let added = cluster.add_database("todo", "postgres")?;
    says(&added, &["todo finds todo-postgres at $DATABASE_URL now."])?;
    let ask = |query: &str| {
        let psql = ["-a", "todo", "pg", "psql", "--", "-A", "-t", "-c", query];
        cluster.flynn(&psql)
    };
    ask("create table todo as select 'buy milk' as what")?;

    // A grant would outlast the role of the developer who made it, and a new password.
    pushed(cluster, "toy")?;
    cluster.add_database("toy", "postgres")?;
    let name = ask("select current_database()")?;
    ask(&format!("grant connect on database {name} to public"))?;
    let enter = format!("\\connect {}", name.trim());
    let entered = cluster.flynn(&["-a", "toy", "pg", "psql", "--", "-c", &enter]);
    let refusal = entered
        .err()
        .context("toy gets into the database of todo")?;
    says(&format!("{refusal:#}"), &["pg_hba.conf"])?;

    let primary = ask("select inet_server_addr()")?;
    let mut hosts = cluster.bed.hosts().iter();
    let host = hosts.find(|host| host.addr.to_string() == primary.trim());
    let host = host.with_context(|| format!("{primary} is no host"))?;
    let jobs = cluster.flynn_json(&["-a", "postgres", "ps"])?;
    let mut jobs = jobs.as_array().into_iter().flatten();
    let is_there = |job: &&Value| {
        job["id"]
            .as_str()
            .is_some_and(|id| id.starts_with(&format!("{}-", host.id)))
    };
    let job = jobs.find(is_there).and_then(|job| job["id"].as_str());
    let job = job.with_context(|| format!("{} has no server", host.id))?;
    let started = || ask("select pg_postmaster_start_time()");
    let killed = started()?;
    cluster.flynn(&["-a", "postgres", "kill", job])?;
    eventually("the database to answer again", || {
        ensure!(started()? != killed, "the old server answers");
        let found = ask("select what from todo")?;
        ensure!(found.trim() == "buy milk", "{found}");
        Ok(())
    })?;

    after_a_pause("a backup that was restored", || {
        says(
            &cluster.flynn(&["-a", "todo", "resource"])?,
            &["todo-postgres", " ago"],
        )
    })
    .with_context(|| {
        cluster
            .flynn(&["-a", "postgres", "log"])
            .unwrap_or_default()
    })?;
    let before = ask("select clock_timestamp()")?;
    ask("drop table todo")?;
    let back = ["-a", "todo", "pg", "restore", "--at", before.trim()];
    says(&cluster.flynn(&back)?, &["todo-postgres is as it was at"])?;
    ensure!(ask("select what from todo")?.trim() == "buy milk");

    let url = || cluster.flynn(&["-a", "todo", "env", "get", "DATABASE_URL", "--reveal"]);
    let old = url()?;
    cluster.flynn(&["-a", "todo", "resource", "rotate", "postgres"])?;
    ensure!(url()? != old, "the app has the old password");
    let primary = ask("select inet_server_addr()")?;
    let said = eventually("three servers for a fail-over", || {
        cluster.flynn(&["-a", "todo", "resource", "failover", "postgres"])
    })?;
    eventually("the new primary to answer", || {
        let new = ask("select inet_server_addr()")?;
        ensure!(new != primary, "the old one answers");
        says(&said, &[new.trim()])
    })
}

fn django_and_rails_migrate_theirs_and_outlive_a_fail_over(cluster: &Cluster) -> Result<()> {
    // The number of this visit, and the rest of the page.
    let visit = |app: &str| {
        eventually(&format!("{app} to count a visit"), || {
            let (status, page) = cluster.get(app, "/")?;
            ensure!(status == 200, "{status} {page}");
            let found = page
                .split_once("visit ")
                .and_then(|it| it.1.split_once('\n'));
            let (number, rest) = found.context("the page has no number")?;
            Ok((number.parse::<u32>()?, rest.trim().to_owned()))
        })
    };
    let apps = ["django-web", "rails-web"];
    let mut before = Vec::new();
    for app in apps {
        cluster.push(&cluster.example(app)?)?;
        before.push(visit(app)?.0);
    }
    let variables = cluster.flynn(&["-a", "rails-web", "env"])?;
    says(&variables, &["SECRET_KEY_BASE=(secret)"])?;
    let (_, asset) = visit("rails-web")?;
    let (status, style) = cluster.get("rails-web", &asset)?;
    ensure!(status == 200 && style.contains("sans-serif"), "{asset}");
    eventually("three servers for a fail-over", || {
        cluster.flynn(&["-a", "rails-web", "resource", "failover", "postgres"])
    })?;
    for (app, before) in apps.into_iter().zip(before) {
        ensure!(visit(app)?.0 > before, "{app} has lost visits");
    }
    let refused =
        cluster.flynn_output(&["-a", "rails-web", "resource", "upgrade", "postgres", "-y"])?;
    let said = String::from_utf8_lossy(&refused.stderr);
    says(&said, &["install a newer one on all hosts"])?;
    apps.into_iter()
        .try_for_each(|app| cluster.flynn(&["-a", app, "delete", "-y"]).map(drop))
}

fn an_app_gets_a_mariadb_and_a_redis_beside_it(cluster: &Cluster) -> Result<()> {
    pushed(cluster, "todo")?;
    let added = cluster.add_database("todo", "mariadb")?;
    says(&added, &["todo finds todo-mariadb at $"])?;
    let create = "create table todo (what text); insert into todo values ('buy milk')";
    let ask = |query: &str| {
        let console = ["-a", "todo", "mysql", "console", "--", "-N", "-e", query];
        cluster.flynn(&console)
    };
    ask(create)?;
    let written = Time::now();
    let of_mysql_8 = "/*!50001 SET collation_connection = utf8mb4_0900_ai_ci */;\n\
        CREATE TABLE `done` (`what` text) COLLATE=utf8mb4_0900_ai_ci;\n\
        /*!50001 CREATE */\n/*!50013 DEFINER=`root`@`%` */\n/*!50001 VIEW `all_done` AS select * from `done` */;";
    let dump = cluster.dir().join("dump.sql");
    fs::write(&dump, of_mysql_8)?;
    let dump = dump.to_string_lossy();
    cluster.flynn(&["-a", "todo", "mysql", "restore", "-f", &dump])?;
    says(&ask("show tables")?, &["all_done"])?;
    fs::write(&*dump, "\\! echo a shell\n")?;
    let hostile = cluster.flynn(&["-a", "todo", "mysql", "restore", "-f", &dump]);
    says(&format!("{hostile:?}"), &["Err(", "may be incomplete"])?;
    cluster.flynn(&["-a", "todo", "resource", "rotate", "mariadb"])?;
    says(&ask("select what from todo")?, &["buy milk"])?;

    let added = cluster.add_database("todo", "redis")?;
    says(&added, &["todo finds todo-redis at $REDIS_URL now."])?;
    let redis = |args: &[&str]| {
        let cli = ["-a", "todo", "redis", "cli", "--"];
        cluster.flynn(&[&cli[..], args].concat())
    };
    says(&redis(&["set", "milk", "buy it"])?, &["OK"])?;
    says(&redis(&["get", "milk"])?, &["buy it"])?;
    // An app must not get at what the servers agree on, nor at their files.
    says(&redis(&["config", "get", "dir"])?, &["NOPERM"])?;

    after_a_pause("backups that were restored", || {
        let all = cluster.flynn_json(&["-a", "todo", "resource"])?;
        let mut all = all.as_array().into_iter().flatten();
        ensure!(all.all(|it| it["backup_at"].is_string()), "one has none");
        Ok(())
    })?;
    let before = Time::now().to_string();
    ask("create table later (what text)")?;
    redis(&["set", "later", "yes"])?;
    let restore = |kind: &str| {
        let said = restore_at(cluster, "todo", kind, &before)?;
        says(&said, &[&format!("`flynn -a todo {kind} restore --name")])?;
        let at = said
            .split(' ')
            .find_map(|word| Time::parse(word.trim_end_matches('.')));
        at.with_context(|| said.clone())
    };
    let dumped = restore("mysql")?;
    restore("redis")?;
    let left = ask("show tables")? + &redis(&["keys", "*"])?;
    ensure!(!left.contains("later"), "{left}");
    // The first dump of a new database may come before its first table.
    if dumped < written {
        ask(&create.replace("create", "create or replace"))?;
    }

    restart_one_by_one(cluster, "mariadb")?;
    says(
        &eventually("MariaDB", || ask("select what from todo"))?,
        &["buy milk"],
    )
}

/// Restores an app's database, and asks again while there is no primary: a starved one loses its lease, and stops.
fn restore_at(cluster: &Cluster, app: &str, kind: &str, time: &str) -> Result<String> {
    let lacks_primary =
        |said: String| said.contains(": the primary ") || said.contains("has no primary");
    eventually("a primary for the restore", || {
        match cluster.flynn(&["-a", app, kind, "restore", "--at", time]) {
            Err(error) if lacks_primary(format!("{error:#}")) => Err(error),
            ended => Ok(ended),
        }
    })?
}

/// Restarts the servers of a kind, and fails if fewer than two run at any time.
fn restart_one_by_one(cluster: &Cluster, kind: &str) -> Result<()> {
    let (store, service) = (cluster.store()?, ServiceName::parse(kind)?);
    let status = || cluster.runtime.block_on(Status::read(&store, &service));
    let has_three = || {
        ensure!(status()?.copies() == 2, "{:?}", status());
        Ok(())
    };
    eventually("three members", has_three)?;
    thread::scope(|scope| {
        let restart = scope.spawn(|| cluster.flynn(&["-a", kind, "restart"]));
        let mut fewest = usize::MAX;
        after_a_pause("the restart", || {
            let peers = status()?.peers;
            fewest = fewest.min(peers.iter().filter(|it| it.is_online).count());
            ensure!(restart.is_finished(), "{peers:?}");
            Ok(())
        })?;
        restart.join().expect("it does not panic")?;
        ensure!(fewest == 2, "at one time, {fewest} members ran");
        Ok(())
    })
}

fn an_app_gets_a_mongodb_where_the_operator_has_named_one(cluster: &Cluster) -> Result<()> {
    let found = Command::new("which").arg("mongod").output()?.stdout;
    let Ok(mongod) = fs::canonicalize(String::from_utf8(found)?.trim()) else {
        eprintln!("skipped: there is no mongod; with micromamba, .ci/setup test installs it");
        return Ok(());
    };
    pushed(cluster, "notes")?;
    let on_notes = |args: &[&str]| cluster.flynn(&[&["-a", "notes"], args].concat());
    let named = format!("MONGOD={}", mongod.display());
    cluster.flynn(&["-a", "mongodb", "env", "set", &named])?;
    let added = cluster.add_database("notes", "mongodb")?;
    says(&added, &["notes finds notes-mongodb at $DATABASE_URL now."])?;

    // The app finds the primary by its URL alone. The input is `{"what": "buy milk"}` in BSON.
    let write = |collection: &str| {
        let write = format!(
            r#"printf '\030\0\0\0\002what\0\011\0\0\0buy milk\0\0' | mongorestore --uri="$DATABASE_URL" --db="$MONGO_DATABASE" --collection={collection} -"#
        );
        on_notes(&["run", "--", "sh", "-c", &write])
    };
    let file = cluster.dir().join("notes.dump");
    let path = file.to_string_lossy();
    let dump = || -> Result<String> {
        on_notes(&["mongodb", "dump", "-f", &path])?;
        Ok(String::from_utf8_lossy(&fs::read(&file)?).into_owned())
    };
    after_a_pause("a backup that was restored", || {
        says(&on_notes(&["resource"])?, &["notes-mongodb", " ago"])
    })?;
    let before = Time::now().to_string();
    write("todo")?;
    says(&dump()?, &["buy milk"])?;
    let saved = cluster.dir().join("saved.dump");
    fs::rename(&file, &saved)?;
    restore_at(cluster, "notes", "mongodb", &before)?;
    ensure!(!dump()?.contains("buy milk"), "the later write is there");

    on_notes(&["resource", "rotate", "mongodb"])?;
    let log = || cluster.flynn(&["-a", "mongodb", "log"]).unwrap_or_default();
    eventually("three servers for a fail-over", || {
        on_notes(&["resource", "failover", "mongodb"])
    })
    .with_context(log)?;
    eventually("the new primary to take writes", || {
        on_notes(&["mongodb", "restore", "-f", &saved.to_string_lossy()])
    })
    .with_context(log)?;
    says(&dump()?, &["buy milk"])
}

fn they_take_writes_when_the_second_of_two_servers_is_removed() -> Result<()> {
    let mut cluster = Cluster::boot(2)?;
    pushed(&cluster, "todo")?;
    cluster.add_database("todo", "redis")?;
    let (store, prefix) = (cluster.store()?, Prefix::parse("datastores/")?);
    let until = |cluster: &Cluster, what: &str, holds: fn(&State) -> bool| {
        eventually(what, || {
            let entries = cluster.runtime.block_on(list_all(&store, &prefix))?;
            let state = entries
                .iter()
                .find(|it| it.key.as_str().ends_with("/state"));
            let state: State = serde_json::from_slice(&state.context("no state")?.value)?;
            ensure!(holds(&state), "{state:?}");
            Ok(())
        })
    };
    until(&cluster, "a copy", |state| state.sync.is_some())?;

    let has_copies = |cluster: &Cluster| {
        let doctor = cluster.flynn_output(&["-a", "todo", "doctor"])?;
        let said = String::from_utf8(doctor.stdout)?;
        ensure!(!said.is_empty() && !said.contains("todo-redis"), "{said}");
        Ok(())
    };
    eventually("the doctor to see the copy", || has_copies(&cluster))?;

    // Another database, whose primary is on host2 and has no synchronous copy.
    let state = Key::parse("datastores/other/state")?;
    let peer = Key::parse("datastores/other/peers/1")?;
    let of_state = json!({ "generation": 2, "primary": "2", "sync": null });
    let of_peer = json!({ "id": "1", "addr": "10.0.0.1:5432", "is_online": true });
    let primary = Key::parse("datastores/other/peers/2")?;
    let addr = format!("{}:5432", cluster.bed.hosts()[1].addr);
    let of_primary = json!({ "id": "2", "addr": addr, "is_online": true });
    let put = vec![
        Op::put(primary.clone(), of_primary.to_string()),
        Op::put(state.clone(), of_state.to_string()),
        Op::put(peer.clone(), of_peer.to_string()),
    ];
    cluster.runtime.block_on(store.commit(Vec::new(), put))?;
    let mut drain = cluster.flynn_host(0, &["drain", "host2", "--timeout", "10"]);
    refused(
        &drain.output()?,
        &["only host2 has the latest writes of other"],
    )?;
    let hosts = cluster.host_json(0, &["list"])?;
    ensure!(hosts[1]["state"] != "draining", "{hosts}");

    cluster.runtime.block_on(cluster.bed.cut_power(&[1]))?;
    cluster.forget(1)?;
    eventually("the alert to name the forgotten server", || {
        let alerts = cluster.flynn_json(&["alert", "--all-apps"])?;
        says(&alerts.to_string(), &["Start host2 again"])
    })?;
    let delete = vec![Op::delete(primary)];
    cluster.runtime.block_on(store.commit(Vec::new(), delete))?;
    refused(
        &cluster.flynn_host(0, &["remove", "host2"]).output()?,
        &[
            "the latest writes of other may be only on host2",
            "flynn-host undrain",
        ],
    )?;
    let delete = vec![Op::delete(state), Op::delete(peer)];
    cluster.runtime.block_on(store.commit(Vec::new(), delete))?;

    let removed = cluster.flynn_host(0, &["remove", "host2"]).output()?;
    let said = String::from_utf8(checked(removed, "remove")?.stderr)?;
    says(&said, &["One server is left"])?;
    until(&cluster, "Redis to go on alone", |state| state.is_singleton)?;
    eventually("Redis to take writes", || {
        let set = ["-a", "todo", "redis", "cli", "set", "milk", "bought"];
        says(&cluster.flynn(&set)?, &["OK"])
    })?;
    eventually("the doctor to miss no copy", || has_copies(&cluster))
}
