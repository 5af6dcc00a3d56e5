//! The command line of `flynn`.

// The manual reads this file, too, from another directory.
#[path = "args/alert.rs"]
pub(super) mod alert;
#[path = "args/cron.rs"]
pub(super) mod cron;
#[path = "args/database.rs"]
pub(super) mod database;
#[path = "args/env.rs"]
pub(super) mod env;
#[path = "args/log.rs"]
pub(super) mod log;
#[path = "args/metrics.rs"]
pub(super) mod metrics;
#[path = "args/people.rs"]
pub(super) mod people;
#[path = "args/quota.rs"]
pub(super) mod quota;
#[path = "args/route.rs"]
pub(super) mod route;
#[path = "args/webhook.rs"]
pub(super) mod webhook;

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use clap_complete::Shell;
use flynn_sched::Bytes;

use self::{
    alert::AlertArgs,
    cron::CronCommand,
    database::DatabaseCommand,
    env::EnvCommand,
    log::{DrainArgs, LogArgs},
    people::{KeyCommand, PeopleCommand},
    quota::QuotaArgs,
    route::RouteCommand,
    webhook::{DeployCommand, WebhookCommand},
};

/// Deploy and run apps on a Flynn cluster.
#[derive(Debug, Parser)]
#[command(
    name = "flynn",
    version,
    propagate_version = true,
    arg_required_else_help = true
)]
pub(crate) struct Cli {
    /// Name the app, or the git remote that leads to it.
    #[arg(short, long, global = true, env = "FLYNN_APP", value_name = "APP")]
    pub(crate) app: Option<String>,
    /// Name the cluster.
    #[arg(
        short,
        long,
        global = true,
        env = "FLYNN_CLUSTER",
        value_name = "CLUSTER"
    )]
    pub(crate) cluster: Option<String>,
    /// Print JSON.
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// What to do.
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// What `flynn` can do.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create an app and a git remote to push it to.
    Create {
        /// The app's name; made up if left out.
        name: Option<String>,
        /// Name the team that owns it, if you are a developer of several.
        #[arg(long)]
        team: Option<String>,
        /// Name the git remote to add; none if empty.
        #[arg(short, long, default_value = "flynn")]
        remote: String,
        /// Replace a git remote of that name without asking.
        #[arg(short, long)]
        yes: bool,
    },
    /// List the apps.
    Apps {
        /// List the deleted ones that can be restored.
        #[arg(long)]
        deleted: bool,
    },
    /// Show the URLs and the release of an app.
    Info,
    /// Open an app in the browser, or print its URL where there is none.
    Open,
    /// Give an app another name. Its first name still works.
    Rename {
        /// The new name.
        name: String,
    },
    /// Bring a deleted app back with its releases, scale, routes, volumes and databases.
    Restore {
        /// Its name or id; of several with one name, the last deleted is meant.
        #[arg(value_name = "APP")]
        deleted: String,
        /// Give it another name, if its own is taken.
        #[arg(long = "as", value_name = "NAME")]
        name: Option<String>,
    },
    /// Delete an app. It can be restored for 7 days.
    #[command(alias = "destroy")]
    Delete {
        /// Delete it for ever, with its volumes and databases; also if it is deleted already.
        #[arg(long)]
        purge: bool,
        /// Do not ask.
        #[arg(short, long)]
        yes: bool,
    },
    /// Look for what usually goes wrong, and say how to mend it.
    ///
    /// Looks at all apps, or at the one that -a names. The exit status is 1 if something is wrong.
    Doctor,
    /// Show why an app has fewer jobs than it should.
    Explain {
        /// Only this process type.
        #[arg(value_name = "TYPE")]
        process_type: Option<String>,
    },
    /// Build a directory and deploy the app that it holds, without git; or deploy an image.
    Deploy {
        /// The directory; this one if left out.
        dir: Option<PathBuf>,
        /// What else to deploy.
        #[command(subcommand)]
        command: Option<DeployCommand>,
    },
    /// Deploy a branch whenever somebody pushes it to GitHub, Gitea or Forgejo.
    Webhook {
        /// Show it, and what its last build wrote, if left out.
        #[command(subcommand)]
        command: Option<WebhookCommand>,
    },
    /// Tell git the key to a cluster: git config --global credential.https://git.DOMAIN.helper '!flynn git-credentials'
    #[command(hide = true)]
    GitCredentials {
        /// What git wants: only `get` is answered.
        operation: String,
    },
    /// Manage git remotes.
    #[command(subcommand)]
    Remote(RemoteCommand),
    /// Manage the SSH keys that may push.
    #[command(alias = "keys")]
    Key {
        /// List if left out.
        #[command(subcommand)]
        command: Option<KeyCommand>,
    },
    /// Show or change the environment of an app; a change is deployed.
    #[command(alias = "config")]
    Env {
        /// Only this process type.
        #[arg(short = 't', long, global = true, value_name = "TYPE")]
        process_type: Option<String>,
        /// List if left out.
        #[command(subcommand)]
        command: Option<EnvCommand>,
    },
    /// Show or change what each job may use; a change is deployed.
    Limit {
        /// Only this process type.
        #[arg(short = 't', long, value_name = "TYPE")]
        process_type: Option<String>,
        /// List if left out.
        #[command(subcommand)]
        command: Option<LimitCommand>,
    },
    /// Show or set the path that a job must answer with status 200 before it gets requests; a change is deployed.
    Health {
        /// The process type.
        #[arg(short = 't', long, value_name = "TYPE", default_value = "web")]
        process_type: String,
        /// The path, such as /health; tcp if it is enough that the port is open.
        path: Option<String>,
    },
    /// Show or change how many jobs of each process type run.
    Scale(ScaleArgs),
    /// Let the number of jobs follow the load; without a type: show where it does.
    Autoscale(AutoscaleArgs),
    /// Run commands by a timetable; without a subcommand: show them.
    Cron {
        /// What to do.
        #[command(subcommand)]
        command: Option<CronCommand>,
    },
    /// Show or set how much of the cluster the app may use.
    Share(ShareArgs),
    /// Show or set how much all apps of a team may use; `none` removes a limit.
    Quota(QuotaArgs),
    /// List the jobs of an app.
    Ps {
        /// Include finished jobs.
        #[arg(short = 'A', long)]
        all: bool,
        /// Print names only.
        #[arg(short, long)]
        quiet: bool,
        /// Only this process type.
        #[arg(short = 't', long, value_name = "TYPE")]
        process_type: Option<String>,
    },
    /// Show the requests, errors and response times of all apps now.
    ///
    /// Shows what their jobs use, too; with -a, only of one app.
    Top,
    /// Show up to seven days of an app's metrics, or send all metrics to Prometheus or by OTLP.
    Metrics(metrics::MetricsArgs),
    /// Show the log of an app.
    #[command(alias = "logs")]
    Log(LogArgs),
    /// Send the log to syslog, an HTTPS endpoint, Elasticsearch, S3 or a file.
    #[command(alias = "drains")]
    Drain(DrainArgs),
    /// Be told about problems by e-mail, webhook or Slack.
    #[command(alias = "alerts")]
    Alert(AlertArgs),
    /// Run a command in a new job of an app, attached to this terminal.
    ///
    /// The job may use 1 GiB of memory and 100 MiB of disk, or as much as web if that is more.
    Run(RunArgs),
    /// Run a command in a job that is up; a shell if it is left out.
    Exec {
        /// The job's name, such as web.1.
        job: String,
        /// The command.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        command: Vec<String>,
    },
    /// Stop jobs; others take their places.
    ///
    /// An app with one job is away meanwhile; `restart` avoids that.
    Kill {
        /// Their names, such as web.1.
        #[arg(required = true, value_name = "JOB")]
        jobs: Vec<String>,
    },
    /// Replace the jobs of an app by new ones of the same release.
    ///
    /// Each serves until a new one is up. With one-down-one-up, a single job with a volume stops first.
    Restart {
        /// Only this process type.
        #[arg(value_name = "TYPE")]
        process_type: Option<String>,
    },
    /// Manage the routes that lead to an app.
    #[command(aliases = ["routes", "domains"])]
    Route {
        /// List if left out.
        #[command(subcommand)]
        command: Option<RouteCommand>,
    },
    /// Show or change the directories that jobs keep their data in.
    Volume {
        /// List if left out.
        #[command(subcommand)]
        command: Option<VolumeCommand>,
    },
    #[command(flatten)]
    Database(DatabaseCommand),
    /// Manage which other apps the app's jobs may talk to.
    ///
    /// It matters where jobs have addresses of their own. Jobs that share their host's network always reach each other.
    Link {
        /// List if left out.
        #[command(subcommand)]
        command: Option<LinkCommand>,
    },
    /// Show, roll back or delete releases.
    #[command(alias = "releases")]
    Release {
        /// List if left out.
        #[command(subcommand)]
        command: Option<ReleaseCommand>,
    },
    /// Show, pause, cancel or configure deployments.
    Deployment {
        /// List if left out.
        #[command(subcommand)]
        command: Option<DeploymentCommand>,
    },
    #[command(flatten)]
    People(PeopleCommand),
    /// Manage the clusters that this command knows.
    Cluster {
        /// List if left out.
        #[command(subcommand)]
        command: Option<ClusterCommand>,
    },
    /// Print what makes a shell complete commands and names.
    ///
    /// For bash, add this line to ~/.bashrc: source <(flynn completions bash)
    Completions {
        /// The shell.
        shell: Shell,
    },
    /// Show the version.
    Version,
}

