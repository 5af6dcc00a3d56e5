//! release list, show, rollback, delete; deployment list, cancel, pause, resume, timeout, strategy, batch-size.

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;

use super::{
    args::{DeploymentCommand, ReleaseCommand},
    context::{Context, confirm, release},
    output::{ago, deployment_status, note, shorten, table},
};
use crate::{
    http::Client,
    model::{App, AppUpdate, Deployment, DeploymentStatus, ProcessType, Release, Resource, Role},
    secret,
};

pub(super) async fn run(context: &Context, command: Option<ReleaseCommand>) -> Result<()> {
    let (client, app) = context.on_app().await?;
    match command.unwrap_or(ReleaseCommand::List) {
        ReleaseCommand::List => {
            let releases = client.releases(&app.name).await?;
            let deployments = client.deployments(&app.name).await?;
            let unchanged = match client.role(&app.id).await? {
                Role::Viewer => "(variables are hidden)",
                _ => "same files",
            };
            context.format.print(&releases, |releases| {
                table(
                    ["RELEASE", "SERVED", "MADE", "BY", "CHANGE"],
                    releases.iter().enumerate().map(|(at, release)| {
                        let replaced = replaced(releases, &deployments, release)
                            .or_else(|| releases.get(at + 1));
                        [
                            release.name(),
                            served(&app, release).to_owned(),
                            ago(release.created_at),
                            shorten(&release.created_by, 18),
                            shorten(
                                change(replaced, release).as_deref().unwrap_or(unchanged),
                                28,
                            ),
                        ]
                    }),
                )
            })
        }
        ReleaseCommand::Show { release: named } => {
            let release = release(&client, &app, named.as_deref()).await?;
            context.format.print(&release, |release| {
                let mut text = format!(
                    "Release:   {}\nMade:      {} by {}\nServed:    {}",
                    release.name(),
                    ago(release.created_at),
                    release.created_by,
                    served(&app, release),
                );
                if let Some(commit) = release.meta.get("git.commit") {
                    text.push_str(&format!("\nCommit:    {commit}"));
                }
                for (name, process) in &release.processes {
                    text.push_str(&format!("\nProcess:   {name}: {}", process.args.join(" ")));
                }
                // Names only: values may be secrets, and are shown by `flynn env`.
                for name in release.env.keys() {
                    text.push_str(&format!("\nVariable:  {name}"));
                }
                text
            })
        }
        ReleaseCommand::Rollback {
            release: named,
            yes,
        } => {
            let current = release(&client, &app, None).await?;
            let target = match named {
                Some(named) => release(&client, &app, Some(&named)).await?,
                None => client
                    .releases(&app.name)
                    .await?
                    .into_iter()
                    .skip_while(|release| release.id != current.id)
                    .skip(1)
                    .filter(|release| release.served_at.is_some())
                    .max_by_key(|release| release.served_at)
                    .with_context(|| {
                        format!(
                            "no release before {} ever served: there is nothing to go back to",
                            current.name()
                        )
                    })?,
            };
            let name = target.name();
            ensure!(
                target.id != current.id,
                "{name} is the current release already"
            );
            confirm(
                &format!("Deploy release {name} of {} again?", app.name),
                yes,
            )?;
            let databases = client.resources(&app.name).await?;
            let target = with_current_passwords(&client, target, &databases).await?;
            deploy(&client, &app, &target).await?;
            for (variable, value) in target.env.iter() {
                let now = current.env.get(variable);
                if now.is_some_and(|now| now != value && secret::owner(now) == Some(&app.id)) {
                    note(&format!(
                        "The secret {variable} has its earlier value again: if that was replaced for a reason, type `flynn -a {} env set --secret {variable}`.",
                        app.name
                    ));
                }
            }
            for database in databases {
                let mut variables = database.env.iter();
                if variables.any(|(name, value)| target.env.get(name) != Some(value)) {
                    note(&format!(
                        "Release {name} does not lead to the database {it}: `flynn -a {} resource attach {it}` gives it the variables again.",
                        app.name,
                        it = database.name
                    ));
                }
            }
            context
                .format
                .print(&serde_json::json!({ "release": target.id }), |_| {
                    format!("Rolled back to release {name}.")
                })
        }
        ReleaseCommand::Delete {
            release: named,
            yes,
        } => {
            let release = release(&client, &app, Some(&named)).await?;
            confirm(&format!("Delete release {named} of {}?", app.name), yes)?;
            client.delete_release(&app.name, &release.id).await?;
            note(&format!("Deleted release {named}."));
            Ok(())
        }
    }
}

