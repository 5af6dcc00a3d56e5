//! Every route refuses. Each operation of the OpenAPI document is tried on one team's objects by the admin of another team, then by
//! each role from the weakest on, until one succeeds.
//!
//! `tests/data/rights.txt` holds the requests and the role that each needs. `UPDATE_EXPECT=1` rewrites the roles; read the diff.

use std::{collections::BTreeMap, fmt::Write as _, path::PathBuf, sync::Arc};

use flynn_controller::{
    http::{ATTACH_PROTOCOL, Client, ClientError, Secret},
    model::{
        App, Artifact, AuditQuery, EventKind, Grant, Login, NewAccount, Place, Provider, Release,
        Role, Team, new_id,
    },
};
use flynn_discovery::{
    backend::{Condition, Entry, Prefix, list_all},
    http::{Client as Http, MAX_JSON_BYTES, read_body},
};
use http::{HeaderMap, Method, header};
use serde_json::Value;

use crate::{
    databases::Databases,
    metrics::Server,
    streams::FakeStreams,
    world::{KEY, World, event_where, release_of, scale_to},
};

/// It is in the names of the team and of all that it has.
const TEAM: &str = "crimson";
/// It is in everything that viewers must not learn.
pub(crate) const HUSH: &str = "hush";
/// The admin of another team.
const STRANGER: &str = "anybody";
const ROLES: [Role; 4] = [Role::Viewer, Role::Developer, Role::Operator, Role::Admin];

pub(crate) const SSH_KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl crimson";

#[tokio::test(flavor = "multi_thread")]
async fn every_route_refuses_those_who_lack_its_role() {
    let path = data("rights.txt");
    let known = std::fs::read_to_string(&path).unwrap();
    let people = People::new().await;
    let mut shared = Scene::new(&people).await;
    let document: Value = shared.http(KEY).get("/openapi.json").await.unwrap();
    let mut found: String = known
        .split_inclusive('\n')
        .take_while(|it| it.starts_with('#'))
        .collect();
    for (path, operations) in document["paths"].as_object().unwrap() {
        for method in operations.as_object().unwrap().keys() {
            let route = format!("{} {path}", method.to_uppercase());
            let lines = known
                .lines()
                .skip_while(|it| !it.starts_with(&format!("{route}: ")));
            let details: Vec<_> = lines.skip(1).take_while(|it| it.starts_with(' ')).collect();
            let role = match method == "get" && !details.iter().any(|it| it.contains("first")) {
                true => shared.weakest_role(&people, &route, &details).await,
                false => {
                    Scene::new(&people)
                        .await
                        .weakest_role(&people, &route, &details)
                        .await
                }
            };
            writeln!(found, "{route}: {role}").unwrap();
            details
                .iter()
                .for_each(|it| writeln!(found, "{it}").unwrap());
        }
    }
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        std::fs::write(&path, &found).unwrap();
    }
    let uncovered: Vec<_> = found.lines().filter(|it| it.contains("NOBODY")).collect();
    assert!(uncovered.is_empty(), "{uncovered:#?}");
    assert!(
        found == known,
        "UPDATE_EXPECT=1 rewrites {}",
        path.display()
    );
}

/// The teams and one person for each role. They are made once, because passwords take time.
pub(crate) struct People {
    /// Roles and tokens, from the weakest on.
    tokens: Vec<(String, String)>,
    records: Vec<Entry>,
}

impl People {
    pub(crate) async fn new() -> Self {
        let mut world = World::with_hosts(0).await;
        let admin = world.client().await;
        for name in [TEAM, "blue"] {
            let team = Team {
                name: name.to_owned(),
                ..Team::default()
            };
            admin.create_team(&team).await.unwrap();
        }
        let mut wanted = vec![(STRANGER.to_owned(), Role::Admin, Place::team("blue"))];
        wanted.extend(ROLES.map(|role| (role.to_string(), role, Place::team(TEAM))));
        wanted.extend(ROLES.map(|role| (format!("cluster {role}"), role, Place::CLUSTER)));
        let mut tokens = Vec::new();
        for (label, role, place) in wanted {
            let name = format!("the-{}", label.replace(' ', "-"));
            tokens.push((label, person(&admin, &name, role, place).await));
        }
        let people = Prefix::parse("controller/people/").unwrap();
        let records = list_all(&*world.backend, &people).await.unwrap();
        Self { tokens, records }
    }

