//! Pushes that come to nothing: they can be mended and pushed again, and what served before serves on.

use std::fs;

use flynn_controller::model::Volume;

use crate::{
    tiny::{Tiny, get},
    town::{Said, Town, eventually, own_buildpack},
};

const GOOD: (&str, &str) = ("Procfile", "web: ./server\n");
const CRASHING: (&str, &str) = (
    "Procfile",
    "web: echo cannot find my database >&2; exit 3\n",
);

/// The push was refused for the crashes of [`CRASHING`]. The job goes on crashing, so a controller that looks late counts more
/// than five.
#[track_caller]
fn assert_crashed(said: &Said, outlook: &str) {
    const CAUSE: &str = "Deployment failed: `web` exited with status 3, ";
    said.refused()
        .shows("| cannot find my database")
        .shows(CAUSE);
    let (_, rest) = said.text.split_once(CAUSE).unwrap();
    let (count, rest) = rest.split_once(" times. ").expect(rest);
    let is_enough = count == "five" || count.parse::<u32>().is_ok_and(|count| count > 5);
    assert!(is_enough && rest.starts_with(outlook), "{}", said.text);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_build_rejects_the_push_and_the_mended_one_goes_through() {
    let tiny = Tiny::new().await;
    let said = tiny.push_with(&[("Procfile", "# nothing\n")]).await;
    said.refused()
        .shows("remote:  !     Procfile has no process type; write a line such as `web: ./server`")
        .shows("pre-receive hook declined");
    // The same commit again: nothing of it was accepted.
    tiny.push().await.refused().shows("Building tiny...");

    let said = tiny.push_with(&[("Procfile", "web: ./missing\n")]).await;
    said.refused()
        .shows("the Procfile runs ./missing, which is not in the repository")
        .shows("the procfile build failed (exit status 1)");
    assert!(tiny.release().await.is_none());
    tiny.push_with(&[GOOD]).await.ok();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_first_release_that_exits_at_once_is_refused_with_its_last_words() {
    let tiny = Tiny::new().await;
    let said = tiny.push_with(&[CRASHING]).await;
    assert_crashed(&said, "Nothing of the app is running.");
    assert!(tiny.release().await.is_none());
    eventually("nothing of it goes on", async || {
        let state = tiny.town.cluster.state();
        !state.jobs().any(|job| !job.status.phase.is_final())
    })
    .await;

    // It may have crashed for lack of a volume.
    let volume = Volume {
        job_type: "web".to_owned(),
        path: "/data".to_owned(),
        ..Volume::default()
    };
    let client = &tiny.town.client;
    client.add_volume("tiny", &volume).await.unwrap();
    let said = tiny.push_with(&[GOOD]).await;
    said.ok().shows("Initial web job started");
    tiny.answers("version 1 setting None").await;
    let volume = client.volume("tiny", "/data").await.unwrap();
    assert_eq!(volume.release, tiny.release().await.unwrap().id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_deployment_leaves_the_old_release_serving() {
    let tiny = Tiny::live().await;
    let port = tiny.port().await;
    let said = tiny.push_with(&[CRASHING]).await;
    assert_crashed(&said, "The previous release is still running.");
    assert_eq!(tiny.port().await, port);
    assert!(get(port, "/").await.contains("version 1"));

    tiny.push_with(&[GOOD, ("version", "2")]).await.ok();
    tiny.answers("version 2 setting None").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_command_runs_first_and_what_it_writes_is_shown() {
    let tiny = Tiny::live().await;
    let port = tiny.port().await;
    let failing = "release: echo no such table >&2; exit 4\nweb: ./server\n";
    let said = tiny.push_with(&[("Procfile", failing)]).await;
    said.refused()
        .shows("| no such table")
        .shows("Deployment failed: The release command failed: exit status 4. The previous release is still running.");
    assert_eq!(said.text.matches("| no such table").count(), 1);
    assert_eq!(tiny.port().await, port, "no job was replaced");

    let mended = "release: echo migrated to $(cat version)\nweb: ./server\n";
    let said = tiny
        .push_with(&[("Procfile", mended), ("version", "2")])
        .await;
    let lines = said.ok().remote();
    let position = |text: &str| lines.iter().position(|line| line.trim() == text).unwrap();
    let order = [
        "| migrated to 2",
        "-----> Starting the new jobs...",
        "web job starting",
    ];
    assert!(order.map(position).is_sorted(), "{lines:#?}");
    tiny.answers("version 2 setting None").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_push_shows_progress_while_the_release_command_is_silent() {
    let tiny = Tiny::new().await;
    let silent = "release: sleep 15\nweb: ./server\n";
    let said = tiny.push_with(&[("Procfile", silent)]).await;
    said.ok().shows(" s: Running the release command first...)");
}

#[tokio::test]
async fn what_an_app_wrote_cannot_command_the_terminal_of_who_pushes() {
    let (console, mut written) = flynn_receive::Console::new();
    console.line("\x1b]0;title\x07\x1b[31mred").await;
    let line = written.recv().await.unwrap();
    assert_eq!(line, "^[]0;title^G\x1b[31mred\x1b[0m\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_buildpack_that_names_too_many_variables_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let script = "echo config_vars:; seq -f '  SECRET_%g: x' 65";
    let packs = own_buildpack(dir.path(), script);
    fs::copy(packs.join("own/bin/compile"), packs.join("own/bin/release")).unwrap();
    let tiny = Tiny::in_town(Town::with_buildpacks(packs).await).await;
    let said = tiny.push().await;
    said.refused().shows("65 config_vars, and at most 64");
    assert!(tiny.release().await.is_none());
}