/// Did it ever serve?
fn served(app: &App, release: &Release) -> &'static str {
    match release.served_at {
        _ if app.release.as_ref() == Some(&release.id) => "now",
        Some(_) => "before",
        None => "never",
    }
}

/// The release that was current when this one was first deployed.
fn replaced<'r>(
    releases: &'r [Release],
    deployments: &[Deployment],
    release: &Release,
) -> Option<&'r Release> {
    let mut oldest_first = deployments.iter().rev();
    let first = oldest_first.find(|deployment| deployment.new_release == release.id)?;
    releases
        .iter()
        .find(|release| Some(&release.id) == first.old_release.as_ref())
}

/// What a release changed of the one before it; `None` if they look the same.
fn change(before: Option<&Release>, release: &Release) -> Option<String> {
    let nothing = Release::default();
    let before = before.unwrap_or(&nothing);
    let mut changes = Vec::new();
    if release.artifacts != before.artifacts {
        let commit = release.meta.get("git.commit");
        changes.push(commit.map_or_else(
            || "artifacts".to_owned(),
            |commit| format!("commit {}", commit.get(..8).unwrap_or(commit)),
        ));
    } else if release.processes != before.processes {
        changes.push("processes".to_owned());
    }
    for (name, value) in &*release.env {
        if before.env.get(name) != Some(value) {
            changes.push(format!("+{name}"));
        }
    }
    for name in before.env.keys() {
        if !release.env.contains_key(name) {
            changes.push(format!("-{name}"));
        }
    }
    (!changes.is_empty()).then(|| changes.join(" "))
}

pub(super) async fn deployments(
    context: &Context,
    command: Option<DeploymentCommand>,
) -> Result<()> {
    let (client, app) = context.on_app().await?;
    let command = command.unwrap_or(DeploymentCommand::List);
    let update = match command {
        DeploymentCommand::List => {
            let deployments = client.deployments(&app.name).await?;
            let releases = client.releases(&app.name).await?;
            return context.format.print(&deployments, |deployments| {
                let rows = deployments.iter().map(|deployment| {
                    [
                        name_in(&releases, &deployment.new_release),
                        deployment_status(deployment.status),
                        ago(deployment.created_at),
                        deployment.error.clone().unwrap_or_default(),
                    ]
                });
                let table = table(["RELEASE", "STATUS", "BEGUN", "ERROR"], rows);
                match deployments.first() {
                    Some(newest) if !newest.last_lines.is_empty() => {
                        format!("{table}\n\n{}", quoted(&newest.last_lines))
                    }
                    _ => table,
                }
            });
        }
        DeploymentCommand::Cancel | DeploymentCommand::Pause | DeploymentCommand::Resume => {
            let deployments = client.deployments(&app.name).await?;
            let open = deployments.iter().find(|d| !d.status.is_final());
            let open =
                open.with_context(|| format!("no deployment of {} is under way", app.name))?;
            let changed = match command {
                DeploymentCommand::Pause => client.pause_deployment(&open.id).await?,
                DeploymentCommand::Resume => client.resume_deployment(&open.id).await?,
                _ => client.cancel_deployment(&open.id).await?,
            };
            note(&outcome(&changed));
            return Ok(());
        }
        DeploymentCommand::Timeout { seconds: None } => {
            return context
                .format
                .print(&app.deploy_timeout.unwrap_or_default(), u32::to_string);
        }
        DeploymentCommand::Strategy { name: None } => {
            return context.format.print(&app.strategy, Clone::clone);
        }
        DeploymentCommand::BatchSize { size: None } => {
            let size = app.meta.get(App::BATCH_SIZE);
            return context
                .format
                .print(&size, |size| size.cloned().unwrap_or_default());
        }
        DeploymentCommand::Canary { percent: None, .. } => {
            return context.format.print(&app.canary(), |canary| {
                format!("{} % for {} s", canary.percent, canary.seconds)
            });
        }
        DeploymentCommand::Canary {
            percent: Some(percent),
            seconds,
        } => {
            let seconds = seconds.unwrap_or_else(|| app.canary().seconds);
            let mut meta = app.meta;
            meta.insert(App::CANARY_PERCENT.to_owned(), percent.to_string());
            meta.insert(App::CANARY_SECONDS.to_owned(), seconds.to_string());
            AppUpdate {
                meta: Some(meta),
                ..AppUpdate::default()
            }
        }
        DeploymentCommand::Timeout { seconds } => AppUpdate {
            deploy_timeout: seconds,
            ..AppUpdate::default()
        },
        DeploymentCommand::Strategy { name } => AppUpdate {
            strategy: name,
            ..AppUpdate::default()
        },
        DeploymentCommand::BatchSize { size: Some(size) } => {
            let mut meta = app.meta;
            meta.insert(App::BATCH_SIZE.to_owned(), size.to_string());
            AppUpdate {
                meta: Some(meta),
                ..AppUpdate::default()
            }
        }
    };
    client.update_app(&app.name, &update).await?;
    note(&format!(
        "The next deployment of {} will use this.",
        app.name
    ));
    Ok(())
}

