//! `flynn-host run`.

use std::{future::ready, process::ExitCode, time::Duration};

use anyhow::{Context as _, Result, anyhow, bail};
use flynn_discovery::{
    ServiceName,
    cli::output::{Format, note},
};
use flynn_sched::{Bytes, Cluster as _, JobSpec, Resources, Transaction, spec::Port};
use futures::StreamExt as _;
use tokio::{
    signal::unix::{SignalKind, signal},
    time::timeout,
};

use super::{Lent, Operator, converse, jobs_table};
use crate::operator::run::{Service, ServiceStatus, new_run};

/// What to run, and how.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Keep the jobs up under this name; run it again to change them, and `flynn-host stop NAME` to end them.
    #[arg(long)]
    pub name: Option<ServiceName>,
    /// How many jobs, spread over the hosts.
    #[arg(long, default_value_t = 1, requires = "name")]
    count: u32,
    /// Announce the jobs in discovery, as NAME, once they accept connections.
    ///
    /// Each must listen on `$PORT`. That is this port where jobs have addresses of their own; where they share their host's, each
    /// gets another one.
    #[arg(short, long, requires = "name")]
    port: Option<u16>,
    /// Set a variable: `KEY=VALUE`, or `KEY` for the value it has here.
    #[arg(short, long, value_name = "KEY[=VALUE]")]
    env: Vec<String>,
    /// Kill a job that uses more memory, such as 512M.
    #[arg(short, long, value_name = "SIZE")]
    memory: Option<Bytes>,
    /// Limit each job to this many thousandths of a processor.
    #[arg(long, value_name = "MILLIS")]
    cpu: Option<u64>,
    /// Forward standard input.
    #[arg(short, long, conflicts_with = "name")]
    interactive: bool,
    /// Allocate a terminal and forward standard input.
    #[arg(short, long, conflicts_with = "name")]
    tty: bool,
    /// A command with its arguments; or an image, and what to run in it if not its own command.
    ///
    /// Images are `docker://NAME`, or local ones that each host has: `docker-archive:/FILE.tar`, `oci:/DIR`. `skopeo` fetches them;
    /// for a private registry, log in with `skopeo login` on each host.
    #[arg(
        required = true,
        trailing_var_arg = true,
        value_name = "IMAGE-OR-COMMAND"
    )]
    command: Vec<String>,
}

pub(super) async fn run(operator: &Operator, options: Options, format: Format) -> Result<ExitCode> {
    let hint = image_hint(&options.command);
    let job = JobSpec {
        args: options.command,
        env: options
            .env
            .iter()
            .map(|it| variable(it))
            .collect::<Result<_>>()?,
        ports: options
            .port
            .map(|port| Port {
                preferred: Some(port),
                ..Port::default()
            })
            .into_iter()
            .collect(),
        limit: Resources {
            memory_bytes: options.memory.map_or(0, |Bytes(memory)| memory),
            cpu_millis: options.cpu.unwrap_or(0),
            ..Resources::default()
        },
        // Nobody could end a shell that reads from a terminal without keys.
        has_stdin: options.interactive || options.tty,
        has_tty: options.tty,
        ..JobSpec::default()
    };
    // Says at once why the store does not answer, if it does not.
    operator.state().await?;
    let Some(name) = options.name else {
        let ended = once(operator, job).await;
        return ended.map_err(|error| match hint {
            Some(hint) => anyhow!("{error}; {hint}"),
            None => error,
        });
    };
    let service = Service {
        count: options.count,
        job,
    };
    service.run(&**operator.cluster(), &name).await?;
    let status = complete(operator, &name, hint).await?;
    let jobs = match status.count {
        1 => "1 job, which is up".to_owned(),
        count => format!("{count} jobs, which are up"),
    };
    note(&format!(
        "Service {name} has {jobs}; `flynn-host stop {name}` ends it."
    ));
    format.print(&status, |status| jobs_table(&status.jobs))?;
    Ok(ExitCode::SUCCESS)
}

/// `KEY=VALUE`, or `KEY` with its value in our own environment: no secret has to be an argument.
fn variable(text: &str) -> Result<(String, String)> {
    let (name, value) = match text.split_once('=') {
        Some((name, value)) => (name, value.to_owned()),
        None => (
            text,
            std::env::var(text)
                .with_context(|| format!("{text} has no value here: say {text}=…"))?,
        ),
    };
    Ok((name.to_owned(), value))
}

