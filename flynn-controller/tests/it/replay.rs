//! Do the commands of the original Flynn's command line work with this controller?
//!
//! `tests/data/replay.txt` holds what that client sends for each of its commands, and what it needs of the answers. This test sends
//! it again, and `tests/data/replay-table.txt` tells for each command how that went. The table only grows: a command that worked must
//! go on working, and one that works now must be written down. `UPDATE_EXPECT=1` does that.

pub(crate) mod processes;

use std::{collections::BTreeMap, fmt::Write as _, path::Path, sync::Arc, time::Duration};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use flynn_controller::{
    Platform,
    http::attach::{self, FromJob},
    model::{App, Artifact, Formation, NewCertificate, NewRoute, PrivatePem, Release, Time},
    secret::is_sealed,
};
use serde_json::{Map, Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
    time::{Instant, timeout, timeout_at},
};

use self::processes::Processes;
use crate::{
    databases::Databases,
    postgres::Postgres,
    world::{KEY, World},
};

/// How long an event may take.
const PATIENCE: Duration = Duration::from_secs(20);

const DOMAIN: &str = "flynn.localhost";

#[tokio::test]
async fn commands_of_the_original_client_work_as_the_table_says() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let (server, databases) = (Postgres::start().await, Arc::new(Databases::default()));
    let mut streams = Processes::of(&world);
    // As if the cell's DNS led there.
    streams.env.insert("PGHOST".to_owned(), server.host());
    let provider = databases.serve().await;
    let platform = world
        .platform_with(Arc::new(streams))
        .with_default_route_domain(DOMAIN);
    let names = [
        "controller.flynn.localhost",
        "secure.shop.example.com",
        "www.shop.example.com",
    ];
    let pair = rcgen::generate_simple_self_signed(names.map(str::to_owned)).unwrap();
    let (certificate, key) = (pair.cert.pem(), pair.signing_key.serialize_pem());
    make_system_apps(&platform, &certificate, &key).await;
    let endpoint = world.serve(platform).await;
    let mut replay = Replay {
        addr: endpoint.strip_prefix("http://").unwrap().to_owned(),
        names: [
            ("time", Time::now().to_string()),
            ("certificate", certificate),
            ("private key", key),
            ("provider", provider),
        ]
        .map(|(name, value)| (name.to_owned(), value))
        .into(),
        databases,
        written: Vec::new(),
        sealed: BTreeMap::new(),
    };

    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data");
    let recording = std::fs::read_to_string(data.join("replay.txt")).unwrap();
    let path = data.join("replay-table.txt");
    let before = std::fs::read_to_string(&path).unwrap_or_default();
    let mut table: String = before
        .lines()
        .take_while(|line| line.starts_with('#'))
        .flat_map(|line| [line, "\n"])
        .collect();
    for command in recording.split("\n\n") {
        if let Some((command, calls)) = command.strip_prefix("$ ").and_then(|c| c.split_once('\n'))
        {
            let result = replay.run(calls).await;
            let result = result.unwrap_or_else(|difference| format!("no: {difference}"));
            writeln!(table, "{result} | {command}").unwrap();
        }
    }
    let mut worked = before.lines().filter(|line| line.starts_with("ok |"));
    let is_worse = worked.any(|line| !table.lines().any(|now| now == line));
    if std::env::var_os("UPDATE_EXPECT").is_some() && !is_worse {
        std::fs::write(&path, &table).unwrap();
    }
    assert!(
        table == before,
        "UPDATE_EXPECT=1 writes {}:\n{table}",
        path.display()
    );
}

