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

pub use self::files::HistoryFiles;

/// Alerting rules for Prometheus, in YAML.
pub const RULES: &str = include_str!("metrics/rules.yml");
