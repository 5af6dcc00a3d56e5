//! `sdutil render`: when it writes, checks and reloads.

mod proxies;

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path, time::Duration};

use flynn_discovery::{Instance, RegisterOptions, Registration, ServiceName};
use nix::sys::signal::Signal;

use crate::fixture::{Discovery, file, free_port, within};

async fn register(discovery: &Discovery, service: &str, addr: &str) -> Registration {
    let service = ServiceName::parse(service).unwrap();
    let id = addr.replace(':', "-");
    let instance = Instance::new(id, addr, "tcp").unwrap();
    let options = RegisterOptions::default();
    let registered = discovery.registry.register(&service, instance, options);
    registered.await.unwrap()
}

/// Waits until a file holds this.
async fn wait_for(path: &Path, text: &str) {
    within(&format!("{} to hold {text:?}", path.display()), async {
        while file(path).await != text {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
}

const LIST: &str = "{% for i in service('web') %}{{ i.addr }} {% endfor %}\n";

#[tokio::test]
async fn a_service_that_does_not_exist_yet_has_no_instances() {
    let discovery = Discovery::start().await;
    let dir = tempfile::tempdir().unwrap();
    let (template, output, log) = (
        dir.path().join("t"),
        dir.path().join("web"),
        dir.path().join("log"),
    );
    fs::write(&template, LIST).unwrap();
    let reload = format!("cat \"$FILE\" >> {}", log.display());
    let args = [
        "render",
        "-t",
        template.to_str().unwrap(),
        "-o",
        output.to_str().unwrap(),
    ];
    let sdutil = discovery.sdutil(&[&args[..], &["--reload", &reload, "--every", "0.3"]].concat());
    wait_for(&output, "\n").await;
    fs::set_permissions(&output, fs::Permissions::from_mode(0o640)).unwrap();

    // Ten come while a reload is not allowed yet: there is one for all of them.
    let mut registrations = Vec::new();
    for i in 0..10 {
        registrations.push(register(&discovery, "web", &format!("a:{}", 80 + i)).await);
    }
    let all: String = (80..90).map(|port| format!("a:{port} ")).collect();
    wait_for(&output, &format!("{all}\n")).await;
    let mode = fs::metadata(&output).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o640);
    within("the last reload", async {
        while !file(&log).await.ends_with(&format!("{all}\n")) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
    assert!(
        file(&log).await.lines().count() <= 4,
        "{}",
        file(&log).await
    );
    sdutil.signal(Signal::SIGTERM);
    assert_eq!(sdutil.outcome().await.status, 0);
    assert_eq!(
        fs::read_dir(dir.path()).unwrap().count(),
        3,
        "nothing is left over"
    );
}

#[tokio::test]
async fn no_file_lacks_a_leader_when_the_next_one_leads_at_once() {
    let discovery = Discovery::start().await;
    let dir = tempfile::tempdir().unwrap();
    let [template, output, log] = ["t", "web", "log"].map(|name| dir.path().join(name));
    let leader = "{% for i in service('web') if i.leader %}{{ i.addr }}{% endfor %}\n";
    fs::write(&template, leader).unwrap();
    let first = register(&discovery, "web", "a:80").await;
    let _second = register(&discovery, "web", "b:80").await;
    let reload = format!("cat \"$FILE\" >> {}", log.display());
    let [template, to] = [&template, &output].map(|path| path.to_str().unwrap());
    let args = ["render", "-t", template, "-o", to, "--reload", &reload];
    let _sdutil = discovery.sdutil(&[&args[..], &["--every", "0"]].concat());
    wait_for(&log, "a:80\n").await;
    first.deregister().await.unwrap();
    wait_for(&log, "a:80\nb:80\n").await;
}

#[tokio::test]
async fn a_refused_file_replaces_nothing() {
    let discovery = Discovery::start().await;
    let dir = tempfile::tempdir().unwrap();
    let (template, output) = (dir.path().join("t"), dir.path().join("web"));
    fs::write(&template, LIST).unwrap();
    fs::write(&output, "old\n").unwrap();
    let args = [
        "render",
        "-t",
        template.to_str().unwrap(),
        "-o",
        output.to_str().unwrap(),
        "--check",
        "grep -q good \"$FILE\"",
    ];
    let outcome = discovery
        .sdutil(&[&args[..], &["--once"]].concat())
        .outcome()
        .await;
    let expected = format!(
        "sdutil: {} stays as it was, because the check refused the new one (exit status: 1); read {}\n",
        output.display(),
        dir.path().join(".web.new").display(),
    );
    assert_eq!((outcome.status, outcome.stderr), (1, expected));
    assert_eq!(file(&output).await, "old\n");

    // One that goes on says the same, and takes the next good one.
    let sdutil = discovery.sdutil(&args);
    let _good = register(&discovery, "web", "good:80").await;
    wait_for(&output, "good:80 \n").await;
    sdutil.signal(Signal::SIGTERM);
    assert_eq!(sdutil.outcome().await.status, 0);
}

#[tokio::test]
async fn a_reload_that_fails_is_said() {
    let discovery = Discovery::start().await;
    let dir = tempfile::tempdir().unwrap();
    let (template, output) = (dir.path().join("t"), dir.path().join("web"));
    fs::write(&template, LIST).unwrap();
    let args = [
        "render",
        "-t",
        template.to_str().unwrap(),
        "-o",
        output.to_str().unwrap(),
        "--reload",
        "exit 3",
        "--once",
    ];
    let outcome = discovery.sdutil(&args).outcome().await;
    let expected = format!(
        "sdutil: {} is new, but the reload failed (exit status: 3); the program may still use the old one\n",
        output.display(),
    );
    assert_eq!((outcome.status, outcome.stderr), (1, expected));
    // Unchanged: nothing is to reload.
    assert_eq!(discovery.sdutil(&args).outcome().await.status, 0);
}

#[tokio::test]
async fn the_last_file_stays_while_the_store_is_away() {
    let discovery = Discovery::start().await;
    let dir = tempfile::tempdir().unwrap();
    let (template, output) = (dir.path().join("t"), dir.path().join("web"));
    fs::write(&template, LIST).unwrap();
    fs::write(&output, "old\n").unwrap();
    let dead = format!("http://127.0.0.1:{}", free_port());
    let args = [
        "--discoverd",
        &dead,
        "render",
        "-t",
        template.to_str().unwrap(),
        "-o",
        output.to_str().unwrap(),
        "--once",
    ];
    let outcome = discovery.sdutil(&args).outcome().await;
    assert_eq!(outcome.status, 1);
    assert!(outcome.stderr.contains("connection refused"), "{outcome:?}");
    assert_eq!(file(&output).await, "old\n");
}

#[tokio::test]
async fn a_broken_template_is_one_sentence() {
    let discovery = Discovery::start().await;
    let dir = tempfile::tempdir().unwrap();
    let (template, output) = (dir.path().join("t"), dir.path().join("web"));
    let template = template.to_str().unwrap();
    let args = ["render", "-t", template, "-o", output.to_str().unwrap()];
    for (source, says) in [
        (
            "",
            "No such file or directory (os error 2); name a file, haproxy or nginx",
        ),
        (
            "a\n{% for %}",
            "syntax error: unexpected end of block, expected in",
        ),
        ("a\n{{ oops }}", "undefined value"),
    ] {
        if !source.is_empty() {
            fs::write(template, source).unwrap();
        }
        let outcome = discovery
            .sdutil(&[&args[..], &["--once"]].concat())
            .outcome()
            .await;
        let expected = format!("sdutil: template {template}: {says}");
        assert_eq!(outcome.status, 1);
        assert!(outcome.stderr.starts_with(&expected), "{outcome:?}");
    }
    assert!(!output.exists());
}
