use flynn_sched::{
    Exceeded, GroupId, HostId, JobSpec, Phase,
    spec::{Artifact, Check, CheckKind, Port, RestartPolicy, Service, Volume},
};

use super::*;
use crate::{
    network::Endpoint,
    runtime::{ExitStatus, Signal, Started},
};

mod ports;
mod properties;
mod recovery;
mod volumes;

fn now(ms: u64) -> Now {
    Now {
        at: Duration::from_millis(ms),
        wall_ms: 1_000_000 + ms,
    }
}

fn id(name: &str) -> JobId {
    JobId::parse(name).unwrap()
}

fn job(name: &str, spec: JobSpec) -> Arc<Job> {
    Arc::new(Job::new(
        id(name),
        GroupId::parse("g").unwrap(),
        HostId::parse("h").unwrap(),
        spec,
    ))
}

fn web(check: Option<Check>) -> JobSpec {
    JobSpec {
        ports: vec![Port {
            proto: "http".to_owned(),
            service: Some(Service {
                name: "web".to_owned(),
                check,
            }),
            ..Port::default()
        }],
        ..JobSpec::default()
    }
}

fn endpoint(ports: usize) -> Endpoint {
    Endpoint {
        addr: [127, 0, 0, 1].into(),
        ports: vec![8000; ports],
        namespace: None,
        name_server: None,
    }
}

fn never() -> JobSpec {
    JobSpec {
        restart: RestartPolicy::Never,
        ..JobSpec::default()
    }
}

fn exit(code: i32, ms: u64) -> ExitStatus {
    ExitStatus {
        code,
        signal: None,
        error: None,
        is_lost: false,
        is_out_of_memory: false,
        at_ms: 1_000_000 + ms,
    }
}

fn started(ms: u64) -> Started {
    Started {
        pid: Some(1),
        at_ms: 1_000_000 + ms,
    }
}

/// What was asked for, without what is remembered, reported and noted.
fn actions(commands: Vec<Command>) -> Vec<Command> {
    commands
        .into_iter()
        .filter(|command| {
            !matches!(
                command,
                Command::Remember(_)
                    | Command::KeepEndpoint(..)
                    | Command::Report(..)
                    | Command::Note(..)
            )
        })
        .collect()
}

fn reported(commands: &[Command]) -> Vec<(Phase, Option<String>)> {
    commands
        .iter()
        .filter_map(|command| match command {
            Command::Report(_, status) => Some((status.phase, status.error.clone())),
            _ => None,
        })
        .collect()
}

struct Fixture {
    supervisor: Supervisor,
}

impl Fixture {
    fn new() -> Self {
        Self {
            supervisor: Supervisor::new(Options::default()),
        }
    }

    fn at(&mut self, ms: u64, event: Event) -> Vec<Command> {
        self.supervisor.handle(now(ms), event)
    }

    /// Brings a job to where its process runs; returns the commands of the last step.
    fn run(&mut self, ms: u64, job: &Arc<Job>) -> Vec<Command> {
        self.at(ms, Event::Assigned(vec![Arc::clone(job)]));
        self.start_again(ms, job, 1)
    }

    fn start_again(&mut self, ms: u64, job: &Arc<Job>, run: u32) -> Vec<Command> {
        let endpoint = endpoint(job.spec.ports.len());
        self.at(ms, Event::Prepared(job.id.clone(), run, endpoint));
        self.at(ms, Event::Created(job.id.clone(), run));
        self.at(ms, Event::Started(job.id.clone(), run, started(ms)))
    }

    fn status(&self, name: &str) -> JobStatus {
        let (_, status, _) = self
            .supervisor
            .jobs()
            .find(|(job, ..)| job.id == id(name))
            .unwrap();
        status.clone()
    }
}