    pub(crate) fn token(&self, label: &str) -> &str {
        &self.tokens.iter().find(|(it, _)| it == label).unwrap().1
    }
}

pub(crate) const PASSWORD: &str = "correct horse";

/// Invites a person, who accepts. Returns their token.
pub(crate) async fn person(admin: &Client, name: &str, role: Role, place: Place) -> String {
    let new = NewAccount {
        name: name.to_owned(),
        is_service: false,
        grant: Grant { role, place },
    };
    let login = Login {
        name: name.to_owned(),
        password: admin.create_account(&new).await.unwrap().secret,
        new_password: Some(PASSWORD.to_owned()),
    };
    admin.login(&login).await.unwrap().secret
}

/// A team that has one of everything. No controller runs, so only requests change the store.
pub(crate) struct Scene {
    pub(crate) world: World,
    pub(crate) url: String,
    /// What stands for each `{name}` in a request.
    pub(crate) names: BTreeMap<String, String>,
}

/// The path of a file of requests.
pub(crate) fn data(name: &str) -> PathBuf {
    [env!("CARGO_MANIFEST_DIR"), "tests/data", name]
        .iter()
        .collect()
}

impl Scene {
    pub(crate) async fn new(people: &People) -> Self {
        let mut world = World::with_hosts(2).await;
        for Entry { key, value, .. } in &people.records {
            let put = world.backend.put(key, value.clone(), Condition::Any);
            put.await.unwrap();
        }
        let streams = Arc::new(FakeStreams::new());
        let platform = world.platform_with(Arc::<FakeStreams>::clone(&streams));
        let platform = platform.with_credentials(Secret::new("any"));
        let url = world.serve(platform.clone()).await;
        let mut apps = Vec::new();
        for (name, team) in [
            ("crimson-shop", TEAM),
            ("crimson-blog", TEAM),
            ("own", "blue"),
        ] {
            let app = App {
                team: Some(team.to_owned()),
                meta: [(App::WEBHOOK.to_owned(), format!("{HUSH}-{team}"))].into(),
                ..App::named(name)
            };
            apps.push(platform.create_app(app).await.unwrap());
        }
        let app = &apps[0];
        let artifact = Artifact {
            app: app.id.clone(),
            ..Artifact::slug(format!("blob:crimson-{HUSH}"), "0".repeat(64), 1)
        };
        let artifact = platform.create_artifact(artifact).await.unwrap();
        let release = Release {
            env: [("PASSWORD", &*format!("{HUSH}-crimson"))].into(),
            artifacts: vec![artifact.id.clone()],
            ..release_of(app, "ok")
        };
        let other = platform.create_release(release.clone()).await.unwrap();
        let release = platform.create_release(release).await.unwrap();
        let deployment = platform.deploy(&app.id, &release.id).await.unwrap();
        platform.scale(scale_to(&release, 1)).await.unwrap();
        let controller = world.controller();
        world.until_up(&release, "web", 1).await;
        controller.stop().await;
        let job = platform.jobs(&app.id).await.unwrap().remove(0).uuid;
        streams.write(&job, 1, "stdout", TEAM);
        let databases = Arc::new(Databases::default());
        *databases.env.lock() = [("DATABASE_URL", &*format!("{HUSH}-database"))].into();
        let provider = Provider {
            name: "whole".to_owned(),
            url: format!("{}/whole", databases.serve().await),
            ..Provider::default()
        };
        platform.add_provider(provider).await.unwrap();
        let names = [
            ("team", TEAM),
            ("app", &app.name),
            ("app_id", &app.id),
            ("other", &apps[1].name),
            ("artifact", &artifact.id),
            ("release", &release.id),
            ("other_release", &other.id),
            ("deployment", &deployment.id),
            ("job", &job),
            ("process", "web"),
            ("host", "host0"),
            ("provider", "whole"),
            ("kind", "http"),
            ("event", "1"),
            ("key", &platform.add_key(SSH_KEY).await.unwrap().id),
        ];
        let names = names
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into();
        let mut scene = Self { world, url, names };
        let requests = std::fs::read_to_string(data("scene.txt")).unwrap();
        for line in requests.lines().skip(1) {
            let [name, field, request] = line.splitn(3, ' ').collect::<Vec<_>>()[..] else {
                panic!("{line} is not understood");
            };
            scene.prepare(name, field, request).await;
        }
        scene
    }

