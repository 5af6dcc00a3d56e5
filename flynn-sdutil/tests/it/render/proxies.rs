//! `sdutil render` with the real HAProxy and the real nginx, under requests without pause.

use std::{
    collections::BTreeSet,
    fs, io,
    path::Path,
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use flynn_discovery::{
    Instance, RegisterOptions, Registration, Registry, ServiceName, backend::Condition,
};
use flynn_router::{DiscoveryRouteStore, Domain, HttpPolicy, PathPrefix, Route, RouteStore as _};
use nix::{
    sys::{
        signal::{Signal, kill},
        wait::waitpid,
    },
    unistd::{Pid, Uid},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    process::{Child, Command},
    task::{JoinHandle, JoinSet},
    time::Instant,
};

use crate::fixture::{Discovery, file, free_port, within};

/// An app's job: a server that answers with its name, registered as a host would.
struct Job {
    name: &'static str,
    addr: String,
    registration: Registration,
    server: JoinHandle<()>,
}

impl Job {
    async fn start(registry: &Registry, service: &str, name: &'static str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let server = tokio::spawn(async move {
            // The connections end with the server.
            let mut connections = JoinSet::new();
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                connections.spawn(answer(stream, name));
            }
        });
        let service = ServiceName::parse(service).unwrap();
        let instance = Instance::new(name, addr.clone(), "http").unwrap();
        let options = RegisterOptions::default();
        let registration = registry.register(&service, instance, options).await;
        Self {
            name,
            addr,
            registration: registration.unwrap(),
            server,
        }
    }

    /// Ends as a host ends its jobs: out of discovery first, and stopped a second later. On a busy machine that second begins
    /// when the proxy at `port` sends no new connection to the job.
    async fn stop(self, conf: &Path, port: u16) {
        self.registration.deregister().await.unwrap();
        within("the job to leave the file", async {
            while file(conf).await.contains(&self.addr) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        })
        .await;
        within("the proxy to leave the job", async {
            let mut others = 0;
            while others < 50 {
                let answer = Client::new(port, "shop.test").get("/").await;
                let is_other = answer.is_ok_and(|(_, by)| by != self.name);
                others = if is_other { others + 1 } else { 0 };
            }
        })
        .await;
        // A replaced HAProxy still answers on its open connections for a second.
        tokio::time::sleep(Duration::from_secs(1)).await;
        self.server.abort();
    }
}

async fn answer(mut stream: TcpStream, name: &str) -> io::Result<()> {
    let mut head = Vec::new();
    while stream.read_buf(&mut head).await? > 0 {
        if head.ends_with(b"\r\n\r\n") {
            let is_forged = String::from_utf8_lossy(&head).contains("forged");
            let name = if is_forged { "forged" } else { name };
            if head.starts_with(b"GET /crash ") {
                break;
            }
            let cookie = "c".repeat(if head.starts_with(b"GET /login ") {
                9000
            } else {
                1
            });
            head.clear();
            let response = format!(
                "HTTP/1.1 200 OK\r\nSet-Cookie: a={cookie}\r\nContent-Length: {}\r\n\r\n{name}",
                name.len()
            );
            stream.write_all(response.as_bytes()).await?;
        }
    }
    Ok(())
}

/// One client of the proxy.
struct Client {
    port: u16,
    host: &'static str,
    connection: Option<TcpStream>,
}

impl Client {
    fn new(port: u16, host: &'static str) -> Self {
        Self {
            port,
            host,
            connection: None,
        }
    }

    /// The status and the body of the answer to one request, over the connection of the last one if that is still open.
    async fn get(&mut self, path: &str) -> io::Result<(u16, String)> {
        let mut stream = match self.connection.take() {
            Some(stream) => stream,
            None => TcpStream::connect(("127.0.0.1", self.port)).await?,
        };
        let request = format!("GET {path} HTTP/1.1\r\nHost: {}\r\n\r\n", self.host);
        stream.write_all(request.as_bytes()).await?;
        let mut answer = Vec::new();
        loop {
            if stream.read_buf(&mut answer).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let text = String::from_utf8_lossy(&answer).to_lowercase();
            let Some((head, body)) = text.split_once("\r\n\r\n") else {
                continue;
            };
            let length = head
                .lines()
                .find_map(|line| line.strip_prefix("content-length: "));
            if length.is_some_and(|length| length.parse() == Ok(body.len())) {
                if !head.contains("connection: close") {
                    self.connection = Some(stream);
                }
                let status = head
                    .split(' ')
                    .nth(1)
                    .and_then(|status| status.parse().ok());
                return Ok((status.unwrap_or(0), body.to_owned()));
            }
        }
    }