#[test]
fn a_job_is_remembered_before_anything_is_done_about_it() {
    let mut f = Fixture::new();
    let job = job("a", JobSpec::default());
    let commands = f.at(0, Event::Assigned(vec![Arc::clone(&job)]));
    assert!(matches!(commands[0], Command::Remember(_)));
    assert_eq!(actions(commands), [Command::Prepare(job, 1)]);
}

#[test]
fn a_job_without_checks_is_registered_as_soon_as_it_runs_and_is_up_after_that() {
    let mut f = Fixture::new();
    let job = job("a", web(None));
    let commands = f.run(0, &job);
    assert_eq!(f.status("a").phase, Phase::Starting);
    let failed = f.at(4, Event::NotRegistered(id("a"), "denied".to_owned()));
    let error = "runs, but is not registered yet: denied".to_owned();
    assert_eq!(reported(&failed), [(Phase::Starting, Some(error))]);
    let registered = f.at(5, Event::Registered(id("a")));
    assert_eq!(reported(&registered), [(Phase::Up, None)]);
    assert_eq!(
        actions(commands),
        [
            Command::Watch(id("a"), 1),
            Command::Register(Arc::clone(&job), endpoint(1)),
        ]
    );
}

#[test]
fn a_job_with_a_check_is_up_and_registered_only_once_that_passes() {
    let mut f = Fixture::new();
    let job = job("a", web(Some(Check::default())));
    let commands = f.run(0, &job);
    assert_eq!(
        actions(commands),
        [
            Command::Watch(id("a"), 1),
            Command::Check(Arc::clone(&job), endpoint(1), 1, Some(started(0).at_ms)),
        ]
    );
    assert_eq!(f.status("a").phase, Phase::Starting);
    let commands = f.at(900, Event::Healthy(id("a"), 1, 0));
    assert_eq!(actions(commands), [Command::Register(job, endpoint(1))]);
    let commands = f.at(900, Event::Registered(id("a")));
    assert_eq!(reported(&commands), [(Phase::Up, None)]);
    assert_eq!(f.supervisor.next_wake(), None);
}

#[test]
fn a_port_that_never_opens_ends_the_start_and_is_named() {
    let mut f = Fixture::new();
    let job = job("a", web(Some(Check::default())));
    f.run(0, &job);
    assert_eq!(f.supervisor.next_wake(), Some(Duration::from_secs(30)));
    let commands = f.at(30_000, Event::Woken);
    assert_eq!(
        actions(commands),
        [
            Command::StopChecks(id("a")),
            Command::Kill(id("a"), 1, Signal::TERM),
        ]
    );
    let commands = f.at(30_100, Event::Exited(id("a"), 1, exit(143, 30_100)));
    let error = "never opened port 8000 within 30 s".to_owned();
    assert_eq!(reported(&commands), [(Phase::Restarting, Some(error))]);
    assert!(f.status("a").is_never_ready, "it need not be waited for");
    assert_eq!(actions(commands), [Command::Delete(id("a"), 1)]);
}

#[test]
fn each_port_has_its_own_time_to_open() {
    let port = |seconds| {
        let check = Check {
            start_timeout: Duration::from_secs(seconds),
            ..Check::default()
        };
        web(Some(check)).ports.remove(0)
    };
    let spec = JobSpec {
        ports: vec![port(300), port(5)],
        ..JobSpec::default()
    };
    let job = job("a", spec);

    let mut f = Fixture::new();
    f.run(0, &job);
    f.at(1_000, Event::Healthy(id("a"), 1, 1));
    assert_eq!(f.at(5_000, Event::Woken), [], "the other port has time");
    assert_eq!(f.supervisor.next_wake(), Some(Duration::from_secs(300)));

    let mut f = Fixture::new();
    f.run(0, &job);
    f.at(5_000, Event::Woken);
    let error = "never opened port 8000 within 5 s";
    assert_eq!(f.status("a").error.as_deref(), Some(error));
}