/// What people call the release with this id.
pub(super) fn name_in(releases: &[Release], id: &str) -> String {
    releases
        .iter()
        .find(|release| release.id == id)
        .map_or_else(|| id.to_owned(), Release::name)
}

/// Makes a release from the current one by a change, deploys it, and says so.
pub(super) async fn deploy_change(
    context: &Context,
    change: impl Fn(&mut Release) -> Result<()>,
) -> Result<()> {
    let (release, is_new) = deploy_changed(context, change).await?;
    // Do not print the changed values: a terminal's scroll-back is no place for secrets.
    let shown = serde_json::json!({ "release": release.id });
    context.format.print(&shown, |_| match is_new {
        true => format!("Created release {}.", release.name()),
        false => "Nothing changes.".to_owned(),
    })
}

/// Makes a release from the current one by a change, and deploys it. Returns the current one with `false` if nothing
/// changes.
pub(super) async fn deploy_changed(
    context: &Context,
    change: impl Fn(&mut Release) -> Result<()>,
) -> Result<(Release, bool)> {
    let (client, app) = context.on_app().await?;
    deploy_changed_app(client, app, change).await
}

/// As [`deploy_changed`], for any app.
pub(super) async fn deploy_changed_app(
    client: Client,
    app: App,
    change: impl Fn(&mut Release) -> Result<()>,
) -> Result<(Release, bool)> {
    let (release, deployment) = client.begin_change(app, change).await?;
    if let Some(deployment) = &deployment {
        follow(&client, deployment).await?;
    }
    Ok((release, deployment.is_some()))
}

/// The release, or a new copy of it if passwords of these databases have changed since it was made.
async fn with_current_passwords(
    client: &Client,
    old: Release,
    databases: &[Resource],
) -> Result<Release> {
    let new = client.with_current_passwords(&old, databases).await?;
    if new.id == old.id {
        return Ok(old);
    }
    note(&format!(
        "A database's password has changed since {}: {} is a copy with the new one.",
        old.name(),
        new.name()
    ));
    Ok(new)
}

