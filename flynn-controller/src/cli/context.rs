//! What a command works on: which cluster, which app, how to print.

use std::{io::IsTerminal as _, process::Command};

use anyhow::{Context as _, Result, bail, ensure};
use flynn_discovery::{
    http::{Client as Http, ClientError, Secret},
    terminal::harmless,
};
use http::Uri;
use serde::Serialize;

use super::{
    config::{Cluster, Config},
    output::{Format, table},
};
use crate::{
    http::Client,
    model::{App, Place, Release, Role},
};

/// What a command works on.
#[derive(Debug)]
pub(super) struct Context {
    app: Option<String>,
    cluster: Option<String>,
    config: Config,
    pub(super) format: Format,
}

impl Context {
    pub(super) fn new(
        app: Option<String>,
        cluster: Option<String>,
        format: Format,
    ) -> Result<Self> {
        let config = Config::of_user(cluster.as_deref())?;
        Ok(Self {
            app,
            cluster,
            config,
            format,
        })
    }

    /// The cluster: the one named, that of the app's git remote, or the default.
    pub(super) fn cluster(&self) -> Result<&Cluster> {
        if self.cluster.is_none()
            && let Some(cluster) = self.remote_cluster()?
        {
            return Ok(cluster);
        }
        self.config.cluster(self.cluster.as_deref())
    }

    /// A client of the cluster's controller.
    pub(super) fn client(&self) -> Result<Client> {
        client(self.cluster()?)
    }

    /// The app: named, or told by the git remote of the directory we are in.
    pub(super) fn app(&self) -> Result<String> {
        let cluster = self.cluster()?;
        let remotes = git_remotes();
        let app_at = |remote: &str| {
            let (_, url) = remotes.iter().find(|(name, _)| name == remote)?;
            app_of(cluster, url)
        };
        if let Some(named) = &self.app {
            // A git remote may be named instead of the app.
            return Ok(app_at(named).unwrap_or_else(|| named.clone()));
        }
        if let Some(configured) = git(&["config", "flynn.remote"]) {
            let found = app_at(&configured);
            return found.with_context(|| format!("the git remote {configured}, named in flynn.remote, does not lead to an app of cluster {}", cluster.name));
        }
        let mut apps: Vec<(String, String)> = remotes
            .iter()
            .filter_map(|(name, url)| Some((name.clone(), app_of(cluster, url)?)))
            .collect();
        apps.dedup_by(|a, b| a.1 == b.1);
        match apps.as_slice() {
            [(_, app)] => Ok(app.clone()),
            [] => bail!(
                "no app is named, and no git remote here leads to one: name it with -a, add or mend its remote with `flynn -a APP remote add`, or create it with `flynn create`"
            ),
            several => bail!(
                "several git remotes lead to apps ({}): name one with -a, or choose one for good with `git config flynn.remote REMOTE`",
                several
                    .iter()
                    .map(|(remote, app)| format!("{remote}: {app}"))
                    .collect::<Vec<_>>()
                    .join(", ")
            ),
        }
    }

    /// The app, if one is named.
    pub(super) fn named_app(&self) -> Result<Option<String>> {
        self.app.as_ref().map(|_| self.app()).transpose()
    }

    /// The app, and a client of its cluster's controller.
    pub(super) async fn on_app(&self) -> Result<(Client, App)> {
        let name = self.app()?;
        let client = self.client()?;
        let app = client.app(&name).await;
        let hint = match &app {
            Err(error) if error.is_not_found() => similar(&client, &name).await,
            _ => None,
        };
        let hint = hint.unwrap_or_else(|| {
            format!("`flynn apps` lists the apps, `flynn create {name}` creates it")
        });
        Ok((client, about(&format!("app {name}"), &hint, app)?))
    }

