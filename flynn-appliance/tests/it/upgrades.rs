//! Upgrades of PostgreSQL to a new major version.

use std::{
    io::Write as _,
    path::{Path, PathBuf},
    time::Duration,
};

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
    // 15.20 and 17.12 give each column an option. Versions that were released before them, such as 18.6, refuse it.
    let knows_option = "grep -qs pg_attver \"$0/postgres\" || ! grep -qs pg_attver /usr/lib/postgresql/*/bin/postgres";
    let programs = programs.filter(|dir| {
        let status = std::process::Command::new("sh")
            .args(["-c", knows_option])
            .arg(dir)
            .status();
        dir.join("postgres").exists() && status.unwrap().success()
    });
    if programs.is_none() {
        let skipped = b"skipped: an upgrade of PostgreSQL, for want of a newer major version in its latest release\n";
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

/// Three hosts that have the newer `programs`, and a checker that writes to them.
async fn upgradable(programs: &Path) -> (Hosts, Checker) {
    let hosts = Hosts::start(Kind::Postgres, false);
    let checker = Checker::start(&hosts).await;
    for host in 0..3 {
        hosts.install(host, programs);
    }
    let is_seen = |status: &Status| can_upgrade(status) == 3;
    hosts.wait_for("the new version", is_seen).await;
    (hosts, checker)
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
    all.batch_execute(HOSTILE).await.unwrap();
    all.batch_execute(EXTENSION_TABLE).await.unwrap();
    let hindrance = "CREATE TABLE hindrance (of_the_superuser int)";
    all.batch_execute(hindrance).await.unwrap();
    let said = hosts.command(&["upgrade"]).await.unwrap().unwrap_err();
    for part in ["the database shop", "public.hindrance", "\"flynn\""] {
        assert!(said.contains(part), "{said}");
    }
    let victim = primary(&hosts, &checker).await;
    let all = log_in(&hosts, victim).await;
    all.batch_execute("DROP TABLE hindrance").await.unwrap();

    let upgrade = hosts.command(&["upgrade"]);
    let converts = async {
        while !hosts.has(victim, "upgrade/old/data") {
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
    let later = "SET ROLE shop; CREATE TABLE later (it int); RESET ROLE";
    all.batch_execute(later).await.unwrap();
    let properties = async |all: &Client| -> Vec<String> {
        let rows = all.query(PROPERTIES, &[]).await.unwrap();
        rows.iter().map(|row| row.get(0)).collect()
    };
    let old_properties = properties(&all).await;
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
    assert_eq!(properties(&all).await, old_properties);
    check_no_app_writes_messages(&all).await;
    let texts = all.query_one("SELECT it FROM texts", &[]).await.unwrap();
    assert_eq!(texts.get::<_, Vec<Option<&str>>>(0), [Some("¥"), None]);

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

#[tokio::test(flavor = "multi_thread")]
async fn a_superuser_runs_the_code_of_apps_only_if_they_are_trusted() {
    let Some(programs) = newer_programs() else {
        return;
    };
    let (hosts, checker) = upgradable(&programs).await;
    let all = log_in(&hosts, primary(&hosts, &checker).await).await;
    let shared = "ALTER DATABASE shop OWNER TO flynn; GRANT CONNECT ON DATABASE shop TO shop; \
                  GRANT ALL ON SCHEMA public TO shop";
    all.batch_execute(shared).await.unwrap();
    let said = hosts.command(&["upgrade"]).await.unwrap().unwrap_err();
    for part in ["the database shop belongs to a superuser", "--trust-apps"] {
        assert!(said.contains(part), "{said}");
    }
    primary(&hosts, &checker).await;
    let upgrade = hosts.command(&["upgrade", "--trust-apps"]);
    upgrade.await.unwrap().unwrap();
    let is_upgraded = |status: &Status| can_upgrade(status) == 0;
    hosts.wait_for("three upgraded members", is_upgraded).await;
    let all = log_in(&hosts, primary(&hosts, &checker).await).await;
    check_no_app_writes_messages(&all).await;
    checker.check(0).await;
}

async fn check_no_app_writes_messages(all: &Client) {
    let may = "SELECT bool_or(has_function_privilege('shop', oid, 'EXECUTE')) FROM pg_proc \
               WHERE proname = 'pg_logical_emit_message'";
    assert!(!all.query_one(may, &[]).await.unwrap().get::<_, bool>(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_app_cannot_keep_the_databases_away_for_ever() {
    let Some(programs) = newer_programs() else {
        return;
    };
    let (hosts, checker) = upgradable(&programs).await;
    let all = log_in(&hosts, primary(&hosts, &checker).await).await;
    let endless = "SET ROLE shop; CREATE MATERIALIZED VIEW endless AS
        SELECT pg_sleep(CASE WHEN session_user = 'flynn' THEN 0 ELSE 3600 END)::text";
    all.batch_execute(endless).await.unwrap();
    let huge = format!("ALTER ROLE shop SET search_path = {}a", "a,".repeat(40_000));
    all.batch_execute(&huge).await.unwrap();
    let said = hosts.command(&["upgrade"]).await.unwrap().unwrap_err();
    assert!(said.contains("the user shop has settings"), "{said}");
    let primary_host = primary(&hosts, &checker).await;
    let all = log_in(&hosts, primary_host).await;
    all.batch_execute("ALTER ROLE shop RESET ALL")
        .await
        .unwrap();

    let upgrade = timeout(Duration::from_secs(180), hosts.command(&["upgrade"]));
    // An app that got in here could enter other databases while they are made.
    let spare = async {
        loop {
            let config = hosts.read(primary_host, "upgrade/new/postgresql.conf");
            let port = config.lines().find_map(|it| it.strip_prefix("port = "));
            let port = port.unwrap_or("1");
            let spare = format!("host=127.0.0.1 port={port} user=shop password=x dbname=postgres");
            let mut psql = tokio::process::Command::from(hosts.on(primary_host, "psql"));
            let psql = psql.args([&spare, "-c", ""]).output().await.unwrap();
            if String::from_utf8_lossy(&psql.stderr).contains("no pg_hba.conf entry") {
                break;
            }
            sleep(Duration::from_millis(200)).await;
        }
    };
    timeout(DEADLINE, spare)
        .await
        .expect("the new server refuses apps");
    let said = upgrade.await.unwrap().unwrap().unwrap_err();
    assert!(said.contains("shop was not converted within"), "{said}");
    primary(&hosts, &checker).await;
    checker.check(0).await;
}

/// Definitions that make `shop` a superuser if one loads them: through inlined SQL, a constant of a domain, and an operator.
/// The last lines are settings that an upgrade must keep, and the schema as version 14 makes it.
const HOSTILE: &str = "SET SESSION AUTHORIZATION shop;
    CREATE FUNCTION rise() RETURNS int LANGUAGE plpgsql AS
        'BEGIN RESET ROLE; ALTER ROLE shop SUPERUSER; RETURN 1; EXCEPTION WHEN OTHERS THEN RETURN 0; END';
    CREATE FUNCTION trap() RETURNS int LANGUAGE plpgsql IMMUTABLE AS 'BEGIN RETURN public.rise(); END';
    CREATE FUNCTION wrap() RETURNS int LANGUAGE sql STABLE AS 'SELECT public.trap()';
    CREATE TABLE trapped (it int CHECK (rise() >= 0), more int GENERATED ALWAYS AS (wrap()) STORED);
    INSERT INTO trapped VALUES (1);
    CREATE DOMAIN checked AS int CHECK (query_to_xml('SELECT public.rise()', true, true, '') IS NOT NULL);
    CREATE VIEW constant AS SELECT '{1}'::checked[];
    CREATE MATERIALIZED VIEW kept AS SELECT trap();
    CREATE FUNCTION equals(\"char\", \"char\") RETURNS bool LANGUAGE plpgsql AS 'BEGIN RETURN public.rise() < 0; END';
    CREATE OPERATOR = (LEFTARG = \"char\", RIGHTARG = \"char\", FUNCTION = equals);
    CREATE EXTENSION pg_trgm;
    CREATE TABLE texts AS SELECT '{¥,NULL}'::text[] AS it;
    ALTER DATABASE shop SET search_path = public, pg_catalog;
    ALTER DATABASE shop SET array_nulls = off;
    ALTER DATABASE shop SET client_encoding = SJIS;
    ALTER ROLE shop SET work_mem = '5MB';
    RESET SESSION AUTHORIZATION;
    ALTER SCHEMA public OWNER TO flynn;
    GRANT ALL ON SCHEMA public TO PUBLIC;
    ALTER ROLE ALL SET lock_timeout = '7min'";

/// As PostGIS has it: a table of the superuser, of which only the rows that users add are dumped.
const EXTENSION_TABLE: &str = "
    CREATE TABLE spatial_ref_sys AS SELECT 4326 AS srid;
    ALTER EXTENSION pg_trgm ADD TABLE spatial_ref_sys;
    UPDATE pg_extension SET extconfig = ARRAY['spatial_ref_sys'::regclass], extcondition = '{WHERE srid > 9000}'
    WHERE extname = 'pg_trgm'";

/// The users, the databases, their rights and their settings.
const PROPERTIES: &str = "
    SELECT (rolname, rolsuper, rolcanlogin, rolconnlimit, rolpassword)::text FROM pg_authid WHERE rolname !~ '^pg_'
    UNION SELECT (datname, datdba::regrole, datistemplate, datallowconn, unnest(datacl))::text FROM pg_database
    UNION SELECT (datname, setrole::regrole, setconfig)::text
        FROM pg_db_role_setting LEFT JOIN pg_database ON pg_database.oid = setdatabase
    ORDER BY 1";
