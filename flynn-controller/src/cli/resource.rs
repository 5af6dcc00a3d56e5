//! resource list, add, attach, remove, restore, rotate, failover, upgrade; provider list, add.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use flynn_discovery::http::ClientError;
use futures::future::join_all;

use super::{
    args::database::{ProviderCommand, ResourceCommand},
    context::{Context, about, http},
    deployment::deploy_changed,
    output::{ago, day, note},
};
use crate::{
    http::Client,
    model::{App, DeletedApp, NewResource, Provider, Resource, Role, Upgrade},
    provider::Config,
};

pub(super) async fn run(context: &Context, command: Option<ResourceCommand>) -> Result<()> {
    let command = command.unwrap_or(ResourceCommand::List);
    let role = match command {
        ResourceCommand::List => return list(context).await,
        ResourceCommand::Remove { purge: true, .. } => Role::Admin,
        ResourceCommand::Remove { .. }
        | ResourceCommand::Rotate { .. }
        | ResourceCommand::Failover { .. } => Role::Operator,
        _ => Role::Developer,
    };
    let (client, app) = context.on_app_as(role).await?;
    let replaces = matches!(command, ResourceCommand::Attach { replace: true, .. });
    let is_restore = matches!(command, ResourceCommand::Restore { .. });
    let resource = match command {
        ResourceCommand::List => unreachable!("it needs no app"),
        ResourceCommand::Add {
            provider,
            name,
            size,
        } => {
            let providers = client.providers().await?;
            let provider = by_other_name(&providers, provider);
            let config = Config {
                size,
                ..Config::default()
            };
            let new = NewResource {
                apps: vec![app.id.clone()],
                name,
                config,
            };
            let before = client.resources(&app.name).await?;
            // Each server of the provider waits for a primary in turn. Only then does the answer name the cause.
            let patient = patient_client(context)?;
            let added = about(
                &format!("provider {provider}"),
                "`flynn provider` lists those that there are",
                patient.add_resource(&provider, &new).await,
            )?;
            let first = before.iter().find(|it| {
                it.provider == added.provider && it.id != added.id && it.removed_at.is_none()
            });
            if let Some(first) = first {
                let (app, first, name) = (&app.name, &first.name, &added.name);
                note(&context.with_cluster(&format!(
                    "{app} has {first} already, whose variables stay as they are. {name} is another, empty database. If you did not want it, an operator removes it with `flynn -a {app} resource remove {name}`."
                )));
            }
            added
        }
        ResourceCommand::Attach { resource, .. } | ResourceCommand::Restore { resource } => {
            let all = client.all_resources().await?;
            let known = all.into_iter().find(|it| it.is_called(&resource));
            let known = known.with_context(|| {
                format!("{resource} does not exist; `flynn resource` lists the databases")
            })?;
            // A new app may have the name of a deleted one, whose database is still kept under its name.
            ensure!(
                is_restore || known.removed_at.is_none(),
                "{resource} was removed: `flynn resource restore {resource}` brings it back; `flynn resource` lists the databases in use"
            );
            let attached = client.attach_resource(&known.provider, &known.id, &app.id);
            let attached = attached.await?;
            let is_returned = |id: &&String| known.removed_at.is_some() && **id != app.id;
            for id in attached.apps.iter().filter(is_returned) {
                let former = client
                    .app(id)
                    .await
                    .map_or_else(|_| id.clone(), |it| it.name);
                note(&format!(
                    "{former} has {} again, too, because one of its variables leads there.",
                    attached.name
                ));
            }
            attached
        }
        ResourceCommand::Rotate { resource } => {
            let (resource, _) = choose(&client, &app, &resource).await?;
            return rotate(context, &client, &resource).await;
        }
        ResourceCommand::Failover { resource } => {
            let (resource, _) = choose(&client, &app, &resource).await?;
            let primary = client.fail_over_resource(&resource.provider, &resource.id);
            return context.format.print(&primary.await?, |primary| {
                format!("{} is the primary of {} now.", primary.addr, resource.name)
            });
        }
        ResourceCommand::Upgrade {
            resource,
            trust_apps,
            yes,
        } => {
            let (resource, _) = choose(&client, &app, &resource).await?;
            let risk = if trust_apps {
                ", and a hostile app can get at all of them then"
            } else {
                ""
            };
            context.confirm(
                &format!("The databases of all apps are away during the upgrade{risk}. Upgrade?"),
                yes,
            )?;
            let client = patient_client(context)?;
            let upgrade = Upgrade {
                trusts_apps: trust_apps,
            };
            let upgraded = client.upgrade_resource(&resource.provider, &resource.id, &upgrade);
            return context.format.print(&upgraded.await?, |upgraded| {
                format!("{} runs version {} now.", resource.name, upgraded.version)
            });
        }
        ResourceCommand::Remove {
            resource,
            purge: true,
            yes,
        } => return purge(context, &client, &app, &resource, yes).await,
        ResourceCommand::Remove { resource, .. } => {
            let (resource, others) = choose(&client, &app, &resource).await?;
            let left = remove(&client, &app, &resource, &others).await?;
            return print_removed(context, &app, &left);
        }
    };
    let (release, _) = deploy_changed(&client, app.clone(), |release| {
        if replaces {
            resource.take_from(&mut release.env, &[]);
            release.env.retain(|name, _| !resource.env.contains_key(name));
        }
        resource.update_release(release);
        resource.add_to(&mut release.env);
        Ok(())
    })
    .await
    .with_context(|| {
        let (app, name) = (&app.name, &resource.name);
        let replace = if replaces { " --replace" } else { "" };
        format!(
            "{name} is there, but {app} does not know it yet (`flynn -a {app} resource attach {name}{replace}` tries again)"
        )
    })?;
    let url = resource.url_variable(&release.env);
    context.format.print(&resource.without_env(), |resource| {
        let place = url.map_or_else(String::new, |name| format!(" at ${name}"));
        format!("{} finds {}{place} now.", app.name, resource.name)
    })
}