    /// Waits until `path` is answered like this.
    async fn wait_for(&mut self, path: &str, status: u16, body: &str) {
        within(
            &format!("{path} of {} to say {status} {body}", self.host),
            async {
                while !matches!(self.get(path).await, Ok((s, b)) if s == status && b.contains(body))
                {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            },
        )
        .await;
    }
}

/// Clients that send requests without pause.
struct Load {
    stop: Arc<AtomicBool>,
    clients: JoinSet<Outcomes>,
}

#[derive(Debug, Default)]
struct Outcomes {
    answered: usize,
    by: BTreeSet<String>,
    failed: Vec<String>,
}

impl Load {
    /// Each client keeps its connection or opens one for each request, and pauses between them.
    fn start(port: u16, clients: &[(bool, Duration)]) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let mut running = JoinSet::new();
        for &(keeps, pause) in clients {
            let stop = Arc::clone(&stop);
            running.spawn(async move {
                let mut outcomes = Outcomes::default();
                let mut client = Client::new(port, "shop.test");
                let mut asked = Instant::now();
                while !stop.load(Ordering::Relaxed) {
                    let before = std::mem::replace(&mut asked, Instant::now());
                    let is_kept = client.connection.is_some();
                    match client.get("/cart?id=1").await {
                        // HAProxy closes a connection that was idle for a second, as on a busy machine.
                        Err(_) if is_kept && before.elapsed() >= Duration::from_millis(990) => {}
                        Ok((200, by)) => {
                            outcomes.answered += 1;
                            outcomes.by.insert(by);
                        }
                        other => outcomes.failed.push(format!("{other:?}, keeps: {keeps}")),
                    }
                    if !keeps {
                        client.connection = None;
                    }
                    tokio::time::sleep(pause).await;
                }
                outcomes
            });
        }
        Self {
            stop,
            clients: running,
        }
    }

    async fn end(self) -> Outcomes {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = Outcomes::default();
        for outcomes in self.clients.join_all().await {
            all.answered += outcomes.answered;
            all.by.extend(outcomes.by);
            all.failed.extend(outcomes.failed);
        }
        all
    }
}

/// A proxy in the foreground, with processes of its own that end when they are asked to.
struct Proxy(Child);

impl Proxy {
    fn start(program: &str, args: &[&str]) -> Self {
        let child = Command::new(program)
            .args(args)
            .stdin(Stdio::null())
            .spawn();
        Self(child.unwrap())
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let pid = Pid::from_raw(self.0.id().unwrap().try_into().unwrap());
        kill(pid, Signal::SIGTERM).unwrap();
        waitpid(pid, None).unwrap();
    }
}

