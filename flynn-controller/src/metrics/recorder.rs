//! From the metrics of hosts and routers to the rows of a minute. No IO and no clock.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    hash::{BuildHasher as _, RandomState},
};

use flynn_discovery::http::metrics::{Metrics, Sample};
use flynn_router::Traffic;

use super::{
    files::MAX_RINGS,
    ring::{self, Row},
};
use crate::model::{Job, JobState};

/// The columns of an app's ring [`REQUESTS`].
pub(crate) const REQUEST_COLUMNS: [&str; 4] = [
    "requests_per_second",
    "errors_per_second",
    "p50_ms",
    "p99_ms",
];
/// The columns of all other rings.
pub(crate) const USAGE_COLUMNS: [&str; 4] = ["jobs", "cpu_millis", "memory_bytes", "disk_bytes"];

pub(crate) const REQUESTS: &str = "requests";
/// The ring of a process type is named with this and the type.
pub(crate) const PROCESS: &str = "process-";

/// The most process types of an app that have rings of their own. The others are added up as `other`.
const MAX_TYPES: usize = MAX_RINGS - 4;

/// One look at the platform.
#[derive(Debug, Default)]
pub(crate) struct Look {
    /// The ids of the apps by the value of the label `app`.
    pub(crate) apps: BTreeMap<String, String>,
    /// The jobs that should run.
    pub(crate) jobs: Vec<Job>,
    /// The hosts that answered, by their ids.
    pub(crate) hosts: BTreeMap<String, Metrics>,
    /// The routers that answered, by their instances.
    pub(crate) routers: BTreeMap<String, Metrics>,
}

/// Averages the looks of each minute.
#[derive(Debug, Default)]
pub(crate) struct Recorder {
    looked_ms: Option<u64>,
    /// The counters of the last look, by their source and a hash of their names and labels.
    counters: HashMap<String, HashMap<u64, f64>>,
    hasher: RandomState,
    /// The sum and the count of each column in this minute, by ring.
    sums: BTreeMap<String, [(f64, u32); 4]>,
    /// The requests of this minute, by ring and the bits of a bucket's upper end; cumulative.
    buckets: BTreeMap<String, BTreeMap<u64, f64>>,
}

impl Recorder {
    /// Returns the rows of the present minute so far, by ring. The first look gives none: a rate needs two.
    pub(crate) fn add(&mut self, look: &Look, now_ms: u64) -> BTreeMap<String, Row> {
        let before_ms = self.looked_ms.replace(now_ms).unwrap_or(now_ms);
        if ring::minute(before_ms) != ring::minute(now_ms) {
            self.sums.clear();
            self.buckets.clear();
        }
        let seconds = now_ms.saturating_sub(before_ms) as f64 / 1000.0;
        let values = self.values(look, seconds);
        if seconds == 0.0 {
            return BTreeMap::new();
        }
        for ((ring, column), value) in values {
            let (sum, count) = &mut self.sums.entry(ring).or_default()[column];
            (*sum, *count) = (*sum + value, *count + 1);
        }
        let rows = self.sums.iter().map(|(ring, sums)| {
            let mut row = sums.map(|(sum, count)| (count > 0).then(|| sum / f64::from(count)));
            if let Some(buckets) = self.buckets.get(ring) {
                [row[2], row[3]] = [0.5, 0.99].map(|share| quantile_ms(buckets, share));
            }
            #[expect(clippy::cast_possible_truncation, reason = "seven digits are enough")]
            let row = row.map(|value| Some(value? as f32));
            (ring.clone(), row)
        });
        rows.collect()
    }

