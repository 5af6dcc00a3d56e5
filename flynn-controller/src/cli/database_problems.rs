//! What `explain` and `doctor` say about databases.

use anyhow::Result;
use futures::{StreamExt as _, stream};

use super::problem::Problem;
use crate::{
    alert::rules::BACKUP_AGE,
    http::Client,
    model::{App, Release, Resource, Time},
};

/// The problems of each database of the app that the release uses although it is removed, or whose password it lacks.
pub(super) fn outdated_variables(
    app: &App,
    release: &Release,
    databases: &[Resource],
) -> Vec<Problem> {
    let problem = |database: &Resource| {
        let (version, name) = (release.name(), &database.name);
        let (cause, verb) = match database.removed_at {
            Some(_) if database.is_used_by(release) => (
                format!(
                    "{version} uses the removed database {name}. An operator brings it back with:"
                ),
                "restore",
            ),
            None if database.begun_rotation > database.rotations => (
                format!(
                    "A change of the password of {name} has not finished, so {version} may be locked out. If that command has ended, repeat it:"
                ),
                "rotate",
            ),
            // As after a rotation whose deployment has failed.
            None if database.is_outdated_in(release) => (
                format!(
                    "{version} has a former password of {name}, which no longer works. This deploys the new one:"
                ),
                "attach",
            ),
            _ => return None,
        };
        let command = format!("flynn -a {} resource {verb} {name}", app.name);
        Some(Problem::new(cause).try_command(command))
    };
    let own = databases.iter().filter(|it| it.apps.contains(&app.id));
    own.flat_map(|it| [problem(it), unset_advice(app, release, it, databases)])
        .flatten()
        .collect()
}

/// Says how the app does without a removed database that its release still uses.
fn unset_advice(
    app: &App,
    release: &Release,
    database: &Resource,
    all: &[Resource],
) -> Option<Problem> {
    if database.removed_at.is_none() || !database.is_used_by(release) {
        return None;
    }
    let others: Vec<_> = all.iter().filter(|it| it.is_of(&app.id)).cloned().collect();
    let mut kept = release.env.clone();
    database.take_from(&mut kept, &others);
    // Users copy its URL or password into variables of their own.
    kept.retain(|name, value| {
        !database.is_used_by(&Release {
            env: [(name.as_str(), value.as_str())].into(),
            ..Release::default()
        })
    });
    // A name can hold any text, and the command is pasted into a shell.
    let is_plain = |name: &str| name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
    let names = release.env.keys().map(String::as_str);
    let names: Vec<_> = names
        .filter(|name| !kept.contains_key(*name) && is_plain(name))
        .collect();
    (!names.is_empty()).then(|| {
        let cause = format!(
            "If the app does not need {}, this unsets its variables instead:",
            database.name
        );
        let unset = format!("flynn -a {} env unset {}", app.name, names.join(" "));
        Problem::new(cause).try_command(unset)
    })
}

/// Says that no variable of the release leads to a database of the app, as after a rollback; `None` if one does.
pub(super) fn unused_database(app: &App, release: &Release, database: &Resource) -> Option<String> {
    // A viewer is shown no variables, except those of a database that another app shares. Other providers may give no URL.
    let is_known = (!release.env.is_empty() || database.apps.len() == 1)
        && database.url_variable(&database.env).is_some();
    (is_known && database.is_of(&app.id) && !database.is_used_by(release)).then(|| {
        let (app, database, version) = (&app.name, &database.name, release.name());
        format!(
            "{app} does not use its database {database}: no variable of {version} leads there. If it is to, type \
             `flynn -a {app} resource attach {database}`; with --replace, it takes the place of the one that {app} uses now."
        )
    })
}

/// Which of the databases that these apps use or serve lack a primary, a copy or a recent backup, by kind.
pub(super) async fn database_problems(client: &Client, apps: &[App]) -> Result<Vec<Problem>> {
    /// So many requests at once.
    const REQUESTS: usize = 8;
    let databases = client.all_resources().await?;
    let mut problems = Vec::new();
    for provider in client.providers().await? {
        let kind = &provider.name;
        let is_server = apps.iter().any(|app| app.is_system() && app.name == *kind);
        let asked: Vec<&Resource> = databases
            .iter()
            .filter(|it| it.provider == provider.id && it.removed_at.is_none())
            .filter(|it| is_server || apps.iter().any(|app| it.is_of(&app.id)))
            .collect();
        let answers =
            stream::iter(asked).map(async |it| (it, client.resource(&it.provider, &it.id).await));
        let answers: Vec<_> = answers.buffered(REQUESTS).collect().await;
        let (mut down, mut uncopied, mut unknown) = (Vec::new(), Vec::new(), Vec::new());
        let (is_own, mut unsaved) = (provider.url.starts_with("discovery://"), Vec::new());
        for (database, answer) in answers {
            let told = match answer {
                Ok(told) => told,
                // It was purged meanwhile.
                Err(error) if error.is_not_found() => continue,
                Err(_) => {
                    unknown.push(database.name.clone());
                    continue;
                }
            };
            let safe_at = told.backup_at.max(told.created_at);
            let is_old = safe_at.is_some_and(|at| at.after(BACKUP_AGE) < Time::now());
            if is_own && is_old && told.has_primary.is_some() {
                unsaved.push(told.name.clone());
            }
            match (told.has_primary, told.has_copies) {
                (Some(false), _) => down.push(told.name),
                (_, Some(false)) => uncopied.push(told.name),
                // The platform's own servers always tell a status. Other providers need not.
                (None, _) if is_own => unknown.push(told.name),
                _ => {}
            }
        }
        let mut add = |cause: String| {
            let problem = Problem::new(format!("{cause} An admin sees why with:"));
            problems.push(problem.try_command(format!("flynn -a {kind} log")));
        };
        if !down.is_empty() {
            let names = down.join(", ");
            add(format!("No primary takes the writes of {names}."));
        }
        if !uncopied.is_empty() {
            let names = uncopied.join(", ");
            add(format!(
                "A copy of {names} is missing, lags or is still being made, so the restart of a server can stop the writes."
            ));
        }
        if !unsaved.is_empty() {
            let (names, hours) = (unsaved.join(", "), BACKUP_AGE.as_secs() / 3600);
            add(format!(
                "No backup of {names} from the last {hours} hours has passed its trial."
            ));
        }
        if !unknown.is_empty() {
            let names = unknown.join(", ");
            let hint = if is_own {
                " The servers may be overloaded, or the blob store away."
            } else {
                ""
            };
            add(format!("The status of {names} is unknown.{hint}"));
        }
    }
    Ok(problems)
}