#[test]
fn a_path_that_is_never_answered_well_is_named_too() {
    let mut f = Fixture::new();
    let path = "/ready".to_owned();
    let check = Check {
        kind: CheckKind::Http { path, status: 200 },
        ..Check::default()
    };
    f.run(0, &job("a", web(Some(check))));
    let why = "status 301".to_owned();
    f.at(1_000, Event::NotReady(id("a"), 1, 0, why));
    f.at(30_000, Event::Woken);
    let error = "never answered GET /ready with status 200 on port 8000 within 30 s (status 301)";
    assert_eq!(f.status("a").error.as_deref(), Some(error));
}

#[test]
fn a_job_that_stops_answering_is_taken_out_of_discovery_and_started_again() {
    let mut f = Fixture::new();
    let job = job("a", web(Some(Check::default())));
    f.run(0, &job);
    f.at(100, Event::Healthy(id("a"), 1, 0));
    f.at(100, Event::Registered(id("a")));
    let why = "connection refused".to_owned();
    let commands = f.at(5_000, Event::Unhealthy(id("a"), 1, 0, why));
    // A scheduler that took it for up could stop a healthy job in its place.
    assert_eq!(f.status("a").phase, Phase::Starting);
    assert_eq!(
        actions(commands),
        [
            Command::StopChecks(id("a")),
            Command::Deregister(id("a"), 1),
        ]
    );
    f.at(5_001, Event::Deregistered(id("a"), 1));
    let commands = f.at(6_001, Event::Woken);
    assert_eq!(actions(commands), [Command::Kill(id("a"), 1, Signal::TERM)]);
    let commands = f.at(6_100, Event::Exited(id("a"), 1, exit(143, 6_100)));
    let error = "port 8000 stopped answering: connection refused".to_owned();
    assert_eq!(reported(&commands), [(Phase::Restarting, Some(error))]);
}

#[test]
fn without_kill_down_an_unhealthy_job_goes_on_unregistered_until_it_is_healthy_again() {
    let mut f = Fixture::new();
    let check = Check {
        kill_down: false,
        ..Check::default()
    };
    let job = job("a", web(Some(check)));
    f.run(0, &job);
    f.at(100, Event::Healthy(id("a"), 1, 0));
    let commands = f.at(5_000, Event::Unhealthy(id("a"), 1, 0, "slow".to_owned()));
    assert_eq!(actions(commands), [Command::Deregister(id("a"), 1)]);
    // The late answer to the first registration.
    f.at(5_001, Event::Registered(id("a")));
    assert_eq!(f.status("a").phase, Phase::Starting);
    assert!(f.status("a").is_unresponsive);
    let commands = f.at(9_000, Event::Healthy(id("a"), 1, 0));
    assert!(f.status("a").has_been_up(), "also until it is registered");
    assert_eq!(actions(commands), [Command::Register(job, endpoint(1))]);
    let commands = f.at(9_000, Event::Registered(id("a")));
    assert!(!f.status("a").is_unresponsive);
    assert_eq!(reported(&commands), [(Phase::Up, None)]);
}

#[test]
fn a_stopped_job_leaves_discovery_drains_is_asked_and_then_killed() {
    let mut f = Fixture::new();
    let job = job("a", web(None));
    f.run(0, &job);
    let commands = f.at(1_000, Event::Assigned(Vec::new()));
    assert_eq!(reported(&commands), [(Phase::Stopping, None)]);
    assert_eq!(
        actions(commands),
        [
            Command::StopChecks(id("a")),
            Command::Deregister(id("a"), 1),
        ]
    );
    // The store is given five seconds, clients one after it has answered.
    assert_eq!(f.supervisor.next_wake(), Some(Duration::from_millis(6_000)));
    f.at(1_200, Event::Deregistered(id("a"), 1));
    assert_eq!(f.supervisor.next_wake(), Some(Duration::from_millis(2_200)));
    let commands = f.at(2_200, Event::Woken);
    assert_eq!(actions(commands), [Command::Kill(id("a"), 1, Signal::TERM)]);
    assert_eq!(
        f.supervisor.next_wake(),
        Some(Duration::from_millis(32_200))
    );
    let commands = f.at(32_200, Event::Woken);
    assert_eq!(actions(commands), [Command::Kill(id("a"), 1, Signal::KILL)]);
    let commands = f.at(32_300, Event::Exited(id("a"), 1, exit(137, 32_300)));
    assert_eq!(reported(&commands), [(Phase::Done, None)]);
    assert_eq!(actions(commands), [Command::Delete(id("a"), 1)]);
    let commands = f.at(32_400, Event::Deleted(id("a"), 1));
    assert_eq!(actions(commands), [Command::Forget(id("a"))]);
    assert!(f.supervisor.is_idle());
}