/// Renders to `conf`, starts the proxy, and lets jobs come and go under load.
async fn jobs_come_and_go(
    template: &Path,
    conf: &Path,
    port: u16,
    check: &str,
    reload: &str,
    start: impl FnOnce() -> Proxy,
    clients: &[(bool, Duration)],
) {
    let discovery = Discovery::start().await;
    let registry = &discovery.registry;
    let routes = DiscoveryRouteStore::new(Arc::clone(registry.backend()));
    let domain = |domain| Domain::parse(domain).unwrap();
    let service = |name| ServiceName::parse(name).unwrap();
    let git_port = free_port();
    let other_program = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let taken = other_program.local_addr().unwrap().port();
    let source = fs::read_to_string(template).unwrap();
    fs::write(
        template,
        format!("{{% set taken_ports = [{taken}] %}}{source}"),
    )
    .unwrap();
    let rules = HttpPolicy {
        maintenance: Some("closed".to_owned()),
        ..HttpPolicy::default()
    };
    for route in [
        Route::http(domain("shop.test"), service("shop-web"))
            .with_path(PathPrefix::parse("/admin").unwrap())
            .with_policy(rules.clone()),
        Route::http(domain("*.corp.test"), service("wild"))
            .with_path(PathPrefix::parse("/admin").unwrap())
            .with_policy(rules.clone()),
        Route::http(domain("own.corp.test"), service("shop-api")),
        Route::http(domain("*.team.corp.test"), service("shop-api")),
        Route::http(domain("part.corp.test"), service("shop-api"))
            .with_path(PathPrefix::parse("/a").unwrap()),
        Route::http(domain("plain.test"), service("shop-web")),
        Route::http(domain("plain.test"), service("shop-web"))
            .with_path(PathPrefix::parse("/my%2Dadmin").unwrap())
            .with_policy(rules.clone()),
        Route::http(domain("menu.test"), service("wild"))
            .with_path(PathPrefix::parse("/caf%C3%A9").unwrap())
            .with_policy(rules),
        Route::http(domain("shop.test"), service("shop-web"))
            .with_path(PathPrefix::parse("/admin/open").unwrap()),
        Route::tls(domain("shop.test"), service("shop-web")),
        Route::udp(git_port, service("git")).unwrap(),
        Route::http(domain("*"), service("rest")),
        Route::http(domain("*.test"), service("wild")),
        Route::http(domain("shop.test"), service("shop-web")),
        Route::http(domain("shop.test"), service("shop-api"))
            .with_path(PathPrefix::parse("/a'\"$p{i};/").unwrap()),
        Route::tcp(git_port, service("git")).unwrap(),
        Route::tcp(taken, service("git")).unwrap(),
    ] {
        routes.put(route, Condition::Absent).await.unwrap();
    }
    let first = Job::start(registry, "shop-web", "one").await;
    let _api = Job::start(registry, "shop-api", "api").await;
    let _wild = Job::start(registry, "wild", "wild").await;
    let _git = Job::start(registry, "git", "git").await;

    let (template, output) = (template.to_str().unwrap(), conf.to_str().unwrap());
    let render = ["render", "-t", template, "-o", output, "--check", check];
    let once = discovery.sdutil(&[&render[..], &["--once"]].concat());
    let outcome = once.outcome().await;
    assert_eq!((outcome.status, &*outcome.stderr), (0, ""), "{outcome:?}");
    let _proxy = start();
    let _sdutil = discovery.sdutil(&[&render[..], &["--reload", reload]].concat());
    let mut shop = Client::new(port, "shop.test");
    shop.wait_for("/", 200, "one").await;

    let load = Load::start(port, clients);
    let second = Job::start(registry, "shop-web", "two").await;
    shop.wait_for("/", 200, "two").await;
    // A request that fails at every job must not fail those of other clients.
    for _ in 0..4 {
        let _ = Client::new(port, "shop.test").get("/crash").await;
    }
    shop.wait_for("/login", 200, "two").await;
    first.stop(conf, port).await;
    let third = Job::start(registry, "shop-web", "three").await;
    let fourth = Job::start(registry, "shop-web", "four").await;
    tokio::join!(shop.wait_for("/", 200, "four"), second.stop(conf, port));
    third.stop(conf, port).await;
    let outcomes = load.end().await;
    assert_eq!(outcomes.failed, Vec::<String>::new());
    assert!(outcomes.answered > 500, "{outcomes:?}");
    assert_eq!(outcomes.by.len(), 4, "{outcomes:?}");

    // Routes are matched as the router matches them.
    for (host, path, status, body) in [
        ("shop.test", "/a'\"$p{i};", 200, "api"),
        ("shop.test", "/a'\"$p{i};/x", 200, "api"),
        ("shop.test", "/a'\"$p{i};x", 200, "four"),
        ("SHOP.test:80", "/", 200, "four"),
        // Only the router keeps its rules.
        ("shop.test", "/admin", 404, "no route leads here"),
        ("shop.test.", "/admin", 404, "no route leads here"),
        ("shop.test.:x", "/admin", 404, "no route leads here"),
        ("shop.test", "/%61dmin", 404, "no route leads here"),
        ("shop.test", "/ad%6Din", 404, "no route leads here"),
        ("shop.test", "/admin%2fx", 404, "no route leads here"),
        ("shop.test", "//admin", 404, "no route leads here"),
        ("shop.test", "/./admin", 404, "no route leads here"),
        ("shop.test", "/x/../admin", 404, "no route leads here"),
        ("shop.test", "/x/%2e%2E/admin", 404, "no route leads here"),
        ("shop.test", "/admin\\x", 404, "no route leads here"),
        ("shop.test", "/admin/open/..", 404, "no route leads here"),
        ("menu.test", "/caf%c3%a9", 404, "no route leads here"),
        ("plain.test", "/my-admin", 404, "no route leads here"),
        ("plain.test", "/my-admins", 200, "four"),
        ("shop.test", "/admin/open", 200, "four"),
        ("shop.test", "/.well-known/a%20b", 200, "four"),
        ("shop.test", "/?to=//%61dmin", 200, "four"),
        ("x.shop.test", "//%61dmin", 200, "wild"),
        ("x.shop.test", "/", 200, "wild"),
        // A wildcard's rules reach only the hosts without a nearer route for `/`.
        ("own.corp.test", "/a%2Fb", 200, "api"),
        ("own.corp.test", "//admin", 200, "api"),
        ("x.team.corp.test", "/a%2Fb", 200, "api"),
        ("x.corp.test", "//admin", 404, "no route leads here"),
        ("part.corp.test", "/a", 200, "api"),
        ("part.corp.test", "/%61dmin", 404, "no route leads here"),
        ("part.corp.test", "/a/../admin", 404, "no route leads here"),
        // The host must not stand in for the path.
        ("shop.test?", "/admin", 400, ""),
        ("shop.test/x", "/admin", 400, ""),
        ("shop.test:", "shop.test:/admin", 400, ""),
        // The app must see the host and the path that chose the route.
        ("a.test", "http://shop.test/", 400, ""),
        ("a.test:1,shop.test", "/", 400, ""),
        ("shop.test\r\nSCRIPT_NAME: /forged", "/", 200, "four"),
        ("shop.test\r\nForwarded: host=forged", "/", 200, "four"),
        ("shop.test\r\nX_Forwarded_For: forged", "/", 200, "four"),
        // After an upgrade to HTTP/2, the client could ask the app for any path.
        (
            "shop.test\r\nConnection: upgrade\r\nUpgrade: forged, H2c",
            "/",
            200,
            "four",
        ),
        (
            "shop.test\r\nConnection: upgrade\r\nUpgrade: forged",
            "/",
            200,
            "forged",
        ),
    ] {
        Client::new(port, host).wait_for(path, status, body).await;
    }
    // One proxy refuses these, and the other mends them.
    let whole_url = "http://forged?@shop.test/";
    let (_, body) = Client::new(port, "shop.test").get(whole_url).await.unwrap();
    assert_ne!(body, "forged");
    let mut dotted = Client::new(port, "shop.test.:8.0");
    let (status, _) = dotted.get("/admin").await.unwrap();
    assert!([400, 404].contains(&status), "{status}");
    let (status, _) = Client::new(port, "else").get("/").await.unwrap();
    assert!((502..=503).contains(&status), "no backend: {status}");
    Client::new(git_port, "any").wait_for("/", 200, "git").await;
    let all = routes.list().await.unwrap();
    let rest = all
        .iter()
        .find(|stored| stored.route.service.as_str() == "rest")
        .unwrap();
    routes.remove(&rest.route.id, Condition::Any).await.unwrap();
    Client::new(port, "else")
        .wait_for("/", 404, "no route leads here")
        .await;
    fourth.stop(conf, port).await;
}