    /// The values of one look, by ring and column.
    fn values(&mut self, look: &Look, seconds: f64) -> BTreeMap<(String, usize), f64> {
        let mut values = BTreeMap::new();
        let mut add = |ring: &str, column, value: Option<f64>| {
            if let Some(value) = value.filter(|it| it.is_finite() && *it >= 0.0) {
                *values.entry((ring.to_owned(), column)).or_default() += value;
            }
        };
        let before = std::mem::take(&mut self.counters);
        // A counter that is new or has fallen began at zero. The increase is unknown if its source missed the last look.
        let mut increase = |source: &str, name: &str, sample: &Sample| {
            let key = self.hasher.hash_one((name, &sample.labels));
            let counters = self.counters.entry(source.to_owned()).or_default();
            counters.insert(key, sample.value);
            let last = before.get(source)?.get(&key).copied();
            Some(sample.value - last.filter(|it| *it <= sample.value).unwrap_or(0.0))
        };
        let rings = process_rings(&look.jobs);
        for job in &look.jobs {
            let is_up = Some(f64::from(job.state == JobState::Up));
            add(&rings[&place(job)], 0, is_up);
            if look.hosts.contains_key(&job.host_id) {
                add(&machine_ring(&job.host_id), 0, is_up);
            }
        }
        for (host, metrics) in &look.hosts {
            let mut millis = |name, sample| Some(increase(host, name, sample)? * 1000.0 / seconds);
            // A host is believed only about the jobs that it has.
            let of_jobs = |name| {
                metrics.samples(name).iter().filter_map(|sample| {
                    let app = look.apps.get(sample.label("app"))?;
                    Some((rings.get(&(app, sample.label("process"), host))?, sample))
                })
            };
            for (ring, sample) in of_jobs(JOB_CPU) {
                add(ring, 1, millis(JOB_CPU, sample));
            }
            for (column, name) in [(2, "flynn_job_memory_bytes"), (3, "flynn_job_disk_bytes")] {
                of_jobs(name).for_each(|(ring, sample)| add(ring, column, Some(sample.value)));
            }
            let ring = machine_ring(host);
            let cpu = metrics.samples(HOST_CPU).first();
            add(&ring, 0, Some(0.0));
            add(&ring, 1, cpu.and_then(|sample| millis(HOST_CPU, sample)));
            for (column, what) in [(2, "memory"), (3, "disk")] {
                let [size, free] = ["size", "free"].map(|part| {
                    let samples = metrics.samples(&format!("flynn_host_{what}_{part}_bytes"));
                    samples.first().map(|sample| sample.value)
                });
                add(
                    &ring,
                    column,
                    size.zip(free).map(|(size, free)| size - free),
                );
            }
        }
        for (router, metrics) in &look.routers {
            for name in [ROUTE_REQUESTS, ROUTE_DURATIONS] {
                for sample in metrics.samples(name) {
                    let app = look.apps.get(sample.label("app"));
                    let app = app.filter(|_| matches!(sample.suffix, "" | "_bucket"));
                    let Some(app) = app else { continue };
                    let Some(count) = increase(router, name, sample) else {
                        continue;
                    };
                    let ring = format!("apps/{app}/{REQUESTS}");
                    if let Ok(end) = sample.label("le").parse::<f64>() {
                        let buckets = self.buckets.entry(ring).or_default();
                        *buckets.entry(end.to_bits()).or_default() += count;
                    } else {
                        let is_error = f64::from(sample.label("status") == "5xx");
                        add(&ring, 0, Some(count / seconds));
                        add(&ring, 1, Some(is_error * count / seconds));
                    }
                }
            }
        }
        values
    }
}

const JOB_CPU: &str = "flynn_job_cpu_seconds_total";
const HOST_CPU: &str = "flynn_host_cpu_seconds_total";
const ROUTE_REQUESTS: &str = "flynn_router_route_requests_total";
const ROUTE_DURATIONS: &str = "flynn_router_route_duration_seconds";

fn machine_ring(host: &str) -> String {
    format!("hosts/{host}/machine")
}

/// A job's app, the value of its label `process`, and its host.
type Place<'j> = (&'j str, &'j str, &'j str);

fn place(job: &Job) -> Place<'_> {
    let process = Some(&*job.process_type).filter(|it| !it.is_empty());
    (&job.app, process.unwrap_or("run"), &job.host_id)
}

