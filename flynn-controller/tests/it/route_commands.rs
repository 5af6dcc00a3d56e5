//! `flynn route`, as people type it.

use std::process::Stdio;

use flynn_controller::model::{App, Port, PortService, ProcessType, Release};
use flynn_discovery::backend::{Condition, Key};
use flynn_router::{Certificate, PrivateKey, RouteStore as _};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    time::timeout,
};

use crate::{
    cli::{FLYNN, User},
    world::{DEADLINE, World},
};

#[tokio::test]
async fn rules_of_a_route_are_set_shown_and_taken_back() {
    let mut world = World::with_hosts(0).await;
    let platform = world.platform.clone();
    let user = User::of(&mut world, platform.clone()).await;
    user.says("create shop").await;
    user.says("create next").await;
    let add = "-a shop route add http www.example.org --redirect-to https://example.org/ --rate-limit 10/s,50 --max-body 10M --timeout 30s";
    user.says(add).await;
    let policy = async || {
        let routes = platform.routes("shop").await.unwrap();
        let rule = routes[0].rule.as_http().unwrap();
        serde_json::to_string(&rule.policy).unwrap()
    };
    assert_eq!(
        policy().await,
        r#"{"redirect_to":"https://example.org","rate_limit":"10/s,50","max_body_bytes":10485760,"timeout_ms":30000}"#
    );
    let update = "-a shop route update www.example.org";
    let unset = "--no-redirect-to --no-rate-limit --no-max-body --no-timeout";
    user.says(&format!(
        "{update} {unset} --split next-web=10 --maintenance Soon. --hsts --sticky"
    ))
    .await;
    let mut command = user.command(FLYNN);
    command.args(format!("{update} --basic-auth anna").split(' '));
    let mut child = command.stdin(Stdio::piped()).spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    stdin.write_all(b"secret\n").await.unwrap();
    assert!(child.wait().await.unwrap().success());
    assert_eq!(
        policy().await,
        r#"{"basic_auth":{"user":"anna"},"maintenance":"Soon.","split":{"next-web":10}}"#
    );
    let listed = user.says("-a shop route").await;
    let shown = "hsts; sticky; basic-auth anna; maintenance \"Soon.\"; split next-web=10\n";
    assert!(listed.contains(shown), "{listed}");
    let mut command = user.command("script");
    let script = format!("stty cols 80; {FLYNN} -a shop route");
    let output = command.args(["-qc", &script, "/dev/null"]).output().await;
    let output = String::from_utf8(output.unwrap().stdout).unwrap();
    assert!(output.contains("split"), "{output}");
    for line in output.lines() {
        assert!(line.trim_end().len() <= 80, "{output}");
    }
    user.says(&format!(
        "{update} --no-basic-auth --no-maintenance --no-split"
    ))
    .await;
    assert_eq!(policy().await, "{}");
    for (option, why) in [
        ("--rate-limit fast", "such as 10/s"),
        (
            "--redirect-to example.org",
            "such as https://www.example.com",
        ),
        ("--split next-web=60,shop-web=60", "split of 120 %"),
        ("--timeout 30", "write a time as"),
    ] {
        let said = user.is_told(&format!("{update} {option}")).await;
        assert!(said.contains(why), "{said}");
    }
}

