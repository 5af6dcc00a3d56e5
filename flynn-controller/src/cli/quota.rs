//! quota: shows or changes the limits of a team.

use anyhow::Result;
use flynn_sched::Bytes;

use super::{
    args::quota::QuotaArgs,
    context::{Context, about},
    output::{ago, table},
    people::TEAMS,
};
use crate::model::{TeamLimits, TeamQuota, cores};

pub(super) async fn run(context: &Context, args: QuotaArgs) -> Result<()> {
    let (client, team) = (context.client()?, &args.team);
    let found = client.quota(team).await;
    let mut quota = about(&format!("team {team}"), TEAMS, found)?;
    let limits = TeamLimits {
        memory_bytes: args.memory.unwrap_or(quota.limits.memory_bytes),
        cpu_millis: args.cpu.unwrap_or(quota.limits.cpu_millis),
        jobs: args.jobs.unwrap_or(quota.limits.jobs),
        databases: args.databases.unwrap_or(quota.limits.databases),
        build_minutes: args.build_minutes.unwrap_or(quota.limits.build_minutes),
    };
    if limits != quota.limits {
        quota = client.put_quota(team, &limits).await?;
    }
    context.format.print(&quota, describe)
}

fn describe(quota: &TeamQuota) -> String {
    let TeamQuota {
        limits,
        used,
        refusals,
    } = quota;
    let row = |name: &str, used: u64, limit: Option<u64>, show: fn(u64) -> String| {
        let limit = limit.map_or_else(|| "none".to_owned(), show);
        [name.to_owned(), show(used), limit]
    };
    let count = |count: u64| count.to_string();
    let rows = [
        row("memory", used.memory_bytes, limits.memory_bytes, |bytes| {
            Bytes(bytes).to_string()
        }),
        row("cpu", used.cpu_millis, limits.cpu_millis, cores),
        row("jobs", used.jobs, limits.jobs, count),
        row("databases", used.databases, limits.databases, count),
        row(
            "build minutes",
            used.build_minutes,
            limits.build_minutes,
            count,
        ),
    ];
    let amounts = table(["QUOTA", "USED", "LIMIT"], rows);
    if refusals.is_empty() {
        return amounts;
    }
    let rows = refusals.iter().map(|it| {
        let cause = it.why.split(';').next().unwrap_or_default();
        [
            ago(Some(it.at)),
            it.app.clone(),
            it.caller.clone(),
            cause.to_owned(),
        ]
    });
    format!(
        "{amounts}\n\n{}",
        table(["REFUSED", "APP", "BY", "WHY"], rows)
    )
}