fn process_rings(jobs: &[Job]) -> BTreeMap<Place<'_>, String> {
    let places: BTreeSet<_> = jobs.iter().map(place).collect();
    let mut types = BTreeMap::<&str, BTreeSet<&str>>::new();
    let rings = places.into_iter().map(|place @ (app, process, _)| {
        let types = types.entry(app).or_default();
        types.insert(process);
        let name = if types.len() > MAX_TYPES {
            "other"
        } else {
            process
        };
        (place, format!("apps/{app}/{PROCESS}{name}"))
    });
    rings.collect()
}

fn quantile_ms(buckets: &BTreeMap<u64, f64>, share: f64) -> Option<f64> {
    let (mut traffic, mut below) = (Traffic::default(), 0.0);
    for count in buckets.values() {
        traffic.durations.push((count - below).max(0.0));
        below = *count;
    }
    Some(traffic.quantile(share)?.as_secs_f64() * 1000.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The app `blog` has a job on `a`. Each of the hosts says that it has used so many seconds.
    fn look(hosts: &[(&str, f64)], requests: Option<f64>) -> Look {
        let mut look = Look::default();
        look.apps.insert("blog".to_owned(), "1".to_owned());
        look.jobs.push(Job {
            app: "1".to_owned(),
            process_type: "web".to_owned(),
            host_id: "a".to_owned(),
            state: JobState::Up,
            ..Job::default()
        });
        for (host, seconds) in hosts {
            let metrics = look.hosts.entry((*host).to_owned()).or_default();
            let labels = [("app", "blog"), ("process", "web")];
            metrics.counter(JOB_CPU, "").add(&labels, *seconds);
        }
        look.routers.extend(requests.map(|count| {
            let text = format!(
                "# TYPE {ROUTE_REQUESTS} counter
{ROUTE_REQUESTS}{{app=\"blog\",status=\"2xx\"}} {count}
{ROUTE_REQUESTS}{{app=\"blog\",status=\"5xx\"}} {count}
# TYPE {ROUTE_DURATIONS} histogram
{ROUTE_DURATIONS}_bucket{{app=\"blog\",le=\"0.000128\"}} 0
{ROUTE_DURATIONS}_bucket{{app=\"blog\",le=\"0.000256\"}} {count}
{ROUTE_DURATIONS}_bucket{{app=\"blog\",le=\"+Inf\"}} {count}"
            );
            ("router".to_owned(), Metrics::parse(&text))
        }));
        look
    }

    #[test]
    fn a_minute_has_the_mean_of_its_looks_and_a_host_counts_only_for_its_own_jobs() {
        let mut recorder = Recorder::default();
        let mut cpu = |second: u64, hosts: &[_]| {
            let rows = recorder.add(&look(hosts, None), second * 1000);
            rows.get("apps/1/process-web").map(|row| row[1])
        };
        assert_eq!(cpu(0, &[("a", 100.0), ("b", 0.0)]), None);
        assert_eq!(cpu(20, &[("a", 120.0), ("b", 999.0)]), Some(Some(1000.0)));
        assert_eq!(cpu(40, &[("a", 120.0)]), Some(Some(500.0)));
        // The daemon has restarted.
        assert_eq!(cpu(60, &[("a", 2.0)]), Some(Some(100.0)));
        assert_eq!(cpu(120, &[]), Some(None));
        assert_eq!(cpu(140, &[("a", 500.0)]), Some(None));
    }

    #[test]
    fn requests_become_rates_and_quantiles_and_a_silent_router_leaves_a_gap() {
        let mut recorder = Recorder::default();
        let mut row = |second: u64, requests| {
            let rows = recorder.add(&look(&[], requests), second * 1000);
            rows.get("apps/1/requests").copied()
        };
        assert_eq!(row(0, Some(1000.0)), None);
        let busy = row(10, Some(1050.0)).unwrap();
        assert_eq!(busy[..3], [Some(10.0), Some(5.0), Some(0.192)]);
        let idle = [Some(0.0), Some(0.0), None, None];
        assert_eq!(row(60, Some(1050.0)), Some(idle));
        assert_eq!(row(120, None), None);
    }
}
