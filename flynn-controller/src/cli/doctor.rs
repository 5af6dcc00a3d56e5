//! doctor: looks for what usually goes wrong, from where the user is.

use std::{collections::BTreeSet, env, fs, process::ExitCode, time::Duration};

use anyhow::Result;
use flynn_discovery::http::ClientError;
use flynn_router::{Domain, Rule, dns_problem};
use futures::{StreamExt as _, TryStreamExt as _, future::join_all, stream};
use http::{HeaderMap, Method, StatusCode, Uri, header};
use jiff::{SignedDuration, Timestamp, fmt::rfc2822};
use serde::Serialize;
use tokio::{
    net::{TcpStream, lookup_host},
    time::timeout,
};

use super::{
    config::Cluster,
    context::{Context, git, git_remotes, http},
    database_problems::{database_problems, outdated_variables},
    explain::{Facts, deployment_problem, in_maintenance, jobs_of},
    output::{ago, indented, note},
    problem::{Problem, name_cluster, texts},
};
use crate::{
    alert::rules,
    http::Client,
    model::{
        Alert, Alerts, App, DeploymentStatus, HostSummary, Job, JobState, Key, Limits, Place,
        ProcessResources, Role, Route, Time, Token,
    },
    platform::app_of,
};

/// How long a server may take to answer.
const PATIENCE: Duration = Duration::from_secs(5);

/// What was looked at, and what is wrong with it.
#[derive(Default, Serialize)]
struct Findings {
    looked_at: Vec<String>,
    problems: Vec<Problem>,
    /// Was a failed deployment mentioned that is no problem any more?
    #[serde(skip)]
    has_mentioned: bool,
}

pub(super) async fn run(context: &Context) -> Result<ExitCode> {
    let cluster = context.cluster()?;
    let mut findings = Findings::default();
    findings
        .looked_at
        .push(format!("the controller at {}", cluster.controller_url));
    match check_controller(cluster, &context.client()?).await {
        Ok(clock) => {
            findings.problems.extend(clock);
            match findings.look(context, cluster).await {
                Err(error) if !findings.problems.is_empty() => {
                    let cause = format!("The rest was not checked: {error:#}.");
                    findings.problems.push(Problem::new(cause));
                }
                looked => looked?,
            }
        }
        // Nothing else can be asked.
        Err(problem) => findings.problems.push(problem),
    }
    name_cluster(&mut findings.problems, context);
    context
        .format
        .print(&findings, |findings| match findings.problems.is_empty() {
            true => {
                let looked_at = format!("Looked at {}.", findings.looked_at.join(", "));
                let other = if findings.has_mentioned { " else" } else { "" };
                format!("Found nothing{other} wrong.\n{}", indented(&looked_at, 0))
            }
            false => texts(&findings.problems),
        })?;
    Ok(match findings.problems.is_empty() {
        true => ExitCode::SUCCESS,
        false => ExitCode::FAILURE,
    })
}

impl Findings {
    /// Looks at what the controller knows, and at this machine.
    async fn look(&mut self, context: &Context, cluster: &Cluster) -> Result<()> {
        let client = context.client()?;
        let named = context.named_app()?;
        let apps = match named {
            Some(_) => vec![context.on_app().await?.1],
            None => client.apps().await?,
        };
        if named.is_none() {
            self.look_at_hosts(&client).await?;
        } else {
            note(
                "The hosts are not checked, because an app is named. To check them, leave out -a and unset FLYNN_APP.",
            );
        }
        self.look_at_jobs(&client, &apps).await?;
        self.problems
            .extend(database_problems(&client, &apps).await?);
        self.look_at_deployments_and_crons(&client, &apps).await?;
        self.look_at_routes(&client, &apps, cluster).await?;
        if git(&["rev-parse", "--git-dir"]).is_some() {
            let app = apps.first().filter(|_| named.is_some());
            self.look_at_git(&client, cluster, app).await?;
        }
        Ok(())
    }