/// The provider that is meant by a name such as `mysql`, if none has that name itself.
fn by_other_name(providers: &[Provider], name: String) -> String {
    let usual = match &*name {
        _ if providers.iter().any(|it| it.name == name) => return name,
        "mysql" => "mariadb",
        "pg" | "postgresql" => "postgres",
        _ => return name,
    };
    usual.to_owned()
}

/// A client that waits for providers, a little longer than the controller does.
pub(super) fn patient_client(context: &Context) -> Result<Client> {
    let http = http(context.cluster()?)?.with_timeout(Duration::from_secs(610));
    Ok(Client::over(http))
}

/// The app's database that has this name or kind, and its others.
async fn choose(client: &Client, app: &App, named: &str) -> Result<(Resource, Vec<Resource>)> {
    let providers = client.providers().await?;
    let all = client.resources(&app.name).await?;
    let is_name = all.iter().any(|it| it.is_called(named));
    let provider = by_other_name(&providers, named.to_owned());
    let is_meant = |it: &Resource| match is_name {
        true => it.is_called(named),
        false => kind(&providers, it) == provider,
    };
    let (mut found, others): (Vec<_>, Vec<_>) = all.into_iter().partition(is_meant);
    let resource = match (found.pop(), &*found) {
        (Some(resource), []) => resource,
        (None, _) => bail!(
            "{} has no database {named}; `flynn -a {} resource` lists those that it has",
            app.name,
            app.name
        ),
        (Some(_), _) => bail!(
            "{} has several databases of the kind {named}; name one as `flynn -a {} resource` shows it",
            app.name,
            app.name
        ),
    };
    Ok((resource, others))
}