#[test]
fn a_job_that_keeps_ending_waits_longer_each_time_and_says_why() {
    let mut f = Fixture::new();
    let job = job("a", JobSpec::default());
    f.run(0, &job);
    let mut clock = 0;
    let mut delays = Vec::new();
    for run in 1..=11 {
        clock += 200;
        let commands = f.at(clock, Event::Exited(id("a"), run, exit(1, clock)));
        let error = "exited with status 1 after 0.2 s".to_owned();
        assert_eq!(reported(&commands), [(Phase::Restarting, Some(error))]);
        f.at(clock, Event::Deleted(id("a"), run));
        let wake = f.supervisor.next_wake().unwrap();
        let wake = u64::try_from(wake.as_millis()).unwrap();
        delays.push(wake - clock);
        clock = wake;
        let commands = f.at(clock, Event::Woken);
        assert_eq!(
            actions(commands),
            [Command::Prepare(Arc::clone(&job), run + 1)]
        );
        assert_eq!(f.status("a").restarts, run);
        f.start_again(clock, &job, run + 1);
    }
    assert_eq!(
        delays,
        [
            100, 200, 400, 800, 1_600, 3_200, 6_400, 12_800, 25_600, 30_000, 30_000
        ]
    );
    // A minute of running makes up for it.
    clock += 60_000;
    f.at(clock, Event::Exited(id("a"), 12, exit(1, clock)));
    f.at(clock, Event::Deleted(id("a"), 12));
    assert_eq!(
        f.supervisor.next_wake(),
        Some(Duration::from_millis(clock + 100))
    );
}

#[test]
fn a_job_that_is_not_restarted_is_done_or_crashed() {
    for (code, phase, error) in [
        (0, Phase::Done, None),
        (
            3,
            Phase::Crashed,
            Some("exited with status 3 after 1 s".to_owned()),
        ),
    ] {
        let mut f = Fixture::new();
        let job = job("a", never());
        f.run(0, &job);
        let commands = f.at(1_000, Event::Exited(id("a"), 1, exit(code, 1_000)));
        assert_eq!(reported(&commands), [(phase, error)]);
        assert_eq!(f.status("a").exit_status, Some(code));
        f.at(1_001, Event::Deleted(id("a"), 1));
        // It stays in the list of the cell for a while, and is not started again.
        let commands = f.at(2_000, Event::Assigned(vec![job]));
        assert_eq!(commands, []);
    }
}

#[test]
fn a_job_that_has_the_id_of_one_that_ended_is_run() {
    let mut f = Fixture::new();
    let first = job("a", never());
    f.run(0, &first);
    f.at(1_000, Event::Exited(id("a"), 1, exit(0, 1_000)));
    f.at(1_001, Event::Deleted(id("a"), 1));
    let second = Arc::new(Job {
        placed_at_ms: first.placed_at_ms + 1,
        ..(*first).clone()
    });
    f.run(2_000, &second);
    assert_eq!(f.status("a").phase, Phase::Up);
}

#[test]
fn what_is_final_in_the_cell_is_not_run_again() {
    let mut f = Fixture::new();
    let mut over = (*job("a", never())).clone();
    over.status.phase = Phase::Crashed;
    assert_eq!(f.at(0, Event::Assigned(vec![Arc::new(over)])), []);
}

