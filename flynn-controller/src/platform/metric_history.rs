//! Seven days of metrics. The leading controller writes each minute to every server; a read merges their copies.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use flynn_discovery::http::{ClientError, metrics::Metrics};
use flynn_sched::ClusterState;
use futures::{StreamExt as _, future::join_all, stream};
use serde::{Serialize, de::DeserializeOwned};

use super::{
    Platform,
    metrics::{AT_ONCE, HOST, ROUTER, Target},
};
use crate::{
    Error, Result, job_view,
    metrics::{
        files::{Batch, READ_PATH, Rings, Selection, WRITE_PATH},
        recorder::{Look, PROCESS, REQUEST_COLUMNS, REQUESTS, Recorder, USAGE_COLUMNS},
        ring::{self, MINUTES, Rows},
    },
    model::{App, History, HistoryQuery, Place, Role, Series, Time},
    store::Catalog,
};

/// How long a server may take for a week of an app, and for a glance at the last hour.
const DEADLINE: Duration = Duration::from_secs(5);
const GLANCE_DEADLINE: Duration = Duration::from_secs(1);

impl Platform {
    /// The requests of an app, and the jobs of each of its process types, within the last seven days.
    pub async fn app_history(&self, app: &str, query: HistoryQuery) -> Result<History> {
        let app = self.app(app).await?;
        self.history(format!("apps/{}", app.id), query).await
    }

    /// The jobs, processor time, memory and disk of a host within the last seven days, also of one that is gone.
    pub async fn host_history(&self, host: &str, query: HistoryQuery) -> Result<History> {
        self.require(Role::Viewer, &Place::CLUSTER)?;
        let host = flynn_sched::HostId::parse(host)?;
        self.history(format!("hosts/{host}"), query).await
    }

    /// The requests per second of the last hour in steps of five minutes, by the id of the app.
    pub(super) async fn last_hour(
        &self,
        state: &ClusterState,
        apps: &[App],
    ) -> BTreeMap<String, Vec<Option<f32>>> {
        let path = |app: &App| format!("apps/{}/{REQUESTS}", app.id);
        let end = ring::minute(Time::now().as_millis()) + 1;
        let (paths, minutes) = (apps.iter().map(path).collect(), end - 60..end);
        let (rings, _) = self.rings(state, paths, &minutes, GLANCE_DEADLINE).await;
        let hour = |app: &App| {
            let values = ring::resample(rings.get(&path(app))?, 0, (&minutes, 5), false);
            Some((app.id.clone(), values))
        };
        apps.iter().filter_map(hour).collect()
    }

    /// The jobs and the thousandths of a processor of a process type in each of the last `count` whole minutes and this one,
    /// after the minute's start in milliseconds. Empty if one of the whole minutes is missing.
    pub(super) async fn recent_usage(
        &self,
        app: &str,
        process: &str,
        count: u32,
    ) -> Vec<(u64, f32, f32)> {
        let Ok(state) = self.cluster.snapshot().await else {
            return Vec::new();
        };
        let now = ring::minute(Time::now().as_millis());
        let (paths, minutes) = (
            vec![format!("apps/{app}/{PROCESS}{process}")],
            now - count..now + 1,
        );
        let (rings, _) = self.rings(&state, paths, &minutes, GLANCE_DEADLINE).await;
        let rows = rings.into_values().flatten();
        let known = rows.filter_map(|(at, row)| Some((u64::from(at) * 60_000, row[0]?, row[1]?)));
        let known: Vec<_> = known.collect();
        let whole = known.iter().filter(|it| ring::minute(it.0) < now).count();
        if whole == count as usize {
            known
        } else {
            Vec::new()
        }
    }

    /// Looks at the hosts and routers, and writes the rows of this minute to every server.
    pub(crate) async fn record_metrics(
        &self,
        recorder: &mut Recorder,
        catalog: &Catalog,
        state: &ClusterState,
    ) -> Result<()> {
        if self.credentials.is_none() {
            return Ok(());
        }
        let (hosts, routers) = tokio::try_join!(self.scrape_all(HOST), self.scrape_all(ROUTER))?;
        let apps = catalog.apps.values();
        let look = Look {
            apps: apps
                .map(|it| (it.first_name().to_owned(), it.id.clone()))
                .collect(),
            jobs: job_view::jobs(state)
                .filter(|job| job.is_active() && catalog.apps.contains_key(&job.app))
                .collect(),
            hosts,
            routers,
        };
        let now_ms = Time::now().as_millis();
        let unread = catalog.unread.iter();
        let unread = unread.filter_map(|record| record.strip_prefix("apps/"));
        let batch = Batch {
            minute: ring::minute(now_ms),
            rows: recorder.add(&look, now_ms),
            apps: look
                .apps
                .into_values()
                .chain(unread.map(str::to_owned))
                .collect(),
        };
        for (host, written) in self.ask_servers(state, WRITE_PATH, &batch, DEADLINE).await {
            written.unwrap_or_else(|error| {
                tracing::warn!(%host, %error, "this server's history of metrics has a gap");
            });
        }
        Ok(())
    }

