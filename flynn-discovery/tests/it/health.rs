//! Health checks against real sockets and programs.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use flynn_discovery::health::{
    self, ExecCheck, HealthCheck, HealthEvent, HttpCheck, MonitorConfig, TcpCheck, Unhealthy,
};
use futures::StreamExt;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

const PLENTY: Duration = Duration::from_secs(30);

async fn verdict(check: &dyn HealthCheck) -> String {
    match health::within(PLENTY, check).await {
        Ok(()) => "healthy".to_owned(),
        Err(unhealthy) => unhealthy.to_string(),
    }
}

/// Answers every connection with these parts, each flushed on its own; returns the address.
async fn server(parts: &'static [&'static str]) -> (String, tokio::task::JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let task = tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = [0; 1024];
            let _ = stream.read(&mut request).await;
            for part in parts {
                let _ = stream.write_all(part.as_bytes()).await;
                let _ = stream.flush().await;
            }
        }
    });
    (addr, task)
}

#[tokio::test]
async fn a_listening_port_is_healthy_and_a_closed_one_is_not() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let check = TcpCheck::new(&addr);
    assert_eq!(verdict(&check).await, "healthy");
    drop(listener);
    // A process that another test is starting has a copy of the socket for a moment.
    let refused = format!("could not connect to {addr}");
    let closed = async {
        while !verdict(&check).await.starts_with(&refused) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let closed = tokio::time::timeout(PLENTY, closed).await;
    closed.expect("the closed port is unhealthy");
}

#[tokio::test]
async fn an_http_answer_is_judged_by_its_status() {
    let cases: [(&'static [&'static str], u16, &str); 5] = [
        (&["HTTP/1.1 20", "0 OK\r\n"], 200, "healthy"),
        (
            &["HTTP/1.1 103 Early Hints\r\nLink: x\r\n\r\nHTTP/1.1 200 OK\r\n\r\n"],
            200,
            "healthy",
        ),
        (&["HTTP/1.0 200\n"], 204, "status 200 instead of 204"),
        (&["SSH-2.0-x\r\n"], 200, "no answer"),
        (&[], 200, "no answer"),
    ];
    for (parts, status, expected) in cases {
        let (addr, server) = server(parts).await;
        let check = HttpCheck::new(&addr, "/health")
            .unwrap()
            .with_status(status);
        let verdict = verdict(&check).await;
        assert!(verdict.ends_with(expected), "{parts:?}: {verdict}");
        server.abort();
    }
    for (addr, path) in [("a:1", "health"), ("a:1", "/a b"), ("a\r\n", "/")] {
        assert!(HttpCheck::new(addr, path).is_err());
    }
}

#[tokio::test]
async fn a_program_is_judged_by_its_exit() {
    let sh = |script: &str| ExecCheck::new("sh").with_args(["-c", script]);
    assert_eq!(verdict(&sh("exit 0")).await, "healthy");
    assert_eq!(verdict(&sh("exit 3")).await, "sh ended with exit status: 3");
    assert!(
        verdict(&ExecCheck::new("/no/such/program"))
            .await
            .starts_with("could not run /no/such/program:")
    );
}

#[tokio::test]
async fn a_program_that_is_given_up_leaves_no_children() {
    let dir = tempfile::tempdir().unwrap();
    let pipe = dir.path().join("pipe");
    let made = std::process::Command::new("mkfifo").arg(&pipe).status();
    assert!(made.unwrap().success());
    let script = format!("sleep 60 > {} | cat", pipe.display());
    let check = ExecCheck::new("sh").with_args(["-c", &script]);
    // Opening waits for the child, and reading for its end.
    let opening = tokio::task::spawn_blocking(|| std::fs::File::open(pipe).unwrap());
    let opened = tokio::select! {
        opened = opening => opened.unwrap(),
        ended = check.check() => panic!("{ended:?}"),
    };
    let reading = tokio::task::spawn_blocking(|| std::io::read_to_string(opened));
    let ended = tokio::time::timeout(PLENTY, reading).await;
    assert!(ended.is_ok(), "the child still runs");
}

#[tokio::test(start_paused = true)]
async fn a_check_that_hangs_is_unhealthy() {
    #[derive(Debug)]
    struct Hangs;
    #[async_trait]
    impl HealthCheck for Hangs {
        async fn check(&self) -> Result<(), Unhealthy> {
            std::future::pending().await
        }
    }
    let after = health::within(Duration::from_secs(2), &Hangs).await;
    assert_eq!(after.unwrap_err().why, "no answer within 2s");
}

#[tokio::test(start_paused = true)]
async fn changes_of_health_are_told_once_each() {
    #[derive(Debug, Default)]
    struct Switch(AtomicBool);
    #[async_trait]
    impl HealthCheck for Switch {
        async fn check(&self) -> Result<(), Unhealthy> {
            match self.0.load(Ordering::SeqCst) {
                true => Ok(()),
                false => Err(Unhealthy::new("off")),
            }
        }
    }
    let switch = Arc::new(Switch::default());
    let check: Arc<dyn HealthCheck> = Arc::<Switch>::clone(&switch);
    let mut events = health::watch(check, MonitorConfig::default());
    let quiet = tokio::time::timeout(Duration::from_secs(60), events.next()).await;
    assert!(
        quiet.is_err(),
        "an instance that never was up does not go down"
    );
    for _ in 0..2 {
        switch.0.store(true, Ordering::SeqCst);
        assert_eq!(events.next().await.unwrap(), HealthEvent::Up);
        switch.0.store(false, Ordering::SeqCst);
        let why = "off".to_owned();
        assert_eq!(events.next().await.unwrap(), HealthEvent::Down { why });
    }
}
