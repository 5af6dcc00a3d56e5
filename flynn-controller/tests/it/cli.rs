//! The command `flynn` against the API.

mod advice;
mod clusters;
mod health;
mod limits;
mod logout;
mod output;
mod remotes;

use std::{net::TcpListener, process::Output, sync::Arc};

use axum::{
    extract::Request,
    http::StatusCode,
    middleware::{Next, from_fn},
    response::IntoResponse as _,
};
use flynn_controller::{
    Platform,
    cli::config::{Cluster, Config},
    model::{App, EventKind, EventQuery},
};
use flynn_sched::{Cluster as _, ClusterState, Phase};
use futures::future::join_all;
use tempfile::TempDir;
use tokio::{process::Command, time::timeout};

use crate::{
    streams::{FakeStreams, KILLED},
    world::{DEADLINE, KEY, World, event_where, release_of, scale_to},
};

/// Somebody whose configuration names one cluster, outside of any git repository.
pub(crate) struct User {
    pub(crate) dir: TempDir,
}

impl User {
    pub(crate) async fn of(world: &mut World, platform: Platform) -> Self {
        let url = world.serve(platform).await;
        Self::at(url.trim_start_matches("http://"))
    }

    /// Somebody whose controller is at this address.
    pub(crate) fn at(addr: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let cluster = Cluster {
            name: "test".to_owned(),
            key: KEY.to_owned(),
            controller_url: "http://controller.example.com".to_owned(),
            git_url: String::new(),
            addresses: vec![addr.to_owned()],
            others: [].into(),
        };
        let mut config = Config::default();
        config.add(cluster, false, true).unwrap();
        config.save(&dir.path().join("flynnrc")).unwrap();
        Self { dir }
    }

