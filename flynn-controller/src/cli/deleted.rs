//! apps --deleted, restore, delete --purge.

use anyhow::{Result, ensure};

use super::{
    app,
    context::{Context, about},
    output::{ago, day, note},
    resource::patient_client,
};
use crate::model::{Restore, Role};

const HINT: &str = "`flynn apps --deleted` lists the apps that can be restored";

pub(super) async fn list(context: &Context) -> Result<()> {
    let apps = context.client()?.deleted_apps().await?;
    context.list(&apps, ["NAME", "DELETED", "KEPT UNTIL", "ID"], |it| {
        let (deleted, end) = (ago(Some(it.deleted_at)), day(Some(it.kept_until)));
        [it.app.name.clone(), deleted, end, it.app.id.clone()]
    })
}

pub(super) async fn restore(context: &Context, app: &str, name: Option<String>) -> Result<()> {
    let restored = context.client()?.restore_app(app, &Restore { name }).await;
    let restored = about(&format!("deleted app {app}"), HINT, restored)?;
    for line in &restored.notes {
        note(line);
    }
    context.format.print(&restored, |restored| {
        let name = &restored.app.name;
        format!("Restored {name}. `flynn -a {name} ps` shows its jobs as they start, and `flynn -a {name} remote add` adds its git remote. Its links, alert receivers and splits must be added again.")
    })
}

/// Purges an app, and deletes it first if it is not deleted yet.
pub(super) async fn purge(context: &Context, yes: bool) -> Result<()> {
    let (client, name) = (patient_client(context)?, context.app()?);
    let living = match client.app(&name).await {
        Err(error) if error.is_not_found() => None,
        found => Some(found?),
    };
    let deleted = client.deleted_apps().await?.into_iter().map(|it| it.app);
    let deleted = deleted.filter(|it| [&*it.name, it.first_name()].contains(&&*name));
    let ids: Vec<_> = living
        .iter()
        .map(|it| format!("{} (running)", it.id))
        .chain(deleted.map(|it| format!("{} (deleted)", it.id)))
        .collect();
    ensure!(
        ids.len() < 2,
        "several apps are called {name}: name one by its id with -a: {}",
        ids.join(", ")
    );
    if let Some(app) = &living {
        context.on_app_as(Role::Admin).await?;
        app::warn_of_splits(&client, app).await?;
    }
    // Ask with the present name: the user may have typed the first name.
    let name = living.as_ref().map_or(name, |app| app.name.clone());
    let which = if living.is_some() {
        "the app"
    } else {
        "the deleted app"
    };
    context.confirm(
        &format!("Purge {which} {name} with its volumes and databases? This cannot be undone."),
        yes,
    )?;
    if let Some(app) = &living {
        app::delete_and_wait(context, &client, app).await?;
    }
    let purged = client
        .purge_app(living.as_ref().map_or(&name, |app| &app.id))
        .await;
    about(&format!("app {name}"), HINT, purged)?;
    context
        .format
        .print(&name, |name| format!("Purged {name}."))
}
