//! Alerts: the controller as a job learns how hosts and store are, and reaches a receiver outside.

use std::{
    io::{Read as _, Write as _},
    net::TcpListener,
    thread,
};

use anyhow::{Result, ensure};

use crate::{
    Scenario,
    fixture::{Cluster, says},
};

pub(crate) const SCENARIOS: &[Scenario] = scenarios! {
    Heavy: a_webhook_gets_the_test_and_a_port_of_a_host_does_not,
};

fn a_webhook_gets_the_test_and_a_port_of_a_host_does_not(cluster: &Cluster) -> Result<()> {
    let alert = |args: &[&str]| cluster.flynn(&[&["alert", "--all-apps"], args].concat());
    let listener = TcpListener::bind("127.0.0.99:0")?;
    let hook = format!("http://{}/", listener.local_addr()?);
    // Other scenarios may have left problems, whose messages come here too.
    let receiver = thread::spawn(move || -> Result<()> {
        loop {
            let (mut stream, mut request) = (listener.accept()?.0, Vec::new());
            while !is_whole(&request) {
                let mut byte = [0];
                stream.read_exact(&mut byte)?;
                request.extend(byte);
            }
            stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n")?;
            if String::from_utf8(request)?.contains("this is a test") {
                return Ok(());
            }
        }
    });
    let api = format!("https://{}:1113/", cluster.bed.hosts()[1].addr);
    alert(&["add", &hook])?;
    let tested = alert(&["test"]);
    alert(&["add", &api])?;
    let (refused, listed) = (alert(&["test"]), alert(&[]));
    for url in [hook, api] {
        alert(&["remove", &format!("{url}…")])?;
    }
    tested?;
    receiver.join().unwrap()?;
    let listed = listed?;
    ensure!(refused.is_err() && !listed.contains("voters"), "{listed}");
    says(&listed, &["own machines only"])
}

/// Is this a request with all of its JSON?
fn is_whole(request: &[u8]) -> bool {
    let request = String::from_utf8_lossy(request);
    let body = request.split_once("\r\n\r\n").unwrap_or_default().1;
    serde_json::from_str::<serde_json::Value>(body).is_ok()
}
