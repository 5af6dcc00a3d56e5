//! What would become of a cell's jobs.

use std::{sync::Arc, time::Duration};

use flynn_host::operator::what_if::{Outcome, what_if};
use flynn_sched::{
    ClusterState, Group, GroupId, GroupKind, Host, HostId, JobSpec, Resources, Scheduler,
    Transaction, scheduler::ServiceScheduler, snapshot::run_to_rest,
};

const NOW_MS: u64 = 1_700_000_000_000;

fn schedulers() -> Vec<Box<dyn Scheduler>> {
    vec![Box::new(ServiceScheduler::new())]
}

fn mib(memory: u64) -> Resources {
    Resources {
        memory_bytes: memory << 20,
        ..Resources::default()
    }
}

fn group(app: &str, kind: &str, count: u32) -> Group {
    let metadata = [("app_name", app), ("type", kind)];
    let metadata =
        metadata.map(|(key, value)| (format!("flynn-controller.{key}"), value.to_owned()));
    let spec = JobSpec {
        metadata: metadata.into(),
        request: mib(40),
        ..JobSpec::default()
    };
    let id = GroupId::parse(format!("{app}1.r1.{kind}")).unwrap();
    Group::new(id, GroupKind::Service { count }, spec)
}

/// h1 and h2 in zone a, h3 in zone b, 100 MiB each; `shop` with two process types, `blog` with one.
fn cell() -> ClusterState {
    let mut state = ClusterState::default();
    for (id, zone) in [("h1", "a"), ("h2", "a"), ("h3", "b")] {
        let host = Host {
            zone: Some(zone.to_owned()),
            ..Host::new(HostId::parse(id).unwrap(), mib(100))
        };
        state = state.host_joined(host, NOW_MS - 3_600_000).unwrap();
    }
    let groups = Transaction::on(&state)
        .put_group(group("shop", "web", 2))
        .put_group(group("shop", "worker", 1))
        .put_group(group("blog", "web", 1));
    let state = state.apply(&groups).unwrap().state;
    let mut services = ServiceScheduler::new();
    let horizon = Duration::from_secs(60);
    run_to_rest(&state, NOW_MS - 600_000, horizon, &mut [&mut services]).unwrap()
}

fn ask(text: &str) -> Outcome {
    what_if(&cell(), text, NOW_MS, &mut schedulers()).unwrap()
}

/// How many jobs would move, start and stop.
fn counts(outcome: &Outcome) -> [u32; 3] {
    let mut counts = [0; 3];
    for moved in &outcome.jobs {
        let kind = match (&moved.from, &moved.to) {
            (Some(_), Some(_)) => 0,
            (None, _) => 1,
            (Some(_), None) => 2,
        };
        counts[kind] += moved.jobs;
    }
    counts
}

#[test]
fn jobs_of_lost_and_drained_hosts_move_while_there_is_room() {
    let nothing = ask("");
    assert_eq!(counts(&nothing), [0, 0, 0], "{nothing}");
    for text in ["lose zone b", "lose host h3", "drain zone b"] {
        let outcome = ask(text);
        assert_eq!(counts(&outcome), [1, 0, 0], "{outcome}");
        assert!(outcome.unplaced.is_empty(), "{outcome}");
        assert_eq!((outcome.before.hosts, outcome.after.hosts), (3, 2));
        assert_eq!(outcome.after.memory_percent, 80);
    }
    let outcome = ask("lose zone a");
    assert_eq!(counts(&outcome)[2], 2, "{outcome}");
    let missing: u32 = outcome.unplaced.iter().map(|it| it.missing).sum();
    assert_eq!(missing, 2);
    assert!(
        outcome.unplaced[0].why.contains("needs 40 MiB of memory"),
        "{outcome}"
    );
}

#[test]
fn more_hosts_take_what_has_no_place() {
    let outcome = ask("scale shop.web to 9");
    assert_eq!(counts(&outcome), [0, 2, 0], "{outcome}");
    assert_eq!(outcome.unplaced[0].missing, 5, "{outcome}");
    let outcome = ask("scale shop.web to 9; add 3 hosts like h1");
    assert_eq!(counts(&outcome), [0, 7, 0], "{outcome}");
    assert_eq!(outcome.after.hosts, 6);
    let outcome = ask("scale blog to 0");
    assert_eq!(counts(&outcome), [0, 0, 1], "{outcome}");
}

#[test]
fn added_hosts_take_jobs_though_their_model_takes_none() {
    let sick = Host {
        is_draining: true,
        drain_by_ms: Some(NOW_MS),
        unhealthy: Some("its disk is full".to_owned()),
        ..Host::new(HostId::parse("h4").unwrap(), mib(100))
    };
    let state = cell().host_joined(sick, NOW_MS).unwrap();
    let outcome = what_if(&state, "add 3 hosts like h4", NOW_MS, &mut schedulers()).unwrap();
    assert_eq!((outcome.before.hosts, outcome.after.hosts), (3, 6));
}

#[test]
fn a_group_without_a_process_type_is_called_run_and_is_not_scaled_with_its_app() {
    // Crons and one-off jobs have an empty type.
    let mut once = group("blog", "once", 1);
    let metadata = &mut Arc::make_mut(&mut once.spec).metadata;
    metadata.insert("flynn-controller.type".to_owned(), String::new());
    let state = cell();
    let added = Transaction::on(&state).put_group(once);
    let state = state.apply(&added).unwrap().state;
    let outcome = what_if(&state, "scale blog to 0", NOW_MS, &mut schedulers()).unwrap();
    let report = outcome.to_string();
    for part in ["blog.web: 1 fewer", "blog.run: 1 more"] {
        assert!(report.contains(part), "{report}");
    }
    let outcome = what_if(&state, "scale blog.run to 2", NOW_MS, &mut schedulers()).unwrap();
    assert_eq!(counts(&outcome), [0, 2, 0], "{outcome}");
}

#[test]
fn groups_of_the_same_name_are_told_apart_by_their_ids() {
    let mut next = group("blog", "web", 1);
    next.id = GroupId::parse("blog1.r2.web").unwrap();
    let state = cell();
    let added = Transaction::on(&state).put_group(next);
    let state = state.apply(&added).unwrap().state;
    let error = what_if(&state, "scale blog.web to 0", NOW_MS, &mut schedulers()).unwrap_err();
    let ids = "any of blog1.r1.web, blog1.r2.web";
    assert!(error.to_string().contains(ids), "{error}");
}

#[test]
fn one_host_is_told_in_the_singular() {
    let report = ask("lose zone a").to_string();
    assert!(report.contains("on 1 host (3 now)"), "{report}");
}

#[test]
fn what_cannot_be_imagined_is_named_and_so_is_what_can() {
    for (text, expected) in [
        ("loose zone b", "\"loose zone b\": say `lose zone b`"),
        ("lose zone c", "there is no zone c, but these: a, b"),
        (
            "lose host h3; drain host h3",
            "there is no host h3, but these: h1, h2",
        ),
        ("add many hosts like h1", "say a number up to 10000"),
        (
            "scale shop to 3",
            "shop may be any of shop.web, shop.worker",
        ),
        ("scale shop.cron to 3", "there is no group shop.cron"),
        ("scale blog to -1", "the count is not a number"),
    ] {
        let error = what_if(&cell(), text, NOW_MS, &mut schedulers()).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}
