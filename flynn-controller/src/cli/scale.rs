//! scale, restart, share.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use futures::TryStreamExt as _;
use tokio::time::{Instant, timeout};

use super::{
    args::{ScaleArgs, ShareArgs},
    context::{Context, release},
    output::{Format, note, table},
    release::process_of,
};
use crate::{
    http::{Client, EventQuery},
    model::{
        App, Counts, EventKind, Job, JobState, ProcessType, Release, ScaleRequest, ScaleState,
    },
};

/// How long the jobs may take to change.
const WAIT: Duration = Duration::from_secs(60);
/// The same for a restart of one of the platform's apps: the servers of databases wait for each other.
const WAIT_FOR_PLATFORM: Duration = Duration::from_secs(300);
/// How often a job may be started again before nobody waits for it any more.
const RESTARTS: u32 = 3;

pub(super) async fn run(context: &Context, args: ScaleArgs) -> Result<()> {
    let (client, app) = context.on_app().await?;
    let release = release(&client, &app, args.release.as_deref()).await?;
    let counts_with = |known: Counts| {
        let scaled = release.processes.keys();
        let scaled = scaled.filter(|name| ProcessType::is_scaled(name));
        let mut counts: Counts = scaled.map(|name| (name.clone(), 0)).collect();
        counts.extend(known);
        counts
    };
    if args.types.is_empty() {
        let formation = client.formation(&app.name, &release.id).await?;
        let counts = counts_with(formation.unwrap_or_default().processes);
        return context.format.print(&counts, |counts| {
            let rows = counts
                .iter()
                .map(|(name, count)| [name.clone(), count.to_string()]);
            table(["TYPE", "COUNT"], rows)
        });
    }
    let wanted: Counts = args
        .types
        .iter()
        .map(|arg| count_of(&release, arg))
        .collect::<Result<_>>()?;
    let started = Instant::now();
    let mut request = ScaleRequest::to(&app.id, &release.id, wanted.clone());
    request.if_current = args.release.is_none();
    let done = scale(context, &client, &app, request, &wanted, args.no_wait).await?;
    let mut counts = counts_with(done.old_processes.unwrap_or_default());
    counts.extend(wanted);
    context.format.print(&counts, |_| match done.state {
        ScaleState::Complete => format!("Scaled in {:.1} s.", started.elapsed().as_secs_f64()),
        _ => String::new(),
    })
}

/// Replaces the jobs of an app by new ones of the same release.
pub(super) async fn restart(context: &Context, process_type: Option<&str>) -> Result<()> {
    let (client, app) = context.on_app().await?;
    let mut release = release(&client, &app, None).await?;
    if let Some(name) = process_type {
        if let Some((kind, _)) = name.split_once('.') {
            bail!(
                "{name} is a job: `flynn -a {0} restart {kind}` replaces all jobs of {kind}, `flynn -a {0} kill {name}` only this one",
                app.name
            );
        }
        process_of(&mut release, name)?;
    }
    let formation = client.formation(&app.name, &release.id).await?;
    let mut counts = formation.unwrap_or_default().processes;
    counts.retain(|name, count| *count > 0 && process_type.is_none_or(|wanted| name == wanted));
    ensure!(
        !counts.is_empty(),
        "{} is scaled to 0; `flynn -a {} scale` shows the counts",
        process_type.unwrap_or(&app.name),
        app.name
    );
    let started = Instant::now();
    let request = ScaleRequest {
        restart: counts.keys().cloned().collect(),
        ..ScaleRequest::to(&app.id, &release.id, Counts::new()).while_current()
    };
    let done = scale(context, &client, &app, request, &counts, false).await?;
    context.format.print(&done, |_| {
        format!("Restarted in {:.1} s.", started.elapsed().as_secs_f64())
    })
}

