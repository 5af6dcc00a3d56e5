//! The goals of all benches, and the table that shows them beside the figures.

use std::fmt;

use self::Bound::{AtLeast, AtMost, Ratio};
use crate::report::{Row, figure};

/// The bench, the case and the unit of a row, and the bound that the row should keep.
type Goal = (&'static str, &'static str, &'static str, Bound);

#[derive(Debug, Clone, Copy)]
enum Bound {
    AtMost(f64),
    AtLeast(f64),
    /// The least ratio against the peer whose name begins so.
    Ratio(&'static str, f64),
}

/// The table of goals with the figures of `bench` from `rows`. The lines of other benches are taken from `old`, the table so far.
pub(crate) fn table(old: &str, bench: &str, rows: &[Row]) -> String {
    let mut lines = vec![HEAD.to_owned()];
    for goals in GOALS.chunk_by(|a, b| a.0 == b.0) {
        if goals[0].0 == bench {
            lines.extend(goals.iter().map(|goal| line(goal, rows)));
        } else {
            let start = format!("| {} |", goals[0].0);
            let kept = old.lines().filter(|line| line.starts_with(&start));
            lines.extend(kept.map(str::to_owned));
        }
    }
    lines.join("\n") + "\n"
}

/// The goal of `row` as text, if the row has one.
pub(crate) fn of(bench: &str, row: &Row) -> Option<String> {
    let goal = GOALS.iter().find(|it| it.0 == bench && is_about(it, row))?;
    Some(goal.3.to_string())
}

fn line(goal: &Goal, rows: &[Row]) -> String {
    let (bench, case, unit, bound) = *goal;
    let Some(row) = rows.iter().find(|row| is_about(goal, row)) else {
        return format!("| {bench} | {case} | | | {bound} | **not measured** |");
    };
    let is_met = match bound {
        AtMost(most) => row.ours <= most,
        AtLeast(least) => row.ours >= least,
        Ratio(_, least) => row.ratio.is_some_and(|ratio| ratio >= least),
    };
    let against = row.ratio.zip(row.peer_name.as_ref());
    let against = against.map(|(ratio, peer)| format!("{ratio:.2}x {peer}"));
    format!(
        "| {bench} | {case} | {} {unit} | {} | {bound} | {} |",
        figure(row.ours),
        against.unwrap_or_default(),
        if is_met { "yes" } else { "**no**" },
    )
}

fn is_about(&(_, case, unit, bound): &Goal, row: &Row) -> bool {
    let has_peer = |peer| {
        row.peer_name
            .as_ref()
            .is_some_and(|it| it.starts_with(peer))
    };
    row.case == case
        && row.unit == unit
        && match bound {
            Ratio(peer, _) => has_peer(peer),
            AtMost(_) | AtLeast(_) => true,
        }
}

impl fmt::Display for Bound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AtMost(most) => write!(f, "≤ {most}"),
            AtLeast(least) => write!(f, "≥ {least}"),
            Ratio(_, least) => write!(f, "≥ {least:.2}x"),
        }
    }
}

const HEAD: &str = "| bench | case | ours | ratio | goal | met |\n|---|---|--:|---|--:|---|";
const PER_CPU: &str = "requests/CPU s of the proxy";