async fn rotate(context: &Context, client: &Client, resource: &Resource) -> Result<()> {
    let name = &resource.name;
    let resource = match client
        .rotate_resource(&resource.provider, &resource.id)
        .await
    {
        Err(error) if !matches!(&error, ClientError::Status { status, .. } if status.is_client_error()) =>
        {
            bail!(
                "{error}; the old password of {name} may have stopped working: repeat this command"
            )
        }
        rotated => rotated?,
    };
    let restarts = resource.apps.iter().map(async |app| {
        let app = client.app(app).await?;
        let remedy = format!(
            "{0} has the old password (`flynn -a {0} resource attach {name}` tries again)",
            app.name
        );
        let deployed = deploy_changed(client, app, |release| {
            let before = release.env.clone();
            resource.update_release(release);
            // The app may have the password only in secrets of its own. The controller changes those, but only in a new release.
            if release.env == before {
                let rotation = format!("{} {}", resource.id, resource.rotations.unwrap_or(0));
                release.meta.insert("rotation".to_owned(), rotation);
            }
            Ok(())
        });
        deployed.await.context(remedy)
    });
    let errors = join_all(restarts).await.into_iter().filter_map(Result::err);
    let errors: Vec<_> = errors.map(|error| format!("{error:#}")).collect();
    ensure!(errors.is_empty(), errors.join("\n"));
    context.format.print(&resource.without_env(), |_| {
        format!("{name} has a new password, and its apps use it.")
    })
}

/// Deploys the app without the database first, so that no job uses it when it is removed.
async fn remove(
    client: &Client,
    app: &App,
    resource: &Resource,
    others: &[Resource],
) -> Result<Resource> {
    let checked = client.check_detach(&resource.provider, &resource.id, &app.id);
    checked.await?;
    deploy_changed(client, app.clone(), |release| {
        resource.take_from(&mut release.env, others);
        Ok(())
    })
    .await
    .with_context(|| {
        format!(
            "{} stays, because {} was not deployed without it (if the app does not start like that, first deploy code that needs no database)",
            resource.name, app.name
        )
    })?;
    let left = client.detach_resource(&resource.provider, &resource.id, &app.id);
    left.await.with_context(|| {
        let (app, name) = (&app.name, &resource.name);
        format!("{app} now runs without the variables of {name} (`flynn -a {app} resource attach {name}` gets them back), but the removal did not finish")
    })
}

/// Purges a database, and takes it away from the app first if the app has it.
async fn purge(
    context: &Context,
    client: &Client,
    app: &App,
    named: &str,
    yes: bool,
) -> Result<()> {
    let (resource, others) = match removed_to_purge(client, app, named).await? {
        Some(removed) => (removed, Vec::new()),
        None => choose(client, app, named).await?,
    };
    let name = &resource.name;
    let (apps, is_in_use) = (client.apps().await?, resource.removed_at.is_none());
    ensure!(
        !is_in_use || resource.apps.len() == 1,
        "other apps use {name}, too; `flynn resource` lists them: remove it from them first"
    );
    // The controller would refuse only after the app has lost the database.
    let shares = |it: &DeletedApp| {
        it.app.id != app.id && it.app.team == app.team && it.resources.contains(&resource.id)
    };
    if is_in_use && let Some(deleted) = client.deleted_apps().await?.into_iter().find(shares) {
        let (other, id) = (deleted.app.name, deleted.app.id);
        bail!(
            "nothing was changed, because the deleted app {other} gets {name} back when it is restored: type `flynn -a {id} delete --purge` first, or leave out --purge"
        );
    }
    let owner = apps.iter().find(|it| resource.apps.contains(&it.id));
    let owner = owner.map_or("another app", |it| it.name.as_str());
    let which = match resource.removed_at {
        None => "the database",
        Some(_) => "the removed database",
    };
    context.confirm(
        &format!("Purge {which} {name} of {owner}? This cannot be undone."),
        yes,
    )?;
    if is_in_use {
        remove(client, app, &resource, &others).await?;
    }
    let patient = patient_client(context)?;
    let purged = patient
        .purge_resource(&resource.provider, &resource.id)
        .await;
    if is_in_use {
        let app = &app.name;
        purged.with_context(|| format!("{app} now runs without {name}, but the purge did not finish (if the database is still there, `flynn -a {app} resource restore {name}` gets it back)"))?;
    } else {
        purged?;
    }
    context.format.print(name, |name| format!("Purged {name}."))
}

