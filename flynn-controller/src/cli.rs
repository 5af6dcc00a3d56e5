//! `flynn`: the users' command line, a client of the controller's API.

mod alert;
mod app;
mod args;
mod audit;
mod autoscale;
mod certificate;
mod cluster;
mod completion;
pub mod config;
mod context;
mod cron;
mod database;
mod database_problems;
mod deleted;
mod deploy;
mod deployment;
mod doctor;
mod drain;
mod env;
mod explain;
mod health;
mod job;
mod key;
mod limit;
mod link;
mod log;
mod login;
mod metrics;
mod output;
mod people;
mod problem;
mod quota;
mod release;
mod resource;
mod route;
mod scale;
mod top;
mod volume;

use std::{ffi::OsString, process::ExitCode};

use anyhow::Result;
use clap::{
    ArgMatches, CommandFactory as _, FromArgMatches as _,
    error::{ContextKind, ContextValue, ErrorKind},
    parser::ValueSource,
};
use flynn_discovery::{cli::program, http::ClientError};
use futures::TryFutureExt as _;

pub use self::context::client;
use self::{
    args::{Cli, Command, metrics::MetricsCommand},
    context::{Context, git_remotes},
    output::Format,
};

/// Runs the command line.
pub fn main() -> ExitCode {
    completion::answer();
    let cli = parse(std::env::args_os().collect());
    program::command("flynn", run(cli).map_err(with_hint))
}

/// Adds the remedies that apply to this command, but not to every client.
fn with_hint(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref() {
        Some(ClientError::Refused { why, .. }) if why.starts_with("invalid peer certificate") => {
            anyhow::anyhow!(
                "{error:#}; to trust an authority of your own, put the path of its certificate into SSL_CERT_FILE"
            )
        }
        // A token that has ended is refused like a wrong key.
        Some(ClientError::Denied { .. }) => {
            anyhow::anyhow!("{error:#}, or log in with `flynn login NAME`")
        }
        _ => error,
    }
}

/// Reads the command line, also where it names a command as another platform does.
fn parse(mut args: Vec<OsString>) -> Cli {
    let mut error = match Cli::command().try_get_matches_from(&args) {
        Ok(matches) => {
            let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
            let why = if let Some(why) = misplaced_option(&args, &matches) {
                format!("{why}, or put `--` before that command\n")
            } else if matches.value_source("app") == Some(ValueSource::CommandLine)
                && let Some(app) = &cli.app
                && let Some(why) = conflict_with_app(&cli.command, app)
            {
                format!("{why}\n")
            } else {
                return cli;
            };
            clap::Error::raw(ErrorKind::ArgumentConflict, why)
        }
        Err(error) => error,
    };
    if let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidSubcommand) {
        let at = unknown_command(&args);
        let ours_in = |table: &[(&str, &'static str)]| {
            let known = table.iter().find(|(theirs, _)| theirs == typed);
            at.and(known).map(|(_, ours)| *ours)
        };
        if let Some((at, ours)) = at.zip(ours_in(&ALIASES)) {
            args.splice(at..=at, ours.split(' ').map(OsString::from));
            return parse(args);
        }
        let similar = ours_in(&SIMILAR).map(str::to_owned);
        if let Some(ours) = similar.or_else(|| http_route(&args, typed)) {
            let tip = format!("`flynn {ours}` does what you may look for").into();
            error.remove(ContextKind::SuggestedSubcommand);
            error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip]));
        }
    }
    if let Some(app) = app_without_option(&args, &error) {
        let tip = format!("name the app with `-a {app}`").into();
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip]));
    }
    if let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidArg)
        && matches!(&**typed, "-e" | "--env")
        && args.iter().any(|arg| arg == "run")
    {
        let tip = "`flynn run env NAME=VALUE COMMAND` sets a variable".into();
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip]));
    }
    error.exit()
}

