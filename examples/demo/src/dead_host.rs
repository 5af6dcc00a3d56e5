//! One dead host goes unnoticed.

use std::time::Duration;

use anyhow::{Result, ensure};
use flynn_discovery::ServiceName;
use tokio::time::Instant;

use super::{
    detection::Watches,
    say, seconds,
    status::{jobs_up, leader, on_host},
    table::Table,
};
use crate::testbed::{
    Testbed, eventually,
    load::{ATTEMPT_LIMIT, Load, LoadOptions},
};

/// Kills the host that leads the store while clients ask, and waits until all jobs are back.
pub(super) async fn kill_a_host(
    bed: &mut Testbed,
    app: &str,
    service: &ServiceName,
    table: &mut Table,
) -> Result<Vec<String>> {
    let leader = leader(bed).await?;
    let victim = leader.unwrap_or(0);
    let expected = jobs_up(bed).await?;
    let load = Load::start(&LoadOptions {
        addrs: bed.router_addrs(),
        host: format!("{app}.{}", bed.domain()),
        path: "/".to_owned(),
        is_tls: false,
        clients: 24,
        pause: Duration::from_millis(10),
    });
    // Let the load settle, so that connections are open everywhere when the host dies.
    tokio::time::sleep(Duration::from_secs(2)).await;
    say(&format!(
        "killing {} with -9: its daemon, {}its router and all its jobs",
        bed.hosts()[victim].id,
        leader.map_or("", |_| "its member of the store (the leader), "),
    ));
    let dead = bed.hosts()[victim].id.to_string();
    let others = bed.hosts().iter().filter(|host| dead != host.id.as_str());
    let is_on_it = |job: &str| job.starts_with(&format!("{dead}-"));
    let watches = Watches::begin(others, service, is_on_it).await?;
    let killed = Instant::now();
    bed.cut_power(&[victim]).await?;
    let noticed = tokio::spawn(watches.took(killed));
    // Omni apps have one copy fewer while a host is missing; every other job must be back, none of them on the dead host.
    eventually(
        "the dead host's jobs to run elsewhere",
        Duration::from_secs(60),
        || async {
            let now = jobs_up(bed).await?;
            for (group, (count, is_omni)) in &expected {
                let have = now.get(group).map_or(0, |(count, _)| *count);
                let want = if *is_omni { count - 1 } else { *count };
                ensure!(have >= want, "{group} has {have} of {want} jobs up");
            }
            ensure!(
                !on_host(bed, &dead).await?,
                "jobs are still counted on {dead}"
            );
            Ok(())
        },
    )
    .await?;
    let recovered = seconds(killed);
    // What happens right after the recovery counts too.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let report = load.finish().await;
    table.number(
        "requests_total",
        "requests while a host died",
        report.requests,
    );
    table.number("kill_failed_requests", "  of these failed", report.failed);
    table.millis("kill_slowest_ms", "  the slowest", report.slowest);
    table.millis("kill_p99_ms", "  99th percentile", report.p99);
    table.millis("kill_median_ms", "  median", report.median);
    table.number(
        "kill_switched",
        "  times a client took another address",
        report.switched,
    );
    table.seconds(
        "kill_noticed_s",
        "the dead host's jobs out of discovery",
        noticed.await??.as_secs_f64(),
    );
    table.seconds(
        "kill_recovered_s",
        "all jobs back after the host died",
        recovered,
    );

    let mut shortfalls = Vec::new();
    if report.failed > 0 {
        shortfalls.push(format!(
            "{} requests failed; the first: {}",
            report.failed,
            report.first_failure.unwrap_or_default()
        ));
    }
    // A loopback address refuses at once; a machine that is dead is silent, and so may be the next router's choice.
    let silences = if bed.lan().is_some() { 2 } else { 0 };
    let slowest_limit = SLOWEST_LIMIT + ATTEMPT_LIMIT * silences;
    if report.slowest > slowest_limit {
        shortfalls.push(format!(
            "the slowest request took {:?}, more than {slowest_limit:?}",
            report.slowest
        ));
    }
    if recovered > RECOVERY_LIMIT_S {
        shortfalls.push(format!(
            "the jobs were back after {recovered:.1} s, more than {RECOVERY_LIMIT_S} s"
        ));
    }
    Ok(shortfalls)
}

/// The goals; a run that misses one fails.
const SLOWEST_LIMIT: Duration = Duration::from_secs(2);
const RECOVERY_LIMIT_S: f64 = 10.0;