    /// Sends a request with the cluster's key, and gives a field of the answer a name.
    async fn prepare(&mut self, name: &str, field: &str, request: &str) {
        let (status, answer) = self.send(KEY, request).await;
        assert_eq!(status, 200, "{request}: {answer}");
        if name != "-" {
            let answer: Value = serde_json::from_str(&answer).unwrap();
            let value = answer
                .pointer(&format!("/{field}"))
                .unwrap()
                .as_str()
                .unwrap();
            self.names.insert(name.to_owned(), value.to_owned());
        }
    }

    pub(crate) fn http(&self, key: &str) -> Http {
        let http = Http::new(vec![self.url.clone()]).unwrap();
        http.with_key(Secret::new(key))
    }

    pub(crate) fn client(&self, key: &str) -> Client {
        Client::over(self.http(key))
    }

    fn fill(&self, request: &str) -> String {
        let fill =
            |text: String, (name, value): (_, &String)| text.replace(&format!("{{{name}}}"), value);
        self.names.iter().fold(request.to_owned(), fill)
    }

    /// Sends `METHOD path [body]`; gives the status and the answer.
    pub(crate) async fn send(&self, key: &str, request: &str) -> (u16, String) {
        let request = self.fill(request);
        let mut words = request.splitn(3, ' ');
        let method: Method = words.next().unwrap().parse().unwrap();
        let (path, body) = (words.next().unwrap(), words.next().unwrap_or_default());
        let failed = |error: ClientError| (error.status().unwrap().as_u16(), error.to_string());
        if path.ends_with("/exec") {
            let body: Value = serde_json::from_str(body).unwrap();
            let upgraded = self
                .http(key)
                .upgrade(method, path, ATTACH_PROTOCOL, &body)
                .await;
            return upgraded.map_or_else(failed, |_| (200, String::new()));
        }
        let json = [header::ACCEPT, header::CONTENT_TYPE]
            .map(|it| (it, "application/json".parse().unwrap()));
        match self
            .http(key)
            .bytes(method, path, HeaderMap::from_iter(json), body.to_owned())
            .await
        {
            Ok(response) => {
                let body = axum::body::Body::new(response.into_body());
                let body = read_body(body, MAX_JSON_BYTES).await.unwrap();
                (200, String::from_utf8(body.to_vec()).unwrap())
            }
            Err(error) => failed(error),
        }
    }

    /// All that is stored, but for what only tells of requests, and what hosts and schedulers write by themselves.
    async fn stored(&self) -> Vec<(String, String)> {
        let mut all = Vec::new();
        for prefix in [
            "controller/",
            "router/",
            "drains/",
            "network/",
            "cell/groups/",
            "cell/quotas/",
        ] {
            let entries = list_all(&*self.world.backend, &Prefix::parse(prefix).unwrap()).await;
            for Entry { key, value, .. } in entries.unwrap() {
                let is_told = ["audit/", "event", "claims/", "people/accounts/the-"];
                if !is_told
                    .iter()
                    .any(|it| key.as_str().starts_with(&format!("controller/{it}")))
                {
                    all.push((
                        key.to_string(),
                        String::from_utf8_lossy(&value).into_owned(),
                    ));
                }
            }
        }
        all
    }

