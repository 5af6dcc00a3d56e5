//! One fault, with the steady state measured before, during and after it.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Result, bail, ensure};
use flynn_controller::model::{NewRoute, Time};
use flynn_router::Delay;
use futures::future::{join, join_all, try_join_all};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::{
    agent::Task,
    cell::Cell,
    checks,
    load::{self, Load},
    plan::{Fault, Plan},
    probe::Probe,
    recovery::Recovery,
    remote::{Observer, Remote},
    report::Outcome,
    session::Session,
};

/// An experiment whose agents wait for the word to begin. Dropping it harms nothing.
#[derive(Debug)]
pub(crate) struct Experiment<'a> {
    users: Users<'a>,
    observer: Observer,
    agents: Vec<Remote>,
    before: load::Report,
    /// The checks, and whether they worked before the fault.
    worked: BTreeMap<String, bool>,
    /// Runs already, so that connections are open everywhere when the fault begins.
    load: Load,
}

/// The platform as its users reach it.
#[derive(Debug, Clone, Copy)]
struct Users<'a> {
    session: &'a Session<'a>,
    probes: &'a [Probe],
}

/// How long the steady state is measured before a fault, and after it.
const STEADY: Duration = Duration::from_millis(1500);
/// How long the cell has to be as before, once the fault has ended. A database has as long to get its copies before a fault.
const RECOVERY_LIMIT: Duration = Duration::from_secs(90);
/// A harm ends by itself this long after its time, if this program does not end it.
const MARGIN: Duration = Duration::from_secs(10);

impl<'a> Experiment<'a> {
    /// Starts the agents of a plan that was made for `cell`, and refuses a platform that is not steady.
    pub(crate) async fn prepare(
        session: &'a Session<'a>,
        probes: &'a [Probe],
        plan: &Plan,
        cell: &Cell,
    ) -> Result<Self> {
        let (users, shell) = (Users { session, probes }, &session.options.shell);
        let mut hosts: Vec<_> = cell.hosts.iter().collect();
        hosts.sort_by_key(|host| (plan.harms.contains_key(&host.id), !host.is_voter));
        let mut observer = Observer::start(shell, hosts.iter().map(|host| &host.id)).await?;
        // After a fault or on a busy machine, a copy may be catching up. Wait first: agents give up after a minute.
        let deadline = Instant::now() + RECOVERY_LIMIT;
        while let Some(database) = observer.cell.degraded_database() {
            ensure!(
                Instant::now() < deadline,
                "{database} lacks a copy already, so nothing was harmed: see `flynn doctor`"
            );
            observer
                .during(sleep(Duration::from_millis(200)), |_| {})
                .await?;
        }
        let agents = try_join_all(plan.harms.iter().map(async |(host, harm)| {
            let task = Task::Harm(harm.clone(), users.duration() + MARGIN);
            let mut agent = Remote::start(shell, host, task).await?;
            agent.expect("ready").await.map(|()| agent)
        }))
        .await?;
        let steady = join(users.measure(), users.check(plan));
        let (before, worked) = observer.during(steady, |_| {}).await?;
        if let Some(failure) = &before.first_failure {
            bail!("requests fail already, so nothing was harmed: {failure}");
        }
        if let Some(host) = observer.cell.hosts.iter().find(|host| !host.is_well) {
            bail!(
                "{} is lost or unhealthy, so nothing was harmed: mend it, or remove it with `flynn-host remove`",
                host.id
            );
        }
        let load = users.load();
        observer
            .during(sleep(Duration::from_millis(200)), |_| {})
            .await?;
        Ok(Self {
            users,
            observer,
            agents,
            before,
            worked,
            load,
        })
    }

    pub(crate) fn cell(&self) -> &Cell {
        &self.observer.cell
    }

    /// Causes the fault, undoes it, and waits for the platform.
    pub(crate) async fn run(self, plan: &Plan) -> Result<Outcome> {
        let Self {
            users,
            mut observer,
            mut agents,
            before,
            worked,
            load,
        } = self;
        let mut recovery = Recovery::new(observer.cell.clone(), plan);
        let (at, began) = (Time::now(), Instant::now());
        let see = |cell: &Cell| recovery.see(began.elapsed(), cell);
        // An error here must wait until the fault is undone.
        let works = observer.during(users.harm(plan, &mut agents), see).await;
        // Before the undo starts the daemons that stay.
        recovery.expect_restarts(&observer.cell);
        let see = |cell: &Cell| recovery.see(began.elapsed(), cell);
        let undone = observer.during(users.undo(plan, agents), see).await?;
        let mut works = undone.and(works?)?;
        works.retain(|name, _| worked.get(name) == Some(&true));
        recovery.end(began.elapsed(), &observer.cell);

        let recovering = users.recover(plan, &worked, &mut observer, &mut recovery, began);
        let not_recovered = users.session.until_interrupted(recovering).await?;
        let recovered = began.elapsed();
        let during = load.finish().await;
        let delay = Duration::from_millis(users.session.options.delay.into());
        ensure!(
            plan.fault != Fault::Latency || during.slowest >= delay,
            "the routers delayed no request: set this machine's clock, or upgrade them"
        );
        Ok(Outcome {
            fault: plan.fault,
            target: plan.target.clone(),
            event: plan.event.clone(),
            at,
            lasted: (plan.fault != Fault::Monkey).then(|| users.duration()),
            may_fail: plan.hits_all_apps,
            noticed: recovery.noticed,
            capacity_back: recovery.back,
            recovered,
            not_recovered,
            works,
            before,
            during,
            after: users.measure().await,
        })
    }
}

