//! git push: what goes live, and how what cannot is refused.

use std::fs;

use anyhow::{Result, ensure};
use flynn_demo::testbed::bin_dir;

use crate::{
    Scenario,
    fixture::{Cluster, checked, eventually, make_key, says, web_app},
};

pub(crate) const SCENARIOS: &[Scenario] = scenarios! {
    Light: a_push_goes_live_and_the_next_one_takes_its_place,
    Light: code_comes_over_http_and_without_git,
    Light: a_push_with_an_unknown_key_is_refused,
    Light: a_push_to_an_unknown_app_is_refused,
    Light: a_push_to_a_deleted_app_is_refused,
    Light: a_procfile_without_a_process_type_is_refused,
    Light: a_release_that_exits_at_once_fails_and_the_old_one_serves,
    Waiting: a_port_that_is_never_opened_fails_the_deployment,
    Waiting: an_app_that_takes_long_to_listen_is_deployed,
    Light: a_release_command_runs_first_and_blocks_the_release_when_it_fails,
    Waiting: a_canary_gets_a_small_share_of_the_requests,
    Waiting: a_deployment_waits_for_the_path_that_a_user_names,
};

fn a_push_goes_live_and_the_next_one_takes_its_place(cluster: &Cluster) -> Result<()> {
    let repository = cluster.repository("live", &web_app("one"))?;
    let shown = cluster.push(&repository)?;
    says(
        &shown,
        &["Building live", "Creating release", "Application deployed"],
    )?;
    eventually("the first version to answer", || {
        let (status, body) = cluster.get("live", "/")?;
        ensure!(status == 200 && body.starts_with("one "), "{status} {body}");
        Ok(())
    })?;
    cluster.commit(&repository, &web_app("two"))?;
    cluster.push(&repository)?;
    eventually("the second version to answer", || {
        let (status, body) = cluster.get("live", "/")?;
        ensure!(status == 200 && body.starts_with("two "), "{status} {body}");
        Ok(())
    })?;
    let releases = cluster.flynn_json(&["-a", "live", "release"])?;
    ensure!(releases.as_array().map(Vec::len) == Some(2), "{releases}");
    Ok(())
}

fn code_comes_over_http_and_without_git(cluster: &Cluster) -> Result<()> {
    let repository = cluster.repository("ways", &web_app("one"))?;
    let host = format!("git.{}:8080", cluster.bed.domain());
    // The name has no address here, as a user's would.
    let resolve = format!("http.curloptResolve={host}:{}", cluster.bed.hosts()[0].addr);
    let program = bin_dir().join("flynn");
    let helper = format!("credential.helper=!{} git-credentials", program.display());
    let url = format!("http://{host}/ways.git");
    let mut git = cluster.command("/usr/bin/env");
    git.args(["git", "-c", &resolve, "-c", &helper, "push", &url, "main"]);
    let pushed = checked(git.current_dir(&repository).output()?, "git push")?;
    says(
        &String::from_utf8_lossy(&pushed.stderr),
        &["remote: =====> Application deployed"],
    )?;

    // What is not committed is part of it.
    fs::write(repository.join("serve"), &web_app("two")[1].1)?;
    let deploy = ["-a", "ways", "deploy", &repository.display().to_string()];
    says(&cluster.flynn(&deploy)?, &["=====> Application deployed"])?;
    eventually("the second version to answer", || {
        let (status, body) = cluster.get("ways", "/")?;
        ensure!(status == 200 && body.starts_with("two "), "{status} {body}");
        Ok(())
    })?;
    fs::write(repository.join("Procfile"), "")?;
    let refused = cluster.flynn_output(&deploy)?;
    ensure!(
        !refused.status.success(),
        "a failed build looks like success"
    );
    says(
        &String::from_utf8_lossy(&refused.stdout),
        &[" !     Procfile has no process type"],
    )?;

    let elsewhere = "https://me:hush@forge.example/ways.git";
    cluster.flynn(&["-a", "ways", "webhook", "add", elsewhere])?;
    let shown = cluster.flynn(&["-a", "ways", "webhook"])?;
    let url = format!("http://{host}/webhooks/ways");
    says(
        &shown,
        &["main of https://***@forge.example/ways.git", &url],
    )?;
    cluster.flynn(&["-a", "ways", "webhook", "remove"])?;
    let absent = cluster.flynn_output(&["-a", "ways", "webhook"])?;
    says(
        &String::from_utf8_lossy(&absent.stderr),
        &["ways has no webhook"],
    )
}