    async fn look_at_hosts(&mut self, client: &Client) -> Result<()> {
        let hosts = client.hosts().await?;
        for host in &hosts {
            let id = &host.id;
            if let Some(problem) = &host.network_problem {
                self.problems
                    .push(Problem::new(format!("Host {id} {problem}.")));
            }
            let problem = match (host.lost_since, &host.unhealthy) {
                (Some(since), _) => {
                    let cause = format!(
                        "Host {id} stopped answering {}. If it will not come back, this takes it out of the cluster, typed on another server:",
                        ago(Some(since))
                    );
                    Problem::new(cause).try_command(format!("flynn-host remove {id}"))
                }
                (None, Some(why)) => Problem::new(format!("Host {id} takes no new jobs: {why}.")),
                (None, None) => continue,
            };
            self.problems.push(problem);
        }
        let mut usual = ProcessResources::default();
        usual.fill_defaults();
        let need = |limits: Option<Limits>| {
            let request = limits.and_then(|limits| limits.request);
            request.and_then(|it| u64::try_from(it).ok()).unwrap_or(0)
        };
        // An unhealthy host counts: it was named above, and scaling down would not mend it.
        let has_room = |host: &HostSummary| {
            host.lost_since.is_none()
                && !host.is_draining
                && host.free_cpu_millis >= need(usual.cpu)
                && host.free_memory_bytes >= need(usual.memory)
        };
        if !hosts.iter().any(has_room) {
            let cause = "No host has room for another job. Scale something down, or add a host; this tells how, typed on a server:";
            self.problems
                .push(Problem::new(cause).try_command("flynn-host token"));
        }
        let alerts = match client.cluster_alerts().await {
            // Only admins may read them.
            Err(error) if error.status() == Some(StatusCode::FORBIDDEN) => Alerts::default(),
            alerts => alerts?,
        };
        let alerts = alerts.problems.into_iter().filter(|it| it.app.is_empty());
        self.problems.extend(alerts.map(Problem::from));
        self.looked_at.push(count(hosts.len(), "host"));
        Ok(())
    }

    async fn look_at_jobs(&mut self, client: &Client, apps: &[App]) -> Result<()> {
        let formations = client.active_formations().await?;
        let databases = client.all_resources().await?;
        let mut jobs = client.active_jobs().await?;
        jobs.retain(|job| apps.iter().any(|app| job.app == app.id));
        let mut down = Vec::new();
        for app in apps {
            let is_current = |release: &&str| Some(*release) == app.release.as_deref();
            let formation = formations.iter().find_map(|formation| {
                let release = formation.release.as_ref()?;
                is_current(&&*release.id).then_some((release, &formation.processes))
            });
            let Some((release, counts)) = formation else {
                continue;
            };
            self.add(&app.name, outdated_variables(app, release, &databases));
            for (name, wanted) in counts {
                let Some(process) = release.processes.get(name) else {
                    continue;
                };
                let of_type: Vec<&Job> = jobs
                    .iter()
                    .filter(|job| job.app == app.id && job.process_type == *name)
                    .collect();
                let jobs = jobs_of(&jobs, &release.id, name);
                let is_blocked = jobs.iter().any(|job| job.state == JobState::Blocked);
                let volumes = match is_blocked {
                    true => client.volumes(&app.name).await?,
                    false => Vec::new(),
                };
                let facts = Facts {
                    app: &app.name,
                    name,
                    process,
                    wanted: *wanted,
                    jobs,
                    volumes: &volumes,
                    failed: None,
                    output: Vec::new(),
                    next_look: "flynn-host ps",
                };
                let problems = facts.problems();
                // A problem that is shown tells more than the alert.
                if *wanted > 0
                    && !has_just_begun(&of_type)
                    && problems.iter().all(|problem| problem.is_under_way)
                    && let Some(alert) = rules::down(&app.name, name, &of_type)
                {
                    down.push((app, alert));
                }
                self.add(&app.name, problems);
            }
        }
        self.add_down(down);
        self.looked_at.push(count(apps.len(), "app"));
        self.looked_at.push(count(jobs.len(), "job"));
        Ok(())
    }

    async fn look_at_deployments_and_crons(&mut self, client: &Client, apps: &[App]) -> Result<()> {
        /// So many requests at once.
        const REQUESTS: usize = 8;
        let newest = stream::iter(apps).map(async |app| {
            let deployments = client.deployments(&app.id).await?;
            let jobs = match app.crons.is_empty() {
                true => Vec::new(),
                false => client.jobs(&app.id).await?,
            };
            let crons = rules::failed_crons(app, &Vec::from_iter(&jobs), Time::now());
            Ok::<_, ClientError>((app, deployments.into_iter().next(), crons))
        });
        let newest: Vec<_> = newest.buffered(REQUESTS).try_collect().await?;
        for (app, deployment, crons) in newest {
            self.add(&app.name, crons.into_iter().map(Problem::from));
            let Some(deployment) = deployment else {
                continue;
            };
            if deployment.status != DeploymentStatus::Complete {
                let releases = client.releases(&app.id).await?;
                let has_release = releases
                    .iter()
                    .any(|it| app.release.as_ref() == Some(&it.id) && it.has_code());
                let is_taken_back = has_release && deployment.status == DeploymentStatus::Failed;
                match deployment_problem(app, &releases, &deployment) {
                    // Whether the earlier release is healthy shows in its jobs.
                    Some(problem) if is_taken_back => {
                        note(&format!("{}: {}", app.name, problem.cause));
                        self.has_mentioned = true;
                    }
                    problem => self.add(&app.name, problem),
                }
            }
        }
        Ok(())
    }