/// The apps that the recording found. In the place of `postgres`, there is one that keeps nothing of the platform.
async fn make_system_apps(platform: &Platform, certificate: &str, key: &str) {
    let artifact = Artifact::slug("blob:system", "0".repeat(64), 1);
    let artifact = platform.create_artifact(artifact).await.unwrap();
    for name in [
        "discoverd",
        "flannel",
        "controller",
        "router",
        "blobstore",
        "gitreceive",
        "redis",
        "mariadb",
        "mongodb",
        "datastores",
    ] {
        let mut app = App::named(name);
        app.meta.insert(App::SYSTEM.to_owned(), "true".to_owned());
        let app = platform.create_app(app).await.unwrap();
        let mut release = Release {
            app_id: app.id.clone(),
            artifacts: vec![artifact.id.clone()],
            ..Release::default()
        };
        if name == "controller" {
            release.env = [("DEFAULT_ROUTE_DOMAIN", DOMAIN)].into();
            let mut route = NewRoute::http(format!("controller.{DOMAIN}"), "controller");
            route.certificate = Some(NewCertificate {
                cert: certificate.to_owned(),
                key: PrivatePem(key.to_owned()),
            });
            platform.create_route(&app.id, route).await.unwrap();
        }
        let release = platform.create_release(release).await.unwrap();
        platform.set_release(&app.id, &release.id).await.unwrap();
        let formation = Formation {
            app: app.id,
            release: release.id,
            ..Formation::default()
        };
        platform.put_formation(formation).await.unwrap();
    }
}

/// The place of the original client.
struct Replay {
    addr: String,
    /// What the placeholders of the recording stand for, each from the answer in which it first appeared.
    names: BTreeMap<String, String>,
    databases: Arc<Databases>,
    /// What the last job wrote, which may be no text.
    written: Vec<u8>,
    /// Passwords of databases, as `"NAME":"value"`: the recording has them clear, and the client passes on what it was given.
    sealed: BTreeMap<String, String>,
}

/// An answer whose body is still to come.
struct Answer {
    status: String,
    kind: String,
    body: BufReader<TcpStream>,
}

impl Replay {
    /// Sends the requests of a command. Gives `ok`, or why this controller need not answer as the original did; fails with the first
    /// difference.
    async fn run(&mut self, calls: &str) -> Result<String, String> {
        let mut streams = Vec::new();
        let mut lines = calls.lines();
        let mut result = "ok";
        while let Some(line) = lines.next() {
            let Some(request) = line.strip_prefix("> ") else {
                result = line;
                break;
            };
            let expected = lines.next().expect("an answer follows each request");
            if !expected.starts_with(|c: char| c.is_ascii_digit()) {
                let answer = self.send(request, "").await.json().await;
                if !is_orderly(&answer) {
                    let why = "neither an empty list nor an error in words";
                    return Err(difference(request, why, &answer));
                }
                result = expected;
                break;
            }
            streams.extend(self.call(request, expected).await?);
        }
        // The client opens a stream before it asks for what the stream is to tell.
        for (request, mut answer, mut wanted) in streams {
            let deadline = Instant::now() + PATIENCE;
            while !wanted.is_empty()
                && let Ok(Some(found)) = timeout_at(deadline, answer.next()).await
            {
                self.strike(&mut wanted, &found);
            }
            if !wanted.is_empty() {
                return Err(difference(request, "not all arrives", &wanted.into()));
            }
        }
        Ok(result.to_owned())
    }