/// `flynn remote …`
#[derive(Debug, Subcommand)]
pub(crate) enum RemoteCommand {
    /// Add a git remote for the app.
    Add {
        /// Its name.
        #[arg(default_value = "flynn")]
        remote: String,
        /// Replace one of that name without asking.
        #[arg(short, long)]
        yes: bool,
    },
}

/// `flynn limit …`
#[derive(Debug, Subcommand)]
pub(crate) enum LimitCommand {
    /// Set limits of a process type, as in `web memory=512M cpu=500`.
    Set {
        /// The process type; `slugbuilder` for builds.
        #[arg(value_name = "TYPE")]
        process_type: String,
        /// memory and temp_disk (or disk) in bytes, k, M or G; cpu in thousandths of a processor; max_fd: open files of a
        /// process; max_pids: processes and threads.
        #[arg(required = true, value_name = "LIMIT=VALUE")]
        limits: Vec<String>,
    },
}

/// `flynn scale …`
#[derive(Debug, Args)]
pub(crate) struct ScaleArgs {
    /// How many jobs of a type: web=3.
    #[arg(value_name = "TYPE=N")]
    pub(crate) types: Vec<String>,
    /// Do not wait for the jobs.
    #[arg(short, long)]
    pub(crate) no_wait: bool,
    /// Scale this release instead of the current one.
    #[arg(short, long)]
    pub(crate) release: Option<String>,
}