/// What to say to those who name an image as they would to Docker: the command is not a program here, nor a path.
fn image_hint(command: &[String]) -> Option<String> {
    let name = command.first().filter(|it| !it.starts_with(['/', '.']))?;
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_program = std::env::split_paths(&path).any(|dir| dir.join(name).is_file());
    (!is_program).then(|| format!("if {name} is an image, say docker://{name}"))
}

/// Waits until all jobs of a service are up, and tells what keeps them from it.
async fn complete(
    operator: &Operator,
    name: &ServiceName,
    hint: Option<String>,
) -> Result<ServiceStatus> {
    let mut states = ServiceStatus::watch(&**operator.cluster(), name);
    let mut told = None;
    let complete = async {
        let mut next = states.next().await;
        loop {
            let status = next.context("the cell's store ended the watch")??;
            if status.is_complete {
                if status.jobs.iter().all(|job| !job.ports.is_empty()) {
                    return Ok(status);
                }
                // Nobody checks a job without a port, and it may end at once.
                let is_same = |next: &crate::Result<ServiceStatus>| {
                    let is_same = next.as_ref().is_ok_and(|next| next.jobs == status.jobs);
                    ready(is_same)
                };
                let mut changes = states.by_ref().skip_while(is_same);
                next = match timeout(SETTLE, changes.next()).await {
                    Ok(next) => next,
                    Err(_) => return Ok(status),
                };
                continue;
            }
            // How long a run took is no news.
            let exit = status.jobs.iter().filter(|job| job.error.is_some());
            let exit = exit.filter_map(|job| job.exit_status).next();
            let news = exit.map_or_else(|| status.problem.clone(), |exit| Some(exit.to_string()));
            if let Some(problem) = &status.problem
                && news != told
            {
                told = news;
                let has_port = status.jobs.iter().any(|job| !job.ports.is_empty());
                let advice = match &hint {
                    Some(hint) if exit == Some(NOT_FOUND) => hint.clone(),
                    _ if has_port => format!(
                        "`flynn-host log {name}` may say more, and servers must listen on $PORT"
                    ),
                    _ => format!("`flynn-host log {name}` may say more"),
                };
                note(&format!("Service {name}: {problem}; {advice}"));
                match status.outdated {
                    0 => {}
                    1 => note("1 job of the earlier description still serves."),
                    jobs => note(&format!(
                        "{jobs} jobs of the earlier description still serve."
                    )),
                }
            }
            next = states.next().await;
        }
    };
    timeout(TIMEOUT, complete).await.unwrap_or_else(|_| {
        bail!(
            "service {name} is not complete after {} s; the cell goes on trying: `flynn-host ps {name}` shows its jobs, and `flynn-host stop {name}` ends it",
            TIMEOUT.as_secs()
        )
    })
}

/// Runs a command with its streams here, and ends as it does.
async fn once(operator: &Operator, job: JobSpec) -> Result<ExitCode> {
    let id = new_run();
    let lent = match (job.has_tty, job.has_stdin) {
        (true, _) => Lent::Terminal,
        (false, true) => Lent::Streams,
        (false, false) => Lent::Output,
    };
    let mut interrupt = signal(SignalKind::interrupt())?;
    let ended = async {
        let attached = tokio::select! {
            attached = operator.run_once(&id, job) => attached?,
            _ = interrupt.recv() => bail!("interrupted before the command ran"),
        };
        converse(attached, lent).await
    };
    let ended = ended.await;
    let removed = Transaction::default().remove_group(id);
    let removed = operator.cluster().commit(removed).await;
    // A group that has ended expires by itself. After an error, the command may still run.
    if ended.is_err() {
        removed?;
    }
    ended
}

/// The exit status of a command that does not exist.
const NOT_FOUND: i32 = 127;
/// How long a job without a port must run before it counts as up, as in deployments of apps.
const SETTLE: Duration = Duration::from_secs(3);
/// How long to wait for the jobs of a service.
const TIMEOUT: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use clap::Args as _;

    use super::Options;

    #[test]
    fn a_misspelt_option_is_not_taken_for_the_command() {
        let is_taken = |line: &str| {
            let command = Options::augment_args(clap::Command::new("run"));
            command.try_get_matches_from(line.split(' ')).is_ok()
        };
        assert!(is_taken("run --name web server --cuont 3"));
        assert!(!is_taken("run --name web --cuont 3 server"));
    }
}
