//! Jobs as they were last announced.

use std::collections::{BTreeMap, BTreeSet};

use flynn_discovery::backend::{Condition, Key};
use futures::{StreamExt as _, stream};

use super::{MAX_FINISHED_JOBS, READS, Store, Stored, Txn, apps::app_key, key, prefix};
use crate::{
    Result,
    model::{App, Cron, EventKind, Job, JobState, NewJob},
};

/// How many jobs are written in one change.
const BATCH: usize = 100;

/// How large the meta of a job may be in an event, as JSON.
const MAX_META_BYTES: usize = 1024;

impl Store {
    /// Records the state of jobs, with an event for each that changed. `known` has the UUIDs of the jobs in the cell: their records
    /// are kept, or they would be announced again.
    pub async fn record_jobs(&self, mut jobs: Vec<Job>, known: &BTreeSet<String>) -> Result<()> {
        let limits = self.backend.limits();
        // With its events a job is written three times, and its keys are compared.
        let (most, most_bytes) = (BATCH.min(limits.ops / 10), limits.commit_bytes / 4);
        jobs.sort_by(|a, b| a.app.cmp(&b.app));
        let (mut rest, mut written) = (&jobs[..], Ok(()));
        while !rest.is_empty() {
            let mut bytes = 0;
            let fitting = rest.iter().take(most).take_while(|job| {
                bytes += serde_json::to_vec(job).expect("the model is JSON").len();
                bytes <= most_bytes
            });
            let (batch, later) = rest.split_at(fitting.count().max(1));
            written = written.and(self.write_batch(batch, known).await);
            rest = later;
        }
        written
    }

    /// The recorded names of these jobs, by UUID.
    pub(crate) async fn job_names(&self, jobs: &[Job]) -> Result<BTreeMap<String, String>> {
        let paths = jobs
            .iter()
            .map(|job| format!("{}/{}", job.app, job.uuid))
            .collect();
        let (mut reads, mut names) = (self.entries("jobs", paths), BTreeMap::new());
        while let Some(entries) = reads.next().await {
            for job in entries?.iter().filter_map(Stored::<Job>::readable) {
                names.insert(job.value.uuid, job.value.name);
            }
        }
        Ok(names)
    }

    /// The recorded jobs of these apps, by their ids. Records that cannot be read are left out.
    #[cfg(feature = "http")]
    pub(crate) async fn jobs_of_apps(&self, apps: &[&str]) -> Result<Vec<Job>> {
        let paths = apps.iter().map(|app| format!("{app}/")).collect();
        let (mut reads, mut jobs) = (self.entries("jobs", paths), Vec::new());
        while let Some(entries) = reads.next().await {
            for job in entries?.iter().filter_map(Stored::<Job>::readable) {
                jobs.push(job.value);
            }
        }
        Ok(jobs)
    }

    /// Records jobs, which are sorted by app, in one commit. If the records of an app cannot be read, the other apps' jobs
    /// are committed, and then that error is returned.
    async fn write_batch(&self, jobs: &[Job], known: &BTreeSet<String>) -> Result<()> {
        self.change("the records of jobs", || async {
            let plans = jobs.chunk_by(|a, b| a.app == b.app);
            let plans: Vec<_> = plans.map(|jobs| self.plan_jobs(jobs, known)).collect();
            let mut plans = stream::iter(plans).buffered(READS);
            let (mut txn, mut forgotten, mut read) = (Txn::default(), Vec::new(), Ok(()));
            while let Some(plan) = plans.next().await {
                match plan {
                    Ok((of_app, old)) => {
                        txn.append(of_app);
                        forgotten.extend(old);
                    }
                    Err(error) => read = Err(error),
                }
            }
            let room = self.backend.limits().ops.saturating_sub(txn.len());
            for old in forgotten.into_iter().take(room) {
                txn.delete(old);
            }
            Ok((txn, read))
        })
        .await?
    }