    /// The metrics of the instances of a component that answer.
    async fn scrape_all(&self, component: &str) -> Result<BTreeMap<String, Metrics>> {
        let targets = self.targets(Some(component)).await?.into_iter();
        let scrapes = targets.map(|target| async move {
            let metrics = self.scrape(&target).await.ok()?;
            Some((target.instance, metrics))
        });
        let scrapes = stream::iter(scrapes.collect::<Vec<_>>()).buffer_unordered(AT_ONCE);
        Ok(scrapes.filter_map(std::future::ready).collect().await)
    }

    async fn history(&self, path: String, query: HistoryQuery) -> Result<History> {
        let (minutes, step) = window(query, Time::now())?;
        let state = self.cluster.snapshot().await?;
        let (rings, silent_hosts) = self.rings(&state, vec![path], &minutes, DEADLINE).await;
        let mut series = Vec::new();
        for (path, rows) in &rings {
            let name = path.rsplit('/').next().unwrap_or_default();
            let columns = if name == REQUESTS {
                REQUEST_COLUMNS
            } else {
                USAGE_COLUMNS
            };
            series.extend((0..).zip(columns).map(|(at, column)| Series {
                name: column.to_owned(),
                process: name.strip_prefix(PROCESS).map(str::to_owned),
                values: ring::resample(rows, at, (&minutes, step), column == "p99_ms"),
            }));
        }
        series.retain(|series| series.values.iter().any(Option::is_some));
        series.sort_by_key(|series| series.process.is_some());
        Ok(History {
            start: Time::from_millis(u64::from(minutes.start) * 60_000),
            step: step * 60,
            series,
            silent_hosts,
        })
    }

    /// The rows that any server has, and the servers that did not answer.
    async fn rings(
        &self,
        state: &ClusterState,
        paths: Vec<String>,
        minutes: &Range<u32>,
        deadline: Duration,
    ) -> (Rings, Vec<String>) {
        let minutes = minutes.clone();
        let selection = Selection { paths, minutes };
        let (mut merged, mut silent) = (Rings::new(), Vec::new());
        for (host, copy) in self
            .ask_servers::<Rings>(state, READ_PATH, &selection, deadline)
            .await
        {
            match copy {
                Ok(copy) => copy.into_iter().for_each(|(path, rows)| {
                    Rows::extend(merged.entry(path).or_default(), rows);
                }),
                Err(_) => silent.push(host),
            }
        }
        (merged, silent)
    }

    /// Asks all servers that are not lost.
    async fn ask_servers<T: DeserializeOwned>(
        &self,
        state: &ClusterState,
        path: &str,
        body: &(impl Serialize + Sync),
        deadline: Duration,
    ) -> Vec<(String, Result<T, ClientError>)> {
        let mut asked = Vec::new();
        for known in state.hosts() {
            let target = Target::of_host(&known.host);
            if known.lost_since_ms.is_none()
                && !known.host.is_worker
                && let Ok(client) = self.client_for(&target)
            {
                let client = client.with_timeout(deadline);
                asked.push(async move { (target.host, client.post(path, body).await) });
            }
        }
        join_all(asked).await
    }
}

/// The minutes that a query asks for, within the last seven days, and the minutes of a step.
fn window(query: HistoryQuery, now: Time) -> Result<(Range<u32>, u32)> {
    const POINTS: u32 = 360;
    let until = query.until.unwrap_or(now);
    if query.since > Some(until) {
        return Err(Error::invalid("since", "must be before the end"));
    }
    let present = ring::minute(now.as_millis());
    let oldest = present.saturating_sub(MINUTES - 1);
    let minute = |time: Time| ring::minute(time.as_millis()).clamp(oldest, present);
    let last = minute(until);
    let first = query.since.map_or_else(|| last.saturating_sub(59), minute);
    let step = query.step.map(|seconds| seconds.div_ceil(60));
    let step = step.unwrap_or_else(|| (last - first).div_ceil(POINTS));
    let step = step.clamp(1, MINUTES);
    Ok((first - first % step..last + 1, step))
}
