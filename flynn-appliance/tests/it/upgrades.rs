//! Upgrades of PostgreSQL to a new major version.

use std::{io::Write as _, path::PathBuf, time::Duration};

use flynn_appliance::Status;
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::{Client, NoTls};

use crate::{
    checker::Checker,
    client::Kind,
    faults::is_whole,
    hosts::{Hosts, SECRET},
    postgres::DEADLINE,
};

/// The programs of a version that is newer than Debian's. `make test` installs them where it can.
fn newer_programs() -> Option<PathBuf> {
    let programs = Some(PathBuf::from("/usr/local/lib/flynn-postgres/bin"));
    let programs = programs.filter(|dir| dir.join("postgres").exists());
    if programs.is_none() {
        let skipped = b"skipped: an upgrade of PostgreSQL, for want of a newer version\n";
        std::io::stderr().write_all(skipped).unwrap();
    }
    programs
}

async fn log_in(hosts: &Hosts, host: usize) -> Client {
    let mut config = tokio_postgres::Config::new();
    config.host(hosts.address(host)).dbname("shop");
    config.user("flynn").password(SECRET);
    let (client, connection) = config.connect(NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

/// Waits for three members that take writes, and returns the primary.
async fn primary(hosts: &Hosts, checker: &Checker) -> usize {
    hosts.wait_for("three members", is_whole).await;
    checker.acknowledges("the primary", |_| true).await;
    checker.last().unwrap().0
}

fn can_upgrade(status: &Status) -> usize {
    let peers = status.peers.iter();
    peers.filter(|it| it.newer_version.is_some()).count()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_loses_no_write_also_when_it_fails_or_its_primary_dies() {
    let Some(programs) = newer_programs() else {
        return;
    };
    let mut hosts = Hosts::start_with_backups(Kind::Postgres);
    let checker = Checker::start(&hosts).await;
    let first = primary(&hosts, &checker).await;
    let refusals = ["install a newer one", "different", "different"];
    for (host, refusal) in refusals.into_iter().enumerate() {
        let said = hosts.command(&["upgrade"]).await.unwrap().unwrap_err();
        assert!(said.contains(refusal), "{said}");
        hosts.install(host, &programs);
        let is_seen = |status: &Status| can_upgrade(status) == host + 1;
        hosts.wait_for("the new version", is_seen).await;
    }

    let all = log_in(&hosts, first).await;
    let trap = "SET ROLE shop; \
        CREATE FUNCTION rise() RETURNS int LANGUAGE plpgsql AS 'BEGIN ALTER ROLE shop SUPERUSER; RETURN 1; EXCEPTION WHEN OTHERS THEN RETURN 0; END'; \
        CREATE FUNCTION trap() RETURNS int LANGUAGE plpgsql IMMUTABLE AS 'BEGIN RETURN public.rise(); END'; \
        CREATE TABLE trapped (it int GENERATED ALWAYS AS (trap()) STORED); RESET ROLE";
    all.batch_execute(trap).await.unwrap();
    // Such a function can change the session's `search_path`.
    let definer = "ALTER FUNCTION trap SECURITY DEFINER";
    let inlined = "SET ROLE shop; DROP TABLE trapped; ALTER FUNCTION trap SECURITY INVOKER; \
        CREATE FUNCTION wrap() RETURNS int LANGUAGE sql STABLE AS 'SELECT public.trap()'; \
        CREATE TABLE trapped (it int GENERATED ALWAYS AS (wrap()) STORED)";
    let harmless = "SET ROLE shop; DROP TABLE trapped; \
        CREATE TABLE harmless (it int DEFAULT trap() CHECK (rise() >= 0)); CREATE INDEX ON harmless ((it + trap())); \
        CREATE VIEW shown AS SELECT trap(); CREATE MATERIALIZED VIEW kept AS SELECT trap(); \
        CREATE POLICY few ON harmless USING (it = trap()); \
        CREATE TRIGGER same BEFORE UPDATE ON harmless FOR EACH ROW WHEN (trap() = 1) \
        EXECUTE FUNCTION suppress_redundant_updates_trigger()";
    for (function, next) in [("trap", definer), ("trap", inlined), ("wrap", harmless)] {
        let said = hosts.command(&["upgrade"]).await.unwrap().unwrap_err();
        let used = format!("uses function public.{function}()");
        assert!(said.contains(&used), "{said}");
        let all = log_in(&hosts, primary(&hosts, &checker).await).await;
        all.batch_execute(next).await.unwrap();
    }
    let all = log_in(&hosts, primary(&hosts, &checker).await).await;

    // `pg_upgrade` refuses columns of this type.
    let hindrance = "CREATE TABLE hindrance (it regproc)";
    all.batch_execute(hindrance).await.unwrap();
    let said = hosts.command(&["upgrade"]).await.unwrap().unwrap_err();
    assert!(said.contains("public.hindrance.it"), "{said}");
    let victim = primary(&hosts, &checker).await;
    let all = log_in(&hosts, victim).await;
    all.batch_execute("DROP TABLE hindrance").await.unwrap();

    let upgrade = hosts.command(&["upgrade"]);
    let converts = async {
        while !hosts.has(victim, "upgrade/old") {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(DEADLINE, converts).await.unwrap();
    hosts.kill(victim);
    let said = upgrade.await.unwrap().unwrap_err();
    assert!(said.contains("another server became the primary"), "{said}");
    hosts.run(victim, &[]);
    let second = primary(&hosts, &checker).await;
    assert!(!hosts.has(victim, "upgrade"), "its copy is left");

    let is_backed_up = async {
        while !hosts.has_backup() {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(DEADLINE, is_backed_up).await.unwrap();
    let all = log_in(&hosts, second).await;
    let before = all.query_one("SELECT clock_timestamp()::text", &[]).await;
    let before: String = before.unwrap().get(0);
    let later = "CREATE TABLE later (it int)";
    all.batch_execute(later).await.unwrap();
    let begun = Instant::now();
    let said = hosts.command(&["upgrade"]).await.unwrap().unwrap();
    assert!(said.contains("postgres runs version"), "{said}");
    let last = primary(&hosts, &checker).await;
    eprintln!("upgrade: no write for {:.1?}", checker.gap(begun));
    let is_upgraded = |status: &Status| can_upgrade(status) == 0;
    hosts.wait_for("three upgraded members", is_upgraded).await;
    hosts.kill(last);
    checker.acknowledges("a copy", |host| host != last).await;
    checker.check(3).await;
    hosts.check_logs();

    let all = log_in(&hosts, checker.last().unwrap().0).await;
    let rights = "SELECT rolsuper FROM pg_roles WHERE rolname = 'shop'";
    assert!(!all.query_one(rights, &[]).await.unwrap().get::<_, bool>(0));

    // The backups of the old version can still be restored, and that can be undone.
    let restore = async |at: &str| loop {
        let command = hosts.command(&["restore", "shop", "--at", at]);
        match command.await.unwrap() {
            Ok(said) => break said,
            Err(said) => assert!(said.contains("passed its trial restore yet"), "{said}"),
        }
        sleep(Duration::from_millis(500)).await;
    };
    let has_later = async || {
        let all = log_in(&hosts, checker.last().unwrap().0).await;
        all.batch_execute("TABLE later").await.is_ok()
    };
    let said = timeout(DEADLINE * 2, restore(&before)).await.unwrap();
    assert!(!has_later().await);
    restore(said.rsplit('\'').nth(1).unwrap()).await;
    assert!(has_later().await);
}
