//! Jobs that use the same volume.

use super::*;

fn with_volume(name: &str, volume: &str) -> Arc<Job> {
    let volumes = vec![Volume {
        name: volume.to_owned(),
        host: HostId::parse("h").ok(),
        ..Volume::default()
    }];
    let spec = JobSpec {
        volumes,
        ..JobSpec::default()
    };
    job(name, spec)
}

#[test]
fn a_job_waits_until_a_stopping_job_has_left_its_volume() {
    let mut f = Fixture::new();
    f.run(0, &with_volume("old", "data"));
    // A host that was cut off hears of both changes at once.
    let (new, other) = (with_volume("new", "data"), with_volume("other", "logs"));
    let commands = f.at(
        1,
        Event::Assigned(vec![Arc::clone(&new), Arc::clone(&other)]),
    );
    let prepare = Command::Prepare(new, 1);
    assert!(!commands.contains(&prepare));
    assert!(commands.contains(&Command::Prepare(other, 1)));
    f.at(2, Event::Exited(id("old"), 1, exit(0, 2)));
    assert!(f.at(3, Event::Deleted(id("old"), 1)).contains(&prepare));
}

#[test]
fn a_job_that_is_stopped_while_it_fetches_its_files_holds_no_volume() {
    let mut f = Fixture::new();
    f.at(0, Event::Assigned(vec![with_volume("old", "data")]));
    let new = with_volume("new", "data");
    let commands = f.at(1, Event::Assigned(vec![Arc::clone(&new)]));
    assert!(commands.contains(&Command::Prepare(new, 1)));
}
