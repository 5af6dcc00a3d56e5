//! What the supervisor does with the jobs that a restarted daemon finds.

use super::*;

#[test]
fn a_job_that_was_up_goes_on_through_a_restart_of_the_daemon() {
    let mut before = Fixture::new();
    let job = job("a", web(Some(Check::default())));
    before.run(0, &job);
    before.at(10, Event::Healthy(id("a"), 1, 0));
    let commands = before.at(20, Event::Registered(id("a")));
    let Command::Remember(record) = &commands[0] else {
        panic!("{commands:?}");
    };
    let survivor = Survivor {
        id: id("a"),
        record: Some((**record).clone()),
        container: Some(ContainerState::Running(started(0))),
    };
    let mut f = Fixture::new();
    let commands = f.at(5_000, Event::Recovered(vec![survivor]));
    assert_eq!(reported(&commands), [(Phase::Up, None)]);
    assert_eq!(
        actions(commands),
        [
            Command::Watch(id("a"), 1),
            Command::Check(Arc::clone(&job), endpoint(1), 1, None),
            Command::Register(Arc::clone(&job), endpoint(1)),
        ]
    );
    // It is still wanted: nothing is to be done.
    assert_eq!(f.at(6_000, Event::Assigned(vec![job])), []);
}

#[test]
fn what_ended_while_the_daemon_was_away_starts_again_only_if_it_is_still_wanted() {
    let record = |spec| {
        let mut f = Fixture::new();
        let commands = f.run(0, &job("a", spec));
        let Command::Remember(record) = &commands[0] else {
            panic!("{commands:?}");
        };
        (**record).clone()
    };
    let survivor = |record| Survivor {
        id: id("a"),
        record: Some(record),
        container: Some(ContainerState::Exited(exit(1, 900))),
    };
    // A job of the first kind waits for the cell's word.
    let mut f = Fixture::new();
    let always = record(JobSpec::default());
    f.at(5_000, Event::Recovered(vec![survivor(always.clone())]));
    f.at(5_000, Event::Deleted(id("a"), 1));
    assert_eq!(actions(f.at(9_000, Event::Woken)), []);
    let commands = f.at(10_000, Event::Assigned(vec![job("a", JobSpec::default())]));
    assert_eq!(actions(commands).len(), 1);
    // Or is forgotten upon it.
    let mut f = Fixture::new();
    f.at(5_000, Event::Recovered(vec![survivor(always)]));
    f.at(5_000, Event::Deleted(id("a"), 1));
    f.at(9_000, Event::Woken);
    let commands = f.at(10_000, Event::Assigned(Vec::new()));
    assert_eq!(reported(&commands), [(Phase::Done, None)]);
    assert_eq!(actions(commands), [Command::Forget(id("a"))]);
    // One that is not restarted has its status.
    let mut f = Fixture::new();
    let commands = f.at(5_000, Event::Recovered(vec![survivor(record(never()))]));
    let error = "exited with status 1 after 0.9 s".to_owned();
    assert_eq!(reported(&commands), [(Phase::Crashed, Some(error))]);
}

#[test]
fn a_job_lost_with_the_machine_starts_again_or_has_failed() {
    for (spec, phase) in [
        (JobSpec::default(), Phase::Restarting),
        (never(), Phase::Failed),
    ] {
        let mut before = Fixture::new();
        let commands = before.run(0, &job("a", spec));
        let Command::Remember(record) = &commands[0] else {
            panic!("{commands:?}");
        };
        let mut f = Fixture::new();
        let survivor = Survivor {
            id: id("a"),
            record: Some((**record).clone()),
            container: None,
        };
        let commands = f.at(0, Event::Recovered(vec![survivor]));
        let error = "was lost when the host went down".to_owned();
        assert_eq!(reported(&commands), [(phase, Some(error))]);
        assert_eq!(actions(commands), [Command::Delete(id("a"), 1)]);
    }
}

#[test]
fn a_container_that_nobody_remembers_is_deleted_once_the_cell_does_not_want_it() {
    let mut f = Fixture::new();
    let survivor = Survivor {
        id: id("a"),
        record: None,
        container: Some(ContainerState::Created),
    };
    assert_eq!(f.at(0, Event::Recovered(vec![survivor])), []);
    let commands = f.at(1, Event::Assigned(Vec::new()));
    let gone = [Command::Delete(id("a"), 0), Command::Forget(id("a"))];
    assert_eq!(commands, gone);
}

#[test]
fn a_container_runs_on_while_neither_the_host_nor_the_cell_can_read_its_job() {
    let mut f = Fixture::new();
    let survivor = Survivor {
        id: id("a"),
        record: None,
        container: Some(ContainerState::Running(started(0))),
    };
    f.at(0, Event::Recovered(vec![survivor]));
    let mut unreadable = (*job("a", JobSpec::default())).clone();
    unreadable.status.phase = Phase::Done;
    let commands = f.at(1, Event::Assigned(vec![Arc::new(unreadable)]));
    assert_eq!(commands, []);
    let commands = f.at(2, Event::Assigned(Vec::new()));
    let gone = [Command::Delete(id("a"), 0), Command::Forget(id("a"))];
    assert_eq!(commands, gone);
}

#[test]
fn a_job_that_runs_once_is_not_repeated_if_the_daemon_died_during_its_start() {
    let mut before = Fixture::new();
    before.at(0, Event::Assigned(vec![job("a", never())]));
    let commands = before.at(0, Event::Prepared(id("a"), 1, endpoint(0)));
    let Command::Remember(record) = &commands[0] else {
        panic!("{commands:?}");
    };
    let survivor = Survivor {
        id: id("a"),
        record: Some((**record).clone()),
        container: Some(ContainerState::Created),
    };
    let mut f = Fixture::new();
    let commands = f.at(0, Event::Recovered(vec![survivor]));
    assert_eq!(reported(&commands)[0].0, Phase::Failed);
}
