//! create, apps, info, open, rename, delete, remote.

use std::{io::IsTerminal as _, process::Command, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use flynn_discovery::http::ClientError;
use flynn_router::{HttpRule, Rule};
use futures::TryStreamExt as _;

use super::{
    args::RemoteCommand,
    config::Cluster,
    context::{self, Context, git, git_remotes, visible_app},
    output::{ago, note},
};
use crate::{
    http::{Client, EventQuery},
    model::{App, AppDeletion, AppDeletionEvent, AppUpdate, EventKind, Release, Resource},
    platform::app_of,
    reconcile::web_service,
};

pub(super) async fn create(
    context: &Context,
    name: Option<String>,
    team: Option<String>,
    remote: &str,
    yes: bool,
) -> Result<()> {
    let cluster = context.cluster()?;
    let client = context.client()?;
    let in_repository = git(&["rev-parse", "--git-dir"]).is_some();
    // Asked before anything is created, so that a no leaves nothing behind.
    if in_repository && !remote.is_empty() {
        check_remote_name(&client, remote, name.as_deref()).await?;
        let url = name.as_ref().map(|name| cluster.git_remote(name));
        may_replace(context, remote, &url.unwrap_or_default(), yes)?;
    }
    let name = name.unwrap_or_default();
    let app = match client
        .create_app(&App {
            team,
            ..App::named(&*name)
        })
        .await
    {
        Err(ClientError::Status { code, message, .. }) if code == "object_exists" => {
            // The admin of any team can give a role for an app of this name, and so make it visible.
            let team = check_listed(&client, &name).await?.team;
            let team = team.map(|it| format!(" in team {it}, which could read all that you push"));
            bail!(
                "{message}{}; `flynn -a {name} remote add` adds a git remote that leads to it",
                team.unwrap_or_default()
            )
        }
        created => created?,
    };
    if in_repository && !remote.is_empty() {
        set_remote(cluster, &app.name, remote)?;
    }
    context
        .format
        .print(&app, |app| format!("Created {}", app.name))?;
    if !in_repository {
        note(&format!(
            "This directory is no git repository. To push the app from one, run there: flynn -a {} remote add",
            app.name
        ));
    }
    let domain = format!("{}.{}", app.name, cluster.domain().0);
    if client.routes(&app.id).await?.is_empty() {
        note(&format!(
            "Another app has the domain {domain}: give this one another with `flynn -a {} route add http DOMAIN`.",
            app.name
        ));
    }
    Ok(())
}

/// Fails if a name that is taken belongs to another team, or is the first name of a renamed app.
async fn check_listed(client: &Client, name: &str) -> Result<App> {
    let Ok(owner) = client.app(name).await else {
        bail!("the name {name} is taken by another team: choose another one");
    };
    ensure!(
        owner.name == name,
        "app {name} already exists: it is called {} now, and keeps its first name until it is deleted; choose another name",
        owner.name
    );
    Ok(owner)
}

pub(super) async fn list(context: &Context) -> Result<()> {
    let apps = context.client()?.apps().await?;
    context.list(&apps, ["NAME", "CREATED", "TEAM"], |app| {
        let team = app.team.clone().unwrap_or_default();
        [app.name.clone(), ago(app.created_at), team]
    })
}

pub(super) async fn info(context: &Context) -> Result<()> {
    let (client, app) = context.on_app().await?;
    let cluster = context.cluster()?;
    let routes = client.routes(&app.name).await?;
    let current = client.current_release(&app.name).await?;
    let urls: Vec<String> = routes
        .iter()
        .filter_map(|route| match &route.rule {
            Rule::Http(rule) => Some(url(cluster, rule)),
            Rule::Tcp { port, .. } => Some(format!("tcp port {port}")),
            _ => None,
        })
        .collect();
    let shown = serde_json::json!({
        "app": app, "git_url": cluster.git_remote(&app.name), "web_urls": urls,
    });
    context.format.print(&shown, |_| {
        let mut text = format!(
            "=== {}\nGit URL:  {}",
            app.name,
            cluster.git_remote(&app.name)
        );
        for url in &urls {
            text.push_str(&format!("\nWeb URL:  {url}"));
        }
        let rules = routes.iter().filter_map(|route| route.rule.as_http());
        for rule in rules.filter(|rule| rule.policy.maintenance.is_some()) {
            text.push_str(&format!("\nIn maintenance: {}", url(cluster, rule)));
        }
        let release = current.as_ref().map(Release::name);
        let release = release.as_deref().unwrap_or("none yet; git push makes one");
        text.push_str(&format!("\nRelease:  {release}"));
        text
    })
}

/// Where browsers find a route.
fn url(cluster: &Cluster, rule: &HttpRule) -> String {
    let (domain, port) = cluster.domain();
    // The controller's certificate for `*.DOMAIN` serves these names, too.
    let parent = rule.domain.as_str().split_once('.');
    let is_common = parent.is_some_and(|(_, parent)| parent == domain);
    let (scheme, port) = match port {
        // Of the routers' ports, this one is known.
        Some(port) => (cluster.scheme(), format!(":{port}")),
        None if rule.certificate.is_some() => ("https", String::new()),
        None if is_common => (cluster.scheme(), String::new()),
        None => ("http", String::new()),
    };
    format!("{scheme}://{}{port}{}", rule.domain, rule.path)
}

/// Prints the app's URL, and opens it where there is a browser.
pub(super) async fn open(context: &Context) -> Result<()> {
    let (client, app) = context.on_app().await?;
    let routes = client.routes(&app.name).await?;
    // The first that the app had is the platform's own, and leads there whatever others do.
    let mut oldest_first = routes.iter().rev();
    let rule = oldest_first.find_map(|route| route.rule.as_http());
    let rule = rule.with_context(|| {
        let name = &app.name;
        format!("{name} has no URL; `flynn -a {name} route add http DOMAIN` gives it one")
    })?;
    let url = url(context.cluster()?, rule);
    context.format.print(&url, Clone::clone)?;
    let has_desktop = ["DISPLAY", "WAYLAND_DISPLAY"].map(std::env::var_os);
    let program = match std::env::consts::OS {
        "macos" => Some("open"),
        _ => has_desktop
            .iter()
            .any(Option::is_some)
            .then_some("xdg-open"),
    };
    if let Some(program) = program.filter(|_| std::io::stdout().is_terminal()) {
        // A failure does not matter: the URL was printed.
        let _ = Command::new(program).arg(&url).output();
    }
    Ok(())
}

pub(super) async fn rename(context: &Context, name: String) -> Result<()> {
    let (client, app) = context.on_app().await?;
    let update = AppUpdate {
        name: Some(name.clone()),
        ..AppUpdate::default()
    };
    let renamed = match client.update_app(&app.id, &update).await {
        Err(ClientError::Status { code, message, .. }) if code == "object_exists" => {
            check_listed(&client, &name).await?;
            bail!("{message}")
        }
        renamed => renamed?,
    };
    context.format.print(&renamed, |renamed| {
        let (name, first) = (&renamed.name, renamed.first_name());
        match name == first {
            true => format!("The app is called {name} again."),
            false => format!(
                "{} is called {name} now. Nothing was restarted.\n\
                 The name {first} still works in URLs, git remotes and `flynn -a {first}`.\n\
                 Services such as {first}-web keep their names. No other app can be called {first}.",
                app.name
            ),
        }
    })?;
    let (old, name) = (&app.name, &renamed.name);
    if old != name && old != app.first_name() {
        note(&format!(
            "The name {old} no longer names the app: change the git remotes and webhook URLs that use it. Other apps can take it when its routes are removed."
        ));
    }
    if context.cluster_to_name()?.is_some() {
        let cluster = context.cluster()?;
        note(&format!(
            "Change the app's git remote, or `flynn -a {name}` may go to another cluster than {}: `git remote set-url REMOTE {}`",
            cluster.name,
            cluster.git_remote(name)
        ));
    }
    let start = format!("{name}.");
    let routes = client.routes(&app.id).await?;
    let mut rules = routes.iter().filter_map(|route| route.rule.as_http());
    if !rules.any(|rule| rule.domain.as_str().starts_with(&start)) {
        note(&format!(
            "The app keeps its routes, and has none for its new name: `flynn -a {name} route add http {start}{}` adds one, without their passwords and other rules.",
            context.cluster()?.domain().0
        ));
    }
    Ok(())
}

pub(super) async fn delete(context: &Context, yes: bool) -> Result<()> {
    let (client, app) = context.on_app().await?;
    let name = &app.name;
    warn_of_splits(&client, &app).await?;
    context.confirm(&format!("Delete {name} with its routes and releases?"), yes)?;
    let deletion = delete_and_wait(context, &client, &app).await?;
    context.format.print(&deletion, |deletion| {
        let mut text = format!(
            "Deleted {name}. For 7 days `flynn restore {name}` brings it back, with its volumes and databases."
        );
        for Resource { name, .. } in &deletion.deleted_resources {
            text.push_str(&format!(
                "\nOr `flynn -a APP resource restore {name}` gives {name} to another app of its team."
            ));
        }
        text
    })
}

/// Names the routes of other apps that share their requests with this one.
pub(super) async fn warn_of_splits(client: &Client, app: &App) -> Result<()> {
    let service = web_service(app);
    for route in client.all_routes().await? {
        if let Rule::Http(rule) = &route.rule
            && let Some(split) = &rule.policy.split
            && split.iter().any(|(it, _)| it.as_str() == service)
            && app_of(&route) != app.id
        {
            note(&format!(
                "{} gets a share of the requests of {}. That share goes back to the route's own service; `flynn restore` does not undo this.",
                app.name, rule.domain
            ));
        }
    }
    Ok(())
}

/// Deletes an app, and the git remote `flynn` if it leads to the app and the user has only one cluster.
///
/// Other remotes stay: without them, a following `delete --purge` would choose another app's.
pub(super) async fn delete_and_wait(
    context: &Context,
    client: &Client,
    app: &App,
) -> Result<AppDeletion> {
    let deletion = deleted(client, app).await?;
    let (cluster, remote) = (context.cluster()?, "flynn");
    let ours = [&*app.name, app.first_name()].map(|name| cluster.git_remote(name));
    let remotes = git_remotes();
    if remotes
        .iter()
        .any(|(known, url)| known == remote && ours.contains(url))
    {
        let is_other_app = |url: &String| {
            context::app_of(cluster, url).is_some_and(|it| it != app.name && it != app.first_name())
        };
        // Without the remote, a following `delete --purge` would go to the default cluster, or to another app.
        if let Some(name) = context.cluster_to_name()? {
            note(&format!(
                "The git remote `{remote}` is kept, so that commands here still go to cluster {name}. `git remote remove {remote}` removes it."
            ));
        } else if let Some((other, _)) = remotes.iter().find(|(_, url)| is_other_app(url)) {
            note(&format!(
                "The git remote `{remote}` is kept, so that commands here do not go to the app of `{other}`. `git remote remove {remote}` removes it."
            ));
        } else if git(&["remote", "remove", remote]).is_some() {
            note(&format!("The git remote `{remote}` is removed."));
        }
    }
    Ok(deletion)
}

/// How long a controller may take to delete an app.
const DELETION: Duration = Duration::from_secs(60);

async fn deleted(client: &Client, app: &App) -> Result<AppDeletion> {
    let name = &app.name;
    // Followed from before, so that the end is not missed.
    let query = EventQuery::of(&app.id).only(&[EventKind::AppDeletion]);
    let mut events = client.follow_from_now(query).await?;
    client.delete_app(&app.id).await?;
    let ended = async {
        while let Some(event) = events.try_next().await? {
            let event: AppDeletionEvent = serde_json::from_value(event.data)?;
            ensure!(
                event.error.is_empty(),
                "{name} was not deleted: {}",
                event.error
            );
            if let Some(deletion) = event.app_deletion {
                return Ok(deletion);
            }
        }
        bail!("the events ended; `flynn apps` shows whether {name} is gone")
    };
    tokio::time::timeout(DELETION, ended)
        .await
        .with_context(|| format!("{name} was not deleted within {DELETION:?}; the controller goes on, and `flynn apps` shows when it is gone"))?
}

pub(super) async fn remote(context: &Context, command: &RemoteCommand) -> Result<()> {
    let RemoteCommand::Add { remote, yes } = command;
    let (client, app) = context.on_app().await?;
    let cluster = context.cluster()?;
    check_remote_name(&client, remote, Some(app.name.as_str())).await?;
    may_replace(context, remote, &cluster.git_remote(&app.name), *yes)?;
    set_remote(cluster, &app.name, remote)
}

/// Fails if a git remote for `app` would have the name of another app: `-a` prefers the remote.
async fn check_remote_name(client: &Client, remote: &str, app: Option<&str>) -> Result<()> {
    // An app that is called `flynn` must not keep all others from the default name.
    if remote == "flynn" {
        return Ok(());
    }
    let other = visible_app(client, remote).await?;
    ensure!(
        other.is_none_or(|it| app == Some(it.name.as_str())),
        "{remote} is the name of another app, and `-a {remote}` would no longer mean that app: choose another name for the git remote, or add one for that app with `flynn -a {remote} remote add {remote}`"
    );
    Ok(())
}

/// May we let this git remote lead to `new`?
fn may_replace(context: &Context, remote: &str, new: &str, yes: bool) -> Result<()> {
    match git_remotes().iter().find(|(known, _)| known == remote) {
        Some((_, url)) if url != new => context.confirm(
            &format!("There is a git remote {remote} already ({url}). Replace it?"),
            yes,
        ),
        _ => Ok(()),
    }
}

fn set_remote(cluster: &Cluster, app: &str, remote: &str) -> Result<()> {
    ensure!(
        !remote.starts_with('-'),
        "{remote:?} is not a name for a git remote"
    );
    let url = cluster.git_remote(app);
    let is_known = git_remotes().iter().any(|(known, _)| known == remote);
    let done = if is_known {
        git(&["remote", "set-url", remote, &url])
    } else {
        git(&["remote", "add", remote, &url])
    };
    if done.is_none() {
        bail!(
            "the git remote could not be added: run `git remote add {remote} {url}` in your repository"
        );
    }
    note(&format!("Added the git remote `{remote}` ({url})"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use flynn_router::Domain;

    use super::*;

    #[test]
    fn names_that_the_platform_gives_have_its_scheme() {
        let cluster = Cluster {
            name: "a".to_owned(),
            key: String::new(),
            controller_url: "https://controller.a.test".to_owned(),
            git_url: String::new(),
            addresses: Vec::new(),
            others: [].into(),
        };
        let url_of = |name: &str| url(&cluster, &HttpRule::new(Domain::parse(name).unwrap()));
        assert_eq!(url_of("shop.a.test"), "https://shop.a.test/");
        // The certificate for `*.a.test` is not valid for these.
        assert_eq!(url_of("www.shop.a.test"), "http://www.shop.a.test/");
        assert_eq!(url_of("b.test"), "http://b.test/");
    }
}