    pub(crate) fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command
            .current_dir(self.dir.path())
            .env("FLYNNRC", self.dir.path().join("flynnrc"))
            .env_remove("FLYNN_APP")
            .env_remove("FLYNN_CLUSTER")
            .kill_on_drop(true);
        command
    }

    pub(crate) async fn flynn(&self, args: &str) -> Output {
        let mut command = self.command(FLYNN);
        command.args(args.split(' ')).output().await.unwrap()
    }

    /// What a command prints that must succeed.
    pub(crate) async fn says(&self, args: &str) -> String {
        let output = self.flynn(args).await;
        assert!(output.status.success(), "flynn {args}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// What a command tells beside its output, such as why it failed.
    pub(crate) async fn is_told(&self, args: &str) -> String {
        String::from_utf8(self.flynn(args).await.stderr).unwrap()
    }
}

impl World {
    /// Somebody who uses this world's controller.
    pub(crate) async fn user(&mut self) -> User {
        let platform = self.platform.clone();
        User::of(self, platform).await
    }

    /// The same, but a request for which `fault` names a status gets only that status.
    pub(crate) async fn user_with_faults(
        &mut self,
        fault: impl Fn(&Request) -> Option<StatusCode> + Clone + Send + Sync + 'static,
    ) -> User {
        let layer = from_fn(move |request: Request, next: Next| {
            let status = fault(&request);
            async move {
                match status {
                    Some(status) => status.into_response(),
                    None => next.run(request).await,
                }
            }
        });
        let platform = self.platform.clone();
        let url = self
            .serve_wrapped(platform, |router| router.layer(layer))
            .await;
        User::at(url.trim_start_matches("http://"))
    }
}

/// Starts the app `blog` with one job. Returns a user, the streams that the user reads, and the job's id.
async fn blog_with_streams(world: &mut World) -> (User, Arc<FakeStreams>, String) {
    let streams = Arc::new(FakeStreams::new());
    let platform = world.platform_with(Arc::<FakeStreams>::clone(&streams));
    let user = User::of(world, platform).await;
    world.blog(1).await;
    let state = world.cluster.snapshot().await.unwrap();
    let job = state.jobs().next().unwrap().id.to_string();
    (user, streams, job)
}

pub(crate) const FLYNN: &str = env!("CARGO_BIN_EXE_flynn");

#[tokio::test]
async fn a_private_key_is_never_sent() {
    let controller = TcpListener::bind("127.0.0.1:0").unwrap();
    controller.set_nonblocking(true).unwrap();
    let user = User::at(&controller.local_addr().unwrap().to_string());
    for (text, why) in [
        (
            "-----BEGIN OPENSSH PRIVATE KEY-----\nb3BlbnNzaA==\n-----END OPENSSH PRIVATE KEY-----\n",
            "id is a private key, and was not sent. Add the public one: `flynn key add id.pub`",
        ),
        (
            "PuTTY-User-Key-File-3: ssh-ed25519\n",
            "id is no public key, and was not sent",
        ),
    ] {
        std::fs::write(user.dir.path().join("id"), text).unwrap();
        // A command that connected would wait for an answer.
        let said = timeout(DEADLINE, user.is_told("key add id")).await;
        assert!(controller.accept().is_err(), "something was sent");
        let said = said.unwrap();
        assert!(said.contains(why), "{said}");
    }
}

#[tokio::test]
async fn variables_that_several_users_set_at_once_are_all_kept() {
    let mut world = World::with_hosts(0).await;
    let user = world.user().await;
    world.platform.create_app(App::named("blog")).await.unwrap();
    let commands: Vec<String> = (0..6).map(|n| format!("-a blog env set V{n}=1")).collect();
    join_all(commands.iter().map(|args| user.says(args))).await;
    let release = world.platform.current_release("blog").await.unwrap();
    let env = release.unwrap().env;
    assert_eq!(env.len(), commands.len(), "{env:?}");
}

#[tokio::test]
async fn what_a_job_wrote_cannot_command_the_terminal() {
    const LINE: &str = "\x1b]0;title\x07\x1b[31mred";
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let (user, streams, job) = blog_with_streams(&mut world).await;
    streams.write(&job, 1, "stdout", LINE);

    let piped = user.says("-a blog log -r").await;
    assert_eq!(piped.trim_end(), LINE);
    let on_terminal = async |args: &str| {
        let mut command = user.command("script");
        command.args(["-qc", &format!("{FLYNN} {args}"), "/dev/null"]);
        let output = command.output().await.unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    let shown = on_terminal("-a blog log -r").await;
    assert_eq!(shown.trim_end(), "^[]0;title^G\x1b[31mred\x1b[0m");
    // Errors repeat what others have said.
    let shown = on_terminal(&format!("-a blog env get '{LINE}'")).await;
    assert!(shown.contains("^[]0;title^G\x1b[31mred"), "{shown:?}");
}

#[tokio::test]
async fn a_log_that_is_cut_without_being_asked_says_so() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let (user, streams, job) = blog_with_streams(&mut world).await;
    streams.write(&job, 1, "stdout", "first");
    assert_eq!(user.is_told("-a blog log").await, "");
    for at_ms in 2..10_002 {
        streams.write(&job, at_ms, "stdout", "later");
    }
    let told = user.is_told("-a blog log").await;
    assert!(told.contains("Only the last 10000 lines"), "{told}");
    assert_eq!(user.is_told("-a blog log -n 10000").await, "");
}

#[tokio::test]
async fn whoever_creates_an_app_is_told_that_another_one_has_its_domain() {
    let mut world = World::with_hosts(0).await;
    let user = world.user().await;
    user.says("create early").await;
    user.says("-a early route add tls *.example.com --service early-web")
        .await;
    let output = user.flynn("create late").await;
    assert!(output.status.success(), "{output:?}");
    let said = String::from_utf8(output.stderr).unwrap();
    let why = "Another app has the domain late.example.com: give this one another with `flynn -a late route add http DOMAIN`.";
    assert!(said.contains(why), "{said}");
}

#[tokio::test]
async fn two_scales_of_different_types_both_succeed() {
    let mut world = World::with_hosts(1).await;
    let user = world.user().await;
    let app = world.platform.create_app(App::named("blog")).await.unwrap();
    let mut release = release_of(&app, "ok");
    let web = release.processes["web"].clone();
    release.processes.insert("worker".to_owned(), web);
    let crashing = release_of(&app, "crash").processes["web"].clone();
    release.processes.insert("clock".to_owned(), crashing);
    let release = world.platform.create_release(release).await.unwrap();
    let set = world.platform.set_release("blog", &release.id);
    set.await.unwrap();
    user.says("-a blog scale --no-wait clock=1").await;
    // No controller completes the first scale before the second one takes its place.
    let mut events = world.store().watch_events(None);
    let both_are_there = async {
        event_where(&mut events, "the second scale takes its place", |event| {
            event.kind == EventKind::ScaleRequest
                && event.data["state"] == "cancelled"
                && event.data["new_processes"]["clock"].is_null()
        })
        .await;
        world.controller()
    };
    let (_, _, _controller) = tokio::join!(
        user.says("-a blog scale web=2"),
        user.says("-a blog scale worker=1"),
        both_are_there
    );
}

#[tokio::test]
async fn a_release_is_compared_with_the_one_that_it_replaced() {
    let mut world = World::with_hosts(0).await;
    let user = world.user().await;
    user.says("create blog").await;
    user.says("-a blog env set FIRST=1").await;
    user.says("-a blog env set SECOND=1").await;
    let told = user.is_told("-a blog release rollback -y v1").await;
    assert!(told.contains("changes the variables SECOND"), "{told}");
    user.says("-a blog env set THIRD=1").await;
    let releases = user.says("-a blog release").await;
    let newest = releases.lines().nth(1).unwrap();
    assert!(newest.starts_with("v3"), "{releases}");
    assert!(newest.ends_with(" +THIRD"), "{releases}");
}

#[tokio::test]
async fn a_user_who_sets_port_is_told_that_the_host_sets_it() {
    let mut world = World::with_hosts(0).await;
    let user = world.user().await;
    world.platform.create_app(App::named("shop")).await.unwrap();
    let told = user.is_told("-a shop env set PORT=6000").await;
    assert!(told.contains("gets PORT from its host"), "{told}");
}

#[tokio::test]
async fn jobs_are_listed_with_what_they_use_also_if_a_host_does_not_say() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let (user, streams, job) = blog_with_streams(&mut world).await;
    let listed = user.says("-a blog ps").await;
    assert!(listed.contains(" -  "), "{listed}");
    streams.write(&job, 1, "stdout", "hello");
    let listed = user.says("-a blog ps").await;
    assert!(listed.contains("250 m  64 MiB"), "{listed}");
}