/// Says why `-a` must not be typed with this command.
fn conflict_with_app(command: &Command, app: &str) -> Option<String> {
    let wider = match command {
        Command::Create { name: None, .. } => {
            return Some(format!(
                "-a is for an app that exists: type `flynn create {app}`"
            ));
        }
        Command::People(command) => return people::conflict_with_app(command).map(str::to_owned),
        Command::Drain(args) if args.team.is_some() => "--team covers all apps of the team",
        Command::Drain(args) if args.all_apps => "--all-apps covers all apps",
        Command::Alert(args) if args.all_apps => "--all-apps covers all apps",
        Command::Metrics(args) if matches!(args.command, Some(MetricsCommand::Otlp { .. })) => {
            "`metrics otlp` covers all apps"
        }
        _ => return None,
    };
    Some(format!("{wider}, and -a only one: leave one of them out"))
}

/// The position of the first command in `args`, if it is none of ours.
fn unknown_command(args: &[OsString]) -> Option<usize> {
    if args.get(1)? == "help" {
        return (args.len() == 3).then_some(2);
    }
    let lenient = Cli::command().allow_external_subcommands(true);
    let matches = lenient.try_get_matches_from(args).ok()?;
    // clap keeps the words after an unknown command under the empty id.
    let rest = matches.subcommand()?.1.try_get_raw("").ok()??;
    Some(args.len() - rest.len() - 1)
}

/// The app that was typed without `-a`, after a command that takes it so on Heroku.
fn app_without_option(args: &[OsString], error: &clap::Error) -> Option<String> {
    let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidArg) else {
        return None;
    };
    if error.kind() != ErrorKind::UnknownArgument || typed.starts_with('-') {
        return None;
    }
    let lenient = Cli::command().ignore_errors(true);
    let matches = lenient.try_get_matches_from(args).ok()?;
    matches!(matches.subcommand_name(), Some("delete" | "info")).then(|| typed.clone())
}

/// The command that is meant by `route add DOMAIN`, if `unknown` is such a domain.
fn http_route(args: &[OsString], unknown: &str) -> Option<String> {
    let is_add = args.windows(2).any(|pair| {
        matches!(pair[0].to_str(), Some("route" | "routes" | "domains")) && pair[1] == "add"
    });
    (is_add && unknown.contains('.')).then(|| format!("route add http {unknown}"))
}

/// Describes an option of ours that was typed after a command to run, and so would be an argument of that command.
fn misplaced_option(typed: &[OsString], mut matches: &ArgMatches) -> Option<String> {
    let is_cron = matches.subcommand_name() == Some("cron");
    while let Some((_, subcommand)) = matches.subcommand() {
        matches = subcommand;
    }
    let passed_on = |id| matches.try_get_many::<String>(id).ok()?;
    let args = passed_on("command").or_else(|| passed_on("args"))?;
    let args: Vec<&str> = args.map(String::as_str).collect();
    if typed.iter().nth_back(args.len())? == "--" {
        return None;
    }
    let is_typed = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
    let consequence = "would be an argument of the command that you run";
    if let Some(app) = misplaced_app(&args).filter(|_| !is_typed("app")) {
        return Some(format!("-a {app} {consequence}: type `flynn -a {app} …`"));
    }
    if !is_typed("app")
        && let Some((option, remote)) = misplaced_remote(&args)
    {
        return Some(format!(
            "{option} {remote} {consequence}: type `flynn -a {remote} …`"
        ));
    }
    if !is_typed("cluster")
        && let Some((option, cluster)) = misplaced_cluster(&args)
    {
        return Some(format!(
            "{option} {cluster} {consequence}: type `flynn -c {cluster} …`"
        ));
    }
    let names = args.iter().filter(|_| is_cron);
    let mut names = names.filter_map(|arg| arg.strip_prefix("--")?.split('=').next());
    let name = names.find(|name| ["name", "zone", "overlap"].contains(name) && !is_typed(name))?;
    Some(format!(
        "`--{name}` {consequence}: type it before the schedule"
    ))
}

