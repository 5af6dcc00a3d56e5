//! The arguments of `flynn cron`.

use clap::{Subcommand, ValueEnum};

/// `flynn cron …`
#[derive(Debug, Subcommand)]
pub(crate) enum CronCommand {
    /// Show the commands, when they run next, and how the last run went.
    #[command(alias = "ls")]
    List,
    /// Run a command again and again: `flynn cron add '0 3 * * *' ./report`.
    ///
    /// Each run is a one-off job of the current release, without the app's volumes. To replace a cron, give its name with --name.
    /// A run that is over 60 seconds late, as after an outage, is skipped without a trace. A run that only waits for room is not skipped, and keeps the release that was current when it was due.
    /// A run that is preempted, or stopped by the drain of its host, starts again from the beginning; so do a detached `flynn run` and a release command.
    Add {
        /// Its name, if it is not to be called like the command.
        #[arg(long)]
        name: Option<String>,
        /// The time zone of the schedule, such as Europe/Zurich; UTC if nobody says.
        ///
        /// When clocks change, a schedule with one time of day runs once. With several, a time in the changed hour is left out in spring, and runs twice in autumn.
        #[arg(long)]
        zone: Option<String>,
        /// What happens when it is due and the last run has not ended.
        #[arg(long, value_enum, default_value_t)]
        overlap: OnOverlap,
        /// Minute, hour, day of month, month and day of week; or @hourly, @daily, @weekly, ….
        schedule: String,
        /// The command and its arguments.
        #[arg(required = true, trailing_var_arg = true)]
        command: Vec<String>,
    },
    /// Do not run a command any more, and stop a run that is under way.
    #[command(alias = "rm", alias = "delete")]
    Remove {
        /// Its name.
        name: String,
    },
}

/// What happens when a run is due and the last one has not ended.
#[derive(Debug, Clone, Copy, Default, ValueEnum)]
pub(crate) enum OnOverlap {
    /// It is left out.
    #[default]
    Skip,
    /// Both run.
    Allow,
    /// The last one is stopped.
    Replace,
}
