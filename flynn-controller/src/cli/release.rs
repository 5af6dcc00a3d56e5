//! release list, show, rollback, delete.

use anyhow::{Context as _, Result, ensure};
use futures::future::join_all;

use super::{
    args::ReleaseCommand,
    context::{Context, release},
    deployment::follow,
    limit,
    output::{ago, note, shorten, table},
};
use crate::{
    http::{Client, Rollback},
    model::{App, Deployment, ProcessResources, ProcessType, Release, Role},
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
            // Viewers may not read artifacts: they see the rest.
            let artifacts = join_all(release.artifacts.iter().map(|id| client.artifact(id))).await;
            context.format.print(&release, |release| {
                let mut text = format!(
                    "Release:   {}\nMade:      {} by {}\nServed:    {}",
                    release.name(),
                    ago(release.created_at),
                    release.created_by,
                    served(&app, release),
                );
                if let Some(commit) = release.meta.get(Release::COMMIT) {
                    text.push_str(&format!("\nCommit:    {commit}"));
                }
                for artifact in artifacts.iter().flatten() {
                    if let Some(image) = artifact.uri.strip_prefix("image:") {
                        text.push_str(&format!("\nImage:     {image}"));
                    }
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
            without_release_command,
            yes,
        } => {
            let current = release(&client, &app, None).await?;
            let old = match named {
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
            let name = old.name();
            ensure!(
                old.id != current.id,
                "{name} is the current release already"
            );
            ensure!(
                old.has_code() || !current.has_code(),
                "{name} has no code, so all jobs would stop: name a release from after the first push, or use `flynn env` for its variables"
            );
            let databases = client.all_resources().await?;
            let mut rollback = Rollback::new(&app, &current, &old, &databases);
            if without_release_command {
                rollback = rollback.without_release_command();
            }
            for warning in rollback.warnings() {
                note(&context.with_cluster(&warning));
            }
            context.confirm(
                &format!("Deploy release {name} of {} again?", app.name),
                yes,
            )?;
            let deployment = client.begin_rollback(&app, rollback).await?;
            follow(&client, &deployment).await?;
            context.format.print(
                &serde_json::json!({ "release": deployment.new_release }),
                |_| format!("Rolled back to release {name}."),
            )
        }
        ReleaseCommand::Delete {
            release: named,
            yes,
        } => {
            let release = release(&client, &app, Some(&named)).await?;
            context.confirm(&format!("Delete release {named} of {}?", app.name), yes)?;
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

/// The differences between a release and the one before it; `None` if they look the same.
fn change(before: Option<&Release>, release: &Release) -> Option<String> {
    let nothing = Release::default();
    let before = before.unwrap_or(&nothing);
    let mut changes = Vec::new();
    if release.artifacts != before.artifacts {
        let commit = release.meta.get(Release::COMMIT);
        changes.push(commit.map_or_else(
            || "new code".to_owned(),
            |commit| format!("commit {}", commit.get(..8).unwrap_or(commit)),
        ));
    } else if release.processes != before.processes {
        changes.extend(limit::changes(before, release));
        if changes.is_empty() || without_limits(release) != without_limits(before) {
            changes.push("processes".to_owned());
        }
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

/// The process types of a release, each with the default limits.
fn without_limits(release: &Release) -> Vec<(String, ProcessType)> {
    let mut processes: Vec<(String, ProcessType)> = release.processes.clone().into_iter().collect();
    for (_, process) in &mut processes {
        process.resources = ProcessResources::default();
    }
    processes
}

/// What people call the release with this id.
pub(super) fn name_in(releases: &[Release], id: &str) -> String {
    releases
        .iter()
        .find(|release| release.id == id)
        .map_or_else(|| id.to_owned(), Release::name)
}

/// The process type of a release that is called so.
pub(super) fn process_of<'r>(release: &'r mut Release, name: &str) -> Result<&'r mut ProcessType> {
    let why = release.why_no_process(name);
    release.processes.get_mut(name).context(why)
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Limits;

    #[test]
    fn a_changed_limit_is_named() {
        let release = |command: &str, limit: Option<i64>| {
            let mut web = ProcessType::command([command]);
            web.resources.memory = Some(Limits {
                request: None,
                limit,
            });
            Release {
                processes: [("web".to_owned(), web)].into(),
                ..Release::default()
            }
        };
        let before = release("a", None);
        for (command, limit, told) in [
            ("a", Some(256 << 20), "web memory=256MiB"),
            ("b", Some(256 << 20), "web memory=256MiB processes"),
            ("b", None, "processes"),
        ] {
            let found = change(Some(&before), &release(command, limit));
            assert_eq!(found.as_deref(), Some(told));
        }
    }
}