    /// The same, for a command that would mislead, or stop halfway, without this role.
    pub(super) async fn on_app_as(&self, role: Role) -> Result<(Client, App)> {
        let (client, app) = self.on_app().await?;
        if client.role(&app.id).await? < role {
            let rights = client.rights().await?;
            bail!(match app.is_system() {
                true => rights.lacks(Role::Admin, &Place::CLUSTER),
                false => rights.lacks(role, &Place::from(&app)),
            });
        }
        Ok((client, app))
    }

    /// Prints a table with a row for each item, or the items as JSON.
    pub(super) fn list<T: Serialize, const N: usize>(
        &self,
        items: &[T],
        header: [&str; N],
        row: impl Fn(&T) -> [String; N],
    ) -> Result<()> {
        let rows = items.iter().map(row);
        self.format.print(&items, |_| table(header, rows))
    }

    /// Asks on the terminal; without one the answer must be given by `--yes`.
    pub(super) fn confirm(&self, question: &str, yes: bool) -> Result<()> {
        use std::io::{BufRead as _, Write as _};
        if yes {
            return Ok(());
        }
        let question = match self.cluster_to_name()? {
            Some(cluster) => format!("On cluster {cluster}: {question}"),
            None => question.to_owned(),
        };
        if !std::io::stdin().is_terminal() {
            bail!("{question} Nobody is at the terminal to ask: say yes with -y");
        }
        let mut err = std::io::stderr().lock();
        write!(err, "{} [y/N] ", harmless(&question))?;
        err.flush()?;
        let mut answer = String::new();
        std::io::stdin().lock().read_line(&mut answer)?;
        match answer.trim() {
            "y" | "Y" | "yes" => Ok(()),
            _ => bail!("nothing was changed"),
        }
    }

    /// The name of the cluster, if the user has several and could mistake it for another.
    pub(super) fn cluster_to_name(&self) -> Result<Option<&str>> {
        let name = self.cluster()?.name.as_str();
        Ok((self.config.clusters.len() > 1).then_some(name))
    }

    /// Names the cluster in the commands that `text` advises. Without it, they would go to the app of that name in the default one.
    pub(super) fn with_cluster(&self, text: &str) -> String {
        match self.cluster_to_name() {
            Ok(Some(name)) => text.replace("flynn -a ", &format!("flynn -c {name} -a ")),
            _ => text.to_owned(),
        }
    }

    /// The first cluster that fits. Several entries may lead to one cluster: the named one is tried first, then the default.
    pub(super) fn find_cluster(&self, fits: impl Fn(&Cluster) -> bool) -> Option<&Cluster> {
        [self.cluster.as_deref(), None]
            .into_iter()
            .filter_map(|name| self.config.cluster(name).ok())
            .chain(&self.config.clusters)
            .find(|cluster| fits(cluster))
    }

    /// The cluster that the git remotes lead to. If an app is named, only the remotes of that app count.
    fn remote_cluster(&self) -> Result<Option<&Cluster>> {
        let listed = match try_git_remotes() {
            Err(error) if self.config.clusters.len() > 1 => bail!(
                "git cannot list the remotes that choose the cluster ({error}): mend that, or name the cluster with -c"
            ),
            listed => listed.unwrap_or_default(),
        };
        let mut remotes = Vec::new();
        for (remote, url) in listed {
            if let Some(cluster) = self.find_cluster(|it| app_of(it, &url).is_some())
                && let Some(app) = app_of(cluster, &url)
            {
                remotes.push((remote, cluster, app));
            }
        }
        let named = self.app.clone();
        let named = named.or_else(|| git(&["config", "flynn.remote"]));
        let found = remotes.iter().find(|it| Some(&it.0) == named.as_ref());
        if let Some((_, cluster, _)) = found {
            return Ok(Some(*cluster));
        }
        if let Some(app) = &self.app {
            remotes.retain(|it| it.2 == *app);
            let (configured, default) =
                (git(&["config", "flynn.remote"]), self.config.cluster(None)?);
            let chosen = remotes.iter().find(|it| Some(&it.0) == configured.as_ref());
            let chosen = chosen.or_else(|| remotes.iter().find(|it| it.1.name == default.name));
            if let Some((_, cluster, _)) = chosen {
                return Ok(Some(*cluster));
            }
        }
        ensure!(
            remotes.iter().all(|it| it.1.name == remotes[0].1.name),
            "the git remotes lead to several clusters ({}): name a remote with -a or `git config flynn.remote`, or a cluster with -c",
            remotes
                .iter()
                .map(|(remote, cluster, _)| format!("{remote}: {}", cluster.name))
                .collect::<Vec<_>>()
                .join(", ")
        );
        Ok(remotes.first().map(|it| it.1))
    }
}