#[test]
fn a_job_told_to_stop_before_it_was_heard_of_is_done() {
    let mut f = Fixture::new();
    let mut stopping = (*job("a", never())).clone();
    stopping.is_stopping = true;
    let commands = f.at(0, Event::Assigned(vec![Arc::new(stopping)]));
    assert_eq!(reported(&commands), [(Phase::Done, None)]);
    assert_eq!(actions(commands), []);
}

#[test]
fn a_job_stopped_while_it_starts_is_cleared_away_as_soon_as_that_is_safe() {
    let mut f = Fixture::new();
    let job = job("a", JobSpec::default());
    f.at(0, Event::Assigned(vec![job]));
    assert_eq!(actions(f.at(1, Event::Assigned(Vec::new()))), []);
    let commands = f.at(2, Event::Prepared(id("a"), 1, endpoint(0)));
    assert_eq!(actions(commands), [Command::Delete(id("a"), 1)]);
    let commands = f.at(3, Event::Deleted(id("a"), 1));
    assert_eq!(reported(&commands), [(Phase::Done, None)]);
}

#[test]
fn only_so_many_jobs_start_at_once_and_the_first_come_is_first_served() {
    let mut f = Fixture::new();
    let names = ["a", "b", "c", "d", "e", "f"];
    let jobs = names.map(|name| job(name, JobSpec::default()));
    let commands = f.at(0, Event::Assigned(jobs.to_vec()));
    let prepared = |range: std::ops::Range<usize>| -> Vec<Command> {
        jobs[range]
            .iter()
            .map(|job| Command::Prepare(Arc::clone(job), 1))
            .collect()
    };
    assert_eq!(actions(commands), prepared(0..4));
    f.at(1, Event::Prepared(id("b"), 1, endpoint(0)));
    f.at(1, Event::Created(id("b"), 1));
    let commands = f.at(1, Event::Started(id("b"), 1, started(1)));
    let mut expected = vec![Command::Watch(id("b"), 1)];
    expected.extend(prepared(4..5));
    assert_eq!(actions(commands), expected);
}

#[test]
fn a_slow_fetch_holds_up_neither_other_apps_nor_the_platform() {
    let of = |uri: &str, partition| JobSpec {
        artifacts: vec![Artifact {
            uri: uri.to_owned(),
            sha256: None,
            size: None,
        }],
        partition,
        ..JobSpec::default()
    };
    let mut jobs = Vec::new();
    for app in ["a", "b", "c"] {
        jobs.extend((1..=4).map(|n| job(&format!("{app}{n}"), of(app, Partition::User))));
    }
    jobs.push(job("router", of("router", Partition::System)));
    let commands = Fixture::new().at(0, Event::Assigned(jobs.clone()));
    let prepared = [0, 1, 4, 5, 12].map(|n| Command::Prepare(Arc::clone(&jobs[n]), 1));
    assert_eq!(actions(commands), prepared);
}

#[test]
fn an_app_whose_image_takes_long_to_unpack_does_not_hold_up_another() {
    let of = |name: &str| {
        let spec = JobSpec {
            namespace: flynn_sched::Namespace::parse(&name[..1]).unwrap(),
            ..JobSpec::default()
        };
        job(name, spec)
    };
    let mut f = Fixture::new();
    let mut jobs = ["a1", "a2", "a3", "a4", "a5"].map(of).to_vec();
    f.at(0, Event::Assigned(jobs.clone()));
    jobs.extend(["b1", "b2"].map(of));
    let commands = f.at(1, Event::Assigned(jobs.clone()));
    let first_of_b = Command::Prepare(Arc::clone(&jobs[5]), 1);
    assert_eq!(actions(commands), [first_of_b]);
}