    /// The change that records some jobs of one app, and the keys of the app's jobs that can be forgotten then.
    async fn plan_jobs(&self, jobs: &[Job], known: &BTreeSet<String>) -> Result<(Txn, Vec<Key>)> {
        let (app, mut txn) = (&jobs[0].app, Txn::default());
        let its_app = app_key(app)?;
        let Some(app_entry) = self.backend.get(&its_app).await? else {
            // It was deleted, and nobody would ever remove what was written now.
            return Ok((txn, Vec::new()));
        };
        txn.expect(&its_app, Condition::Present);
        for job in jobs {
            let key = job_key(app, &job.uuid)?;
            match self.read::<Job>(&key).await? {
                Some(stored) if stored.value == *job => continue,
                Some(stored) => {
                    txn.unchanged(&stored);
                }
                None => {
                    txn.expect(&key, Condition::Absent);
                    // However soon a job was started, clients are told of it from its beginning.
                    if !matches!(job.state, JobState::Pending | JobState::Blocked) {
                        txn.event(EventKind::Job, app, &job.uuid, &for_event(pending(job)));
                    }
                }
            }
            let told = for_event(job.clone());
            txn.put(key, job)
                .event(EventKind::Job, app, &job.uuid, &told);
        }
        if txn.is_empty() || jobs.iter().all(|job| job.state.is_active()) {
            return Ok((txn, Vec::new()));
        }
        let mut finished = self.list::<Job>(&prefix(format!("jobs/{app}"))?).await?;
        finished.retain(|it| {
            !it.value.state.is_active() && jobs.iter().all(|job| job.uuid != it.value.uuid)
        });
        finished.sort_by_key(|it| std::cmp::Reverse(it.value.updated_at));
        let crons = Stored::<App>::readable(&app_entry).map(|app| app.value.crons);
        let mut history = History {
            crons_without_run: crons.into_iter().flatten().map(|it| it.name).collect(),
            ..History::default()
        };
        for job in jobs.iter().filter(|job| !job.state.is_active()) {
            history.add(job);
        }
        finished.retain(|it| !history.add(&it.value) && !known.contains(&it.value.uuid));
        Ok((txn, finished.into_iter().map(|it| it.key).collect()))
    }
}

/// Counts an app's finished jobs, newest first. A frequent cron must not push out other jobs, or the last run of a rare one.
#[derive(Default)]
struct History {
    runs: usize,
    others: usize,
    crons_without_run: BTreeSet<String>,
}

impl History {
    /// Returns whether the job's record is kept.
    fn add(&mut self, job: &Job) -> bool {
        let Some(cron) = job.meta.get(Cron::META) else {
            self.others += 1;
            return self.others <= MAX_FINISHED_JOBS;
        };
        self.runs += 1;
        self.crons_without_run.remove(cron) || self.runs <= MAX_FINISHED_JOBS
    }
}

/// Cuts large meta down to the keys that name a cron or a build: thousands of events are kept.
fn for_event(mut job: Job) -> Job {
    let json = serde_json::to_vec(&job.meta).expect("the model is JSON");
    if json.len() > MAX_META_BYTES {
        job.meta.retain(|name, value| {
            [Cron::META, NewJob::BUILD_META].contains(&name.as_str())
                && value.len() <= MAX_META_BYTES
        });
    }
    job
}

/// A job before it had a host.
fn pending(job: &Job) -> Job {
    Job {
        uuid: job.uuid.clone(),
        name: job.name.clone(),
        app: job.app.clone(),
        release: job.release.clone(),
        process_type: job.process_type.clone(),
        args: job.args.clone(),
        meta: job.meta.clone(),
        created_at: job.created_at,
        updated_at: job.created_at,
        ..Job::default()
    }
}

fn job_key(app: &str, job: &str) -> Result<Key> {
    key(format_args!("jobs/{app}/{job}"))
}
