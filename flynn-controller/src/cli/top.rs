//! top: what the apps do now.

use std::{io::IsTerminal as _, time::Duration};

use anyhow::Result;
use flynn_discovery::cli::interactive::write;
use flynn_sched::Bytes;
use tokio::{io::stdout, time::sleep};

use super::{
    context::{Context, about},
    log::{is_temporary, reconnect},
    metrics::sparkline,
    output::{Format, line, table},
};
use crate::model::{AppLoad, RouteLoad};

pub(super) async fn run(context: &Context) -> Result<()> {
    /// Between two tables on a terminal.
    const INTERVAL: Duration = Duration::from_secs(2);
    /// The cursor goes to the first line, and the terminal is empty from there on.
    const CLEAR: &[u8] = b"\x1b[H\x1b[J";
    let client = context.client()?;
    let app = context.named_app()?;
    let is_live = context.format == Format::Text && std::io::stdout().is_terminal();
    let ask = async || match &app {
        Some(app) => client.load_of(app).await,
        None => client.load().await,
    };
    loop {
        let load = match ask().await {
            Err(error) if is_live && is_temporary(&error) => reconnect(&ask).await,
            load => load,
        };
        let mut load = match &app {
            Some(app) => about(&format!("app {app}"), "`flynn apps` lists the apps", load)?,
            None => load?,
        };
        load.sort_by(|a, b| {
            requests(b)
                .total_cmp(&requests(a))
                .then_with(|| a.app.cmp(&b.app))
        });
        if !is_live {
            return context.format.print(&load, |load| show(load));
        }
        write(stdout(), CLEAR).await?;
        line(&show(&load));
        sleep(INTERVAL).await;
    }
}

fn requests(load: &AppLoad) -> f64 {
    let rates = load.routes.iter();
    rates.filter_map(|it| it.requests_per_second).sum()
}

/// A line for each route, and for each service if several share it; what concerns the whole app is in its first.
fn show(load: &[AppLoad]) -> String {
    let lines = load.iter().flat_map(|app| {
        let cpu = app.cpu_millis.map_or_else(none, |cpu| format!("{cpu} m"));
        let memory = app
            .memory_bytes
            .map_or_else(none, |it| Bytes(it).to_string());
        let hour = match app.last_hour.is_empty() {
            true => none(),
            false => sparkline(&app.last_hour),
        };
        let mut own = [app.app.clone(), app.jobs.to_string(), cpu, memory, hour];
        let routes = match app.routes.is_empty() {
            true => vec![show_route(&RouteLoad::default(), false)],
            false => {
                let lines = |route: &RouteLoad| {
                    let lines = app.routes.iter().filter(|it| it.route == route.route);
                    lines.count()
                };
                let routes = app.routes.iter();
                routes.map(|it| show_route(it, lines(it) > 1)).collect()
            }
        };
        routes.into_iter().map(move |route| {
            let [app, jobs, cpu, memory, hour] = std::mem::take(&mut own);
            let [requests, errors, p50, p99, up, route] = route;
            [
                app, jobs, cpu, memory, hour, requests, errors, p50, p99, up, route,
            ]
        })
    });
    let header = [
        "APP",
        "JOBS",
        "CPU",
        "MEMORY",
        "LAST HOUR",
        "REQ/S",
        "ERR/S",
        "P50",
        "P99",
        "UP",
        "ROUTE",
    ];
    table(header, lines)
}

fn show_route(route: &RouteLoad, is_shared: bool) -> [String; 6] {
    let rate = |rate: Option<f64>| rate.map(|rate| format!("{rate:.1}"));
    let time = |millis: Option<f64>| {
        let digits = usize::from(millis? < 10.0);
        Some(format!("{:.digits$} ms", millis?))
    };
    let up = route.backends_up.zip(route.backends);
    [
        rate(route.requests_per_second),
        rate(route.errors_per_second),
        time(route.p50_ms),
        time(route.p99_ms),
        up.map(|(up, all)| format!("{up}/{all}")),
        Some(match is_shared {
            true => format!("{} to {}", route.route, route.service),
            false => route.route.clone(),
        }),
    ]
    .map(|cell| cell.unwrap_or_else(none))
}

fn none() -> String {
    "-".to_owned()
}