/// The app that the arguments of a command name, as Heroku's command line has it.
fn misplaced_app<'a>(args: &[&'a str]) -> Option<&'a str> {
    // `--app` counts only at the end: Flask and Celery begin with it.
    let long = match args[..] {
        [.., "--app", app] => Some(app),
        _ => args.last()?.strip_prefix("--app="),
    };
    let short = args
        .windows(2)
        .filter(|pair| pair[0] == "-a")
        .map(|pair| pair[1]);
    let is_name = |app: &&str| {
        !app.starts_with('-') && app.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
    };
    short.chain(long).find(is_name)
}

/// An option with which Heroku chooses the app, and its value, if that is the name of a git remote.
fn misplaced_remote<'a>(args: &[&'a str]) -> Option<(&'a str, &'a str)> {
    options_in(args).find(|&(option, value)| {
        matches!(option, "-a" | "--app" | "-r" | "--remote")
            && git_remotes().iter().any(|(name, _)| name == value)
    })
}

/// An option that chooses the cluster, and its value, if that names one of the user's several clusters.
fn misplaced_cluster<'a>(args: &[&'a str]) -> Option<(&'a str, &'a str)> {
    let clusters = config::Config::of_user(None).ok()?.clusters;
    options_in(args).find(|&(option, value)| {
        matches!(option, "-c" | "--cluster")
            && clusters.len() > 1
            && clusters.iter().any(|it| it.name == value)
    })
}

/// All pairs that may be an option and its value.
fn options_in<'a>(args: &[&'a str]) -> impl Iterator<Item = (&'a str, &'a str)> {
    let apart = args.windows(2).map(|pair| (pair[0], pair[1]));
    apart.chain(args.iter().copied().filter_map(|arg| arg.split_once('=')))
}

/// Commands of other platforms, and ours that do the same.
const ALIASES: [(&str, &str); 28] = [
    ("addons", "resource"),
    ("apps:create", "create"),
    ("apps:destroy", "delete"),
    ("apps:info", "info"),
    ("apps:list", "apps"),
    ("apps:open", "open"),
    ("apps:rename", "rename"),
    ("config:get", "env get"),
    ("config:set", "env set"),
    ("config:show", "env"),
    ("config:unset", "env unset"),
    ("domains:add", "route add http"),
    ("domains:remove", "route remove"),
    ("drains:add", "drain add"),
    ("drains:remove", "drain remove"),
    ("keys:add", "key add"),
    ("keys:remove", "key remove"),
    ("pg:info", "pg info"),
    ("pg:psql", "pg psql"),
    ("ps:exec", "exec"),
    ("ps:kill", "kill"),
    ("ps:restart", "restart"),
    ("ps:scale", "scale"),
    ("redis:cli", "redis cli"),
    ("releases:info", "release show"),
    ("releases:rollback", "release rollback"),
    ("rollback", "release rollback"),
    ("run:detached", "run --detached"),
];

/// Commands of other platforms, and ours for the same purpose, which want other arguments.
const SIMILAR: [(&str, &str); 21] = [
    ("access:add", "user invite"),
    ("addons:attach", "resource attach NAME"),
    ("addons:create", "resource add postgres"),
    ("certs", "route update DOMAIN --auto-tls"),
    ("enter", "exec web.1"),
    ("git:remote", "-a APP remote add"),
    ("launch", "create"),
    ("members", "user"),
    ("machine", "ps"),
    ("maintenance", "route update DOMAIN --maintenance"),
    ("maintenance:off", "route update DOMAIN --no-maintenance"),
    ("maintenance:on", "route update DOMAIN --maintenance"),
    ("pg:backups", "pg dump -f FILE"),
    ("pg:restart", "-a postgres restart"),
    ("postgres", "resource add postgres"),
    ("secrets", "env"),
    ("ssh", "exec web.1"),
    ("start", "scale web=1"),
    ("status", "ps"),
    ("stop", "scale web=0"),
    ("variables", "env"),
];

