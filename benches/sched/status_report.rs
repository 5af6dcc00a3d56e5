//! What one status report costs all schedulers together.
//!
//! The cell is at rest: ten jobs a host, in groups of ten, and all of them are up. A host reports something about one job
//! that calls for no action, and the driver has its round, with the schedulers that the platform runs. The round is
//! computed on one thread and waits for nothing, so its time is its CPU time.

use std::{sync::Arc, time::Duration};

use anyhow::{Result, ensure};
use flynn_benches::{Metric, Report, median};
use flynn_sched::{
    Cluster as _, Driver, Group, GroupId, GroupKind, Host, HostId, HostLink as _, Job, JobId,
    JobSpec, JobStatus, LocalCluster, Phase, Resources, Transaction,
    cluster::Membership,
    remote::SystemClock,
    scheduler::{BatchScheduler, CronScheduler, RebalanceScheduler, ServiceScheduler},
};
use tokio::time::Instant;

const HOSTS: [usize; 3] = [100, 1_000, 10_000];
/// On each host, and in each group.
const JOBS: usize = 10;
const REPORTS: usize = 50;

pub(crate) async fn report(report: &mut Report) -> Result<()> {
    for hosts in HOSTS {
        let case = format!("status_report, {hosts} hosts");
        let metrics = [Metric::lower(case, "ms")];
        report.alone(1, &metrics, async || run(hosts).await).await?;
    }
    Ok(())
}

async fn run(hosts: usize) -> Result<Vec<f64>> {
    let cell = LocalCluster::new(Arc::new(SystemClock));
    let _members = fill(&cell, hosts).await?;
    let mut driver = Driver::on_tokio(Arc::new(cell.clone()))
        .with_scheduler(ServiceScheduler::new().with_lost_grace(Duration::from_secs(1)))
        .with_scheduler(BatchScheduler::new())
        .with_scheduler(CronScheduler::new())
        .with_scheduler(RebalanceScheduler::new());
    driver.round(cell.state()).await?;
    let mut took_ms = Vec::with_capacity(REPORTS);
    for n in 0..REPORTS {
        let job = n * 7919 % (hosts * JOBS);
        let again = JobStatus {
            restarts: 1,
            ..up()
        };
        let status = vec![(job_id(job)?, again)];
        cell.report(&host_id(job % hosts)?, status).await?;
        let state = cell.state();
        let revision = state.revision();
        let started = Instant::now();
        driver.round(state).await?;
        took_ms.push(started.elapsed().as_secs_f64() * 1e3);
        ensure!(
            cell.state().revision() == revision,
            "the schedulers had something to do: the cell was not at rest"
        );
    }
    Ok(vec![median(&took_ms)])
}

/// Hosts with jobs that are up. The jobs of a group are on hosts that follow each other, and so in all zones.
async fn fill(cell: &LocalCluster, hosts: usize) -> Result<Vec<Box<dyn Membership>>> {
    let mut members = Vec::with_capacity(hosts);
    for n in 0..hosts {
        let capacity = Resources {
            cpu_millis: 16_000,
            memory_bytes: 64 << 30,
            disk_bytes: 0,
        };
        let host = Host {
            zone: Some(format!("zone-{}", n % 3)),
            ..Host::new(host_id(n)?, capacity)
        };
        members.push(cell.join(host).await?);
    }
    let mut start = Transaction::default();
    for n in 0..hosts {
        let spec = JobSpec {
            args: vec!["serve".to_owned(), n.to_string()],
            request: Resources {
                cpu_millis: 1_000,
                memory_bytes: 1 << 30,
                disk_bytes: 0,
            },
            ..JobSpec::default()
        };
        let kind = GroupKind::Service {
            count: u32::try_from(JOBS)?,
        };
        let group = Group::new(GroupId::parse(format!("app{n:05}"))?, kind, spec);
        start = start.put_group(group.clone());
        for job in n * JOBS..(n + 1) * JOBS {
            start = start.start(Job {
                id: job_id(job)?,
                group: group.id.clone(),
                host: host_id(job % hosts)?,
                spec: Arc::clone(&group.spec),
                is_stopping: false,
                evicted: None,
                placed_at_ms: 1,
                attempt: 0,
                status: JobStatus::default(),
            });
        }
    }
    let committed = cell.commit(start).await?;
    ensure!(committed.refused.is_empty(), "all jobs have room");
    for host in 0..hosts {
        let jobs = (host..hosts * JOBS).step_by(hosts);
        let statuses: Result<Vec<_>> = jobs.map(|job| Ok((job_id(job)?, up()))).collect();
        cell.report(&host_id(host)?, statuses?).await?;
    }
    Ok(members)
}

fn up() -> JobStatus {
    JobStatus {
        phase: Phase::Up,
        since_ms: 1,
        started_at_ms: Some(1),
        ..JobStatus::default()
    }
}

fn host_id(n: usize) -> Result<HostId> {
    Ok(HostId::parse(format!("host{n:05}"))?)
}

fn job_id(n: usize) -> Result<JobId> {
    Ok(JobId::parse(format!("job{n:06}"))?)
}
