//! What testssl.sh, which looks for weak encryption, thinks of the router.
//!
//! It takes long and mostly sleeps. Tests start in the order of their names, so under this name it runs beside the others, not after them.

use std::{fs, time::Duration};

use serde_json::Value;
use tokio::{process::Command, time::timeout};

use crate::{
    backend::Backend,
    curl::Authority,
    https,
    stage::{Scene, http},
};

#[tokio::test]
async fn testssl_finds_nothing_to_mend() {
    /// It makes hundreds of connections, each with a program or two.
    const PATIENCE: Duration = Duration::from_secs(300);
    let backend = Backend::named("hello").await;
    let ca = Authority::new();
    let route = http("own.test", "www").with_certificate(ca.certify(&["own.test"]));
    let scene = Scene::new().instance("www", backend.addr).await;
    let (_stage, addr) = https::start(scene.route(route).await).await;
    let report = ca.pem().with_file_name("report.json");
    let mut command = Command::new("testssl");
    command
        .args(["--protocols", "--std", "--fs", "--server-defaults"])
        .args(["--vulnerable", "--warnings", "off", "--nodns", "min"])
        .arg("--add-ca")
        .arg(ca.pem())
        .arg("--jsonfile")
        .arg(&report)
        .args(["--ip", "127.0.0.1", &format!("own.test:{}", addr.port())])
        .kill_on_drop(true);
    let output = timeout(PATIENCE, command.output()).await;
    let output = output.expect("testssl ends in time");
    let output = output.expect("testssl is installed");
    let report = fs::read(report).unwrap();
    let findings: Vec<Value> = serde_json::from_slice(&report).unwrap();
    let is_done = findings.iter().any(|finding| finding["id"] == "RC4");
    assert!(is_done, "{output:?}");
    let serious = findings.iter().filter(|finding| {
        let (id, severity) = (&finding["id"], &finding["severity"]);
        // What it says about the certificate is the test's fault.
        let is_ours = !id.as_str().is_some_and(|id| id.starts_with("cert_"));
        is_ours
            && !["OK", "INFO", "LOW", "WARN"]
                .iter()
                .any(|it| severity == it)
    });
    let serious: Vec<&Value> = serious.collect();
    assert!(serious.is_empty(), "{serious:#?}");
}
