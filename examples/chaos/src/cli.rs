//! The commands of `flynn-chaos`.

use std::{collections::BTreeMap, process::ExitCode, time::Duration};

use anyhow::{Result, ensure};
use clap::{Parser, ValueEnum as _};
use flynn_controller::{
    cli::config::{Cluster, Config},
    http::Client,
    model::{App, AppUpdate, Time},
};
use flynn_discovery::cli::{
    output::{line, note},
    program,
};
use flynn_sched::scheduler::Timetable;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use serde_json::json;
use tokio::{sync::watch, time::sleep};

use crate::{
    agent,
    cell::Cell,
    experiment::{Lab, Observer},
    load,
    plan::{self, Fault, Plan, Planner},
    probe::Probe,
    remote::Shell,
    report::summary,
};

/// Break parts of a running platform on purpose, and report what its users noticed.
#[derive(Debug, Parser)]
#[command(name = "flynn-chaos", version)]
struct Cli {
    /// Name the cluster, as for `flynn`.
    #[arg(short, long, env = "FLYNN_CLUSTER", global = true)]
    cluster: Option<String>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Cause each of these faults once. The exit status is 1 unless the platform withstands all of them.
    Run {
        /// Show what each fault could hit, and harm nothing.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        options: Options,
    },
    /// Cause one of these faults, chosen at random, at each time of a timetable. Runs until an experiment fails.
    Schedule {
        /// A cron expression, such as '0 10-15 * * 1-5'.
        timetable: String,
        /// Read the timetable in this time zone, such as Europe/Zurich.
        #[arg(long, value_name = "ZONE", default_value = "UTC")]
        time_zone: String,
        #[command(flatten)]
        options: Options,
    },
    /// Keep all faults away from an app, and from the hosts that run it.
    OptOut {
        /// The app.
        app: String,
    },
    /// Let faults hit an app again.
    OptIn {
        /// The app.
        app: String,
    },
    /// Take orders on a host.
    #[command(hide = true)]
    Agent,
}

#[derive(Debug, clap::Args)]
struct Options {
    /// The faults.
    #[arg(value_name = "FAULT", required_unless_present = "all")]
    faults: Vec<Fault>,
    /// Take all faults.
    #[arg(long, conflicts_with = "faults")]
    all: bool,
    /// Hit this app, host, zone or part; one is chosen at random if this is left out.
    #[arg(long, value_name = "NAME")]
    target: Option<String>,
    /// Hit at most this share of the hosts, and of the jobs of any process type.
    #[arg(long, value_name = "PERCENT", default_value_t = 50, value_parser = clap::value_parser!(u8).range(1..=100))]
    radius: u8,
    /// Let each fault last so long.
    #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = clap::value_parser!(u64).range(4..=600))]
    duration: u64,
    /// Delay requests so long in the fault `latency`.
    #[arg(long, value_name = "MILLISECONDS", default_value_t = 300)]
    delay: u16,
    /// Measure by asking for this URL, which must answer 200; may be repeated. The default is the first page of each app.
    #[arg(long, value_name = "URL")]
    probe: Vec<String>,
    /// Print a line of JSON for each experiment.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    shell: Shell,
}

/// The meta key of an app that has opted out.
const OPTED_OUT: &str = "flynn-chaos-opt-out";
/// At most so many apps are probed when nobody names URLs.
const MOST_PROBES: usize = 10;

/// Runs the command line.
#[must_use]
pub fn main() -> ExitCode {
    program::command("flynn-chaos", command(Cli::parse()))
}