/// The removed database that a purge means, if it means one. Refuses if several databases fit, removed or in use.
///
/// A kind means only the app's own databases, even if another app's database has that word as its name. Any other name may mean
/// another app's: that app may be deleted.
async fn removed_to_purge(client: &Client, app: &App, named: &str) -> Result<Option<Resource>> {
    let providers = client.providers().await?;
    let provider = by_other_name(&providers, named.to_owned());
    let mut fitting = client.all_resources().await?;
    let is_kind = providers.iter().any(|it| it.name == provider);
    let is_own = |it: &Resource| it.apps.contains(&app.id);
    fitting.retain(|it| match is_own(it) {
        true => it.is_called(named) || kind(&providers, it) == provider,
        // Somebody chose a name such as `pg`, and may mean that database.
        false => it.is_called(named) && (!is_kind || provider != named),
    });
    let listed: Vec<_> = fitting
        .iter()
        .map(|it| match it.removed_at {
            None => format!("{} ({}, in use)", it.id, it.name),
            Some(at) => format!("{} ({}, removed at {at})", it.id, it.name),
        })
        .collect();
    ensure!(
        listed.len() < 2,
        "{} has several databases that {named} can mean: name one by its id: {}",
        app.name,
        listed.join(", ")
    );
    let removed = fitting.pop().filter(|it| it.removed_at.is_some());
    Ok(removed.filter(|it| !is_kind || is_own(it)))
}

fn print_removed(context: &Context, app: &App, left: &Resource) -> Result<()> {
    context.format.print(&left.without_env(), |left| {
        let (app, name) = (&app.name, &left.name);
        match left.kept_until() {
            None => format!("{app} does not use {name} any more; other apps do. Its earlier releases have the password, until `flynn resource rotate {name}` in one of those apps."),
            end => context.with_cluster(&format!(
                "Removed {name}. Until {} `flynn -a {app} resource restore {name}` brings it back; then what it holds is deleted.",
                day(end)
            )),
        }
    })
}

async fn list(context: &Context) -> Result<()> {
    let client = context.client()?;
    let (apps, providers) = (client.apps().await?, client.providers().await?);
    let mut resources = client.all_resources().await?;
    if context.named_app()?.is_some() {
        let (_, app) = context.on_app().await?;
        resources.retain(|resource| resource.apps.contains(&app.id));
    }
    let told = resources.iter().map(async |resource| {
        let told = client.resource(&resource.provider, &resource.id).await;
        told.as_ref().unwrap_or(resource).without_env()
    });
    let resources = join_all(told).await;
    let header = ["KIND", "NAME", "APPS", "BACKUP", ""];
    context.list(&resources, header, |resource| {
        let apps = apps.iter().filter(|app| resource.is_of(&app.id));
        let apps: Vec<_> = apps.map(|app| &*app.name).collect();
        let state = match resource.kept_until() {
            None if apps.len() < resource.apps.len() => {
                "shared with apps that you do not see".to_owned()
            }
            None => String::new(),
            end => format!("removed, kept until {}", day(end)),
        };
        [
            kind(&providers, resource).to_owned(),
            resource.name.clone(),
            apps.join(", "),
            ago(resource.backup_at),
            state,
        ]
    })
}

fn kind<'p>(providers: &'p [Provider], resource: &Resource) -> &'p str {
    let provider = providers.iter().find(|it| it.id == resource.provider);
    provider.map_or("", |provider| &provider.name)
}

pub(super) async fn providers(context: &Context, command: Option<ProviderCommand>) -> Result<()> {
    let client = context.client()?;
    match command.unwrap_or(ProviderCommand::List) {
        ProviderCommand::List => {
            let providers = client.providers().await?;
            context.list(&providers, ["KIND", "URL"], |it| {
                [it.name.clone(), it.url.clone()]
            })
        }
        ProviderCommand::Add { name, url } => {
            let provider = Provider {
                name,
                url,
                ..Provider::default()
            };
            let provider = client.add_provider(&provider).await?;
            note(&format!(
                "`flynn resource add {}` asks {} for a database.",
                provider.name, provider.url
            ));
            Ok(())
        }
    }
}
