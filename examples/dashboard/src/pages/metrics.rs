//! Plots of the last seven days, of an app or of a host.

use askama::Template;
use axum::extract::{Path, Query};
use flynn_controller::model::{App, History, HistoryQuery, Series, Time};
use serde::Deserialize;
use serde_json::json;

use super::{Page, page};
use crate::person::{OnApp, Person};

#[derive(Template)]
#[template(path = "metrics.html")]
struct OfApp {
    me: Person,
    app: App,
    plots: Plots,
}

#[derive(Template)]
#[template(path = "host.html")]
struct OfHost {
    me: Person,
    host: String,
    plots: Plots,
}

#[derive(Template)]
#[template(path = "plots.html")]
struct Plots {
    minutes: u32,
    silent_hosts: Vec<String>,
    plots: Vec<Plot>,
}

struct Plot {
    title: &'static str,
    /// The last values in words, also for those who cannot see the plot.
    summary: String,
    /// For `plots.js`.
    json: String,
}

/// A title, a unit, what to divide values by, and the series.
type Kind = (&'static str, &'static str, f32, &'static [&'static str]);

const REQUESTS: Kind = (
    "Requests",
    "/s",
    1.0,
    &["requests_per_second", "errors_per_second"],
);
const LATENCY: Kind = ("Latency", "ms", 1.0, &["p50_ms", "p99_ms"]);
const MEMORY: Kind = ("Memory", "MiB", 1_048_576.0, &["memory_bytes"]);
const PROCESSORS: Kind = ("Processors", "%", 10.0, &["cpu_millis"]);
const DISK: Kind = ("Disk", "MiB", 1_048_576.0, &["disk_bytes"]);
const JOBS: Kind = ("Jobs", "", 1.0, &["jobs"]);

const RANGES: [(u32, &str); 4] = [
    (15, "15 minutes"),
    (60, "1 hour"),
    (1440, "1 day"),
    (WEEK, "7 days"),
];
const WEEK: u32 = 7 * 1440;
/// How many steps old a value may be to be shown as the last one.
const RECENT: usize = 3;

#[derive(Deserialize)]
pub(super) struct Range {
    minutes: Option<u32>,
}

impl Range {
    fn minutes(&self) -> u32 {
        self.minutes.unwrap_or(60).clamp(1, WEEK)
    }

    fn query(&self) -> HistoryQuery {
        let since = Time::now()
            .as_millis()
            .saturating_sub(u64::from(self.minutes()) * 60_000);
        HistoryQuery {
            since: Some(Time::from_millis(since)),
            ..HistoryQuery::default()
        }
    }

    fn plots(&self, history: History, kinds: &[Kind]) -> Plots {
        Plots {
            minutes: self.minutes(),
            plots: kinds.iter().map(|kind| plot(&history, kind)).collect(),
            silent_hosts: history.silent_hosts,
        }
    }
}

pub(super) async fn of_app(OnApp(me, app): OnApp, Query(range): Query<Range>) -> Page {
    let history = me.client.app_history(&app.id, range.query()).await?;
    let plots = range.plots(history, &[REQUESTS, LATENCY, MEMORY, PROCESSORS]);
    page(&OfApp { me, app, plots })
}

pub(super) async fn of_host(
    me: Person,
    Path(host): Path<String>,
    Query(range): Query<Range>,
) -> Page {
    let history = me.client.host_history(&host, range.query()).await?;
    let plots = range.plots(history, &[MEMORY, PROCESSORS, JOBS, DISK]);
    page(&OfHost { me, host, plots })
}

fn plot(history: &History, (title, unit, divisor, names): &Kind) -> Plot {
    let (mut lines, mut summary) = (Vec::new(), Vec::new());
    let of = |name| {
        history
            .series
            .iter()
            .filter(move |it: &&Series| it.name == name)
    };
    for series in names.iter().copied().flat_map(of) {
        let word = series.name.split('_').next().unwrap_or_default();
        let label = series.process.as_deref().unwrap_or(word);
        let values = series
            .values
            .iter()
            .map(|value| value.map(|value| value / divisor));
        let values: Vec<_> = values.collect();
        if let Some(last) = values.iter().rev().take(RECENT).flatten().next() {
            summary.push(format!("{label} {last:.1} {unit}"));
        }
        lines.push(json!({ "label": label, "values": values }));
    }
    let start = history.start.as_millis() / 1000;
    Plot {
        title,
        summary: summary.join(", "),
        json: json!({ "start": start, "step": history.step, "unit": unit, "lines": lines })
            .to_string(),
    }
}