#[test]
fn a_job_that_waits_for_a_client_starts_when_one_has_attached() {
    let mut f = Fixture::new();
    let spec = JobSpec {
        waits_for_attach: true,
        ..never()
    };
    f.at(0, Event::Assigned(vec![job("a", spec)]));
    f.at(0, Event::Prepared(id("a"), 1, endpoint(0)));
    assert_eq!(actions(f.at(0, Event::Created(id("a"), 1))), []);
    let commands = f.at(5_000, Event::Attached(id("a")));
    assert_eq!(actions(commands), [Command::Start(id("a"), 1)]);
    assert_eq!(actions(f.at(5_001, Event::Attached(id("a")))), []);
}

#[test]
fn a_job_that_no_client_comes_for_fails_and_says_so() {
    let mut f = Fixture::new();
    let spec = JobSpec {
        waits_for_attach: true,
        ..never()
    };
    f.at(0, Event::Assigned(vec![job("a", spec)]));
    f.at(0, Event::Prepared(id("a"), 1, endpoint(0)));
    f.at(0, Event::Created(id("a"), 1));
    assert_eq!(f.supervisor.next_wake(), Some(Duration::from_secs(600)));
    let commands = f.at(600_000, Event::Woken);
    let error = "no client attached within 600 s".to_owned();
    assert_eq!(reported(&commands), [(Phase::Failed, Some(error))]);
    assert_eq!(actions(commands), [Command::Delete(id("a"), 1)]);
}

#[test]
fn a_job_that_runs_once_has_failed_if_only_its_host_stops_it() {
    let mut f = Fixture::new();
    f.run(0, &job("a", never()));
    f.at(1, Event::StopAll);
    f.at(2, Event::Exited(id("a"), 1, exit(0, 2)));
    assert_eq!(f.status("a").phase, Phase::Failed);
}

#[test]
fn a_job_that_was_lost_and_is_not_restarted_has_failed() {
    let mut f = Fixture::new();
    f.run(0, &job("a", never()));
    let lost = ExitStatus {
        error: Some("was lost".to_owned()),
        is_lost: true,
        is_out_of_memory: false,
        ..exit(137, 100)
    };
    let commands = f.at(100, Event::Exited(id("a"), 1, lost));
    let error = "was lost".to_owned();
    assert_eq!(reported(&commands), [(Phase::Failed, Some(error))]);
}

#[test]
fn what_the_host_cannot_do_is_tried_again_and_then_left_to_another_host() {
    let mut f = Fixture::new();
    let job = job("a", JobSpec::default());
    f.at(0, Event::Assigned(vec![job]));
    let failure = |kind| Failure {
        error: "no space is left under /data".to_owned(),
        kind,
    };
    let mut clock = 0;
    for run in 1..=4 {
        let event = Event::Failed(id("a"), run, failure(FailureKind::Permanent));
        f.at(clock, event);
        let error = Some("no space is left under /data".to_owned());
        assert_eq!(f.status("a").error, error);
        assert_eq!(f.status("a").phase, Phase::Restarting);
        f.at(clock, Event::Deleted(id("a"), run));
        clock = u64::try_from(f.supervisor.next_wake().unwrap().as_millis()).unwrap();
        f.at(clock, Event::Woken);
    }
    f.at(
        clock,
        Event::Failed(id("a"), 5, failure(FailureKind::Permanent)),
    );
    assert_eq!(f.status("a").phase, Phase::Failed);
}

#[test]
fn a_job_that_runs_once_is_not_started_again_when_its_start_got_no_answer() {
    for (error, kind) in [
        (
            "its shim did not answer within 30 s",
            FailureKind::Permanent,
        ),
        ("the Docker Engine does not answer", FailureKind::Transient),
    ] {
        let mut f = Fixture::new();
        f.at(0, Event::Assigned(vec![job("a", never())]));
        f.at(0, Event::Prepared(id("a"), 1, endpoint(0)));
        f.at(0, Event::Created(id("a"), 1));
        let error = error.to_owned();
        f.at(0, Event::Failed(id("a"), 1, Failure { error, kind }));
        assert_eq!(f.status("a").phase, Phase::Failed, "{kind:?}");
    }
}

