//! env, env get, env set, env unset: a change makes a release and deploys it.

use anyhow::{Context as _, Result};

use super::{
    args::EnvCommand,
    context::{Context, release},
    release::{deploy_change, process_of},
};
use crate::model::{Env, Release};

pub(super) async fn run(
    context: &Context,
    process_type: Option<&str>,
    command: Option<EnvCommand>,
) -> Result<()> {
    match command {
        None => {
            let env = read(context, process_type).await?;
            context.format.print(&env, |env| {
                let lines = env.iter().map(|(name, value)| format!("{name}={value}"));
                lines.collect::<Vec<_>>().join("\n")
            })
        }
        Some(EnvCommand::Get { name }) => {
            let env = read(context, process_type).await?;
            let value = env
                .get(&name)
                .with_context(|| format!("{name} is not set; `flynn env` lists the variables"))?;
            context.format.print(value, Clone::clone)
        }
        Some(EnvCommand::Set { vars }) => {
            let vars = vars.iter().map(|var| {
                let (name, value) = var
                    .split_once('=')
                    .filter(|(name, _)| !name.is_empty())
                    .with_context(|| format!("{var:?} is not NAME=VALUE"))?;
                Ok((name.to_owned(), value.to_owned()))
            });
            let vars = vars.collect::<Result<Vec<_>>>()?;
            deploy_change(context, |release| {
                env_of(release, process_type)?.extend(vars.clone());
                Ok(())
            })
            .await
        }
        Some(EnvCommand::Unset { names }) => {
            deploy_change(context, |release| {
                env_of(release, process_type)?.retain(|name, _| !names.contains(name));
                Ok(())
            })
            .await
        }
    }
}

async fn read(context: &Context, process_type: Option<&str>) -> Result<Env> {
    let (client, app) = context.on_app().await?;
    if client.role(&app.id).await? == crate::model::Role::Viewer {
        anyhow::bail!(
            "a viewer sees no variables: an admin gives the role developer with `flynn user grant`"
        );
    }
    let mut current = match app.release {
        Some(_) => release(&client, &app, None).await?,
        None => Release::default(),
    };
    Ok(env_of(&mut current, process_type)?.clone())
}

/// The variables of all process types, or of one.
fn env_of<'r>(release: &'r mut Release, process_type: Option<&str>) -> Result<&'r mut Env> {
    match process_type {
        None => Ok(&mut release.env),
        Some(name) => Ok(&mut process_of(release, name)?.env),
    }
}