    /// Tries a route with each role; says which is the first to succeed, and for lists, the first to find the team's objects.
    async fn weakest_role(&mut self, people: &People, route: &str, details: &[&str]) -> String {
        let mut request = route.to_owned();
        for detail in details {
            match detail.trim().split_once(' ').unwrap() {
                ("first", first) => self.prepare("-", "-", first).await,
                ("first-for", first) => {
                    let (name, first) = first.split_once(' ').unwrap();
                    self.prepare(name, "id", first).await;
                }
                ("first-wait-for", deletion) => {
                    let mut events = self.world.store().watch_events(Some(0));
                    self.prepare("-", "-", deletion).await;
                    let controller = self.world.controller();
                    event_where(&mut events, deletion, |it| {
                        it.kind == EventKind::AppDeletion
                    })
                    .await;
                    controller.stop().await;
                }
                ("first-join", host) => drop(Server::join(&self.world, host, false).await),
                ("as", other) => other.clone_into(&mut request),
                ("with", body) => write!(request, " {body}").unwrap(),
                _ => panic!("{route}: {detail} is not understood"),
            }
        }
        if route != "POST /login" {
            assert_eq!(self.send("wrong", &request).await.0, 401, "{route}");
        }
        let mut open_to = None;
        for (role, token) in &people.tokens {
            let before = self.stored().await;
            let (status, answer) = self.send(token, &request).await;
            let what = format!("{route} as {role}: {status} {answer}");
            let is_viewer = role.ends_with("viewer");
            assert!(!(is_viewer && answer.contains(HUSH)), "{what}");
            let tells = answer.contains(TEAM) || answer.contains(&self.names["app_id"]);
            if status != 200 {
                assert_eq!(self.stored().await, before, "{what}");
                if role == STRANGER {
                    self.check_that_nothing_is_told(token, &request, (status, answer))
                        .await;
                } else if !matches!(status, 403 | 404) {
                    return format!("NOBODY, {what}");
                }
            } else if !route.starts_with("GET") {
                assert!(
                    role != STRANGER || !tells || route == "POST /login",
                    "{what}"
                );
                self.check_audit(&request).await;
                return role.clone();
            } else if role == STRANGER {
                assert!(!tells, "{what}");
                open_to = Some(role.clone());
            } else if open_to.is_none() {
                return role.clone();
            } else if tells {
                return format!("{STRANGER}; shows a team's to its {role}");
            }
        }
        open_to.unwrap_or_else(|| "NOBODY".to_owned())
    }

    /// A stranger gets the same answer as about objects that do not exist.
    async fn check_that_nothing_is_told(&self, token: &str, request: &str, answer: (u16, String)) {
        let ids = self.names.values().filter(|it| it.len() == 36);
        let mut others: Vec<_> = ids.map(|id| (id.clone(), new_id())).collect();
        others.push((TEAM.to_owned(), "violet".to_owned()));
        let replace = |text: &str| {
            others
                .iter()
                .fold(text.to_owned(), |text, (old, new)| text.replace(old, new))
        };
        let about_nothing = self.send(token, &replace(&self.fill(request))).await;
        assert_eq!((answer.0, replace(&answer.1)), about_nothing, "{request}");
    }

    async fn check_audit(&self, request: &str) {
        let records = self
            .client(KEY)
            .audit(&AuditQuery::default())
            .await
            .unwrap();
        let last = &records[0];
        let is_it = self.fill(request).starts_with(&last.action) && last.who != "ci";
        assert!(is_it && !last.is_refused, "{request} is not {last:?}");
        let text = serde_json::to_string(&records).unwrap();
        for secret in [HUSH, "flynn_", "argon2"] {
            assert!(!text.contains(secret), "{request}: {text}");
        }
    }
}