/// A client of a cluster's controller.
///
/// # Errors
///
/// When the controller's URL is not one.
pub fn client(cluster: &Cluster) -> Result<Client> {
    Ok(Client::over(http(cluster)?))
}

/// The same for what is not in the controller's API.
pub(super) fn http(cluster: &Cluster) -> Result<Http, ClientError> {
    behind_routers(cluster, cluster.controller_host(), "controller")
}

/// A client of the service that the cluster's routers know as `host`, which may have a port.
pub(super) fn behind_routers(
    cluster: &Cluster,
    host: &str,
    noun: &str,
) -> Result<Http, ClientError> {
    let url = |addr: &str| format!("{}://{addr}", cluster.scheme());
    let http = match cluster.addresses.as_slice() {
        [] => Http::from_afar(vec![url(host)])?,
        addresses => {
            Http::from_afar(addresses.iter().map(|addr| url(addr)).collect())?.with_host(host)
        }
    };
    let http = http
        .with_key(Secret::new(cluster.key.clone()))
        .with_noun(noun);
    match url(host).parse::<Uri>() {
        Ok(url) if url.scheme_str() == Some("https") => {
            http.with_https(url.host().unwrap_or_default().trim_matches(['[', ']']))
        }
        _ => Ok(http),
    }
}

/// The app that has this name or had it first, if the user can see it.
pub(super) async fn visible_app(client: &Client, name: &str) -> Result<Option<App>> {
    let mut apps = client.apps().await?.into_iter();
    Ok(apps.find(|app| app.name == name || app.first_name() == name))
}

/// Which app may have been meant.
async fn similar(client: &Client, name: &str) -> Option<String> {
    /// So many letters may be wrong, missing or in the other order.
    const MISTAKES: usize = 2;
    if client
        .deleted_apps()
        .await
        .ok()?
        .iter()
        .any(|it| it.app.name == name || it.app.first_name() == name)
    {
        return Some(format!(
            "it was deleted, and `flynn restore {name}` brings it back"
        ));
    }
    let apps = client.apps().await.ok()?.into_iter();
    let mistakes = |app: &App| strsim::osa_distance(&app.name, name);
    let nearest = apps.min_by_key(mistakes)?;
    (mistakes(&nearest) <= MISTAKES).then(|| format!("did you mean {}?", nearest.name))
}

/// The release of an app that is called so, such as `v12`, or its current one.
pub(super) async fn release(client: &Client, app: &App, named: Option<&str>) -> Result<Release> {
    let name = named.or(app.release.as_deref()).with_context(|| {
        format!(
            "{0} has no release yet; push its code with git, or type `flynn -a {0} deploy DIRECTORY`",
            app.name
        )
    })?;
    about(
        &format!("release {name} of {}", app.name),
        "`flynn release` lists those that are kept",
        client.release_of(&app.name, name).await,
    )
}

/// Makes "nothing there" a sentence about what was looked for.
pub(super) fn about<T>(what: &str, hint: &str, result: Result<T, ClientError>) -> Result<T> {
    match result {
        Err(error) if error.is_not_found() => bail!("{what} does not exist; {hint}"),
        other => Ok(other?),
    }
}

