//! The health checks of one job.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use flynn_discovery::health::{self, HealthCheck, HealthEvent, HttpCheck, MonitorConfig, TcpCheck};
use flynn_sched::{
    Job,
    spec::{Check, CheckKind, Partition},
};
use futures::{FutureExt as _, StreamExt, stream::SelectAll};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    sync::mpsc,
    time::{sleep, timeout},
};

use crate::{clock::wall_ms, network::Endpoint, supervisor::Event};

/// Tells the supervisor each change in the health of a job's ports, for ever. Without `started_at_ms`, the job is up already.
pub(super) async fn check(
    job: Arc<Job>,
    endpoint: Endpoint,
    run: u32,
    started_at_ms: Option<u64>,
    events: mpsc::Sender<Event>,
) {
    let mut changes = SelectAll::new();
    for (index, (port, number)) in job.spec.ports.iter().zip(&endpoint.ports).enumerate() {
        let Some(check) = port.service.as_ref().and_then(|s| s.check.as_ref()) else {
            continue;
        };
        let target = SocketAddr::new(endpoint.addr, *number);
        match checker(check, target.to_string()) {
            Ok(checker) => {
                let mut config = MonitorConfig::default()
                    .with_interval(check.interval)
                    .with_threshold(check.threshold);
                config.is_up = started_at_ms.is_none();
                let age = started_at_ms.map_or(u64::MAX, |at| wall_ms().saturating_sub(at));
                let age = Duration::from_millis(age);
                let is_http = matches!(check.kind, CheckKind::Http { .. });
                let patience = match job.spec.partition {
                    // A database's job listens, and then waits for the end of the job that it replaces.
                    Partition::System => Duration::ZERO,
                    _ => (check.start_timeout / 2)
                        .min(MAX_SILENCE)
                        .saturating_sub(age),
                };
                let (id, events) = (job.id.clone(), events.clone());
                let watched = async move {
                    let event = |why| Event::NotReady(id.clone(), run, index, why);
                    let probe = Arc::clone(&checker);
                    let passed = until_passed(&*probe, config.timeout, &events, event);
                    if config.is_up {
                        let _ = timeout(ADOPTION_GRACE, passed).await;
                    } else if is_http {
                        passed.await;
                    } else if !patience.is_zero() {
                        let _ = timeout(patience, until_accepted(target)).await;
                    }
                    health::watch(checker, config)
                };
                let watched = watched.flatten_stream();
                changes.push(watched.map(move |event| (index, event)).boxed());
            }
            Err(error) => {
                // It can never pass; the start's timeout will say that it did not.
                tracing::warn!(job = %job.id, %error, "the health check cannot be carried out");
            }
        }
    }
    while let Some((port, change)) = changes.next().await {
        let id = job.id.clone();
        let event = match change {
            HealthEvent::Up => Event::Healthy(id, run, port),
            HealthEvent::Down { why } => Event::Unhealthy(id, run, port, why),
            _ => continue,
        };
        if events.send(event).await.is_err() {
            return;
        }
    }
}

/// Waits for the first success of a check, and sends an `event` for each new reason why it fails.
async fn until_passed(
    check: &dyn HealthCheck,
    limit: Duration,
    events: &mpsc::Sender<Event>,
    event: impl Fn(String) -> Event,
) {
    let mut last = String::new();
    while let Err(failed) = health::within(limit, check).await {
        // Without the request, which the job's error names already.
        let why = failed.why.rsplit(": ").next().unwrap_or_default();
        if why != last {
            why.clone_into(&mut last);
            let _ = events.send(event(last.clone())).await;
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Waits until a program has taken a connection at `addr`, or has closed the port again.
///
/// The kernel completes connections as soon as a port is open, and gunicorn opens it before it loads the app. A server that has
/// taken a connection greets, or closes it when the client has nothing to send.
async fn until_accepted(addr: SocketAddr) -> std::io::Result<usize> {
    let open = Arc::new(TcpCheck::new(addr.to_string()));
    health::watch(open, MonitorConfig::default()).next().await;
    let mut stream = TcpStream::connect(addr).await?;
    stream.shutdown().await?;
    stream.read(&mut [0]).await
}

/// How long failures of an adopted job do not count. It may need to reconnect: the daemon is its name server.
const ADOPTION_GRACE: Duration = Duration::from_secs(10);

/// This long after its start, a job whose port is open is healthy, even if it has neither greeted nor closed a connection.
const MAX_SILENCE: Duration = Duration::from_secs(20);

fn checker(check: &Check, target: String) -> flynn_discovery::Result<Arc<dyn HealthCheck>> {
    Ok(match &check.kind {
        CheckKind::Http { path, status } => {
            Arc::new(HttpCheck::new(target, path.clone())?.with_status(*status))
        }
        _ => Arc::new(TcpCheck::new(target)),
    })
}
