//! `flynn.toml`, and builds that wait for each other.

use std::fs;

use flynn_controller::model::{AppUpdate, Limits, NewJob, ProcessResources};

use crate::{
    interruptions::{Pushing, Slow},
    tiny::Tiny,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_has_half_of_the_deployment_timeout_to_listen() {
    let tiny = Tiny::new().await;
    for (timeout, start_seconds) in [(50, None), (120, Some(60)), (300, Some(150))] {
        let update = AppUpdate {
            deploy_timeout: Some(timeout),
            ..AppUpdate::default()
        };
        tiny.town.client.update_app("tiny", &update).await.unwrap();
        let version = timeout.to_string();
        tiny.push_with(&[("version", &version)]).await.ok();
        let release = tiny.release().await.unwrap();
        let service = release.processes["web"].ports[0].service.as_ref();
        let start = service.unwrap().check.as_ref().unwrap().start_timeout_ns;
        assert_eq!(start.map(|ns| ns / 1_000_000_000), start_seconds);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_flynn_toml_says_is_applied() {
    let tiny = Tiny::new().await;
    let client = &tiny.town.client;
    let settings = "
        release = 'echo tables are there'
        route = ['www.example.test', 'www.example.test/shop']
        [scale]
        web = 2
        [limit.web]
        memory = '256M'
        [health]
        web = '/health'
        [cron.backup]
        schedule = '@daily'
        command = './backup --all'
    ";
    // Nothing of it counts when the build fails.
    let broken = [("flynn.toml", settings), ("Procfile", "\n")];
    tiny.push_with(&broken).await.refused();
    assert!(client.crons("tiny").await.unwrap().is_empty());
    assert_eq!(client.routes("tiny").await.unwrap().len(), 1);

    let said = tiny.push_with(&[("Procfile", "web: ./server\n")]).await;
    said.ok()
        .shows("| tables are there")
        .shows("Scaling initial release to web=2")
        .shows("www.example.test/shop leads to the app")
        .shows("backup runs at @daily");
    let release = tiny.release().await.unwrap();
    let web = &release.processes["web"];
    assert_eq!(web.resources.memory.unwrap().limit, Some(256 << 20));
    let check = web.ports[0].service.as_ref().unwrap().check.as_ref();
    assert_eq!(check.unwrap().path, "/health");
    let formation = client
        .formation("tiny", &release.id)
        .await
        .unwrap()
        .unwrap();
    assert_eq!(formation.processes, [("web".to_owned(), 2)].into());
    let mut cron = client.crons("tiny").await.unwrap().remove(0);
    assert_eq!(cron.name, "backup");
    cron.overlap = flynn_controller::model::Overlap::Replace;
    client.put_cron("tiny", &cron).await.unwrap();

    // A type that is new is started; what runs already is left to `flynn scale`.
    let more = settings.replace("web = 2", "web = 1\nworker = 1");
    let procfile = "web: ./server\nworker: exec sleep 1000\n";
    tiny.push_with(&[("flynn.toml", &more), ("Procfile", procfile)])
        .await
        .ok();
    let release = tiny.release().await.unwrap();
    let formation = client
        .formation("tiny", &release.id)
        .await
        .unwrap()
        .unwrap();
    let counts = [("web", 2), ("worker", 1)].map(|(name, count)| (name.to_owned(), count));
    assert_eq!(formation.processes, counts.into());
    assert_eq!(client.routes("tiny").await.unwrap().len(), 3);
    assert_eq!(client.crons("tiny").await.unwrap()[0].overlap, cron.overlap);

    tiny.town.app("other").await;
    let wildcard = flynn_controller::model::NewRoute::http("*.other.test", "other-web");
    client.create_route("other", &wildcard).await.unwrap();
    for (name, is_added) in [
        ("login.other.test", false),
        ("*.example.test", false),
        ("Later.flynn.local.", false),
        ("flynn.local", false),
        ("203.0.113.10", false),
        ("admin.tiny.flynn.local", true),
    ] {
        let route = format!("route = ['{name}']");
        let said = tiny.push_with(&[("flynn.toml", &route)]).await;
        said.ok().shows(match is_added {
            true => "leads to the app",
            false => "could take requests for other apps",
        });
    }
    assert_eq!(client.routes("tiny").await.unwrap().len(), 4);

    let mut closed = flynn_controller::model::NewRoute::http("closed.test", "tiny-web");
    closed.policy.maintenance = Some("Back soon".to_owned());
    client.create_route("tiny", &closed).await.unwrap();
    for name in ["closed.test/api", "another.test"] {
        let cron = "cron.tidy = { schedule = '@daily', command = 'true' }";
        let settings = format!("route = ['{name}']\n{cron}");
        let said = tiny.push_with(&[("flynn.toml", &settings)]).await;
        said.ok().shows("would be open to all");
    }
    let crons = client.crons("tiny").await.unwrap();
    assert!(crons.iter().any(|cron| cron.name == "tidy"), "{crons:?}");
    assert_eq!(client.routes("tiny").await.unwrap().len(), 5);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn routes_are_added_in_any_order_and_beside_one_that_is_refused() {
    let tiny = Tiny::new().await;
    let settings = "route = ['a.test/shop', '*.b.test', 'a.test']";
    let said = tiny.push_with(&[("flynn.toml", settings)]).await;
    said.ok().shows("a.test/shop leads to the app");
    said.ok().shows("route *.b.test of its flynn.toml");
    said.shows("`git commit --allow-empty`");
    let many = format!("route = [{}'c.test']", "'*.b.test', ".repeat(20));
    tiny.push_with(&[("flynn.toml", &many)]).await.ok();
    assert_eq!(tiny.town.client.routes("tiny").await.unwrap().len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cron_is_added_beside_one_that_is_refused() {
    let tiny = Tiny::new().await;
    let cron = "schedule = '@daily'\ncommand = 'true'";
    let settings = format!("[cron.A]\n{cron}\n[cron.b]\n{cron}");
    let said = tiny.push_with(&[("flynn.toml", &settings)]).await;
    said.ok().shows("cron A of its flynn.toml");
    said.shows("b runs at @daily");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_route_that_is_there_is_known_in_any_spelling() {
    let tiny = Tiny::new().await;
    let route = flynn_controller::model::NewRoute::http("www.example.test", "tiny-web");
    tiny.town.client.create_route("tiny", &route).await.unwrap();
    let settings = "route = ['WWW.Example.test.', 'next.example.test']";
    let said = tiny.push_with(&[("flynn.toml", settings)]).await;
    said.ok().shows("next.example.test leads to the app");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whoever_may_only_push_raises_no_limit_that_protects_others() {
    let tiny = Tiny::live().await;
    for limit in ["memory = '2G'", "temp_disk = '1T'", "max_pids = 100000"] {
        let text = format!("[limit.web]\n{limit}\n");
        let said = tiny.push_with(&[("flynn.toml", &text)]).await;
        said.refused()
            .shows("`flynn limit set web`")
            .shows("`flynn deploy`");
    }
    tiny.push_with(&[("flynn.toml", "[limit.web]\nmemory = '1G'\n")])
        .await
        .ok();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pushed_link_does_not_tell_whether_its_target_exists() {
    let tiny = Tiny::new().await;
    std::os::unix::fs::symlink("/no/such/file", tiny.checkout.dir.join("Dockerfile")).unwrap();
    let said = tiny.push_with(&[("Procfile", "\n")]).await;
    said.shows("Its Dockerfile is not used");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_app_may_be_in_a_directory_of_its_repository() {
    let tiny = Tiny::new().await;
    fs::create_dir_all(tiny.checkout.dir.join("apps")).unwrap();
    let to = "apps/small";
    tiny.checkout
        .git_ok(&["rm", "-q", "--cached", "Procfile"])
        .await;
    fs::create_dir(tiny.checkout.dir.join(to)).unwrap();
    for file in ["Procfile", "server", "version"] {
        fs::rename(
            tiny.checkout.dir.join(file),
            tiny.checkout.dir.join(to).join(file),
        )
        .unwrap();
    }
    let inside = "release = 'echo from inside'";
    let files = [
        (
            "flynn.toml",
            "directory = { tiny = 'apps/small', other = 'x' }",
        ),
        ("apps/small/flynn.toml", inside),
        (".slugignore", "apps/small/drafts"),
    ];
    let said = tiny.push_with(&files).await;
    said.ok()
        .shows("| from inside")
        .shows("The .slugignore at the top is not used");
    tiny.answers("version 1 setting None").await;

    for (text, why) in [
        (
            "directory = '../..'",
            "flynn.toml: directory ../.. is not in the code",
        ),
        (
            "directory = { other = 'x' }",
            "flynn.toml: directory names none for tiny; add `tiny = \"PATH\"`",
        ),
        (
            "directry = 'x'",
            "flynn.toml: directry is not known: did you mean directory?",
        ),
    ] {
        tiny.push_with(&[("flynn.toml", text)])
            .await
            .refused()
            .shows(why);
    }
    let file = tiny.checkout.dir.join("flynn.toml");
    fs::remove_file(&file).unwrap();
    std::os::unix::fs::symlink("/proc/self/environ", &file).unwrap();
    let said = tiny.push_with(&[]).await;
    said.refused()
        .shows("flynn.toml: it must be a file, of 64 KiB at most");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn as_many_builds_run_as_there_are_processors_and_the_others_say_that_they_wait() {
    let slow = Slow::new().await;
    let town = &slow.tiny.town;
    // The host has two processors. A job that has reserved most of them changes nothing.
    let cpu = Limits {
        request: Some(1500),
        limit: Some(1500),
    };
    let resources = ProcessResources {
        cpu: Some(cpu),
        ..ProcessResources::default()
    };
    let busy = NewJob {
        args: ["sleep", "1000"].map(str::to_owned).to_vec(),
        resources: Some(resources),
        ..NewJob::default()
    };
    town.app("busy").await;
    town.client.run("busy", &busy).await.unwrap();
    town.app("second").await;
    town.app("third").await;
    let mut first = Pushing::start(&slow.tiny.checkout, "tiny");
    first.shows("-----> Working").await;
    assert!(slow.is_running().await);
    let mut second = Pushing::start(&slow.tiny.checkout, "second");
    second.shows("-----> Working").await;
    let mut third = Pushing::start(&slow.tiny.checkout, "third");
    third.shows("-----> Waiting for other builds to end").await;
    first.stop().await;
    third.shows("-----> Working").await;
    second.stop().await;
    third.stop().await;
}