#[rustfmt::skip]
const GOALS: &[Goal] = &[
    ("discovery", "served, put, 64 clients", "op/s", Ratio("etcd", 2.0)),
    ("discovery", "served, put, 256 clients", "op/s", Ratio("etcd", 2.0)),
    ("discovery", "served, put, 64 clients, p99", "µs", Ratio("etcd", 2.0)),
    ("discovery", "served, put, 256 clients, p99", "µs", Ratio("etcd", 2.0)),
    ("discovery", "embedded, with TLS, put, 64 clients", "op/s", Ratio("the same", 0.85)),
    ("discovery", "embedded, put until 1000 watchers know, p99", "µs", AtMost(10_000.0)),
    ("discovery", "memory of 100,000 watches", "MiB", AtMost(64.0)),
    ("discovery", "DNS, 10,000 questions a second, p99", "µs", AtMost(1000.0)),
    ("router", "1 KiB, 64 connections", PER_CPU, Ratio("haproxy", 1.25)),
    ("router", "1 KiB, 64 connections", PER_CPU, Ratio("nginx", 1.25)),
    ("router", "1 KiB, 64 connections, p99", "µs", Ratio("haproxy", 1.0)),
    ("router", "1 KiB, 64 connections, p99", "µs", Ratio("nginx", 1.0)),
    ("router", "64 KiB, 64 connections", PER_CPU, Ratio("haproxy", 1.5)),
    ("router", "64 KiB, 64 connections", PER_CPU, Ratio("nginx", 1.5)),
    ("router", "TLS 1.3, 1 KiB, 64 connections", PER_CPU, Ratio("haproxy", 1.0)),
    ("router", "HTTP/2, 1 KiB, 16 connections", PER_CPU, Ratio("nginx", 1.0)),
    ("router", "memory of 100,000 routes", "MiB", AtMost(64.0)),
    ("router", "1,000 changes a second, a new router every 10 s", "failed requests", AtMost(0.0)),
    ("sched", "place_1m_10k", "s", AtMost(10.0)),
    ("sched", "place_1m_10k, p99 of a decision", "µs", AtMost(1000.0)),
    ("sched", "place_1m_10k, memory of the cell", "MiB", AtMost(512.0)),
    ("sched", "packing", "% more hosts than the best offline heuristic", AtMost(5.0)),
    ("sched", "commit_raft", "placements/s", AtLeast(20_000.0)),
    ("sched", "status_report, 10000 hosts", "ms", AtMost(1.0)),
    ("host", "start of a job among processes", "ms", AtMost(10.0)),
    ("host", "start of a job in a container by runc", "ms", Ratio("runc", 1.0 / 1.1)),
    ("host", "start of a job in a container by runsc", "ms", Ratio("runsc", 1.0 / 1.1)),
    ("host", "start of a job in a container by runc", "ms", Ratio("dockerd", 4.0)),
    ("host", "500 jobs in containers by runc", "s", AtMost(60.0)),
    ("host", "500 jobs in containers by runc, memory of the agent", "MiB", AtMost(60.0)),
    ("host", "500 jobs in containers by runc, the agent at rest", "% of a core", AtMost(1.0)),
    ("host", "500 jobs in containers by runc, private memory of a shim", "MiB", AtMost(2.0)),
    ("controller", "10000 apps, the first page of 100", "ms", AtMost(50.0)),
    ("controller", "10000 apps, from a scale request to the cell's group", "ms", AtMost(10.0)),
    ("controller", "10000 apps, from a deployment's request to its first job", "ms", AtMost(100.0)),
    ("controller", "event until 1000 streams have it, p99", "ms", AtMost(20.0)),
    ("controller", "1000 streams and 10000 apps, memory", "MiB", AtMost(200.0)),
    ("push", "first push until the app answers, no dependencies", "s", AtMost(2.0)),
    ("push", "first push until the app answers, 60 MB of random bytes", "s", AtMost(10.0)),
    ("push", "`env set` with a slug of 100 MB", "s", AtMost(2.0)),
    ("push", "`deploy image`, the image is present", "s", AtMost(1.0)),
    ("push", "20 pushes at once, p99 of another app", "ms", AtMost(50.0)),
    ("databases", "`resource add postgres`, the first one", "s", AtMost(5.0)),
    ("databases", "pgbench, 8 clients", "tx/s", Ratio("started by hand", 0.9)),
    ("databases", "the primary's host is killed: time without writes", "s", AtMost(3.0)),
    ("logs", "job to syslog over TCP, lines of 200 bytes", "lines per CPU-second", Ratio("rsyslogd", 1.5)),
    ("logs", "until a search on the host finds a line, at 10,000 lines a second, the slowest of 12", "ms", AtMost(1000.0)),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Better;

    #[test]
    fn a_bench_replaces_its_own_lines_and_keeps_the_others() {
        let memory = |mib| Row::alone("memory of 100,000 routes", "MiB", mib, Better::Lower, 1);
        let first = table("", "router", &[memory(70.0)]);
        let missed = "| router | memory of 100,000 routes | 70.0 MiB |  | ≤ 64 | **no** |";
        let second = table(&first, "logs", &[]);
        assert!(second.contains(missed) && second.contains("| logs |"));
        let third = table(&second, "router", &[memory(60.0)]);
        assert!(third.contains("| 60.0 MiB |  | ≤ 64 | yes |") && !third.contains(missed));
    }
}
