//! metrics: the last seven days as sparklines, and the ways to Prometheus and OTLP.

use std::{io, path::PathBuf};

use anyhow::{Context as _, Result, bail};
use flynn_sched::Bytes;

use super::{
    args::metrics::{MetricsArgs, MetricsCommand},
    config::Cluster,
    context::Context,
    drain::read_authority,
    job::time_of,
    output::{Format, ago, line, note, red, table, yellow},
};
use crate::{
    metrics::RULES,
    model::{History, HistoryQuery, MetricsExport, NewMetricsExport, Series, Time},
};

/// The steps of a sparkline in minutes: the first one with which it has at most [`WIDTH`] signs is taken.
const STEPS: [u64; 11] = [1, 2, 5, 10, 15, 30, 45, 60, 120, 240, 360];
const WIDTH: u64 = 32;

pub(super) async fn run(context: &Context, args: MetricsArgs) -> Result<()> {
    match args.command {
        None => return history(context, args).await,
        Some(MetricsCommand::Prometheus) => {
            line(&scrape_config(context.cluster()?));
        }
        Some(MetricsCommand::Rules) => line(RULES.trim_end()),
        Some(MetricsCommand::Otlp { off: true, .. }) => {
            match context.client()?.end_metrics_export().await {
                Err(error) if !error.is_not_found() => return Err(error.into()),
                _ => note("No metrics are pushed."),
            }
        }
        Some(MetricsCommand::Otlp {
            url: Some(url),
            header,
            authority,
            ..
        }) => {
            let new = new_export(url, header, authority)?;
            let export = context.client()?.set_metrics_export(&new).await?;
            context.format.print(&export, |export| {
                format!("Metrics go to {} every minute. `flynn metrics otlp` shows whether they arrive.", export.url)
            })?;
        }
        Some(MetricsCommand::Otlp { .. }) => {
            let export = match context.client()?.metrics_export().await {
                Err(error) if error.is_not_found() => None,
                export => Some(export?),
            };
            context
                .format
                .print(&export, |it| show_export(it.as_ref()))?;
        }
    }
    Ok(())
}

async fn history(context: &Context, args: MetricsArgs) -> Result<()> {
    let since = time_of(&args.since)?;
    let until = args.until.as_deref().map(time_of).transpose()?;
    let end_ms = until.unwrap_or_else(Time::now).as_millis();
    let minutes = end_ms.saturating_sub(since.as_millis()) / 60_000;
    let step = STEPS.into_iter().find(|step| step * WIDTH >= minutes);
    let step = u32::try_from(step.unwrap_or(360) * 60)?;
    let query = HistoryQuery {
        since: Some(since),
        until,
        step: (context.format == Format::Text).then_some(step),
    };
    let mut history = match &args.host {
        Some(host) => context.client()?.host_history(host, query).await?,
        None => {
            let (client, app) = context.on_app().await?;
            client.app_history(&app.id, query).await?
        }
    };
    if let Some(wanted) = &args.process_type {
        let mut known: Vec<_> = history
            .series
            .iter()
            .filter_map(|it| it.process.clone())
            .collect();
        known.dedup();
        if !known.is_empty() && !known.contains(wanted) {
            bail!(
                "no {wanted} job ran in this time: choose one of {}",
                known.join(", ")
            );
        }
        // Requests belong to the app, and `web` answers them.
        let is_its = |series: &Series| series.process.as_deref().unwrap_or("web") == wanted;
        history.series.retain(is_its);
    }
    context.format.print(&history, show)
}

fn show(history: &History) -> String {
    let rows = history.series.iter().map(|series| {
        let (name, unit) = describe(&series.name);
        let known: Vec<f32> = series.values.iter().flatten().copied().collect();
        let last = series.values.iter().rev().take(2).find_map(|it| *it);
        let mean = known.iter().sum::<f32>() / known.len() as f32;
        let name = match &series.process {
            Some(process) => format!("{process} {name}"),
            None => name.to_owned(),
        };
        [
            name,
            sparkline(&series.values),
            last.map_or_else(|| "-".to_owned(), unit),
            unit(mean),
            unit(known.into_iter().fold(0.0, f32::max)),
        ]
    });
    let start = history.start.timestamp().strftime("%m-%d %H:%M");
    let span = format!("FROM {start} UTC BY {} MIN", history.step / 60);
    let mut text = match history.series.is_empty() {
        true => "Nothing was recorded in this time. Values come within a minute of a job's start, and stay for seven days.".to_owned(),
        false => table(["METRIC", &span, "LAST", "MEAN", "MAX"], rows),
    };
    if !history.silent_hosts.is_empty() {
        let hosts = history.silent_hosts.join(", ");
        text += &yellow(&format!("\nValues may be missing: {hosts} did not answer."));
    }
    text
}