impl Users<'_> {
    /// Begins the fault and lets it last. Returns what worked meanwhile.
    async fn harm(self, plan: &Plan, agents: &mut [Remote]) -> Result<BTreeMap<String, bool>> {
        let end = Instant::now() + self.duration();
        let begun = join_all(agents.iter_mut().map(async |agent| {
            agent.send("go").await;
            agent.expect("begun").await?;
            agent.send("hold").await;
            Ok(())
        }));
        begun.await.into_iter().collect::<Result<()>>()?;
        match plan.fault {
            Fault::Monkey => return Ok(BTreeMap::new()),
            Fault::Latency => {
                let until_ms =
                    Time::now().as_millis() + (self.duration() + MARGIN).as_secs() * 1000;
                let ms = self.session.options.delay;
                self.set_delay(plan, Some(Delay { ms, until_ms })).await?;
            }
            _ => {}
        }
        let lasting = async {
            // The checks come last, when the platform has noticed the fault, and end before the fault does.
            sleep_until(end - checks::LIMIT).await;
            let works = self.check(plan).await;
            sleep_until(end).await;
            Ok(works)
        };
        self.session.until_interrupted(lasting).await
    }

    async fn undo(self, plan: &Plan, agents: Vec<Remote>) -> Result<()> {
        if plan.fault == Fault::Latency {
            self.set_delay(plan, None).await?;
        }
        let undone = join_all(agents.into_iter().map(Remote::finish)).await;
        undone.into_iter().collect()
    }

    /// Waits until the cell is as before, all probes answer, and the checks that `worked` work again. If that takes too long,
    /// returns what is missing.
    async fn recover(
        self,
        plan: &Plan,
        worked: &BTreeMap<String, bool>,
        observer: &mut Observer,
        recovery: &mut Recovery,
        began: Instant,
    ) -> Result<Option<String>> {
        let deadline = Instant::now() + RECOVERY_LIMIT;
        loop {
            let looking = async {
                sleep(Duration::from_millis(200)).await;
                let probes = self.probes.iter().map(async |probe| {
                    let answer = timeout(checks::LIMIT, load::expect_ok(&probe.load)).await;
                    (!matches!(answer, Ok(Ok(()))))
                        .then(|| format!("{} does not answer", probe.url))
                });
                join_all(probes).await.into_iter().flatten().next()
            };
            let see = |cell: &Cell| recovery.see(began.elapsed(), cell);
            let mut silent = observer.during(looking, see).await?;
            // The checks come last, because they start a job each time.
            if silent.is_none() && recovery.outstanding(&observer.cell).is_none() {
                let see = |cell: &Cell| recovery.see(began.elapsed(), cell);
                let mut broken = observer.during(self.check(plan), see).await?;
                broken.retain(|name, works| !*works && worked.get(name) == Some(&true));
                silent = broken.keys().next().map(|it| format!("{it} does not work"));
            }
            let outstanding = recovery.outstanding(&observer.cell).or(silent);
            if outstanding.is_none() || Instant::now() > deadline {
                return Ok(outstanding);
            }
        }
    }

    async fn set_delay(self, plan: &Plan, delay: Option<Delay>) -> Result<()> {
        let (client, app) = (&self.session.client, &plan.target);
        for route in client.routes(app).await? {
            if self.probes.iter().any(|probe| probe.route.id == route.id) {
                let mut changed = NewRoute::of(&route);
                changed.policy.delay = delay;
                client.update_route(app, &route.id, &changed).await?;
            }
        }
        Ok(())
    }

    async fn check(self, plan: &Plan) -> BTreeMap<String, bool> {
        let Session {
            client, cluster, ..
        } = self.session;
        match plan.fault {
            Fault::Parts => checks::run(client, &cluster.git_url, self.probes).await,
            _ => BTreeMap::new(),
        }
    }

    fn load(self) -> Load {
        Load::start_all(self.probes.iter().map(|probe| &probe.load))
    }

    async fn measure(self) -> load::Report {
        let load = self.load();
        sleep(STEADY).await;
        load.finish().await
    }

    fn duration(self) -> Duration {
        Duration::from_secs(self.session.options.duration)
    }
}