/// The process type of a release that is called so.
pub(super) fn process_of<'r>(release: &'r mut Release, name: &str) -> Result<&'r mut ProcessType> {
    let known: Vec<_> = release.processes.keys().map(String::as_str).collect();
    let known = known.join(", ");
    let process = release.processes.get_mut(name);
    process.with_context(|| match known.is_empty() {
        true => format!("the app has no process type {name}, and no other before it is pushed"),
        false => format!("the app has no process type {name}; it has {known}"),
    })
}

/// Refuses a process type that the app does not have, nor had jobs of lately.
pub(super) async fn check_type(client: &Client, app: &App, name: &str) -> Result<()> {
    let jobs = client.jobs(&app.name).await?;
    if !jobs.iter().any(|job| job.process_type == name) {
        let current = client.current_release(&app.name).await?;
        process_of(&mut current.unwrap_or_default(), name)?;
    }
    Ok(())
}

/// Deploys a release and waits for the end.
pub(super) async fn deploy(client: &Client, app: &App, release: &Release) -> Result<()> {
    follow(client, &client.begin_deployment(app, release).await?).await
}

/// Waits for the end of a deployment; Ctrl-C cancels it.
async fn follow(client: &Client, deployment: &Deployment) -> Result<()> {
    if deployment.finished_at.is_some() {
        return Ok(());
    }
    if let Some(canary) = &deployment.canary {
        note(&format!(
            "One new job is tried with {} % of the requests for {} s; then the others follow.",
            canary.percent, canary.seconds
        ));
    }
    let mut events = client.deployment_events(deployment);
    let ended = async {
        while let Some(event) = events.try_next().await? {
            if !event.last_lines.is_empty() {
                note(&quoted(&event.last_lines));
            }
            ensure!(event.error.is_empty(), "Deployment failed: {}", event.error);
            if event.status == DeploymentStatus::Paused {
                note("Paused. `flynn deployment resume` lets it go on.");
            }
        }
        Ok(())
    };
    tokio::select! {
        ended = ended => ended,
        interrupted = tokio::signal::ctrl_c() => {
            interrupted?;
            let ended = client.cancel_deployment(&deployment.id).await?;
            ensure!(ended.status == DeploymentStatus::Complete, outcome(&ended));
            note(&outcome(&ended));
            Ok(())
        }
    }
}

/// The last lines of the job that made a deployment fail.
fn quoted(lines: &[String]) -> String {
    format!("The last lines it wrote:\n  | {}", lines.join("\n  | "))
}

/// What became of a deployment that was to be changed: it may have ended just before.
fn outcome(ended: &Deployment) -> String {
    let why = ended.error.as_deref().unwrap_or_default();
    match (ended.status, &ended.old_release) {
        (DeploymentStatus::Complete, _) => {
            "The deployment was complete already. The new release is running.".to_owned()
        }
        (DeploymentStatus::Paused, _) => {
            "Deployment paused. `flynn deployment resume` lets it go on.".to_owned()
        }
        (DeploymentStatus::Pending | DeploymentStatus::Running, _) => {
            "The deployment goes on.".to_owned()
        }
        (_, Some(_)) if why == Deployment::CANCELLED => {
            "Deployment cancelled. The previous release is still running.".to_owned()
        }
        (_, None) if why == Deployment::CANCELLED => {
            "Deployment cancelled. Nothing of the app is running.".to_owned()
        }
        _ => format!("The deployment had failed already: {why}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cancelling_says_what_became_of_the_deployment() {
        let ended = |status, error: Option<&str>| {
            outcome(&Deployment {
                status,
                old_release: Some("old".to_owned()),
                error: error.map(str::to_owned),
                ..Deployment::default()
            })
        };
        assert_eq!(
            ended(DeploymentStatus::Complete, None),
            "The deployment was complete already. The new release is running."
        );
        assert_eq!(
            ended(DeploymentStatus::Failed, Some(Deployment::CANCELLED)),
            "Deployment cancelled. The previous release is still running."
        );
        assert_eq!(
            ended(DeploymentStatus::Failed, Some("`web` crashed.")),
            "The deployment had failed already: `web` crashed."
        );
    }
}
