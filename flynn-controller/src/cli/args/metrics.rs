//! The command line of `flynn metrics`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

/// `flynn metrics …`
#[derive(Debug, Args)]
pub(crate) struct MetricsArgs {
    /// Show the jobs of this process type only; `run` for one-off jobs.
    #[arg(value_name = "TYPE")]
    pub(crate) process_type: Option<String>,
    /// Show a host in place of an app.
    #[arg(long, conflicts_with = "process_type")]
    pub(crate) host: Option<String>,
    /// Start then: 24h or 7d ago, or 2026-12-24T18:00:00Z.
    #[arg(long, value_name = "TIME", default_value = "1h")]
    pub(crate) since: String,
    /// End then.
    #[arg(long, value_name = "TIME")]
    pub(crate) until: Option<String>,
    /// Show the history if left out.
    #[command(subcommand)]
    pub(crate) command: Option<MetricsCommand>,
}

/// What else `flynn metrics` can do.
#[derive(Debug, Subcommand)]
pub(crate) enum MetricsCommand {
    /// Print the configuration with which Prometheus finds and scrapes all components.
    Prometheus,
    /// Print alerting rules for Prometheus.
    Rules,
    /// Push all metrics to an OpenTelemetry receiver every minute; without a URL, show whether they arrive.
    Otlp {
        /// The receiver of OTLP over HTTP. Without a path, it is /v1/metrics.
        url: Option<String>,
        /// Send this header; - reads them from standard input, which keeps a key out of the shell's history.
        #[arg(short = 'H', long, value_name = "NAME: VALUE", requires = "url")]
        header: Vec<String>,
        /// Trust only the authority with this certificate (PEM) about the receiver.
        #[arg(long, value_name = "FILE", requires = "url")]
        authority: Option<PathBuf>,
        /// Push no more.
        #[arg(long, conflicts_with = "url")]
        off: bool,
    },
}