/// Asks at the terminal; without one, the password is the first line of standard input.
pub(super) fn read_password(prompt: &str) -> Result<String> {
    let password = match std::io::stdin().is_terminal() {
        true => rpassword::prompt_password(prompt)?,
        false => std::io::stdin()
            .lines()
            .next()
            .transpose()?
            .unwrap_or_default(),
    };
    ensure!(
        !password.is_empty(),
        "the password is empty: type one, or write it to standard input"
    );
    Ok(password)
}

/// The name and URL of each git remote; empty outside a repository, and if git fails.
pub(super) fn git_remotes() -> Vec<(String, String)> {
    try_git_remotes().unwrap_or_default()
}

/// The same, but a failure is an error, unless git is not installed or finds no repository.
fn try_git_remotes() -> Result<Vec<(String, String)>> {
    let mut command = git_command();
    // Only the message tells git's failures apart, so it must be in English.
    command.args(["remote", "-v"]).env("LC_ALL", "C");
    let output = match command.output() {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        output => output?,
    };
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        if said.to_lowercase().contains("not a git repository") {
            return Ok(Vec::new());
        }
        let status = output.status.to_string();
        bail!("{}", said.lines().next().unwrap_or(&status));
    }
    let text = String::from_utf8_lossy(&output.stdout);
    let remotes = text.lines().filter_map(|line| {
        let (name, rest) = line.split_once('\t')?;
        Some((name.to_owned(), rest.strip_suffix(" (push)")?.to_owned()))
    });
    Ok(remotes.collect())
}

/// The output of git, if it succeeded.
pub(super) fn git(args: &[&str]) -> Option<String> {
    let output = git_command().args(args).output().ok()?;
    output
        .status
        .success()
        .then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Git, guarded against a cloned directory that looks like a bare repository: a stranger's `config` there could name programs to run.
pub(super) fn git_command() -> Command {
    let mut git = Command::new("git");
    git.args(["-c", "safe.bareRepository=explicit"]);
    // Git before 2.38 ignores the setting above.
    git.args(["-c", "core.fsmonitor=false"]);
    git
}

/// The app that a git remote leads to: by the cluster's git URL, or through its routers.
pub(super) fn app_of(cluster: &Cluster, url: &str) -> Option<String> {
    let by_routers = || {
        let (_, rest) = url
            .split_once("://")
            .filter(|it| it.0.starts_with("http"))?;
        let (authority, path) = rest.split_once('/')?;
        let host = authority.rsplit('@').next()?;
        (host == cluster.git_host() && !authority.contains(['?', '#'])).then_some(path)
    };
    let by_git_url = url.strip_prefix(cluster.git_url.trim_end_matches('/'));
    let rest = by_git_url
        .and_then(|it| it.strip_prefix('/'))
        .or_else(by_routers)?;
    let app = rest.strip_suffix(".git").unwrap_or(rest);
    (!app.is_empty() && !app.contains('/')).then(|| app.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_app_is_told_by_the_url_of_its_remote() {
        let cluster = Cluster {
            name: "a".to_owned(),
            key: String::new(),
            controller_url: "https://controller.a.test".to_owned(),
            git_url: "ssh://git@127.0.0.1:2222".to_owned(),
            addresses: Vec::new(),
            others: [].into(),
        };
        assert_eq!(
            app_of(&cluster, "ssh://git@127.0.0.1:2222/web.git").as_deref(),
            Some("web")
        );
        for url in ["https://git.a.test/web.git", "https://me@git.a.test/web"] {
            assert_eq!(app_of(&cluster, url).as_deref(), Some("web"));
        }
        for host in [
            "git.a.test.org",
            "evil.test/@git.a.test",
            "evil.test#@git.a.test",
        ] {
            assert_eq!(app_of(&cluster, &format!("https://{host}/web.git")), None);
        }
        assert_eq!(app_of(&cluster, "ssh://git@127.0.0.1:22220/web.git"), None);
        assert_eq!(app_of(&cluster, "ssh://git@elsewhere:2222/web.git"), None);
    }
}
