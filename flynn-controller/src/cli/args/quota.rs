//! The command line about quotas.

use clap::Args;
use flynn_sched::Bytes;

/// `flynn quota …`
#[derive(Debug, Args)]
pub(crate) struct QuotaArgs {
    /// The team.
    pub(crate) team: String,
    /// Limit the memory that its jobs may use together, such as 16G. A job may use 1G by default.
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub(crate) memory: Option<Limit>,
    /// Limit the processors that its jobs request, such as 2 or 0.5.
    #[arg(long, value_name = "N", value_parser = cores)]
    pub(crate) cpu: Option<Limit>,
    /// Limit its jobs; each cron counts as one.
    #[arg(long, value_name = "N", value_parser = count)]
    pub(crate) jobs: Option<Limit>,
    /// Limit its databases.
    #[arg(long, value_name = "N", value_parser = count)]
    pub(crate) databases: Option<Limit>,
    /// Limit the minutes of its builds in a month.
    #[arg(long, value_name = "N", value_parser = count)]
    pub(crate) build_minutes: Option<Limit>,
}

/// An amount, or `none`.
type Limit = Option<u64>;

fn size(text: &str) -> Result<Limit, String> {
    let bytes = text.parse::<Bytes>().ok().map(|size| size.0);
    limit(text, bytes, "a size such as 4G")
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the range is checked"
)]
fn cores(text: &str) -> Result<Limit, String> {
    let cores = text.parse::<f64>().ok();
    let cores = cores.filter(|cores| (0.0..1e9).contains(cores));
    let millis = cores.map(|cores| (cores * 1000.0).round() as u64);
    limit(text, millis, "a number such as 2 or 0.5")
}

fn count(text: &str) -> Result<Limit, String> {
    limit(text, text.parse().ok(), "a whole number")
}

fn limit(text: &str, amount: Option<u64>, expected: &str) -> Result<Limit, String> {
    match amount.is_some() || text == "none" {
        true => Ok(amount),
        false => Err(format!("use {expected}, or none")),
    }
}