#[tokio::test]
async fn what_is_not_there_is_named_with_the_next_step() {
    let mut world = World::with_hosts(0).await;
    let platform = world.platform_with(Arc::new(FakeStreams::new()));
    let user = User::of(&mut world, platform).await;
    user.says("create blog").await;
    for (args, why) in [
        (
            "create blog",
            "app blog already exists; `flynn -a blog remote add` adds a git remote that leads to it",
        ),
        (
            "-a blog log -j web.99",
            "job web.99 does not exist; `flynn ps -A` lists the jobs",
        ),
        (
            "-a blog volume move /data",
            "volume /data does not exist; `flynn volume` lists the volumes",
        ),
        (
            "-a blog volume remove web /data",
            "volume /data of web does not exist; `flynn volume` lists the volumes",
        ),
        ("-a blgo ps", "app blgo does not exist; did you mean blog?"),
        (
            "-a shop ps",
            "app shop does not exist; `flynn apps` lists the apps, `flynn create shop` creates it",
        ),
        (
            "-a blog log -t web",
            "the app has no process type web: push it first",
        ),
        // As after the cluster's git URL has changed.
        ("info", "`flynn -a APP remote add`"),
        ("exlpain", "'explain'"),
    ] {
        let said = user.is_told(args).await;
        assert!(said.contains(why), "flynn {args}: {said}");
    }
}

#[tokio::test]
async fn a_command_fails_if_its_output_cannot_be_written() {
    let mut world = World::with_hosts(0).await;
    let user = world.user().await;
    user.says("create blog").await;
    let full = std::fs::File::options().write(true).open("/dev/full");
    let mut apps = user.command(FLYNN);
    let status = apps.arg("apps").stdout(full.unwrap()).status().await;
    assert_eq!(status.unwrap().code(), Some(1));
}