    async fn look_at_routes(
        &mut self,
        client: &Client,
        apps: &[App],
        cluster: &Cluster,
    ) -> Result<()> {
        let routes = client.all_routes().await?;
        let owner = |route: &Route| apps.iter().find(|app| app.id == app_of(route));
        let mut domains = BTreeSet::new();
        let mut looked_at = 0;
        for route in &routes {
            let Some(app) = owner(route) else {
                continue;
            };
            looked_at += 1;
            self.add(&app.name, in_maintenance(app, route));
            if let Some(alert) = rules::certificate(&app.name, route, Time::now()) {
                // It names the DNS record, too, if that is the cause.
                self.add(&app.name, [alert.into()]);
                continue;
            }
            let domain = match &route.rule {
                Rule::Http(rule) => &rule.domain,
                Rule::Tls { domain, .. } => domain,
                _ => continue,
            };
            // One record is for all names that the platform gives.
            let (common, _) = cluster.domain();
            let is_common = domain
                .as_str()
                .strip_suffix(common)
                .is_some_and(|name| name.ends_with('.'));
            let domain = match is_common {
                true => Domain::parse(format!("*.{common}")).ok(),
                false => Some(domain.clone()),
            };
            domains.extend(domain.filter(|domain| domain.wildcard() != Some("")));
        }
        let controller = cluster.controller_host().split(':').next();
        if let Ok(here) = Domain::parse(controller.unwrap_or_default()) {
            let problems = join_all(domains.iter().map(|domain| dns_problem(domain, &here))).await;
            let problems = problems.into_iter().flatten();
            self.problems
                .extend(problems.map(|why| Problem::new(format!("{why}."))));
        }
        self.looked_at.push(count(looked_at, "route"));
        Ok(())
    }

    /// Can this directory be pushed?
    async fn look_at_git(
        &mut self,
        client: &Client,
        cluster: &Cluster,
        app: Option<&App>,
    ) -> Result<()> {
        let leads_there = |url: &str| {
            let is_meant =
                |name: String| app.is_none_or(|it| name == it.name || name == it.first_name());
            super::context::app_of(cluster, url).is_some_and(is_meant)
        };
        if !git_remotes().iter().any(|(_, url)| leads_there(url)) {
            let (what, name) = app.map_or(("an app", "APP"), |app| (&*app.name, &*app.name));
            let cause = format!(
                "No git remote of this directory leads to {what} at the cluster's git URL, so commands need -a here, and a push may fail. This adds one:"
            );
            let add = format!("flynn -a {name} remote add");
            self.problems.push(Problem::new(cause).try_command(add));
        }
        self.problems.extend(check_git_url(cluster).await);
        self.looked_at
            .push("the git remotes of this directory".to_owned());
        if !sees_keys(client).await? {
            return Ok(());
        }
        let keys = client.keys().await?;
        if !own_keys()
            .iter()
            .any(|own| keys.iter().any(|key| key.id == own.id))
        {
            let cause = "None of the SSH keys in ~/.ssh and in your agent may push. This adds the one in ~/.ssh:";
            self.problems
                .push(Problem::new(cause).try_command("flynn key add"));
        }
        self.looked_at.push("your SSH keys".to_owned());
        Ok(())
    }

    /// Names the first process types that have no job up, and counts the others. After an outage, all apps may be down.
    fn add_down(&mut self, down: Vec<(&App, Alert)>) {
        const MAX_NAMED: usize = 10;
        let others = down.len().saturating_sub(MAX_NAMED);
        for (app, alert) in down.into_iter().take(MAX_NAMED) {
            self.add(&app.name, [Problem::from(alert)]);
        }
        if others > 0 {
            let others = count(others, "more process type");
            let cause = format!("No job is up of {others}. This looks at one app:");
            self.problems
                .push(Problem::new(cause).try_command("flynn -a APP explain"));
        }
    }