/// `flynn share …`
#[derive(Debug, Args)]
pub(crate) struct ShareArgs {
    /// The most of the cluster's processors and memory, in percent.
    #[arg(value_parser = clap::value_parser!(u8).range(1..=100))]
    pub(crate) percent: Option<u8>,
    /// The most jobs.
    #[arg(long, value_name = "N")]
    pub(crate) jobs: Option<u64>,
    /// The most routes.
    #[arg(long, value_name = "N")]
    pub(crate) routes: Option<u64>,
}

/// `flynn autoscale …`
#[derive(Debug, Args)]
pub(crate) struct AutoscaleArgs {
    /// The process type.
    #[arg(value_name = "TYPE")]
    pub(crate) process_type: Option<String>,
    /// The fewest jobs; 1 if nobody says.
    #[arg(long, value_name = "N", requires = "process_type")]
    pub(crate) min: Option<u32>,
    /// The most jobs.
    #[arg(long, value_name = "N", requires = "process_type")]
    pub(crate) max: Option<u32>,
    /// How much of its processor limit each job should use; 60% if nobody says.
    #[arg(long, value_name = "PERCENT", value_parser = percent, requires = "process_type")]
    pub(crate) cpu: Option<u8>,
    /// How long the load must stay low before jobs are stopped; 300 if nobody says.
    #[arg(long, value_name = "SECONDS", requires = "process_type")]
    pub(crate) cooldown: Option<u16>,
    /// Leave the number of jobs as it is from now on.
    #[arg(long, conflicts_with_all = ["min", "max", "cpu", "cooldown"], requires = "process_type")]
    pub(crate) off: bool,
}