    /// Sends a request and compares the answer; gives a stream back with what is to arrive on it.
    async fn call<'r>(
        &mut self,
        request: &'r str,
        expected: &str,
    ) -> Result<Option<(&'r str, Answer, Vec<Value>)>, String> {
        let (status, rest) = expected.split_once(' ').unwrap_or((expected, ""));
        let (form, wanted) = match rest.find(['{', '[']) {
            Some(start) => (rest[..start].trim(), rest[start..].parse().unwrap()),
            None => (rest, Value::Null),
        };
        let form = if status == "101" { "attach" } else { form };
        if let Ok(env) = serde_json::from_value(wanted["env"].clone())
            && request.starts_with("POST /providers/")
        {
            *self.databases.env.lock() = env;
        }
        let mut answer = self.send(request, form).await;
        let kind = match form {
            "attach" => "",
            "events" => "text/event-stream; charset=utf-8",
            "lines" => "text/plain",
            "" | "set" if wanted.is_null() => "",
            "" | "set" => "application/json",
            other => other,
        };
        let head = |status: &str, kind: &str| format!("{status} {kind}").trim_end().to_owned();
        let (found, expected) = (head(&answer.status, &answer.kind), head(status, kind));
        if found != expected {
            let why = format!("{found}, not {expected}");
            return Err(difference(request, &why, &answer.json().await));
        }
        let found = match form {
            "events" | "lines" => return Ok(Some((request, answer, list(wanted)))),
            "attach" => {
                let input = match wanted["stdin"].as_str().unwrap_or_default() {
                    "<written>" => std::mem::take(&mut self.written),
                    text => text.into(),
                };
                let (mut heard, written) = talk(answer.body, &input).await;
                heard["stdin"] = wanted["stdin"].clone();
                self.written = written;
                heard
            }
            _ if wanted.is_null() => return Ok(None),
            _ => answer.json().await,
        };
        if form == "set" {
            let mut wanted = list(wanted);
            for found in found.as_array().into_iter().flatten() {
                self.strike(&mut wanted, found);
            }
            if !wanted.is_empty() {
                return Err(difference(request, "not all is there", &found));
            }
        } else if let Err(at) = self.compare("answer", &wanted, &found) {
            return Err(difference(request, &format!("{at} differs"), &found));
        }
        Ok(None)
    }

    async fn send(&self, request: &str, form: &str) -> Answer {
        let mut filled = request.to_owned();
        for (name, value) in &self.names {
            let value = json!(value).to_string();
            filled = filled.replace(&format!("<{name}>"), value.trim_matches('"'));
        }
        for (clear, sealed) in &self.sealed {
            filled = filled.replace(clear, sealed);
        }
        let mut words = filled.splitn(3, ' ');
        let (method, path) = (words.next().unwrap(), words.next().unwrap());
        let body = words.next().unwrap_or_default();
        let accept = match form {
            "attach" => "Connection: upgrade\r\nUpgrade: flynn-attach/0",
            "events" => "Connection: close\r\nAccept: text/event-stream\r\nLast-Event-Id: 0",
            "lines" => "Connection: close",
            _ => "Connection: close\r\nAccept: application/json",
        };
        let mut head = format!(
            "{method} {path} HTTP/1.1\r\nHost: controller.{DOMAIN}\r\n{accept}\r\nContent-Type: application/json\r\n"
        );
        // Who asks for the authority's certificate has no key yet.
        if path != "/ca-cert" {
            let pair = BASE64_STANDARD.encode(format!(":{KEY}"));
            write!(head, "Authorization: Basic {pair}\r\n").unwrap();
        }
        let mut stream = TcpStream::connect(&self.addr).await.unwrap();
        let request = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut body = BufReader::new(stream);
        let (mut status, mut kind) = (String::new(), String::new());
        loop {
            let mut line = String::new();
            body.read_line(&mut line).await.unwrap();
            match line.trim_end().split_once(' ') {
                None => break,
                Some(("content-type:", value)) => value.clone_into(&mut kind),
                Some(("HTTP/1.1", value)) => value[..3].clone_into(&mut status),
                Some(_) => {}
            }
        }
        Answer { status, kind, body }
    }

    /// Strikes out the first of the wanted values that this is.
    fn strike(&mut self, wanted: &mut Vec<Value>, found: &Value) {
        for (at, value) in wanted.iter().enumerate() {
            let names = self.names.clone();
            if self.compare("", value, found).is_ok() {
                wanted.remove(at);
                return;
            }
            self.names = names;
        }
    }

    /// Is all there that is wanted? More may be. Fails with the place of the first difference.
    fn compare(&mut self, at: &str, wanted: &Value, found: &Value) -> Result<(), String> {
        let is_same = match (wanted, found) {
            (Value::Object(wanted), Value::Object(found)) => {
                for (name, value) in wanted {
                    let found = found.get(name).unwrap_or(&Value::Null);
                    if found.as_str().is_some_and(is_sealed) {
                        let variable = |value| format!("\"{name}\":{value}");
                        self.sealed.insert(variable(value), variable(found));
                        continue;
                    }
                    self.compare(&format!("{at}.{name}"), value, found)?;
                }
                true
            }
            (Value::Array(wanted), Value::Array(found)) if wanted.len() == found.len() => {
                for (n, (wanted, found)) in wanted.iter().zip(found).enumerate() {
                    self.compare(&format!("{at}[{n}]"), wanted, found)?;
                }
                true
            }
            (Value::String(wanted), Value::String(found)) => self.is_text(wanted, found),
            // Go's decoder makes the same of them.
            (Value::Object(wanted), Value::Null) => wanted.is_empty(),
            (Value::Bool(false), Value::Null) => true,
            _ => wanted == found,
        };
        is_same.then_some(()).ok_or_else(|| at.to_owned())
    }

    /// Is it that text? A placeholder, always at the end, stands for what it stood for before, or else for anything.
    fn is_text(&mut self, wanted: &str, found: &str) -> bool {
        let placeholder = wanted.strip_suffix('>').and_then(|w| w.split_once('<'));
        let Some((before, name)) = placeholder else {
            return wanted == found;
        };
        match found.strip_prefix(before) {
            Some(id) if name.contains("-id-") => {
                let known = self.names.entry(name.to_owned());
                known.or_insert_with(|| id.to_owned()) == id
            }
            found => found.is_some_and(|found| !found.is_empty()),
        }
    }
}