#[tokio::test]
async fn haproxy_loses_no_request_while_jobs_come_and_go() {
    let dir = tempfile::tempdir().unwrap();
    let (template, conf, pid) = (
        dir.path().join("my.tmpl"),
        dir.path().join("haproxy.cfg"),
        dir.path().join("pid"),
    );
    let port = free_port();
    let source = format!(
        "{{% set address = '127.0.0.1' %}}{{% set port = {port} %}}{{% extends 'haproxy' %}}{}",
        // Only root can become another user.
        if Uid::effective().is_root() {
            ""
        } else {
            "{% block global %}{% endblock %}"
        },
    );
    fs::write(&template, source).unwrap();
    let reload = format!("kill -USR2 $(cat {})", pid.display());
    let start = || {
        Proxy::start(
            "haproxy",
            &[
                "-W",
                "-q",
                "-f",
                conf.to_str().unwrap(),
                "-p",
                pid.to_str().unwrap(),
            ],
        )
    };
    let (busy, slow) = (Duration::from_millis(1), Duration::from_millis(700));
    let clients = [(true, busy), (true, slow), (false, busy), (false, busy)];
    jobs_come_and_go(
        &template,
        &conf,
        port,
        "haproxy -c -q -f \"$FILE\"",
        &reload,
        start,
        &clients,
    )
    .await;
}

#[tokio::test]
async fn nginx_loses_no_request_while_jobs_come_and_go() {
    let dir = tempfile::tempdir().unwrap();
    let (template, conf) = (dir.path().join("my.tmpl"), dir.path().join("nginx.conf"));
    let port = free_port();
    let source = format!(
        "{{% set address = '127.0.0.1' %}}{{% set port = {port} %}}{{% extends 'nginx' %}}\n\
         {{% block main %}}daemon off; pid {d}/pid; error_log stderr crit;{user}{{% endblock %}}\n\
         {{% block http %}}access_log off; client_body_temp_path {d}/a; proxy_temp_path {d}/b; fastcgi_temp_path {d}/c;\n\
         uwsgi_temp_path {d}/e; scgi_temp_path {d}/f;{{% endblock %}}",
        d = dir.path().display(),
        user = if Uid::effective().is_root() {
            " user root;"
        } else {
            ""
        },
    );
    fs::write(&template, source).unwrap();
    let reload = format!("nginx -q -s reload -c {}", conf.display());
    let start = || Proxy::start("nginx", &["-c", conf.to_str().unwrap()]);
    // nginx closes idle connections when it reloads, and clients open new ones.
    let clients = [(false, Duration::from_millis(1)); 4];
    jobs_come_and_go(
        &template,
        &conf,
        port,
        "nginx -t -q -c \"$FILE\"",
        &reload,
        start,
        &clients,
    )
    .await;
}