async fn command(cli: Cli) -> Result<ExitCode> {
    let connect = || -> Result<(Cluster, Client)> {
        let config = Config::load(&Config::path()?)?;
        let cluster = config.cluster(cli.cluster.as_deref())?;
        Ok((cluster.clone(), flynn_controller::cli::client(cluster)?))
    };
    let is_passed = match &cli.command {
        Command::Agent => agent::run().await.map(|()| true)?,
        Command::OptOut { app } => opt(&connect()?.1, app, true).await.map(|()| true)?,
        Command::OptIn { app } => opt(&connect()?.1, app, false).await.map(|()| true)?,
        Command::Run { dry_run, options } => {
            let session = Session::new(connect()?, options)?;
            match dry_run {
                true => session.show().await.map(|()| true)?,
                false => session.run(options.faults()).await? == Verdict::Passed,
            }
        }
        Command::Schedule {
            timetable,
            time_zone,
            options,
        } => {
            let timetable = Timetable::parse(timetable, time_zone)?;
            Session::new(connect()?, options)?
                .follow(&timetable)
                .await?
        }
    };
    Ok(if is_passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

async fn opt(client: &Client, app: &str, is_out: bool) -> Result<()> {
    let mut meta = client.app(app).await?.meta;
    meta.remove(OPTED_OUT);
    meta.extend(is_out.then(|| (OPTED_OUT.to_owned(), "true".to_owned())));
    let update = AppUpdate {
        meta: Some(meta),
        ..AppUpdate::default()
    };
    client.update_app(app, &update).await?;
    note(&match is_out {
        true => format!("No fault hits {app}, or a host that runs it."),
        false => format!("Faults may hit {app}."),
    });
    Ok(())
}

impl Options {
    fn faults(&self) -> &[Fault] {
        if self.all {
            Fault::value_variants()
        } else {
            &self.faults
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Passed,
    Failed,
    /// No experiment was allowed, or the run was interrupted.
    Incomplete,
}

/// One invocation of `run` or `schedule`.
#[derive(Debug)]
struct Session<'a> {
    cluster: Cluster,
    client: Client,
    options: &'a Options,
    interrupted: watch::Receiver<bool>,
}

/// A plan that may be carried out, or why there is none.
type Choice = Result<Plan, String>;

impl<'a> Session<'a> {
    fn new((cluster, client): (Cluster, Client), options: &'a Options) -> Result<Self> {
        let (interrupt, interrupted) = watch::channel(false);
        let shutdown = program::shutdown()?;
        tokio::spawn(async move {
            shutdown.await;
            note("flynn-chaos: stopping; any fault is undone first");
            interrupt.send_replace(true);
        });
        Ok(Self {
            cluster,
            client,
            options,
            interrupted,
        })
    }

    async fn show(&self) -> Result<()> {
        let probes = self.probes().await?;
        for probe in &probes {
            note(&format!("Would ask for {}", probe.url));
        }
        for fault in self.options.faults() {
            for (plan, verdict) in self.plans(*fault, &probes).await?.1 {
                let (fault, target, refusal) = (name(*fault), &plan.target, verdict.err());
                let hosts: Vec<&str> = plan.harms.keys().map(String::as_str).collect();
                line(&match (self.options.json, refusal) {
                    (true, refusal) => json!({"fault": fault, "target": target, "hosts": hosts, "refused": refusal}).to_string(),
                    (false, None) => format!("{fault:12} {target:14} allowed"),
                    (false, Some(why)) => format!("{fault:12} {target:14} refused: {why}"),
                });
            }
        }
        Ok(())
    }

    /// Returns whether all experiments passed.
    async fn follow(&self, timetable: &Timetable) -> Result<bool> {
        // Mistakes in the options show now, and not at the first time.
        self.look().await?;
        self.probes().await?;
        let mut interrupted = self.interrupted.clone();
        while let Some(next) = timetable.next_after(Time::now().as_millis()) {
            note(&format!(
                "The next experiment is at {}.",
                Time::from_millis(next)
            ));
            tokio::select! {
                biased;
                _ = interrupted.wait_for(|is| *is) => break,
                () = sleep(Duration::from_millis(next.saturating_sub(Time::now().as_millis()))) => {}
            }
            let fault = self.options.faults().choose(&mut rand::rng()).copied();
            if self.run(fault.as_slice()).await? == Verdict::Failed {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn run(&self, faults: &[Fault]) -> Result<Verdict> {
        let probes = self.probes().await?;
        let lab = Lab {
            cluster: &self.cluster,
            client: &self.client,
            shell: &self.options.shell,
            probes: &probes,
            duration: Duration::from_secs(self.options.duration),
            delay_ms: self.options.delay,
            interrupted: self.interrupted.clone(),
        };
        let (mut outcomes, mut skipped) = (Vec::new(), 0);
        'all: for &fault in faults {
            for target in self.targets(fault, &probes).await? {
                if *self.interrupted.borrow() {
                    break 'all;
                }
                // Jobs move, so each experiment is planned just before it runs.
                let (cell, choice) = self.choose(fault, target.as_deref(), &probes).await?;
                let plan = match choice {
                    Ok(plan) => plan,
                    Err(why) => {
                        let text = format!("skipped {}: {why}.", name(fault));
                        self.print(
                            &text,
                            &json!({"fault": fault, "skipped": why, "text": text}),
                        );
                        skipped += 1;
                        continue;
                    }
                };
                let outcome = lab.run(&plan, &cell).await?;
                self.print(&outcome.to_string(), &outcome.to_json());
                let is_harmed = outcome.not_recovered.is_some() || outcome.after.failed > 0;
                outcomes.push(outcome);
                if is_harmed {
                    break 'all;
                }
            }
        }
        if outcomes.len() + skipped > 1 && !self.options.json {
            line(&summary(&outcomes, skipped));
        }
        Ok(match outcomes.iter().all(|outcome| outcome.is_passed()) {
            false => Verdict::Failed,
            true if outcomes.is_empty() || *self.interrupted.borrow() => Verdict::Incomplete,
            true => Verdict::Passed,
        })
    }

    /// The target of each experiment that a fault makes; `None` is any.
    async fn targets(&self, fault: Fault, probes: &[Probe]) -> Result<Vec<Option<String>>> {
        if fault != Fault::Parts || self.options.target.is_some() {
            return Ok(vec![self.options.target.clone()]);
        }
        let plans = self.plans(fault, probes).await?.1.into_iter();
        Ok(plans.map(|(plan, _)| Some(plan.target)).collect())
    }

    async fn choose(
        &self,
        fault: Fault,
        target: Option<&str>,
        probes: &[Probe],
    ) -> Result<(Cell, Choice)> {
        let (cell, mut plans) = self.plans(fault, probes).await?;
        plans.retain(|(plan, _)| target.is_none_or(|target| plan.target == target));
        plans.shuffle(&mut rand::rng());
        let choice = match plans
            .into_iter()
            .min_by_key(|(_, verdict)| verdict.is_err())
        {
            Some((plan, Ok(()))) => Ok(plan),
            Some((plan, Err(why))) => Err(format!("{} is spared, because {why}", plan.target)),
            None => Err("it has no such target; --dry-run without --target lists them".to_owned()),
        };
        Ok((cell, choice))
    }

    /// The cell now, and the plans for it, each with why it is refused.
    async fn plans(
        &self,
        fault: Fault,
        probes: &[Probe],
    ) -> Result<(Cell, Vec<(Plan, Result<(), String>)>)> {
        let cell = self.look().await?;
        let app = |app: App| {
            let facts = plan::App {
                is_platform: is_platform(&app),
                is_opted_out: app.meta.contains_key(OPTED_OUT),
                is_probed: probes.iter().any(|probe| probe.app.id == app.id),
                name: app.name,
            };
            (app.id, facts)
        };
        let apps: BTreeMap<_, _> = self.client.apps().await?.into_iter().map(app).collect();
        let planner = Planner {
            cell: &cell,
            apps: &apps,
            radius: self.options.radius,
        };
        let mut plans = planner.plans(fault);
        plans.retain(|plan| {
            self.options
                .target
                .as_ref()
                .is_none_or(|it| *it == plan.target)
        });
        let verdicts: Vec<_> = plans.iter().map(|plan| planner.check(plan)).collect();
        Ok((cell, plans.into_iter().zip(verdicts).collect()))
    }

    async fn look(&self) -> Result<Cell> {
        let hosts = self.client.hosts().await?;
        let alive = hosts.iter().filter(|host| host.lost_since.is_none());
        Ok(
            Observer::start(&self.options.shell, alive.map(|host| &host.id))
                .await?
                .cell,
        )
    }

    async fn probes(&self) -> Result<Vec<Probe>> {
        let apps = self.client.apps().await?;
        let routes = self
            .client
            .all_routes()
            .await?
            .into_iter()
            .filter_map(|route| {
                let app = apps
                    .iter()
                    .find(|app| route.parent_ref.ends_with(&app.id))?;
                Some((app.clone(), route))
            });
        let routes: Vec<_> = routes.collect();
        let mut probes = Vec::<Probe>::new();
        for url in &self.options.probe {
            probes.push(Probe::of(url, &self.cluster, &routes).await?);
        }
        for (app, route) in routes.iter().filter(|_| self.options.probe.is_empty()) {
            let is_wanted = !is_platform(app)
                && !app.meta.contains_key(OPTED_OUT)
                && probes.len() < MOST_PROBES
                && probes.iter().all(|probe| probe.app.id != app.id);
            if let Some(url) = Probe::url_of(route, &self.cluster).filter(|_| is_wanted) {
                let answering = async {
                    let probe = Probe::of(&url, &self.cluster, &routes).await?;
                    load::expect_ok(&probe.load).await.map(|()| probe)
                };
                match answering.await {
                    Ok(probe) => probes.push(probe),
                    Err(error) => note(&format!("{url} is not measured: {error:#}")),
                }
            }
        }
        ensure!(
            !probes.is_empty(),
            "no app answers 200 on its first page, so nothing can be measured: name a URL with --probe"
        );
        Ok(probes)
    }

    fn print(&self, text: &str, json: &serde_json::Value) {
        match self.options.json {
            true => line(&json.to_string()),
            false => line(text),
        }
    }
}

fn is_platform(app: &App) -> bool {
    app.is_system()
}

fn name(fault: Fault) -> String {
    let value = fault.to_possible_value();
    value.map(|it| it.get_name().to_owned()).unwrap_or_default()
}