impl Answer {
    async fn json(&mut self) -> Value {
        let mut text = String::new();
        let read = timeout(PATIENCE, self.body.read_to_string(&mut text)).await;
        read.expect("the answer ends").unwrap();
        text.parse().unwrap_or(Value::Null)
    }

    /// The next event or line. Each is sent in one piece.
    async fn next(&mut self) -> Option<Value> {
        let mut line = String::new();
        while self.body.read_line(&mut line).await.unwrap() > 0 {
            let text = line.strip_prefix("data: ").unwrap_or(&line);
            if let Ok(value @ Value::Object(_)) = text.parse() {
                return Some(value);
            }
            line.clear();
        }
        None
    }
}

/// Says this to an attached job, and hears it out.
async fn talk(mut job: BufReader<TcpStream>, stdin: &[u8]) -> (Value, Vec<u8>) {
    let mut input = attach::stdin(stdin);
    if !stdin.is_empty() {
        input.extend(attach::stdin(b""));
    }
    job.write_all(&input).await.unwrap();
    let (mut heard, mut written) = (Map::new(), Vec::new());
    while let Ok(Ok(Some(next))) = timeout(PATIENCE, attach::read(&mut job)).await {
        let (stream, text) = match next {
            FromJob::Stdout(text) => {
                written.extend_from_slice(&text);
                ("stdout", text)
            }
            FromJob::Stderr(text) => ("stderr", text),
            FromJob::Error(text) => ("error", text.into()),
            FromJob::Exit(status) => {
                heard.insert("exit".to_owned(), json!(status));
                continue;
            }
            _ => continue,
        };
        let said = heard.entry(stream).or_insert_with(|| json!(""));
        let before = said.as_str().unwrap_or_default();
        *said = json!(format!("{before}{}", String::from_utf8_lossy(&text)));
    }
    (heard.into(), written)
}

fn list(value: Value) -> Vec<Value> {
    match value {
        Value::Array(list) => list,
        _ => Vec::new(),
    }
}

/// What is not there yet is an empty list, or an error that says so in words.
fn is_orderly(answer: &Value) -> bool {
    let is_error = answer["code"].is_string() && answer["message"].is_string();
    is_error || answer.as_array().is_some_and(Vec::is_empty)
}

/// A few words for the table; the whole answer is for who mends it.
#[expect(clippy::print_stderr, reason = "shown if the test fails")]
fn difference(request: &str, why: &str, answer: &Value) -> String {
    let mut words = request.split(' ');
    let (method, path) = (words.next().unwrap(), words.next().unwrap());
    eprintln!("{request}: {why}: {answer}");
    format!("{method} {path}: {why}")
}