    /// Adds the problems of an app, except those that may end by themselves.
    fn add(&mut self, app: &str, problems: impl IntoIterator<Item = Problem>) {
        let problems = problems.into_iter().filter(|problem| !problem.is_under_way);
        self.problems.extend(problems.map(|problem| Problem {
            cause: format!("{app}: {}", problem.cause),
            ..problem
        }));
    }
}

/// Whether the clocks agree; an error if the controller cannot be asked.
async fn check_controller(cluster: &Cluster, client: &Client) -> Result<Option<Problem>, Problem> {
    let asked = async {
        let http = http(cluster)?.with_timeout(PATIENCE);
        let answer = http.bytes(Method::GET, "/ping", HeaderMap::new(), "");
        let answer = answer.await?;
        // The ping needed no key: check the key, too.
        client.apps().await?;
        Ok(answer)
    };
    let answer = match asked.await {
        Ok(answer) => answer,
        Err(error) => return Err(diagnose(cluster, &error).await),
    };
    let date = answer.headers().get(header::DATE);
    let date = date.and_then(|date| date.to_str().ok());
    Ok(date.and_then(|date| clock_skew(date, Timestamp::now())))
}

/// Why the controller cannot be asked.
async fn diagnose(cluster: &Cluster, error: &ClientError) -> Problem {
    let (name, (domain, own_port)) = (&cluster.name, cluster.domain());
    let url = &cluster.controller_url;
    // A bare domain stands for HTTP.
    let (target, port) = match cluster.scheme() {
        "https" => (url.as_str(), 443),
        _ if own_port.is_some() => (url.as_str(), 80),
        _ => (domain, 80),
    };
    let add = format!("flynn cluster add --force {name} {target} KEY");
    let look = "This, typed on a server, shows whether the platform runs there:";
    let host = cluster.controller_host().split(':').next();
    match error {
        ClientError::Refused { why, .. } if why.starts_with("invalid peer certificate") => {
            let cause = format!(
                "The controller at {url} answers, but has an {why}. If it is from an authority of your own, put the path of that authority's certificate into SSL_CERT_FILE. Otherwise give the controller a new certificate, as docs/recovery.md says. This, typed on a server with its own address, reaches the controller over HTTP for that:"
            );
            Problem::new(cause).try_command(format!(
                "flynn cluster add plain {domain} KEY --addresses SERVER:80"
            ))
        }
        ClientError::Refused { .. }
            if cluster.addresses.is_empty()
                && lookup_host((host.unwrap_or_default(), 80)).await.is_err() =>
        {
            let cause = format!(
                "No DNS record tells the address of {url}. Set one for *.{domain} with the addresses of your servers. Until then, this names a server:"
            );
            Problem::new(cause).try_command(format!("{add} --addresses SERVER:{port}"))
        }
        ClientError::Refused { endpoint, why, .. } => {
            let moved = match cluster.addresses.is_empty() {
                true => "",
                false => {
                    " If those servers were replaced, name the present ones as Addresses in ~/.flynnrc."
                }
            };
            let cause = format!("Nothing answers at {endpoint}: {why}.{moved} {look}");
            Problem::new(cause).try_command("systemctl status flynn-host")
        }
        ClientError::Denied { .. } => {
            let cause = format!(
                "The controller at {url} refuses the key that this machine has for the cluster {name}. If your login has ended, type `flynn -c {name} login NAME`. The cluster's own key is in ~/.flynnrc on the server where the platform was bootstrapped, and this takes it:"
            );
            Problem::new(cause).try_command(match cluster.addresses.join(",") {
                none if none.is_empty() => add,
                addresses => format!("{add} --addresses {addresses}"),
            })
        }
        ClientError::NotFound { .. } => {
            let cause = format!(
                "What answers at {url} is no controller of Flynn. This names the right domain:"
            );
            let target = if port == 443 {
                "https://controller.DOMAIN"
            } else {
                "DOMAIN"
            };
            Problem::new(cause)
                .try_command(format!("flynn cluster add --force {name} {target} KEY"))
        }
        ClientError::Timeout { .. } => {
            let cause = format!(
                "The controller at {url} does not answer in time. If most servers are down, the store has no majority: see docs/recovery.md. This, typed on a server, shows whether that is so:"
            );
            Problem::new(cause).try_command("flynn-host list")
        }
        other => Problem::new(format!("{other}. {look}")).try_command("flynn-host ps"),
    }
}