#[test]
fn a_command_that_cannot_be_run_is_the_jobs_own_fault() {
    let mut f = Fixture::new();
    f.at(0, Event::Assigned(vec![job("a", never())]));
    f.at(0, Event::Prepared(id("a"), 1, endpoint(0)));
    f.at(0, Event::Created(id("a"), 1));
    let failure = Failure {
        error: "could not start \"nope\": no such file or directory".to_owned(),
        kind: FailureKind::Command,
    };
    let commands = f.at(0, Event::Failed(id("a"), 1, failure.clone()));
    assert_eq!(reported(&commands), [(Phase::Crashed, Some(failure.error))]);
    assert_eq!(f.status("a").exit_status, Some(127));
}

#[test]
fn late_news_of_an_earlier_run_changes_nothing() {
    let mut f = Fixture::new();
    let job = job("a", web(Some(Check::default())));
    f.run(0, &job);
    f.at(100, Event::Exited(id("a"), 1, exit(1, 100)));
    f.at(100, Event::Deleted(id("a"), 1));
    f.at(200, Event::Woken);
    f.start_again(200, &job, 2);
    assert_eq!(f.at(201, Event::Healthy(id("a"), 1, 0)), []);
    assert_eq!(f.at(201, Event::Exited(id("a"), 1, exit(1, 100))), []);
}

#[test]
fn logs_of_the_past_are_dropped_oldest_first() {
    let mut f = Fixture::new();
    f.supervisor.options.past_jobs = 2;
    let mut dropped = Vec::new();
    for (index, name) in ["a", "b", "c"].into_iter().enumerate() {
        let ms = index as u64;
        f.run(ms, &job(name, JobSpec::default()));
        f.at(ms, Event::Assigned(Vec::new()));
        f.at(ms, Event::Exited(id(name), 1, exit(0, ms)));
        let commands = f.at(ms, Event::Deleted(id(name), 1));
        dropped.extend(
            commands
                .into_iter()
                .filter(|c| matches!(c, Command::DropLog(_))),
        );
    }
    assert_eq!(dropped, [Command::DropLog(id("a"))]);
}

#[test]
fn a_job_over_its_limit_is_killed_at_once_also_while_it_stops_and_its_status_says_why() {
    let mut f = Fixture::new();
    let job = job("a", web(None));
    f.run(0, &job);
    let exceeded = Exceeded::Disk {
        limit_bytes: 1 << 20,
        used_bytes: 2 << 20,
    };
    let over =
        |started_ms: u64| Event::Exceeded(id("a"), Some(1_000_000 + started_ms), exceeded.clone());
    assert_eq!(f.at(5, over(4)), [], "another run was over the limit");
    assert_eq!(
        actions(f.at(5, over(0))),
        [
            Command::StopChecks(id("a")),
            Command::Deregister(id("a"), 1),
            Command::Kill(id("a"), 1, Signal::KILL),
        ]
    );
    f.at(6, Event::Exited(id("a"), 1, exit(137, 6)));
    assert_eq!(f.status("a").error, Some(exceeded.to_string()));
    f.at(7, Event::Deleted(id("a"), 1));
    f.at(1_000, Event::Woken);
    f.start_again(1_000, &job, 2);
    f.at(1_000, Event::Registered(id("a")));
    let status = f.status("a");
    assert_eq!((status.phase, status.error), (Phase::Up, None));
    assert_eq!(
        status.exceeded,
        Some(Box::new(exceeded.clone())),
        "it is still told"
    );

    f.at(2_000, Event::StopRequested(id("a")));
    let killed = Command::Kill(id("a"), 2, Signal::KILL);
    assert_eq!(actions(f.at(2_001, over(1_000))), [killed]);
    f.at(2_002, Event::Exited(id("a"), 2, exit(137, 2_002)));
    assert_eq!(f.status("a").phase, Phase::Done);
}