/// Carries out a command; the exit status is that of the job for `flynn run`, of the command for `flynn exec`.
async fn run(cli: Cli) -> Result<ExitCode> {
    let format = if cli.json { Format::Json } else { Format::Text };
    let context = Context::new(cli.app, cli.cluster, format)?;
    // Whoever sets a weak token must not act with a stronger key unawares.
    if let Ok(token) = std::env::var("FLYNN_TOKEN")
        && let Ok(cluster) = context.cluster()
        && cluster.key != token.trim()
    {
        let why = match cluster.key.is_empty() {
            true => {
                "was chosen by a git remote. If the token is for it, name it with -c or FLYNN_CLUSTER"
            }
            false => {
                "has a key or a login of its own. For the token, add the cluster again under another name, without a key"
            }
        };
        output::note(&format!(
            "FLYNN_TOKEN is not used: cluster {} {why}.",
            cluster.name
        ));
    }
    carry_out(&context, cli.command).await.map_err(|error| {
        let text = format!("{error:#}");
        match context.with_cluster(&text) {
            named if named != text => anyhow::anyhow!(named),
            _ => error,
        }
    })
}

async fn carry_out(context: &Context, command: Command) -> Result<ExitCode> {
    let format = context.format;
    match command {
        Command::Create {
            name,
            team,
            remote,
            yes,
        } => app::create(context, name, team, &remote, yes).await,
        Command::Apps { deleted: false } => app::list(context).await,
        Command::Apps { deleted: true } => deleted::list(context).await,
        Command::Restore { deleted, name } => deleted::restore(context, &deleted, name).await,
        Command::Info => app::info(context).await,
        Command::Open => app::open(context).await,
        Command::Rename { name } => app::rename(context, name).await,
        Command::Delete { purge, yes } => match purge {
            true => deleted::purge(context, yes).await,
            false => app::delete(context, yes).await,
        },
        Command::Doctor => return doctor::run(context).await,
        Command::Explain { process_type } => explain::run(context, process_type.as_deref()).await,
        Command::Deploy { dir, command } => {
            return deploy::deploy(context, dir, command).await;
        }
        Command::Webhook { command } => deploy::webhook(context, command).await,
        Command::GitCredentials { operation } => deploy::git_credentials(context, &operation),
        Command::Remote(command) => app::remote(context, &command).await,
        Command::Key { command } => key::run(context, command).await,
        Command::Env {
            process_type,
            command,
        } => env::run(context, process_type.as_deref(), command).await,
        Command::Limit {
            process_type,
            command,
        } => limit::run(context, process_type.as_deref(), command).await,
        Command::Health { process_type, path } => {
            health::run(context, &process_type, path.as_deref()).await
        }
        Command::Scale(args) => scale::run(context, args).await,
        Command::Autoscale(args) => autoscale::run(context, args).await,
        Command::Cron { command } => cron::run(context, command).await,
        Command::Share(args) => scale::share(context, args).await,
        Command::Quota(args) => quota::run(context, args).await,
        Command::Ps {
            all,
            quiet,
            process_type,
        } => job::list(context, all, quiet, process_type.as_deref()).await,
        Command::Top => top::run(context).await,
        Command::Metrics(args) => metrics::run(context, args).await,
        Command::Log(args) => log::run(context, args).await,
        Command::Drain(args) => drain::run(context, args).await,
        Command::Alert(args) => alert::run(context, args).await,
        Command::Run(args) => return job::run(context, args).await,
        Command::Exec { job, command } => return job::exec(context, &job, command).await,
        Command::Kill { jobs } => job::kill(context, &jobs).await,
        Command::Restart { process_type } => scale::restart(context, process_type.as_deref()).await,
        Command::Route { command } => route::run(context, command).await,
        Command::Volume { command } => volume::run(context, command).await,
        Command::Database(command) => return database::run(context, command).await,
        Command::Link { command } => link::run(context, command).await,
        Command::Release { command } => release::run(context, command).await,
        Command::Deployment { command } => deployment::run(context, command).await,
        Command::People(command) => people::run(context, command).await,
        Command::Cluster { command } => cluster::run(format, command),
        Command::Completions { shell } => completion::script(shell),
        Command::Version => format.print(&env!("CARGO_PKG_VERSION"), |version| {
            format!("flynn {version}")
        }),
    }
    .map(|()| ExitCode::SUCCESS)
}