/// Does a server answer where git pushes to? The URL may name one server, which may be gone.
async fn check_git_url(cluster: &Cluster) -> Option<Problem> {
    let url: Uri = cluster.git_url.parse().ok()?;
    let usual = match url.scheme_str()? {
        "ssh" => 22,
        "http" => 80,
        _ => 443,
    };
    let server = format!("{}:{}", url.host()?, url.port_u16().unwrap_or(usual));
    let why = match timeout(PATIENCE, TcpStream::connect(server)).await {
        Ok(connected) => connected.err()?.to_string(),
        Err(elapsed) => elapsed.to_string(),
    };
    let cause = format!(
        "Nothing answers at {}, so `git push` fails unless it goes through a proxy, such as a ProxyJump of ssh: {why}. If that server is gone, name another one as GitURL in ~/.flynnrc. Then this mends the git remote:",
        cluster.git_url
    );
    Some(Problem::new(cause).try_command("flynn -a APP remote add"))
}

/// Does this machine's clock show another time than the cluster's?
fn clock_skew(date: &str, now: Timestamp) -> Option<Problem> {
    /// An answer takes a while, too.
    const TOLERANCE: SignedDuration = SignedDuration::from_secs(30);
    let there = rfc2822::DateTimeParser::new().parse_timestamp(date).ok()?;
    let ahead = now.duration_since(there);
    let way = if ahead.is_positive() {
        "ahead of"
    } else {
        "behind"
    };
    (ahead.abs() > TOLERANCE).then(|| {
        let cause = format!(
            "The clock of this machine is {} s {way} the cluster's, so times are shown wrong, and certificates may be refused. This sets it by the network:",
            ahead.abs().as_secs()
        );
        Problem::new(cause).try_command("sudo timedatectl set-ntp true")
    })
}

/// Is the caller shown their SSH keys? Only a login and an admin of the cluster are, and no other token.
async fn sees_keys(client: &Client) -> Result<bool> {
    let rights = client.rights().await?;
    if rights.role_in(&Place::CLUSTER) == Some(Role::Admin) {
        return Ok(true);
    }
    // Of a person's tokens, only a login may list them. A service account has no login.
    match client.tokens(&rights.name).await {
        Ok(tokens) => Ok(tokens.iter().any(|token| token.name == Token::LOGIN)),
        Err(error) if error.status().is_some_and(|it| it.is_client_error()) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// The SSH keys that this user has in files, and in an agent.
fn own_keys() -> Vec<Key> {
    let home = env::var_os("HOME").unwrap_or_default();
    let files = fs::read_dir(std::path::Path::new(&home).join(".ssh"));
    let files = files
        .into_iter()
        .flatten()
        .flatten()
        .map(|file| file.path());
    let public = files.filter(|path| path.extension().is_some_and(|it| it == "pub"));
    let mut texts: Vec<String> = public
        .filter_map(|path| fs::read_to_string(path).ok())
        .collect();
    let agent = std::process::Command::new("ssh-add").arg("-L").output();
    texts.extend(
        agent
            .ok()
            .map(|said| String::from_utf8_lossy(&said.stdout).into_owned()),
    );
    let lines = texts.iter().flat_map(|text| text.lines());
    lines.filter_map(|line| Key::parse(line).ok()).collect()
}

fn count(number: usize, noun: &str) -> String {
    let ending = if number == 1 { "" } else { "s" };
    format!("{number} {noun}{ending}")
}

/// Are all jobs younger than a minute, as at the start of a first deployment?
fn has_just_begun(jobs: &[&Job]) -> bool {
    const GRACE_MS: u64 = 60_000;
    let first = jobs.iter().filter_map(|job| job.created_at).min();
    first.is_some_and(|first| Time::now().as_millis().saturating_sub(first.as_millis()) < GRACE_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_is_wrong_is_told() {
        let now = "2026-01-02T03:04:05Z".parse().unwrap();
        assert_eq!(clock_skew("Fri, 02 Jan 2026 03:04:01 GMT", now), None);
        let behind = clock_skew("Fri, 02 Jan 2026 03:14:05 GMT", now).unwrap();
        let why = "The clock of this machine is 600 s behind the cluster's,";
        assert!(behind.cause.starts_with(why), "{}", behind.cause);
    }
}