#[tokio::test]
async fn the_git_remote_of_a_renamed_app_is_removed_with_it() {
    let mut world = World::with_hosts(0).await;
    let _controller = world.controller();
    let user = world.user().await;
    let git = async |command| user.command("git").arg(command).output().await.unwrap();
    git("init").await;
    user.says("create blog").await;
    user.says("-a blog rename diary").await;
    assert_eq!(git("remote").await.stdout, b"flynn\n");
    user.says("-a diary delete -y").await;
    assert_eq!(git("remote").await.stdout, b"");
}

#[tokio::test]
async fn advice_names_the_cluster_if_the_user_has_several() {
    let mut world = World::with_hosts(0).await;
    let user = world.user().await;
    user.says("create shop").await;
    user.says("-a shop env set A=b").await;
    let add = "-a shop route add http www.example.org --maintenance";
    user.says(add).await;
    let said = user.says("-a shop explain").await;
    assert!(said.contains("flynn -a shop "), "{said}");
    user.says("cluster add -f --default other example.com key --git-url ssh://other")
        .await;
    let said = user.says("-c test -a shop explain").await;
    assert!(said.contains("flynn -c test -a shop "), "{said}");
    let told = user.is_told(&format!("-c test {add}")).await;
    assert!(told.contains("`flynn -c test -a shop route"), "{told}");
}

#[tokio::test]
async fn commands_after_a_deletion_stay_on_the_cluster_of_the_deleted_app() {
    let mut world = World::with_hosts(0).await;
    let _controller = world.controller();
    let user = world.user().await;
    user.command("git").arg("init").output().await.unwrap();
    user.says("create shop").await;
    user.says("cluster add -f --default other example.com key --git-url ssh://other")
        .await;
    for command in [
        "-a shop delete -y",
        "restore shop",
        "-a shop delete -y",
        "-a shop delete --purge -y",
        "create shop",
    ] {
        user.says(command).await;
    }
    world.platform.app("shop").await.unwrap();
}

#[tokio::test]
async fn whoever_uses_the_first_name_of_a_renamed_app_learns_which_app_that_is() {
    let mut world = World::with_hosts(0).await;
    let _controller = world.controller();
    let user = world.user().await;
    user.says("create blog").await;
    user.says("create next").await;
    user.says("-a blog rename diary").await;
    for (command, part) in [
        ("create blog", "it is called diary now"),
        ("-a next rename blog", "it is called diary now"),
        ("-a blog delete --purge", "Purge the app diary "),
    ] {
        let told = user.is_told(command).await;
        assert!(told.contains(part), "{command}: {told}");
    }
    user.says("-a diary delete -y").await;
    let told = user.is_told("-a blog info").await;
    assert!(told.contains("`flynn restore blog`"), "{told}");
}

#[tokio::test]
async fn a_git_remote_that_leads_to_the_app_is_replaced_without_asking() {
    let mut world = World::with_hosts(0).await;
    let user = world.user().await;
    let init = user.command("git").args(["init", "-q"]).status().await;
    assert!(init.unwrap().success());
    user.says("create blog").await;
    user.says("-a blog remote add").await;
    user.says("create -r other shop").await;
    let said = user.is_told("-a shop remote add").await;
    assert!(
        said.contains("There is a git remote flynn already"),
        "{said}"
    );
}

