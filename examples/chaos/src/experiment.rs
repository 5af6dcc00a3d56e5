//! One fault, with the steady state measured before, during and after it.

use std::{collections::BTreeMap, pin::pin, time::Duration};

use anyhow::{Context as _, Result, anyhow, ensure};
use flynn_controller::{
    cli::config::Cluster,
    http::Client,
    model::{NewRoute, Time},
};
use flynn_router::Delay;
use futures::future::{join_all, try_join_all};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use crate::{
    agent::Task,
    cell::Cell,
    checks,
    load::{self, Load},
    plan::{Fault, Plan},
    probe::Probe,
    recovery::Recovery,
    remote::{Remote, Shell},
    report::Outcome,
};

/// What all experiments of a run share.
#[derive(Debug)]
pub(crate) struct Lab<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) client: &'a Client,
    pub(crate) shell: &'a Shell,
    pub(crate) probes: &'a [Probe],
    /// How long a fault lasts.
    pub(crate) duration: Duration,
    pub(crate) delay_ms: u16,
    /// Becomes true on Ctrl-C.
    pub(crate) interrupted: watch::Receiver<bool>,
}

/// How long the steady state is measured before a fault, and after it.
const STEADY: Duration = Duration::from_millis(1500);
/// How long the cell has to be as before, once the fault has ended.
const RECOVERY_LIMIT: Duration = Duration::from_secs(90);
/// A harm ends by itself this long after its time, if this program does not end it.
const MARGIN: Duration = Duration::from_secs(10);

/// The cell, as an agent on one host tells it.
#[derive(Debug)]
pub(crate) struct Observer {
    agent: Remote,
    pub(crate) cell: Cell,
}

impl Observer {
    /// Asks the first of these hosts that can tell. Workers cannot.
    pub(crate) async fn start(
        shell: &Shell,
        hosts: impl IntoIterator<Item = &String>,
    ) -> Result<Self> {
        const MOST_TRIES: usize = 8;
        let mut first_error = None;
        for host in hosts.into_iter().take(MOST_TRIES) {
            let mut agent = Remote::start(shell, host, Task::Watch).await?;
            match agent.step().await {
                Ok(line) => {
                    let cell = serde_json::from_str(&line).with_context(|| {
                        format!("{host} printed {line:?}: let its shell print nothing at login")
                    })?;
                    return Ok(Self { agent, cell });
                }
                Err(error) => _ = first_error.get_or_insert(error),
            }
        }
        Err(first_error.unwrap_or_else(|| anyhow!("no host answers: see `flynn doctor`")))
    }

    /// Follows the cell while `work` is done.
    async fn during<T>(
        &mut self,
        work: impl Future<Output = T>,
        mut see: impl FnMut(&Cell),
    ) -> Result<T> {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return Ok(done),
                cell = self.agent.cell() => self.cell = cell?,
            }
            see(&self.cell);
        }
    }
}