/// `60%` or `60`.
fn percent(text: &str) -> Result<u8, String> {
    let number = text.trim_end_matches('%').parse();
    let fits = number.ok().filter(|number| (1..=100).contains(number));
    fits.ok_or_else(|| "use a percentage from 1 to 100, such as 60%".to_owned())
}

/// `flynn run …`
#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    /// Print the job's name and return.
    #[arg(short, long)]
    pub(crate) detached: bool,
    /// Use this release instead of the current one.
    #[arg(short, long)]
    pub(crate) release: Option<String>,
    /// See the volumes of this process type.
    #[arg(long, value_name = "TYPE")]
    pub(crate) mounts_from: Option<String>,
    /// Run the command itself, instead of passing it to the image's ENTRYPOINT.
    #[arg(long)]
    pub(crate) no_entrypoint: bool,
    /// The command.
    #[arg(required = true, trailing_var_arg = true)]
    pub(crate) command: Vec<String>,
}

/// `flynn volume …`
#[derive(Debug, Subcommand)]
pub(crate) enum VolumeCommand {
    /// List the volumes, and the removed ones that can be restored.
    List,
    /// Give all jobs of a process type a directory that outlives them. They run on its host from then on.
    Add {
        /// The process type, such as web.
        #[arg(value_name = "TYPE")]
        process_type: String,
        /// Where its jobs see it, such as /data.
        path: String,
        /// How much it may hold when the disk is almost full, such as 10G; 1G if left out. Add it again to change this.
        size: Option<Bytes>,
        /// Choose the host; the one with the most room if left out.
        #[arg(long)]
        host: Option<String>,
    },
    /// Move a volume, and all others of its process type, to another host. They are empty there, unless they were on that host before.
    #[command(allow_missing_positional = true)]
    Move {
        #[command(flatten)]
        volume: VolumeName,
        /// Choose the host; the one with the most room if left out.
        #[arg(long)]
        host: Option<String>,
        /// Do not ask.
        #[arg(short, long)]
        yes: bool,
    },
    /// Take a volume away from its jobs. It can be restored for 7 days.
    #[command(alias = "decommission", allow_missing_positional = true)]
    Remove {
        #[command(flatten)]
        volume: VolumeName,
        /// Delete what it holds for ever; also if it is removed already.
        #[arg(long)]
        purge: bool,
        /// Do not ask before purging.
        #[arg(short, long)]
        yes: bool,
    },
    /// Bring a removed volume back with what it held.
    #[command(allow_missing_positional = true)]
    Restore(VolumeName),
}

/// Which volume of an app.
#[derive(Debug, Args)]
pub(crate) struct VolumeName {
    /// Its process type; may be left out.
    #[arg(value_name = "TYPE")]
    pub(crate) process_type: Option<String>,
    /// Its path, or the id that `flynn volume --json` shows.
    pub(crate) path: String,
}

/// `flynn link …`
#[derive(Debug, Subcommand)]
pub(crate) enum LinkCommand {
    /// List the apps that the app is linked with.
    List,
    /// Let the jobs of both apps reach each other.
    Add {
        /// The other app.
        other: String,
    },
    /// Keep them apart again.
    Remove {
        /// The other app.
        other: String,
    },
}

/// `flynn release …`
#[derive(Debug, Subcommand)]
pub(crate) enum ReleaseCommand {
    /// List the releases, the newest first.
    List,
    /// Show a release.
    Show {
        /// Its name, such as v12; the current one if left out.
        release: Option<String>,
    },
    /// Deploy an earlier release again.
    Rollback {
        /// Its name, such as v12; the last one that served if left out.
        release: Option<String>,
        /// Deploy a copy of it that has no release command, such as a migration that fails on today's tables.
        #[arg(long)]
        without_release_command: bool,
        /// Do not ask.
        #[arg(short, long)]
        yes: bool,
    },
    /// Delete a release.
    Delete {
        /// Its name, such as v12.
        release: String,
        /// Do not ask.
        #[arg(short, long)]
        yes: bool,
    },
}

