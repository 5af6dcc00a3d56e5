//! How few hosts are used: the alignment score, which decides job by job, beside offline heuristics that see all jobs.
//!
//! Hosts are all of the commonest machine of the trace, so that their number says all. The mixes are the trace's requests,
//! the same with one request in ten for an eighth to a half of a host, and requests that are lopsided: much processor and
//! little memory or the other way round.

#[path = "packing/heuristics.rs"]
mod heuristics;

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use flynn_benches::{Better, Report, Row};
use flynn_sched::{
    ClusterState, GroupId, Host, HostId, JobSpec, Placer, Resources,
    placement::{Board, Need},
};
use serde_json::json;

use crate::cell::{Draw, GIB};

use self::heuristics::{Items, best_fit_decreasing, dot_product, first_fit_decreasing, improved};

const TASKS: usize = 10_000;

const HOST: Resources = Resources {
    cpu_millis: 48_000,
    memory_bytes: 192 * GIB,
    disk_bytes: 0,
};

pub(crate) fn run(report: &mut Report) -> Result<()> {
    let mut worst: f64 = 0.0;
    let mut mixes = Vec::new();
    for (name, tasks) in [
        ("trace", mix(1, Draw::request)),
        ("trace with large tasks", mix(2, with_large)),
        ("lopsided", mix(3, lopsided)),
    ] {
        let ours = ours(&tasks)?;
        let items = Items::new(&tasks, HOST);
        let plans = [
            ("first fit decreasing", first_fit_decreasing(&items)),
            ("best fit decreasing", best_fit_decreasing(&items)),
            ("dot product", dot_product(&items)),
        ];
        let mut counts: Vec<(&str, usize)> = Vec::new();
        let mut best: Option<Vec<usize>> = None;
        for (heuristic, plan) in plans {
            let hosts = items.hosts(&plan)?;
            counts.push((heuristic, hosts));
            if best.as_ref().is_none_or(|best| hosts < distinct(best)) {
                best = Some(plan);
            }
        }
        if let Some(best) = best {
            counts.push(("local search", items.hosts(&improved(&items, best))?));
        }
        let fewest = counts.iter().map(|(_, hosts)| *hosts).min().unwrap_or(0);
        #[expect(clippy::cast_precision_loss, reason = "far below 2^52")]
        let more = 100.0 * (ours as f64 / fewest as f64 - 1.0);
        worst = worst.max(more);
        println!(
            "packing, {name}: {ours} hosts, {counts:?}, bound {}: {more:.1} % more than the best",
            items.bound()
        );
        mixes
            .push(json!({"mix": name, "ours": ours, "heuristics": counts, "bound": items.bound()}));
    }
    let row = Row::alone(
        "packing",
        "% more hosts than the best offline heuristic",
        worst,
        Better::Lower,
        1,
    )
    .with("mixes", json!(mixes));
    report.push(row);
    Ok(())
}

fn distinct(plan: &[usize]) -> usize {
    plan.iter().max().map_or(0, |last| last + 1)
}

fn mix(seed: u64, request: fn(&mut Draw) -> Resources) -> Vec<Resources> {
    let mut draw = Draw(seed);
    (0..TASKS).map(|_| request(&mut draw)).collect()
}

fn with_large(draw: &mut Draw) -> Resources {
    if draw.below(10) > 0 {
        return draw.request();
    }
    let mut part = |whole: u64| whole / 8 + draw.below(whole * 3 / 8);
    Resources {
        cpu_millis: part(HOST.cpu_millis),
        memory_bytes: part(HOST.memory_bytes),
        disk_bytes: 0,
    }
}

fn lopsided(draw: &mut Draw) -> Resources {
    let (much, little) = (8 + draw.below(24), 1 + draw.below(6));
    let (cpu, memory) = if draw.below(2) == 0 {
        (much, little)
    } else {
        (little, much)
    };
    Resources {
        cpu_millis: HOST.cpu_millis * cpu / 100,
        memory_bytes: HOST.memory_bytes * memory / 100,
        disk_bytes: 0,
    }
}

/// How many hosts the placer uses, each checked to have room.
fn ours(tasks: &[Resources]) -> Result<usize> {
    let mut state = ClusterState::default();
    for n in 0..tasks.len() / 2 {
        let id = HostId::parse(format!("h{n:05}"))?;
        state = state.host_joined(Host::new(id, HOST), 0)?;
    }
    let group = GroupId::parse("g")?;
    let specs: Vec<Arc<JobSpec>> = tasks
        .iter()
        .map(|request| {
            Arc::new(JobSpec {
                request: *request,
                ..JobSpec::default()
            })
        })
        .collect();
    let placer = Placer::packing();
    let mut board = Board::of(&state);
    let mut used = std::collections::HashMap::new();
    for (spec, request) in specs.iter().zip(tasks) {
        let host = placer.place(&Need::new(&group, spec), &mut board);
        let host = host.context("a task was not placed")?;
        let sum: &mut Resources = used.entry(host.clone()).or_default();
        *sum = sum.saturating_add(request);
        ensure!(HOST.fits(sum), "host {host} is over-full");
    }
    Ok(used.len())
}
