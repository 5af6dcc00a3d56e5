//! `make demo TOPOLOGY=acme`.

use std::fs;

use clap::Parser as _;

use crate::ONE_AT_A_TIME;

#[tokio::test(flavor = "multi_thread")]
async fn the_airline_scales_out_and_in_and_withstands_each_fault() {
    if !nix::unistd::geteuid().is_root() {
        assert!(std::env::var_os("CI").is_none(), "CI runs as root");
        return eprintln!("skipped: making network namespaces needs root");
    }
    let _turn = ONE_AT_A_TIME.lock().await;
    // After a failure it stays, with the hosts' logs.
    let dir = tempfile::Builder::new()
        .prefix("flynn-it")
        .tempdir()
        .unwrap()
        .keep();
    let options = flynn_demo::Options::parse_from([
        "flynn-demo",
        "--once",
        "--topology=acme",
        concat!("--apps=", env!("CARGO_MANIFEST_DIR"), "/../apps"),
        &format!("--dir={}/demo", dir.display()),
        &format!("--table={}/demo.json", dir.display()),
    ]);
    let mut shortfalls = flynn_demo::demo(&options).await.unwrap();
    shortfalls.retain(|it| !it.starts_with(flynn_demo::SLOW));
    assert!(shortfalls.is_empty(), "{shortfalls:#?}");

    let report = fs::read_to_string(dir.join("demo.acme/once/chaos.txt")).unwrap();
    for (event, then) in [
        ("was killed", "capacity was back after"),
        ("died at", "capacity was back after"),
        ("was cut off", "; 0 of "),
        ("stopped hearing", "; 0 of "),
        ("froze", "; 0 of "),
        ("slowed acme-web down", "no capacity was lost"),
        ("ran out of disk space", "; 0 of "),
        ("an hour ahead", "; 0 of "),
        (
            "of controller stopped",
            "No answer within 3 s: starting a job, the API.",
        ),
        (
            "of receive stopped",
            // On a busy machine, starting a job may take as long.
            "No answer within 3 s: git's SSH login",
        ),
        ("of postgres stopped", "No answer within 3 s: acme-web"),
        (
            "of router stopped",
            "No answer within 3 s: acme-web, git's SSH login, starting a job, the API.",
        ),
        ("of scheduler stopped", "Still worked: acme-web"),
        ("every host's daemon stopped", "starting a job, the API."),
    ] {
        let told = report.split("passed  ").find(|it| it.contains(event));
        assert!(
            told.is_some_and(|it| it.contains(then)),
            "{event}: {report}"
        );
    }
    fs::remove_dir_all(dir).unwrap();
}