#[tokio::test]
async fn a_change_that_is_made_while_a_password_is_typed_is_kept() {
    let mut world = World::with_hosts(0).await;
    let user = world.user().await;
    user.says("create shop").await;
    user.says("-a shop route add http www.example.org").await;
    let update = "-a shop route update www.example.org";
    let script = format!("{FLYNN} {update} --basic-auth anna");
    let mut command = user.command("script");
    command.args(["-qc", &script, "/dev/null"]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let mut stdout = BufReader::new(child.stdout.take().unwrap());
    let mut prompt = Vec::new();
    let asked = timeout(DEADLINE, stdout.read_until(b':', &mut prompt)).await;
    asked.expect("the password is asked for").unwrap();
    user.says(&format!("{update} --sticky")).await;
    stdin.write_all(b"secret\n").await.unwrap();
    let ended = timeout(DEADLINE, child.wait()).await;
    ended.expect("the command ends").unwrap();
    let listed = user.says("-a shop route").await;
    assert!(listed.contains("sticky; basic-auth anna"), "{listed}");
}

#[tokio::test]
async fn who_answers_is_changed_with_the_options_that_said_it_first() {
    let mut world = World::with_hosts(0).await;
    let platform = world.platform.clone();
    let user = User::of(&mut world, platform.clone()).await;
    user.says("create shop").await;
    user.says("-a shop route add http www.example.org --sticky")
        .await;
    let update = "-a shop route update www.example.org";
    user.says(&format!("{update} --leader --sticky=no -s shop-next"))
        .await;
    let route = platform.routes("shop").await.unwrap().remove(0);
    assert!(route.leader && !route.rule.as_http().unwrap().sticky);
    assert_eq!(route.service.as_str(), "shop-next");
    user.says("-a shop route add tcp -s shop-db").await;
    user.says("-a shop route update tcp:3000 --leader").await;
    let said = user.is_told("-a shop route update tcp:3000 --sticky").await;
    assert!(said.contains("TCP route: leave out"), "{said}");
}

/// Makes a release current whose process types listen so.
async fn release(world: &World, app: &App, ports: &[(&str, &str)]) {
    let process = |(name, proto): &(&str, &str)| {
        let port = Port {
            proto: (*proto).to_owned(),
            service: Some(PortService {
                name: format!("{}-{name}", app.name),
                ..PortService::default()
            }),
            ..Port::default()
        };
        let process = ProcessType {
            ports: vec![port],
            ..ProcessType::command(["ok"])
        };
        ((*name).to_owned(), process)
    };
    let release = Release {
        app_id: app.id.clone(),
        processes: ports.iter().map(process).collect(),
        ..Release::default()
    };
    let release = world.platform.create_release(release).await.unwrap();
    let set = world.platform.set_release(&app.id, &release.id);
    set.await.unwrap();
}

#[tokio::test]
async fn a_new_route_leads_to_a_service_that_is_there() {
    let mut world = World::with_hosts(0).await;
    let platform = world.platform.clone();
    let user = User::of(&mut world, platform.clone()).await;
    let app = platform.create_app(App::named("post")).await.unwrap();
    let add = async |kind: &str, answer: &str| {
        let output = user.flynn(&format!("-a post route add {kind}")).await;
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        match output.status.success() {
            true => {
                let route = platform.routes("post").await.unwrap().remove(0);
                assert_eq!(route.service.as_str(), answer);
            }
            false => assert!(said.contains(answer), "{said}"),
        }
    };
    add("tcp", "post has no service yet: push it first").await;
    add("http www.example.org", "post-web").await;
    release(&world, &app, &[("smtp", "tcp")]).await;
    add("tcp", "post-smtp").await;
    add("udp", "post has no service for udp").await;
    release(
        &world,
        &app,
        &[("smtp", "tcp"), ("imap", "tcp"), ("dns", "udp")],
    )
    .await;
    add(
        "tcp",
        "post has no post-web: name one of its services with --service: post-imap, post-smtp",
    )
    .await;
    add("udp", "post-dns").await;
}

#[tokio::test]
async fn whoever_asks_for_a_taken_domain_is_told_who_has_it() {
    let mut world = World::with_hosts(0).await;
    let user = world.user().await;
    user.says("create blog").await;
    user.says("create shop").await;
    user.says("-a shop route add http www.example.org").await;
    for (app, why) in [
        ("blog", "Duplicate route: shop has www.example.org\n"),
        (
            "shop",
            "Duplicate route: shop has www.example.org already; `flynn -a shop route update www.example.org` changes it\n",
        ),
    ] {
        let add = format!("-a {app} route add http www.example.org");
        let said = user.is_told(&add).await;
        assert!(said.ends_with(why), "{said}");
    }
}

#[tokio::test]
async fn the_url_of_a_new_certificate_has_the_port_of_the_routers() {
    let mut world = World::with_hosts(0).await;
    // An address stands for a name here: no name server is asked.
    let here = flynn_router::Domain::parse("127.0.0.1").unwrap();
    let platform = world.platform.clone().with_auto_tls(here);
    let user = User::of(&mut world, platform.clone()).await;
    user.says("create shop").await;
    user.says("create router").await;
    user.says("-a router env set HTTPS_PORT=8443").await;
    let mut command = user.command(FLYNN);
    command.args("-a shop route add http 127.0.0.1 --auto-tls".split(' '));
    let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
    let mut said = BufReader::new(child.stderr.take().unwrap()).lines();
    let mut next = async || timeout(DEADLINE, said.next_line()).await.unwrap().unwrap();
    assert!(next().await.unwrap().starts_with("Obtaining"));
    let route = platform.routes("shop").await.unwrap().remove(0);
    let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let key = PrivateKey::new(made.signing_key.serialize_pem());
    let certificate = Certificate::new(&made.cert.pem(), key).unwrap();
    let store = world.store().routes();
    let put = store.put(route.with_certificate(certificate), Condition::Present);
    put.await.unwrap();
    assert_eq!(next().await.unwrap(), "https://127.0.0.1:8443 works.");
}

#[tokio::test]
async fn a_damaged_route_is_removed_by_its_id() {
    let mut world = World::with_hosts(0).await;
    let user = world.user().await;
    user.says("create shop").await;
    let add = "-a shop route add http www.example.org";
    user.says(add).await;
    let id = world.platform.routes("shop").await.unwrap()[0].id;
    let key = Key::parse(format!("router/routes/{id}")).unwrap();
    let damage = world.backend.put(&key, "{".into(), Condition::Any);
    damage.await.unwrap();
    user.says(&format!("-a shop route remove {id}")).await;
    user.says(add).await;
}
