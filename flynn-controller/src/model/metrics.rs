//! Metrics: their history, and their export.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Time, opaque_debug};

/// Which part of the last seven days.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct HistoryQuery {
    /// The start; an hour before the end if absent.
    pub since: Option<Time>,
    /// The end; now if absent.
    pub until: Option<Time>,
    /// Seconds for each value, rounded up to whole minutes. If absent, a series has about 360 values at most.
    pub step: Option<u32>,
}

/// The series of an app or a host, all with the same times.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct History {
    /// The start of the first step: a multiple of the step since the Unix epoch.
    pub start: Time,
    /// Seconds for each value.
    pub step: u32,
    /// The series that have any value in this time.
    pub series: Vec<Series>,
    /// Servers that did not answer. They may have values that are missing here.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub silent_hosts: Vec<String>,
}

/// The values of one metric.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Series {
    /// `requests_per_second`, `errors_per_second`, `p50_ms` or `p99_ms` of an app; `jobs`, `cpu_millis`, `memory_bytes` or
    /// `disk_bytes` of a process type or a host.
    pub name: String,
    /// The process type whose jobs are added up here; `run` for one-off jobs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub process: Option<String>,
    /// The mean of each step, and for `p99_ms` its worst minute; `null` where nothing was recorded.
    pub values: Vec<Option<f32>>,
}

/// Components for Prometheus to scrape, as its HTTP service discovery reads them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ScrapeTarget {
    /// The controller's address, as the request named it.
    pub targets: Vec<String>,
    /// `job`, `instance`, `host` and `__metrics_path__`.
    pub labels: BTreeMap<String, String>,
}

/// Where to push all metrics by OTLP. `Debug` leaves out everything: the URL and the headers may hold secrets.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NewMetricsExport {
    /// `https://HOST/PATH`, or with `http`. Without a path, it is `/v1/metrics`.
    pub url: String,
    /// Headers for each request, such as a key. Their values are never shown again.
    pub headers: BTreeMap<String, String>,
    /// The only authorities to trust about the receiver, in PEM; empty for those of the system.
    pub authority: String,
}

opaque_debug!(NewMetricsExport);

/// The export of metrics, without its secrets.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct MetricsExport {
    /// Its URL, without the parts that may hold credentials.
    pub url: String,
    /// The names of its headers.
    pub headers: Vec<String>,
    /// Why the last push failed; absent if it did not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Since when pushes end as the last one did; absent before the first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<Time>,
}