/// Asks for the counts of `request`, and waits until the jobs are as their process types say, unless nobody wants to wait.
///
/// The jobs of the types in `watched` are reported.
pub(super) async fn scale(
    context: &Context,
    client: &Client,
    app: &App,
    request: ScaleRequest,
    watched: &Counts,
    no_wait: bool,
) -> Result<ScaleRequest> {
    let wanted = request.new_processes.clone().unwrap_or_default();
    // Followed from before the change, so that none of its events is missed.
    let query = EventQuery::of(&app.id).only(&[EventKind::Job, EventKind::ScaleRequest]);
    let mut events = client.follow_from_now(query).await?;
    let before = client.jobs(&app.name).await?;
    let request = client.scale(&request).await?;
    let is_told = context.format == Format::Text;
    if is_told {
        let before = request.old_processes.clone().unwrap_or_default();
        for (name, count) in &wanted {
            let before = before.get(name).copied().unwrap_or(0);
            if before != *count {
                note(&format!("Scaling {name} from {before} to {count}"));
            }
        }
    }
    if no_wait || request.state != ScaleState::Pending {
        return Ok(request);
    }
    let mut report = Report::new(&request.release, watched, &before);
    let waiting = async {
        let mut is_replaced = false;
        while let Some(event) = events.try_next().await? {
            if event.kind == EventKind::Job {
                let job: Job = serde_json::from_value(event.data)?;
                if let Some(line) = report.line(&job).filter(|_| is_told) {
                    note(&line);
                }
                let is_restarted = request.restart.contains(&job.process_type)
                    && before.iter().any(|old| old.uuid == job.uuid);
                ensure!(
                    is_restarted
                        || job.state != JobState::Crashed
                        || job.restarts.unwrap_or(0) < RESTARTS
                        || !request.concerns(&job.process_type),
                    "the change is made, but {} keeps crashing ({}); `flynn -a {} log` shows what it wrote",
                    job.called(),
                    job.host_error.as_deref().unwrap_or("it ended"),
                    app.name
                );
                continue;
            }
            let done: ScaleRequest = serde_json::from_value(event.data)?;
            match done.state {
                _ if done.release != request.release => {}
                ScaleState::Pending => {}
                ScaleState::Complete if done.id == request.id => return Ok(done),
                _ if done.id != request.id && !is_replaced => {}
                // A later scale took this one's place. It is done with that one, unless the later one changed its counts.
                ScaleState::Cancelled | ScaleState::Complete => {
                    let formation = client.formation(&app.name, &request.release).await?;
                    let counts = formation.unwrap_or_default().processes;
                    let is_kept = watched.keys().all(|name| match wanted.get(name) {
                        Some(count) => counts.get(name) == Some(count),
                        None => counts.get(name).is_some_and(|count| *count > 0),
                    });
                    ensure!(is_kept, "another scale of {} replaced this one", app.name);
                    if done.state == ScaleState::Complete {
                        if watched.keys().all(|name| done.concerns(name)) {
                            return Ok(done);
                        }
                        // It has not waited for our types if they fail.
                        let mut ours = ScaleRequest::to(&app.id, &request.release, Counts::new());
                        ours.wait_for = watched.keys().cloned().collect();
                        client.scale(&ours).await?;
                    }
                    is_replaced = true;
                }
            }
        }
        bail!(
            "the events ended; `flynn -a {} ps` shows the jobs",
            app.name
        )
    };
    let is_slow = app.is_system() && !request.restart.is_empty();
    let wait = if is_slow { WAIT_FOR_PLATFORM } else { WAIT };
    timeout(wait, waiting).await.with_context(|| {
        format!(
            "the jobs did not all change within {wait:?}, and the change goes on; `flynn -a {0} ps` or `flynn -a {0} log` shows why",
            app.name
        )
    })?
}

/// What users are told of jobs while these change.
struct Report<'a> {
    release: &'a str,
    counts: &'a Counts,
    /// The jobs that were there before the change, by UUID, and whether each was to stay.
    before: BTreeMap<&'a str, bool>,
    /// The names of new jobs.
    new: BTreeSet<String>,
    /// The state that was told last of each job, by UUID.
    told: BTreeMap<String, JobState>,
}

impl<'a> Report<'a> {
    fn new(release: &'a str, counts: &'a Counts, before: &'a [Job]) -> Self {
        let was_to_stay = |job: &Job| job.is_active() && job.state != JobState::Stopping;
        Self {
            release,
            counts,
            before: before
                .iter()
                .map(|job| (&*job.uuid, was_to_stay(job)))
                .collect(),
            new: BTreeSet::new(),
            told: BTreeMap::new(),
        }
    }