fn a_push_with_an_unknown_key_is_refused(cluster: &Cluster) -> Result<()> {
    let repository = cluster.repository("unknown-key", &web_app("one"))?;
    let stranger = cluster.dir().join("stranger");
    make_key(&stranger)?;
    let output = cluster.git_output(&repository, &["push", "flynn", "main"], &stranger)?;
    ensure!(!output.status.success(), "a stranger could push");
    says(
        &String::from_utf8_lossy(&output.stderr),
        &["Permission denied"],
    )
}

fn a_push_to_an_unknown_app_is_refused(cluster: &Cluster) -> Result<()> {
    let repository = cluster.repository("known", &web_app("one"))?;
    let remotes = cluster.git_output(&repository, &["remote", "get-url", "flynn"], &cluster.key)?;
    let url = String::from_utf8(remotes.stdout)?
        .trim()
        .replace("/known.git", "/nobody.git");
    let output = cluster.git_output(&repository, &["push", &url, "main"], &cluster.key)?;
    ensure!(!output.status.success(), "an unknown app was pushed to");
    says(
        &String::from_utf8_lossy(&output.stderr),
        &["nobody", "does not exist", "flynn create"],
    )
}

fn a_push_to_a_deleted_app_is_refused(cluster: &Cluster) -> Result<()> {
    let repository = cluster.repository("gone", &web_app("one"))?;
    cluster.push(&repository)?;
    cluster.flynn(&["-a", "gone", "delete", "-y"])?;
    cluster.commit(&repository, &web_app("two"))?;
    says(
        &cluster.push_refused(&repository)?,
        &["gone", "does not exist"],
    )?;
    eventually("the deleted app's route to be gone", || {
        let (status, body) = cluster.get("gone", "/")?;
        ensure!(status == 404, "{status} {body}");
        Ok(())
    })?;
    cluster.flynn(&["restore", "gone"])?;
    eventually("the restored app to answer", || {
        says(&cluster.get("gone", "/")?.1, &["one "])
    })?;
    cluster
        .flynn(&["-a", "gone", "delete", "--purge", "-y"])
        .map(drop)
}

fn a_procfile_without_a_process_type_is_refused(cluster: &Cluster) -> Result<()> {
    let repository = cluster.repository("empty-procfile", &[("Procfile", "# nothing here\n")])?;
    says(
        &cluster.push_refused(&repository)?,
        &["Procfile has no process type"],
    )
}

fn a_release_that_exits_at_once_fails_and_the_old_one_serves(cluster: &Cluster) -> Result<()> {
    let repository = cluster.repository("crasher", &web_app("one"))?;
    cluster.push(&repository)?;
    let broken = "#!/bin/sh\necho 'no configuration, giving up' >&2\nexit 3\n";
    cluster.commit(&repository, &[("serve", broken)])?;
    let shown = cluster.push_refused(&repository)?;
    says(
        &shown,
        &[
            "exited with status 3",
            "no configuration, giving up",
            "previous release is still running",
        ],
    )?;
    let (status, body) = cluster.get("crasher", "/")?;
    ensure!(status == 200 && body.starts_with("one "), "{status} {body}");
    Ok(())
}

fn a_port_that_is_never_opened_fails_the_deployment(cluster: &Cluster) -> Result<()> {
    let repository = cluster.repository(
        "deaf",
        &[
            ("Procfile", "web: ./serve\n"),
            ("serve", "#!/bin/sh\nexec sleep 1000\n"),
        ],
    )?;
    cluster.flynn(&["-a", "deaf", "deployment", "timeout", "60"])?;
    let refusal = cluster.push_refused(&repository)?;
    says(&refusal, &["within 30 s", "`flynn deployment timeout`"])
}