impl Lab<'_> {
    /// Carries a plan out. It was made for this `cell`.
    ///
    /// # Errors
    ///
    /// When the platform is not steady before, or the fault cannot be caused or undone.
    pub(crate) async fn run(&self, plan: &Plan, cell: &Cell) -> Result<Outcome> {
        let mut hosts: Vec<_> = cell.hosts.iter().collect();
        hosts.sort_by_key(|host| (plan.harms.contains_key(&host.id), !host.is_voter));
        let mut observer = Observer::start(self.shell, hosts.iter().map(|host| &host.id)).await?;
        let mut agents = try_join_all(plan.harms.iter().map(async |(host, harm)| {
            let task = Task::Harm(harm.clone(), self.duration + MARGIN);
            let mut agent = Remote::start(self.shell, host, task).await?;
            agent.step().await.map(|_| agent)
        }))
        .await?;

        let steady = futures::future::join(self.measure(), self.check(plan));
        let (before, worked) = observer.during(steady, |_| {}).await?;
        ensure_steady(&before, &observer.cell)?;
        ensure!(
            !*self.interrupted.borrow(),
            "interrupted before anything was harmed"
        );

        let load = self.load();
        // Connections are to be open everywhere when the fault begins.
        observer
            .during(sleep(Duration::from_millis(200)), |_| {})
            .await?;
        let mut recovery = Recovery::new(observer.cell.clone(), plan);
        let (at, began) = (Time::now(), Instant::now());
        let harming = async {
            let works = self.harm(plan, &mut agents).await;
            let lasted = began.elapsed();
            self.undo(plan, agents).await?;
            Ok::<_, anyhow::Error>((works?, lasted))
        };
        let see = |cell: &Cell| recovery.see(began.elapsed(), cell);
        let (mut works, lasted) = observer.during(harming, see).await??;
        recovery.end(began.elapsed(), &observer.cell);
        let not_recovered = self.recover(&mut observer, &mut recovery, began).await?;
        let recovered = began.elapsed();
        let during = load.finish().await;
        let after = self.measure().await;

        works.retain(|name, _| worked.get(name) == Some(&true));
        Ok(Outcome {
            fault: plan.fault,
            target: plan.target.clone(),
            event: plan.event.clone(),
            at,
            lasted: (plan.fault != Fault::Monkey).then_some(lasted),
            may_fail: plan.hits_all_apps,
            noticed: recovery.noticed,
            capacity_back: recovery.back,
            recovered,
            not_recovered,
            works,
            before,
            during,
            after,
        })
    }

    /// Begins the fault and lets it last. Returns what worked meanwhile.
    async fn harm(&self, plan: &Plan, agents: &mut [Remote]) -> Result<BTreeMap<String, bool>> {
        let end = Instant::now() + self.duration;
        try_join_all(agents.iter_mut().map(async |agent| {
            agent.send("go").await;
            agent.step().await
        }))
        .await?;
        match plan.fault {
            Fault::Monkey => return Ok(BTreeMap::new()),
            Fault::Latency => {
                let until_ms = Time::now().as_millis() + (self.duration + MARGIN).as_secs() * 1000;
                let ms = self.delay_ms;
                self.set_delay(plan, Some(Delay { ms, until_ms })).await?;
            }
            _ => {}
        }
        let lasting = async {
            // The checks come last, when the platform has noticed the fault, and end before the fault does.
            tokio::time::sleep_until(end - checks::LIMIT.min(self.duration)).await;
            let works = self.check(plan).await;
            tokio::time::sleep_until(end).await;
            works
        };
        Ok(self.unless_interrupted(lasting).await.unwrap_or_default())
    }

    async fn undo(&self, plan: &Plan, agents: Vec<Remote>) -> Result<()> {
        if plan.fault == Fault::Latency {
            self.set_delay(plan, None).await?;
        }
        join_all(agents.into_iter().map(Remote::finish))
            .await
            .into_iter()
            .collect()
    }

    /// Waits until the cell is as before and all probes answer. If that takes too long, returns what is missing.
    async fn recover(
        &self,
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
            let silent = observer.during(looking, see).await?;
            let outstanding = recovery.outstanding(&observer.cell).or(silent);
            if outstanding.is_none() || Instant::now() > deadline || *self.interrupted.borrow() {
                return Ok(outstanding);
            }
        }
    }

    async fn set_delay(&self, plan: &Plan, delay: Option<Delay>) -> Result<()> {
        for route in self.client.routes(&plan.target).await? {
            if self.probes.iter().any(|probe| probe.route.id == route.id) {
                let mut changed = NewRoute::of(&route);
                changed.policy.delay = delay;
                self.client
                    .update_route(&plan.target, &route.id, &changed)
                    .await?;
            }
        }
        Ok(())
    }

    async fn check(&self, plan: &Plan) -> BTreeMap<String, bool> {
        match plan.fault {
            Fault::Parts => checks::run(self.client, &self.cluster.git_url, self.probes).await,
            _ => BTreeMap::new(),
        }
    }

    fn load(&self) -> Load {
        Load::start_all(self.probes.iter().map(|probe| &probe.load))
    }

    async fn measure(&self) -> load::Report {
        let load = self.load();
        sleep(STEADY).await;
        load.finish().await
    }

    /// `None` on Ctrl-C.
    pub(crate) async fn unless_interrupted<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut interrupted = self.interrupted.clone();
        tokio::select! {
            done = work => Some(done),
            _ = interrupted.wait_for(|is| *is) => None,
        }
    }
}

fn ensure_steady(requests: &load::Report, cell: &Cell) -> Result<()> {
    if let Some(failure) = &requests.first_failure {
        anyhow::bail!("requests fail already, so nothing was harmed: {failure}");
    }
    let host = cell.hosts.iter().find(|host| !host.is_well);
    host.map_or(Ok(()), |host| {
        Err(anyhow!(
            "{} is lost or unhealthy, so nothing was harmed: mend it, or remove it with `flynn-host remove`",
            host.id
        ))
    })
}
