//! drain list, add, remove.

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};

use super::{
    args::log::{DrainArgs, DrainCommand},
    context::Context,
    output::{ago, note, red, table, yellow},
    people::named_place,
};
use crate::model::{Drain, NewDrain, Place};

pub(super) async fn run(context: &Context, args: DrainArgs) -> Result<()> {
    let client = context.client()?;
    let (place, command) = match (&args.team, args.all_apps) {
        (Some(team), _) => (
            named_place(context, Some(team)).await?,
            format!("flynn drain --team {team}"),
        ),
        (None, true) => (None, "flynn drain --all-apps".to_owned()),
        (None, false) => {
            let app = context.on_app().await?.1.name;
            let command = format!("flynn -a {app} drain");
            (Some(Place::app(app)), command)
        }
    };
    let Place { app, team, .. } = place.unwrap_or_default();
    let list = async || match (&app, &team) {
        (Some(app), _) => client.drains(app).await,
        (_, Some(team)) => client.team_drains(team).await,
        _ => client.cluster_drains().await,
    };
    match args.command.unwrap_or(DrainCommand::List) {
        DrainCommand::List => context.format.print(&list().await?, |it| report(it)),
        DrainCommand::Add {
            url,
            process_type,
            grep,
            authority,
            prefix,
        } => {
            let new = NewDrain {
                url: read_url(url)?,
                process_types: process_type,
                text: grep.unwrap_or_default(),
                authority: read_authority(authority)?,
                prefix: prefix.unwrap_or_default(),
                use_ids: false,
            };
            let drain = match (&app, &team) {
                (Some(app), _) => client.add_drain(app, &new).await?,
                (_, Some(team)) => client.add_team_drain(team, &new).await?,
                _ => client.add_cluster_drain(&new).await?,
            };
            context.format.print(&drain, |drain| {
                format!(
                    "New lines go to {}. `{command}` shows whether they arrive.",
                    drain.url
                )
            })
        }
        DrainCommand::Remove { drain: name } => {
            let mut drains = list().await?;
            drains.retain(|it| !name.is_empty() && it.id.starts_with(&name) || it.url == name);
            // The name is not repeated: it may be a URL with its password.
            let [drain] = &drains[..] else {
                bail!("{} drains match: take an id from `{command}`", drains.len());
            };
            match (&app, &team) {
                (Some(app), _) => client.remove_drain(app, &drain.id).await?,
                (_, Some(team)) => client.remove_team_drain(team, &drain.id).await?,
                _ => client.remove_cluster_drain(&drain.id).await?,
            };
            note(&format!("No more lines go to {}.", drain.url));
            Ok(())
        }
    }
}

/// The URL itself, or standard input for `-`.
pub(super) fn read_url(url: String) -> Result<String> {
    Ok(match &*url {
        "-" => std::io::read_to_string(std::io::stdin())?.trim().to_owned(),
        _ => url,
    })
}

/// The content of the file; empty without one.
pub(super) fn read_authority(path: Option<PathBuf>) -> Result<String> {
    let Some(path) = path else {
        return Ok(String::new());
    };
    std::fs::read_to_string(&path).with_context(|| format!("{} cannot be read", path.display()))
}

fn report(drains: &[Drain]) -> String {
    let rows = drains.iter().map(|drain| {
        let text = (!drain.text.is_empty()).then(|| format!("{:?}", drain.text));
        let filter = drain.process_types.iter().cloned().chain(text);
        let error = format!("{} ({})", drain.last_error, ago(drain.last_error_at));
        [
            drain.id.chars().take(8).collect(),
            drain.url.clone(),
            filter.collect::<Vec<_>>().join(" "),
            match drain.failing {
                true => red("failing"),
                false => "ok".to_owned(),
            },
            drain.lag_lines.to_string(),
            drain.dropped_lines.to_string(),
            drain.last_error_at.map(|_| error).unwrap_or_default(),
        ]
    });
    let mut report = table(
        ["ID", "URL", "ONLY", "STATE", "LAG", "DROPPED", "LAST ERROR"],
        rows,
    );
    if let Some(drain) = drains.iter().find(|it| !it.silent_hosts.is_empty()) {
        let hosts = drain.silent_hosts.join(", ");
        report += &yellow(&format!(
            "\nThese hosts did not answer, and are not counted: {hosts}"
        ));
    }
    report
}