#[tokio::test]
async fn git_remotes_say_which_cluster_and_which_key_is_meant() {
    let mut world = World::with_hosts(0).await;
    let user = world.user().await;
    user.says("create blog").await;
    let path = user.dir.path().join("flynnrc");
    let mut config = Config::load(&path).unwrap();
    config.clusters[0].git_url = "ssh://b".to_owned();
    // Only the default has the right key.
    for (name, git_url) in [("twin", "ssh://b"), ("other", "ssh://a")] {
        let mut cluster = config.clusters[0].clone();
        name.clone_into(&mut cluster.name);
        git_url.clone_into(&mut cluster.git_url);
        cluster.key = "wrong".to_owned();
        config.clusters.insert(0, cluster);
    }
    config.save(&path).unwrap();
    let git = async |args: &str| {
        let status = user.command("git").args(args.split(' ')).status().await;
        assert!(status.unwrap().success());
    };
    git("init -q").await;
    git("remote add staging ssh://b/blog.git").await;
    user.says("ps").await;

    git("remote add production ssh://a/blog.git").await;
    let said = user.is_told("ps").await;
    assert!(
        said.contains("(production: other, staging: test)"),
        "{said}"
    );
    user.says("-c test ps").await;
    user.says("-a staging ps").await;
    git("config flynn.remote staging").await;
    user.says("ps").await;
}

#[tokio::test]
async fn whoever_links_apps_is_told_where_the_other_one_answers() {
    let mut world = World::with_hosts(0).await;
    let user = world.user().await;
    user.says("create shop").await;
    user.says("create api").await;
    let said = user.is_told("-a shop link add api").await;
    assert!(said.contains("http://web.api.discoverd:5000"), "{said}");
}

#[tokio::test]
async fn a_command_that_ended_with_its_job_says_so() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let platform = world.platform_with(Arc::new(FakeStreams::new()));
    let user = User::of(&mut world, platform).await;
    let app = world.platform.create_app(App::named("blog")).await.unwrap();
    for (behaviour, is_told) in [("ok", false), ("hang", true)] {
        let release = world.platform.create_release(release_of(&app, behaviour));
        let release = release.await.unwrap();
        world.platform.scale(scale_to(&release, 1)).await.unwrap();
        let has_job = |state: &ClusterState| {
            let phase = if is_told { Phase::Starting } else { Phase::Up };
            state.jobs().any(|job| job.status.phase == phase)
        };
        world.until("the job is there", has_job).await;
        let jobs = world.platform.jobs("blog").await.unwrap();
        let exec = format!("-a blog exec {} {KILLED}", jobs[0].uuid);
        let output = user.flynn(&exec).await;
        assert_eq!(output.status.code(), Some(137), "{output:?}");
        let said = String::from_utf8(output.stderr).unwrap();
        let why = "web.1 ended, and the command with it; `flynn ps` lists the jobs that run";
        assert_eq!(said.contains(why), is_told, "{said}");
    }
}

#[tokio::test]
async fn commands_of_other_platforms_do_what_their_users_expect() {
    let mut world = World::with_hosts(0).await;
    let user = world.user().await;
    user.says("apps:create blog").await;
    user.says("-a blog config:set COLOUR=red").await;
    user.says("config:set -a blog COLOUR=blue").await;
    assert_eq!(user.says("-a blog config:get COLOUR").await, "blue\n");
    user.says("-a blog domains:add www.example.org").await;
    let routes = user.says("-a blog domains").await;
    assert!(routes.contains("www.example.org"), "{routes}");
    assert_eq!(
        user.says("-a blog open").await,
        "http://blog.example.com/\n"
    );
    user.says("-a blog rollback --yes v1").await;
    assert_eq!(user.says("-a blog config:get COLOUR").await, "red\n");
    assert!(user.says("-a blog releases").await.starts_with("RELEASE"));
    let told = user.is_told("apps:destroy blog").await;
    assert!(told.contains("name the app with `-a blog`"), "{told}");
    for (command, tip) in [
        ("maintenance:on", "--maintenance"),
        ("maintenance:off", "--no-maintenance"),
        ("run -e A=1 printenv A", "flynn run env NAME=VALUE"),
    ] {
        let told = user.is_told(&format!("-a blog {command}")).await;
        assert!(told.contains(tip), "{told}");
    }
}

