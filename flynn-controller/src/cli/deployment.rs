//! deployment list, cancel, pause, resume and its settings; and how other commands deploy a change.

use std::sync::{LazyLock, Once};

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use tokio::sync::broadcast;

use super::{
    args::DeploymentCommand,
    context::Context,
    output::{ago, deployment_status, note, table},
    release::name_in,
};
use crate::{
    http::Client,
    model::{App, AppUpdate, Deployment, DeploymentStatus, Release},
};

pub(super) async fn run(context: &Context, command: Option<DeploymentCommand>) -> Result<()> {
    let (client, app) = context.on_app().await?;
    let command = command.unwrap_or(DeploymentCommand::List);
    let (mut update, mut warning) = (AppUpdate::default(), None);
    match command {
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
            let meta = update.meta.insert(app.meta);
            meta.insert(App::CANARY_PERCENT.to_owned(), percent.to_string());
            meta.insert(App::CANARY_SECONDS.to_owned(), seconds.to_string());
        }
        DeploymentCommand::Timeout { seconds } => update.deploy_timeout = seconds,
        DeploymentCommand::Strategy { name } => {
            let strategy = name.as_deref().unwrap_or_default();
            warning = client.strategy_warning(&app, strategy).await?;
            update.strategy = name;
        }
        DeploymentCommand::BatchSize { size: Some(size) } => {
            let meta = update.meta.insert(app.meta);
            meta.insert(App::BATCH_SIZE.to_owned(), size.to_string());
        }
    }
    client.update_app(&app.name, &update).await?;
    note(&format!(
        "The next deployment of {} will use this.",
        app.name
    ));
    if let Some(warning) = warning {
        note(&warning);
    }
    Ok(())
}

/// Makes a release from the current one by a change, deploys it, and says so.
pub(super) async fn deploy_change(
    context: &Context,
    change: impl Fn(&mut Release) -> Result<()>,
) -> Result<()> {
    let (client, app) = context.on_app().await?;
    let (release, is_new) = deploy_changed(&client, app, change).await?;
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
    client: &Client,
    app: App,
    change: impl Fn(&mut Release) -> Result<()>,
) -> Result<(Release, bool)> {
    let (release, deployment) = client.begin_change(app, change).await?;
    if let Some(deployment) = &deployment {
        follow(client, deployment).await?;
    }
    Ok((release, deployment.is_some()))
}

/// Waits for the end of a deployment; Ctrl-C cancels it, but lets its release command end.
pub(super) async fn follow(client: &Client, deployment: &Deployment) -> Result<()> {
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
        let unknown = "the deployment may go on, and `flynn deployment` shows how it ends";
        while let Some(event) = events.try_next().await.context(unknown)? {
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
        () = interrupt() => {
            let ended = client.abandon_deployment(&deployment.id).await?;
            ensure!(
                ended.status.is_final(),
                "The deployment is being cancelled. If its release command has begun, that runs to its end first; `flynn deployment cancel` stops it now."
            );
            ensure!(ended.status == DeploymentStatus::Complete, outcome(&ended));
            note(&outcome(&ended));
            Ok(())
        }
    }
}

/// Waits for Ctrl-C. Tokio never gives that signal back, so a task ends the command whenever nobody waits here.
async fn interrupt() {
    static WAITING: LazyLock<broadcast::Sender<()>> = LazyLock::new(|| broadcast::channel(1).0);
    static LISTENER: Once = Once::new();
    let mut interrupts = WAITING.subscribe();
    LISTENER.call_once(|| {
        tokio::spawn(async {
            while tokio::signal::ctrl_c().await.is_ok() {
                if WAITING.send(()).is_err() {
                    #[expect(clippy::exit, reason = "this is what Ctrl-C does by default")]
                    std::process::exit(130);
                }
            }
        });
    });
    let _ = interrupts.recv().await;
}

/// The last lines of the job that made a deployment fail.
fn quoted(lines: &[String]) -> String {
    format!("The last lines it wrote:\n  | {}", lines.join("\n  | "))
}

/// The deployment's state after a request to change it. It may have ended just before.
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
            "Deployment cancelled. The previous release stays. Its stopped jobs start again."
                .to_owned()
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
            "Deployment cancelled. The previous release stays. Its stopped jobs start again."
        );
        assert_eq!(
            ended(DeploymentStatus::Failed, Some("`web` crashed.")),
            "The deployment had failed already: `web` crashed."
        );
    }
}
