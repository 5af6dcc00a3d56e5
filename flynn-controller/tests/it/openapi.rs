//! The document at `/openapi.json`, tried out by a program that makes requests of it.

use std::{path::Path, process::Output};

use flynn_controller::model::App;
use tokio::process::Command;

use crate::world::{KEY, World, release_of};

const VERSION: &str = "schemathesis==4.32.5";

/// Installs a package of Python once, beside the compiled tests. Returns the directory of its programs.
pub(crate) async fn pip_install(package: &str) -> String {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(package);
    let installed = dir.join("installed");
    if !installed.exists() {
        let dir = dir.to_str().unwrap();
        let _ = std::fs::remove_dir_all(dir);
        run("python3", &["-m", "venv", dir]).await;
        run(&format!("{dir}/bin/pip"), &["install", "--quiet", package]).await;
        std::fs::write(installed, "").unwrap();
    }
    format!("{}/bin", dir.display())
}

pub(crate) async fn run(program: &str, args: &[&str]) -> Output {
    let mut command = Command::new(program);
    // It leaves notes where it runs.
    command.current_dir(env!("CARGO_TARGET_TMPDIR"));
    let output = command.args(args).kill_on_drop(true).output();
    let output = output.await.unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program}: {text}\n{errors}");
    output
}

#[tokio::test(flavor = "multi_thread")]
async fn whatever_the_document_allows_is_answered_as_it_says() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let platform = world.platform.clone();
    let app = platform.create_app(App::named("blog")).await.unwrap();
    platform.create_app(App::named("shop")).await.unwrap();
    let release = platform.create_release(release_of(&app, "ok")).await;
    platform.deploy("blog", &release.unwrap().id).await.unwrap();
    let url = world.serve(platform).await;
    let program = pip_install(VERSION).await + "/schemathesis";
    // Names that there are, so that it does not ask for nothing but strangers.
    let config = tempfile::NamedTempFile::with_suffix(".toml").unwrap();
    let known =
        "[parameters]\napp = \"blog\"\nother = \"shop\"\nrelease = \"v1\"\nprocess = \"web\"\n";
    std::fs::write(config.path(), known).unwrap();
    let args = [
        "--config-file",
        config.path().to_str().unwrap(),
        "run",
        &format!("{url}/openapi.json"),
        "--auth",
        &format!("flynn:{KEY}"),
        "--checks",
        "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance,ignored_auth",
        "--phases",
        "coverage,fuzzing",
        "--max-examples",
        "20",
        "--max-time",
        "30",
        "--seed",
        "1",
        "--suppress-health-check",
        "too_slow",
        "--generation-database",
        "none",
        "--continue-on-failure",
        // Without its app, nothing else would be found.
        "--exclude-name",
        "DELETE /apps/{app}",
        // They answer with streams that do not end.
        "--exclude-path",
        "/events",
        "--exclude-path",
        "/apps/{app}/log",
    ];
    run(&program, &args).await;
}
