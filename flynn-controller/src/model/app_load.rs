//! What apps do now.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What an app does now.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AppLoad {
    /// The name of the app.
    pub app: String,
    /// How many jobs it has.
    pub jobs: usize,
    /// The processor time of its jobs, in thousandths of a processor; absent if no host told.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_millis: Option<u64>,
    /// The memory of its jobs; absent if no host told.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// Its requests per second in the last hour, in steps of five minutes; `null` where nothing was recorded.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub last_hour: Vec<Option<f32>>,
    /// Its routes; one that services share is there for each of them.
    pub routes: Vec<RouteLoad>,
}

/// What goes through a route to a service, over the last few seconds. What no router told is absent, as the requests of TCP routes are.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RouteLoad {
    /// Its domain and path, or its port.
    pub route: String,
    /// The service that answers.
    pub service: String,
    /// Requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requests_per_second: Option<f64>,
    /// Requests that were answered with 5xx.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub errors_per_second: Option<f64>,
    /// Half of the requests took no longer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub p50_ms: Option<f64>,
    /// 99 % of the requests took no longer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub p99_ms: Option<f64>,
    /// How many instances its service has.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backends: Option<usize>,
    /// How many of them answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backends_up: Option<usize>,
}