#[tokio::test]
async fn a_renamed_app_is_found_by_both_names_and_its_jobs_run_on() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let user = world.user().await;
    let release = world.blog(0).await;
    user.says("-a blog scale web=1").await;
    user.says("-a blog volume add web /data").await;
    // The volume has brought a new job.
    world.until_up(&release, "web", 1).await;
    user.says("-a blog deployment strategy all-at-once").await;
    let state = world.cluster.snapshot().await.unwrap();
    let running = state.jobs().find(|job| job.status.phase == Phase::Up);
    let running = Arc::clone(running.unwrap());
    user.says("create other").await;
    let taken = user.is_told("-a blog rename other").await;
    assert!(taken.contains("app other already exists"), "{taken}");
    let said = user.says("-a blog rename shop").await;
    assert!(said.starts_with("blog is called shop now."), "{said}");
    for name in ["blog", "shop"] {
        let info = user.says(&format!("-a {name} info")).await;
        assert!(info.starts_with("=== shop\n"), "{info}");
        assert!(info.contains("http://blog.example.com/"), "{info}");
        assert!(info.contains("http://shop.example.com/"), "{info}");
        let volumes = user.says(&format!("-a {name} volume")).await;
        assert!(volumes.contains("/data"), "{volumes}");
    }
    let routes = world.platform.routes("shop").await.unwrap();
    assert!(
        routes
            .iter()
            .all(|route| route.service.as_str() == "blog-web")
    );
    let taken = user.is_told("create blog").await;
    assert!(taken.contains("app blog already exists"), "{taken}");
    // Something that the controller does after it has seen the new name.
    user.says("-a shop scale web=2").await;
    let state = world.cluster.snapshot().await.unwrap();
    let now = state.job(&running.id).expect("the job is there");
    assert_eq!(now.spec, running.spec);
    assert!(!now.is_stopping);
    user.says("-a shop rename blog").await;
    assert!(!user.flynn("-a shop info").await.status.success());
    user.says("-a blog rename last").await;
    user.says("-a blog delete -y").await;
    user.says("create blog").await;
    user.says("create last").await;
}

#[tokio::test]
async fn a_command_that_cannot_be_done_says_what_to_type_instead() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let user = world.user().await;
    world.blog(1).await;
    user.says("-a blog autoscale web --max 4").await;
    for (args, why) in [
        (
            "-a blog scale web=6",
            "web follows its load and has 1 to 4 jobs; `flynn -a blog autoscale web --max 6` changes that",
        ),
        (
            "-a blog restart web.1",
            "web.1 is a job: `flynn -a blog restart web` replaces all jobs of web, `flynn -a blog kill web.1` only this one",
        ),
        (
            "-a blog route add http https://www.example.org/shop",
            "`flynn route add http www.example.org/shop`",
        ),
        (
            "route add www.shop.test",
            "`flynn route add http www.shop.test`",
        ),
        ("status", "`flynn ps`"),
        ("ssh", "`flynn exec web.1`"),
        ("secrets list", "`flynn env`"),
    ] {
        let said = user.is_told(args).await;
        assert!(said.contains(why), "flynn {args}: {said}");
    }
    // A restart changes no count, whatever the bounds are.
    user.says("-a blog autoscale web --min 2").await;
    user.says("-a blog restart web").await;
    // A count that was sent back could undo somebody's scale. The command may print the autoscaler's request, which follows its own.
    let events = world.store().events(&EventQuery::default()).await.unwrap();
    let restart = events.iter().find(|it| it.data["restart"][0] == "web");
    assert_eq!(
        restart.unwrap().data["new_processes"],
        serde_json::json!({})
    );
}

#[tokio::test]
async fn a_scale_shows_all_counts_to_programs() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let user = world.user().await;
    let app = world.platform.create_app(App::named("blog")).await.unwrap();
    let mut release = release_of(&app, "ok");
    for name in ["clock", "worker"] {
        let web = release.processes["web"].clone();
        release.processes.insert(name.to_owned(), web);
    }
    let release = world.platform.create_release(release).await.unwrap();
    let set = world.platform.set_release("blog", &release.id);
    set.await.unwrap();
    user.says("-a blog scale worker=1").await;
    let shown = user.says("--json -a blog scale web=2").await;
    let counts: serde_json::Value = serde_json::from_str(&shown).unwrap();
    assert_eq!(
        counts,
        serde_json::json!({ "clock": 0, "web": 2, "worker": 1 })
    );
}