    /// A line about a job; `None` if it is not part of the change, or if its state was told already.
    fn line(&mut self, job: &Job) -> Option<String> {
        if job.release != self.release || !self.counts.contains_key(&job.process_type) {
            return None;
        }
        // A crashed job has a second event when its restart is counted.
        if self.told.insert(job.uuid.clone(), job.state) == Some(job.state) {
            return None;
        }
        let name = job.called();
        let old = match self.before.get(&*job.uuid) {
            // An earlier change has stopped it.
            Some(false) => return None,
            // A new job has its name already.
            Some(true) if self.new.contains(name) => "the old ",
            Some(true) => "",
            None => {
                self.new.insert(name.to_owned());
                ""
            }
        };
        Some(match (job.state, &job.host_error) {
            (JobState::Blocked, Some(why)) => format!("  {name} is blocked: {why}"),
            // The record of blocked jobs ends when they are placed.
            (JobState::Down, _) if name == job.process_type => return None,
            (state, _) => format!("  {old}{name} is {state}"),
        })
    }
}

/// Reads `web=3`.
fn count_of(release: &Release, arg: &str) -> Result<(String, u32)> {
    let parsed = arg
        .split_once('=')
        // Elsewhere `+1` is one more.
        .filter(|(_, count)| !count.starts_with('+'))
        .and_then(|(name, count)| Some((name, count.parse().ok()?)));
    let (name, count) = parsed.with_context(|| format!("{arg:?} is not TYPE=N, as in web=3"))?;
    ensure!(
        release.processes.contains_key(name),
        "{}",
        release.why_no_process(name)
    );
    Ok((name.to_owned(), count))
}

/// Shows or sets how much of the cluster the app may use.
pub(super) async fn share(context: &Context, args: ShareArgs) -> Result<()> {
    let (client, mut app) = context.on_app().await?;
    let wanted = [
        (App::SHARE, args.percent.map(u64::from)),
        (App::MAX_JOBS, args.jobs),
        (App::MAX_ROUTES, args.routes),
    ];
    let wanted: Vec<_> = wanted
        .into_iter()
        .filter_map(|(key, n)| Some((key.to_owned(), n?.to_string())))
        .collect();
    if !wanted.is_empty() {
        app.meta.extend(wanted);
        client.set_meta(&app.name, &app.meta).await?;
    }
    context.format.print(&app.share(), |share| {
        format!(
            "{} may use {} % of the cluster, and have {} jobs and {} routes.",
            app.name, share.percent, share.jobs, share.routes
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(uuid: &str, name: &str, state: JobState) -> Job {
        Job {
            uuid: uuid.to_owned(),
            name: name.to_owned(),
            release: "r2".to_owned(),
            process_type: "web".to_owned(),
            state,
            ..Job::default()
        }
    }

    #[test]
    fn blocked_jobs_that_find_room_are_not_told_as_down() {
        let counts = Counts::from([("web".to_owned(), 1)]);
        let mut report = Report::new("r2", &counts, &[]);
        assert!(report.line(&job("a", "web", JobState::Blocked)).is_some());
        assert_eq!(report.line(&job("a", "web", JobState::Down)), None);
    }

    #[test]
    fn each_crash_is_told_once() {
        use JobState::{Crashed, Starting};
        let counts = Counts::from([("web".to_owned(), 1)]);
        let mut report = Report::new("r2", &counts, &[]);
        let is_told = [Crashed, Crashed, Starting, Crashed]
            .map(|state| report.line(&job("a", "web.1", state)).is_some());
        assert_eq!(is_told, [true, false, true, true]);
    }

    #[test]
    fn only_jobs_of_the_change_are_told_of() {
        let counts = Counts::from([("web".to_owned(), 1)]);
        let before = [
            job("a", "web.1", JobState::Stopping),
            job("b", "web.1", JobState::Up),
        ];
        let mut report = Report::new("r2", &counts, &before);
        let of_old_release = Job {
            release: "r1".to_owned(),
            ..job("o", "web.1", JobState::Down)
        };
        let one_off = Job {
            process_type: String::new(),
            ..job("r", "run.1", JobState::Up)
        };
        let told = [
            of_old_release,
            one_off,
            job("a", "web.1", JobState::Down),
            job("c", "web.1", JobState::Up),
            job("b", "web.1", JobState::Down),
        ];
        let told = told.iter().filter_map(|job| report.line(job));
        let lines = ["  web.1 is up", "  the old web.1 is down"];
        assert_eq!(told.collect::<Vec<_>>(), lines);
    }
}