/// `flynn deployment …`
#[derive(Debug, Subcommand)]
pub(crate) enum DeploymentCommand {
    /// List the deployments, the newest first.
    List,
    /// Cancel the deployment that is under way.
    Cancel,
    /// Keep the deployment that is under way as it is: both releases serve.
    ///
    /// With the strategy `one-down-one-up`, a pause can leave no job running.
    Pause,
    /// Let a paused deployment go on.
    Resume,
    /// Show or set how long a step of a deployment may take.
    Timeout {
        /// In seconds.
        #[arg(value_parser = clap::value_parser!(u32).range(1..))]
        seconds: Option<u32>,
    },
    /// Show or set the strategy: all-at-once, one-by-one, one-down-one-up, in-batches or canary.
    Strategy {
        /// Its name.
        name: Option<String>,
    },
    /// Show or set how canary tries the first job of a new release.
    ///
    /// The release is taken back if that job ends, or if it fails requests while those of the release before do well.
    /// What else tells that it is healthy, `flynn health` sets.
    Canary {
        /// The share of the requests that it gets, in percent.
        #[arg(value_parser = clap::value_parser!(u8).range(1..=99))]
        percent: Option<u8>,
        /// How long it has to serve before the others follow, in seconds.
        seconds: Option<u32>,
    },
    /// Show or set how many jobs in-batches replaces at a time.
    BatchSize {
        /// How many.
        size: Option<u32>,
    },
}

/// `flynn cluster …`
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// List the clusters.
    List,
    /// Add a cluster.
    Add {
        /// Its name.
        name: String,
        /// Its domain, or the controller's URL; with https://controller.DOMAIN, everything is encrypted.
        domain: String,
        /// The cluster's key, or a token; if left out, `flynn login` comes next, or FLYNN_TOKEN has one.
        key: Option<String>,
        /// Make it the default.
        #[arg(short, long)]
        default: bool,
        /// Replace a cluster of that name.
        #[arg(short, long)]
        force: bool,
        /// Say where apps are pushed to; ssh://git@git.DOMAIN:2222 if left out.
        #[arg(short, long)]
        git_url: Option<String>,
        /// Name the routers' addresses, if the domain has none of its own.
        #[arg(long, value_delimiter = ',', value_name = "HOST:PORT")]
        addresses: Vec<String>,
    },
    /// Forget a cluster.
    Remove {
        /// Its name.
        name: String,
    },
    /// Show or set the default cluster.
    Default {
        /// Its name.
        name: Option<String>,
    },
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_original_s_spellings_are_understood() {
        for line in [
            "flynn -a x scale web=2 worker=1",
            "flynn create -y -r origin x",
            "flynn env set A=1 B=2",
            "flynn env -t web unset A",
            "flynn limit -t web",
            "flynn limit set web memory=512MB cpu=500",
            "flynn run -d -- sh -c true",
            "flynn run ls -la",
            "flynn autoscale web --min 2 --max 10 --cpu 60%",
            "flynn cron add --zone Europe/Zurich @daily ./report --all",
            "flynn exec web.1",
            "flynn exec web.1 -- ps -ef",
            "flynn route add http -s x-web --sticky example.com/path",
            "flynn route add http --tls-cert a --tls-key b --redirect-http --hsts=no example.com",
            "flynn route add http --rate-limit 10/s,50 --max-body 10M --timeout 30s example.com",
            "flynn route update example.com --split x-web=10,y-web=20 --maintenance --no-rate-limit",
            "flynn route update --leader --sticky=no -s x-next example.com",
            "flynn route add tcp -p 3000",
            "flynn release rollback -y",
            "flynn log -f -n 10 -t web",
            "flynn cluster add -d -f prod example.com key",
            "flynn key",
            "flynn -a web link add api",
            "flynn volume move /data --yes",
            "flynn volume remove web /data -y",
            "flynn provider add postgres http://provider.example.com/postgres",
            "flynn resource add postgres --name shop-db --size 3",
            "flynn pg psql -- -c true",
            "flynn pg psql --name shop-db -c true",
            "flynn pg dump -q -f d.dump",
            "flynn mongodb mongo --eval 1",
            "flynn redis redis-cli ping",
        ] {
            Cli::try_parse_from(line.split(' ')).unwrap_or_else(|error| panic!("{line}: {error}"));
        }
    }
}