/// The name of a series for people, and how to print its values.
fn describe(name: &str) -> (&str, fn(f32) -> String) {
    #[expect(
        clippy::cast_possible_truncation,
        reason = "parts of bytes do not count"
    )]
    let bytes = |value| Bytes(value as u64).to_string();
    let time = |value| format!("{} ms", number(value));
    match name {
        "requests_per_second" => ("requests/s", number),
        "errors_per_second" => ("errors/s", number),
        "p50_ms" => ("p50", time),
        "p99_ms" => ("p99", time),
        "cpu_millis" => ("cpu", |value| format!("{value:.0} m")),
        "memory_bytes" => ("memory", bytes),
        "disk_bytes" => ("disk", bytes),
        name => (name, number),
    }
}

fn number(value: f32) -> String {
    let digits = match value {
        _ if value >= 10.0 || value.fract() == 0.0 => 0,
        1.0.. => 1,
        _ => 2,
    };
    format!("{value:.digits$}")
}

/// A bar for each value, from zero to the highest; a dot where there is none. Only zero gets the lowest bar.
pub(super) fn sparkline(values: &[Option<f32>]) -> String {
    let top = values.iter().flatten().copied().fold(0.0, f32::max);
    let sign = |value: &Option<f32>| {
        let Some(value) = value else { return '·' };
        let mut bars = (0_u8..).zip("▁▂▃▄▅▆▇".chars());
        let bar = bars.find(|(level, _)| value * 7.0 <= top * f32::from(*level));
        bar.map_or('█', |(_, bar)| bar)
    };
    values.iter().map(sign).collect()
}

fn scrape_config(cluster: &Cluster) -> String {
    let (url, scheme) = (
        cluster.controller_url.trim_end_matches('/'),
        cluster.scheme(),
    );
    format!(
        "\
# For prometheus.yml. Beside it, run:
#   flynn user add-service prometheus viewer --everywhere
#   flynn token create --for prometheus scrapes --expires never > flynn.key
#   flynn metrics rules > flynn.rules.yml
rule_files:
  - flynn.rules.yml
scrape_configs:
  - job_name: flynn
    scrape_interval: 30s
    scheme: {scheme}
    authorization:
      type: Bearer
      credentials_file: flynn.key
    http_sd_configs:
      - url: {url}/metrics/targets
        refresh_interval: 30s
        authorization:
          type: Bearer
          credentials_file: flynn.key"
    )
}

fn new_export(
    url: String,
    mut headers: Vec<String>,
    authority: Option<PathBuf>,
) -> Result<NewMetricsExport> {
    if headers.iter().any(|it| it == "-") {
        headers.retain(|it| it != "-");
        headers.extend(io::read_to_string(io::stdin())?.lines().map(str::to_owned));
    }
    let headers = headers.iter().filter(|it| !it.is_empty()).map(|header| {
        // The header is not repeated: it may be a bare key.
        let (name, value) = header
            .split_once([':', '='])
            .context("a header has no name: write NAME: VALUE")?;
        Ok((name.trim().to_owned(), value.trim().to_owned()))
    });
    Ok(NewMetricsExport {
        url,
        headers: headers.collect::<Result<_>>()?,
        authority: read_authority(authority)?,
    })
}

fn show_export(export: Option<&MetricsExport>) -> String {
    let Some(export) = export else {
        return "No metrics are pushed. `flynn metrics otlp URL` starts that.".to_owned();
    };
    let state = match (&export.error, export.since) {
        (_, None) => "not tried yet".to_owned(),
        (None, _) => "ok".to_owned(),
        (Some(error), _) => red(&format!("failing: {error}")),
    };
    let row = [
        export.url.clone(),
        export.headers.join(", "),
        ago(export.since),
        state,
    ];
    table(["URL", "HEADERS", "SINCE", "STATE"], [row])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sparkline_tells_a_gap_from_zero_and_zero_from_little() {
        let values = [None, Some(0.0), Some(0.1), Some(50.0), Some(100.0)];
        assert_eq!(sparkline(&values), "·▁▂▅█");
        assert_eq!(sparkline(&[Some(0.0)]), "▁");
    }
}
