//! Metrics: the controller passes scrapes on to the components, records the important series, and exports all by OTLP.
//!
//! ```text
//!   Prometheus ───token───▶ any controller ───┐
//!                                             ├──mutual TLS──▶ GET /metrics of hosts, routers, schedulers, …
//!   OTLP receiver ◀───────── leading controller
//!                                    └──rows of this minute──▶ every server's `HistoryFiles` ──▶ GET /apps/{app}/metrics
//! ```

pub(crate) mod files;
pub(crate) mod otlp;
pub(crate) mod recorder;
pub(crate) mod ring;

use std::fmt;

use async_trait::async_trait;
use flynn_sched::remote::log_drain::Resource;

pub use self::files::HistoryFiles;

/// Alerting rules for Prometheus, in YAML.
pub const RULES: &str = include_str!("metrics/rules.yml");

/// Sends requests to receivers that users name. It must refuse the cell's own addresses.
#[async_trait]
pub trait Egress: fmt::Debug + Send + Sync + 'static {
    /// Posts `body` with these headers, within a bounded time.
    ///
    /// # Errors
    ///
    /// A sentence for the user, without credentials.
    async fn post(
        &self,
        to: &Resource,
        headers: &[(String, String)],
        body: Vec<u8>,
    ) -> Result<(), String>;
}
