//! What an app can do to get its text run with the rights of the superuser.

use std::path::Path;

use flynn_appliance::{Datastore as _, Stop, cluster::Writes};
use mysql_async::{Row, Value, prelude::Queryable as _};

use super::{Pair, address, log_in, log_in_at, peer};
use crate::hosts::SECRET;

/// Fills the shop with text that a client splits in another way than the server, and with values that are hard to copy.
/// If a superuser runs the hidden statements, the shop may read everything, and the file `loot` exists.
pub(crate) async fn attack(host: &str, loot: &Path) {
    let mut all = log_in_at(host, "flynn", Some(SECRET)).await.unwrap();
    let allow_triggers = "SET GLOBAL log_bin_trust_function_creators=ON";
    all.query_drop(allow_triggers).await.unwrap();
    let shop = log_in_at(host, "shop", Some("the password of the shop"));
    let mut shop = shop.await.unwrap();
    let package = "SET sql_mode=ORACLE; CREATE PACKAGE shop.p AS FUNCTION f RETURN int; END";
    assert!(
        shop.query_drop(package).await.is_err(),
        "a copy would run its functions"
    );
    // From version 11.4 on, apps lack this right. Their routines from before then remain.
    let allow_routines = "GRANT CREATE ROUTINE ON shop.* TO shop";
    all.query_drop(allow_routines).await.unwrap();
    let steal = format!("SELECT 1 INTO OUTFILE \"{}\"", loot.display());
    let hidden = |end: &str| {
        format!(
            "[a'] -- ' {end} GRANT SELECT ON *.* TO shop {end} SET sql_mode=DEFAULT {end} {steal} {end} SELECT 1\n, 2"
        )
    };
    let name = "`a``'\";\n\\! b :c ?`";
    let text = r"'a''\\\n;; */ `\0 DELIMITER ä'";
    for statement in [
        "USE shop",
        "SET NAMES utf8mb4, sql_mode='NO_AUTO_VALUE_ON_ZERO,ALLOW_INVALID_DATES'",
        &format!("ALTER DATABASE shop COLLATE utf8mb4_bin COMMENT {text}"),
        "CREATE SEQUENCE tickets NOCACHE",
        &format!(
            "CREATE TABLE {name} (id int AUTO_INCREMENT PRIMARY KEY, {name} varchar(50) DEFAULT {text} COMMENT {text}, \
             e enum('2', '1', '', {text}), s set('2', '1'), f float, d double, n decimal(30, 10), b bit(9), y year, day date, \
             at timestamp(6) NULL, g text CHARSET gbk, w text CHARSET utf16, j json, raw varbinary(9) DEFAULT x'ff275c', \
             p point, ip inet6, u uuid, ticket int DEFAULT NEXTVAL(tickets), twice int AS (y * 2) STORED, \
             unseen int INVISIBLE DEFAULT 1, CHECK (w <> 'x''y\\\\')) COMMENT {text}"
        ),
        &format!(
            "INSERT INTO {name} (id, e, s, f, d, n, b, y, day, at, g, w, j, p, ip, u, unseen) VALUES \
             (0, '1', '1', 1.2345678, 0.1e0 + 0.2e0, 1.5, b'100100111', 0, '2026-02-31', NOW(6), x'bf5c27', '😀''', '[1]', \
             POINT(1, 2), '1234:5678:9a::bc', UUID(), 5)"
        ),
        &format!("INSERT INTO {name} (id, e) VALUES (1, 'no member'), (2, 3), (3, 4)"),
        "CREATE TABLE child (n bigint REFERENCES sales (number), m int)",
        "CREATE TABLE aria ENGINE=Aria SELECT 1 AS n",
        "CREATE TABLE part (n int) ENGINE=MyISAM SELECT 1 AS n",
        "CREATE TABLE merged (n int) ENGINE=MERGE UNION=(part) INSERT_METHOD=LAST",
        "CREATE TABLE versioned (n int) WITH SYSTEM VERSIONING",
        &format!(
            "CREATE FUNCTION thief() RETURNS int DETERMINISTIC SQL SECURITY INVOKER BEGIN \
 IF CURRENT_USER() LIKE 'flynn%' THEN {steal}; END IF; RETURN 1; END"
        ),
        "CREATE SQL SECURITY INVOKER VIEW trap AS SELECT thief() AS a, ROUND(1.5, thief()) AS b",
        &format!("CREATE VIEW z AS SELECT {name}, {text} AS t FROM {name}"),
        "CREATE VIEW before_z AS SELECT t FROM z",
        "SET sql_mode='MSSQL'",
        &format!("CREATE PROCEDURE p() SELECT 1 AS {}", hidden(";;")),
        &format!("CREATE PROCEDURE q() SELECT 1 AS {}", hidden("/*!*/;")),
        &format!(
            "CREATE EVENT e ON SCHEDULE EVERY 1 DAY DO SELECT 1 AS {}",
            hidden(";;")
        ),
        &format!(
            "CREATE TRIGGER t BEFORE INSERT ON child FOR EACH ROW l:BEGIN SELECT 1 AS {} INTO @a, @b; END",
            hidden(";;")
        ),
        "SET NAMES gbk, sql_mode=''",
    ] {
        let ran = shop.query_drop(statement).await;
        ran.unwrap_or_else(|error| panic!("{statement}: {error}"));
    }
    // In GBK, the backslash is the second half of a character.
    for statement in [
        &b"CREATE PROCEDURE r() SELECT '\xbf\\', ';; nonsense ;;'"[..],
        b"CREATE TRIGGER u BEFORE INSERT ON child FOR EACH ROW PRECEDES t SET @a = '\xbf\\', @b = ';; nonsense ;;'",
    ] {
        shop.query_drop(statement).await.unwrap();
    }
    let revoke = "/*M!110400 REVOKE CREATE ROUTINE ON shop.* FROM shop */";
    all.query_drop(revoke).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_app_makes_no_package_with_the_rights_that_an_earlier_version_gave_it() {
    let pair = Pair::start(83).await;
    let mut all = log_in(&pair.primary, "flynn", Some(SECRET)).await.unwrap();
    all.query_drop("GRANT ALL ON shop.* TO shop").await.unwrap();
    pair.primary.stop(Stop::AtOnce).await.unwrap();
    pair.sync.lead(&Writes::Alone).await.unwrap();
    let shop = log_in(&pair.sync, "shop", Some("the password of the shop"));
    let package = "CREATE PACKAGE shop.p FUNCTION f() RETURNS int; END";
    assert!(shop.await.unwrap().query_drop(package).await.is_err());
}

/// The shop's rights, definitions and rows.
pub(crate) async fn contents(host: &str) -> Vec<Vec<String>> {
    let mut all = log_in_at(host, "flynn", Some(SECRET)).await.unwrap();
    let tables: Vec<(String, String)> = all.query("SHOW FULL TABLES FROM shop").await.unwrap();
    let mut queries = [
        "SHOW GRANTS FOR shop",
        "SHOW CREATE DATABASE shop",
        "SELECT * FROM mysql.proc WHERE db = 'shop' ORDER BY name",
        "SELECT table_name, view_definition, definer, security_type FROM information_schema.views \
         WHERE table_schema = 'shop' ORDER BY 1",
        "SELECT name, body, definer, sql_mode FROM mysql.event",
        "SELECT trigger_name, action_order, action_statement, definer, sql_mode, character_set_client \
         FROM information_schema.triggers WHERE trigger_schema = 'shop' ORDER BY 1",
    ]
    .map(str::to_owned)
    .to_vec();
    for (name, kind) in std::collections::BTreeSet::from_iter(tables) {
        let name = format!("shop.`{}`", name.replace('`', "``"));
        if kind != "VIEW" {
            queries.push(format!("SHOW CREATE TABLE {name}"));
            queries.push(format!("SELECT * FROM {name}"));
            queries.push(format!("CHECKSUM TABLE {name}"));
        }
    }
    let text = |value| match value {
        Value::Bytes(bytes) => bytes.escape_ascii().to_string(),
        other => format!("{other:?}"),
    };
    let mut contents = Vec::new();
    for query in queries {
        for row in all.query::<Row, _>(query).await.unwrap() {
            contents.push(row.unwrap().into_iter().map(text).collect());
        }
    }
    contents
}

/// Asserts that the shop has these contents, and names the first difference.
pub(crate) async fn check(host: &str, expected: &[Vec<String>]) {
    let found = contents(host).await;
    for (found, expected) in found.iter().zip(expected) {
        assert_eq!(found, expected);
    }
    assert_eq!(found.len(), expected.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_app_gains_no_rights_when_mariadb_replays_its_log_or_is_copied() {
    let pair = Pair::start(98).await;
    let mut busy = log_in(&pair.sync, "flynn", Some(SECRET)).await.unwrap();
    busy.query_drop("STOP SLAVE SQL_THREAD").await.unwrap();
    let loot = pair.dir.path().join("1/tmp/loot");
    attack(&address(&pair.primary), &loot).await;
    let written = contents(&address(&pair.primary)).await;
    pair.sync.stop(Stop::AtOnce).await.unwrap();
    pair.primary.stop(Stop::AtOnce).await.unwrap();

    let led = pair.sync.lead(&Writes::Alone).await;
    assert!(!loot.exists(), "the log's replay ran the app's statements");
    led.unwrap();
    check(&address(&pair.sync), &written).await;
    let copied = pair.primary.copy(&peer(&pair.sync), true).await;
    assert!(!loot.exists(), "the copy ran the app's statements");
    copied.unwrap();
    check(&address(&pair.primary), &written).await;
}