fn an_app_that_takes_long_to_listen_is_deployed(cluster: &Cluster) -> Result<()> {
    let mut app = web_app("one");
    app[0].1 = "web: sleep 33; exec ./serve\n".to_owned();
    cluster.push(&cluster.repository("late", &app)?).map(drop)
}

fn a_release_command_runs_first_and_blocks_the_release_when_it_fails(
    cluster: &Cluster,
) -> Result<()> {
    let repository = cluster.repository("migrated", &web_app("one"))?;
    cluster.push(&repository)?;
    let next = |command: &str| {
        let mut app = web_app("two");
        app[0].1 = format!("release: {command}\nweb: ./serve\n");
        cluster.commit(&repository, &app)
    };
    next("echo no such table >&2; exit 4")?;
    says(
        &cluster.push_refused(&repository)?,
        &[
            "| no such table",
            "The release command failed: exited with status 4",
            "The previous release is still running.",
        ],
    )?;
    let (status, body) = cluster.get("migrated", "/")?;
    ensure!(status == 200 && body.starts_with("one "), "{status} {body}");
    next("echo all tables are there")?;
    let shown = cluster.push(&repository)?;
    says(&shown, &["| all tables are there", "Application deployed"])
}

fn a_canary_gets_a_small_share_of_the_requests(cluster: &Cluster) -> Result<()> {
    const REQUESTS: usize = 200;
    let repository = cluster.repository("canary", &web_app("one"))?;
    cluster.push(&repository)?;
    cluster.flynn(&["-a", "canary", "deployment", "strategy", "canary"])?;
    cluster.flynn(&["-a", "canary", "deployment", "canary", "10", "30"])?;
    cluster.commit(&repository, &web_app("two"))?;
    let is_new = || anyhow::Ok(cluster.get("canary", "/")?.1.starts_with("two "));
    std::thread::scope(|scope| {
        let push = scope.spawn(|| cluster.push(&repository));
        eventually("the canary to answer", || {
            ensure!(is_new()?, "only the old release answers");
            Ok(())
        })?;
        // On a busy machine the requests take longer than the canary's time.
        cluster.flynn(&["-a", "canary", "deployment", "pause"])?;
        let answers = (0..REQUESTS).map(|_| is_new().map(usize::from));
        let answers = answers.sum::<Result<usize>>();
        cluster.flynn(&["-a", "canary", "deployment", "resume"])?;
        let answers = answers?;
        ensure!((1..60).contains(&answers), "{answers} of {REQUESTS}");
        push.join().expect("a push does not panic")
    })?;
    eventually("the new release to answer alone", || {
        for _ in 0..20 {
            ensure!(is_new()?, "the old release still answers");
        }
        Ok(())
    })
}

fn a_deployment_waits_for_the_path_that_a_user_names(cluster: &Cluster) -> Result<()> {
    let procfile = "web: exec python3 -m http.server $PORT\n";
    let repository = cluster.repository("ready", &[("Procfile", procfile)])?;
    cluster.flynn(&["-a", "ready", "deployment", "timeout", "60"])?;
    cluster.push(&repository)?;
    let refused = cluster.flynn_output(&["-a", "ready", "health", "/ready"])?;
    ensure!(!refused.status.success(), "there is no such path");
    says(
        &String::from_utf8_lossy(&refused.stderr),
        &[
            "`web` never answered GET /ready with status 200 on port",
            "(status 404 instead of 200)",
            "sends an IP address as Host",
        ],
    )?;
    cluster.commit(&repository, &[("ready", "yes\n")])?;
    cluster.push(&repository)?;
    cluster.flynn(&["-a", "ready", "health", "/ready"])?;
    let path = cluster.flynn(&["-a", "ready", "health"])?;
    ensure!(path == "/ready\n", "{path:?}");
    Ok(())
}
