//! login, logout, whoami and token.

use std::io::IsTerminal as _;

use anyhow::{Context as _, Result, bail, ensure};

use super::{
    args::people::TokenCommand,
    config::{Cluster, Config},
    context::{Context, about, read_password},
    job::span_of,
    output::{ago, day, note, red, table},
    people::{add_command, named_place, roles},
};
use crate::model::{Grant, Login, Place, Role, Time, Token};

pub(super) async fn login(
    context: &Context,
    name: String,
    invitation: Option<String>,
    change_password: bool,
) -> Result<()> {
    let cluster = context.cluster()?;
    // A login would overwrite the cluster's key, which cannot be shown again.
    ensure!(
        !has_cluster_key(cluster),
        "a login would replace the key of cluster {}: keep it, and add the cluster again under another name with `{}`",
        cluster.name,
        add_command(&Cluster {
            name: "NAME".to_owned(),
            ..cluster.clone()
        })
    );
    let needs_new = change_password || invitation.is_some();
    let prompt = format!("Password for {name} on cluster {}: ", cluster.name);
    let login = Login {
        password: invitation.map_or_else(|| read_password(&prompt), Ok)?,
        new_password: needs_new.then(new_password).transpose()?,
        name,
    };
    let issued = context.client()?.login(&login).await?;
    keep_key(cluster, issued.secret)?;
    note(&format!(
        "You are {} on cluster {} until {}.",
        issued.account,
        cluster.name,
        day(issued.token.expires_at)
    ));
    Ok(())
}

/// Whether the key is the cluster's own, and not the token of an account.
pub(super) fn has_cluster_key(cluster: &Cluster) -> bool {
    !cluster.key.is_empty() && !cluster.key.starts_with("flynn_")
}

fn new_password() -> Result<String> {
    let new = read_password("New password, of at least 10 characters: ")?;
    if std::io::stdin().is_terminal() && read_password("The same again: ")? != new {
        bail!("the two passwords differ: try again");
    }
    Ok(new)
}

fn keep_key(cluster: &Cluster, key: String) -> Result<()> {
    let path = Config::path()?;
    let mut config = Config::load(&path)?;
    let cluster = Cluster {
        key,
        ..cluster.clone()
    };
    config.add(cluster, true, false)?;
    config.save(&path)
}

pub(super) async fn logout(context: &Context) -> Result<()> {
    let cluster = context.cluster()?;
    match context.client()?.logout().await {
        // It has ended already.
        Ok(()) | Err(crate::http::ClientError::Denied { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    // The refusal may have come from another server, and the cluster's key cannot be shown again.
    ensure!(
        !has_cluster_key(cluster),
        "the key of cluster {0} is not a login, so it is kept: `flynn cluster remove {0}` forgets it",
        cluster.name
    );
    keep_key(cluster, String::new())?;
    note("You are logged out.");
    Ok(())
}

pub(super) async fn whoami(context: &Context) -> Result<()> {
    let rights = context.client()?.rights().await?;
    context.format.print(&rights, |rights| {
        let scope = rights
            .scope
            .iter()
            .map(|it| format!("; this token is at most {it}"));
        let roles = match rights.grants.is_empty() {
            true => "no role".to_owned(),
            false => roles(&rights.grants),
        };
        format!("{}: {roles}{}", rights.name, scope.collect::<String>())
    })
}

pub(super) async fn token(
    context: &Context,
    account: Option<String>,
    command: Option<TokenCommand>,
) -> Result<()> {
    let client = context.client()?;
    let hint = match account {
        Some(_) => "`flynn user` lists the accounts, and `flynn user add-service` makes one for CI",
        None => "log in with `flynn login`, or name a service account with --for",
    };
    let account = match account {
        Some(account) => account,
        None => client.rights().await?.name,
    };
    let what = format!("account {account}");
    match command.unwrap_or(TokenCommand::List) {
        TokenCommand::List => {
            let tokens = about(&what, hint, client.tokens(&account).await)?;
            context.format.print(&tokens, |tokens| list(tokens))
        }
        TokenCommand::Create {
            name,
            role,
            team,
            expires,
        } => {
            let place = named_place(context, team.as_deref()).await?;
            let scope = (role.is_some() || place.is_some()).then(|| Grant {
                role: role.map_or(Role::Admin, Role::from),
                place: place.unwrap_or(Place::CLUSTER),
            });
            let wanted = Token {
                name,
                scope,
                expires_at: end_of(&expires)?,
                ..Token::default()
            };
            let issued = about(&what, hint, client.create_token(&account, &wanted).await)?;
            note(&format!(
                "The token is shown only now. It is the password for git over HTTPS and docker login. For `flynn`, put it into FLYNN_TOKEN, after:\n{}",
                add_command(context.cluster()?)
            ));
            context.format.print(&issued, |it| it.secret.clone())
        }
        TokenCommand::Remove { token: named } => {
            let tokens = about(&what, hint, client.tokens(&account).await)?;
            let found = tokens
                .iter()
                .filter(|it| it.id == named || it.name == named);
            let found: Vec<_> = found.collect();
            // The name is not repeated: it may be the secret.
            let [token] = found[..] else {
                bail!(
                    "{} tokens match: take an id from `flynn token`",
                    found.len()
                );
            };
            client.delete_token(&account, &token.id).await?;
            note(&format!("The token {} has ended.", token.name));
            Ok(())
        }
    }
}

fn end_of(lasts: &str) -> Result<Option<Time>> {
    if lasts == "never" {
        return Ok(None);
    }
    let span = span_of(lasts).and_then(|span| span.try_into().ok());
    let span = span.with_context(|| format!("{lasts:?} is not a time: write 12h, 90d or never"))?;
    Ok(Some(Time::now().after(span)))
}

fn list(tokens: &[Token]) -> String {
    let rows = tokens.iter().map(|token| {
        [
            token.id.clone(),
            token.name.clone(),
            token
                .scope
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default(),
            match token.expires_at {
                None => "never".to_owned(),
                Some(_) if token.has_ended(Time::now()) => red("ended"),
                end => day(end),
            },
            ago(token.last_used_at),
            token.created_by.clone(),
        ]
    });
    table(
        ["ID", "NAME", "AT MOST", "ENDS", "LAST USED", "MADE BY"],
        rows,
    )
}
