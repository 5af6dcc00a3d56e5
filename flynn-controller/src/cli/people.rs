//! user and team.

use anyhow::{Result, bail};
use flynn_discovery::http::ClientError;

use super::{
    args::people::{
        GrantArgs, PeopleCommand, PlaceArgs, RoleArg, TeamCommand, TokenCommand, UserCommand,
    },
    audit,
    config::Cluster,
    context::{Context, about},
    login,
    output::{line, note, table},
};
use crate::model::{Account, Grant, Issued, NewAccount, Place, Role, Team};

pub(super) async fn run(context: &Context, command: PeopleCommand) -> Result<()> {
    match command {
        PeopleCommand::Login {
            name,
            invitation,
            change_password,
        } => login::login(context, name, invitation, change_password).await,
        PeopleCommand::Logout => login::logout(context).await,
        PeopleCommand::Whoami => login::whoami(context).await,
        PeopleCommand::User { command } => user(context, command).await,
        PeopleCommand::Team { command } => team(context, command).await,
        PeopleCommand::Token { account, command } => login::token(context, account, command).await,
        PeopleCommand::Audit(args) => audit::run(context, args).await,
    }
}

/// Says why `-a` must not be typed with this command, if the command reaches further than one app.
pub(super) fn conflict_with_app(command: &PeopleCommand) -> Option<&'static str> {
    const TEAM: &str = "--team covers all apps of the team, and -a only one: leave one of them out";
    let place = match command {
        PeopleCommand::Token {
            command: Some(TokenCommand::Create { team: Some(_), .. }),
            ..
        } => return Some(TEAM),
        PeopleCommand::User {
            command: Some(command),
        } => match command {
            UserCommand::Remove { .. } => {
                return Some(
                    "`user remove` removes the whole account, whatever -a names: leave -a out, or take away one role with `flynn user revoke NAME -a APP`",
                );
            }
            UserCommand::Invite(args)
            | UserCommand::AddService(args)
            | UserCommand::Grant { args, .. } => &args.place,
            UserCommand::Revoke { place, .. } => place,
            UserCommand::List | UserCommand::Reset { .. } => return None,
        },
        _ => return None,
    };
    if place.everywhere {
        return Some("--everywhere covers all apps, and -a only one: leave one of them out");
    }
    place.team.is_some().then_some(TEAM)
}

async fn user(context: &Context, command: Option<UserCommand>) -> Result<()> {
    let client = context.client()?;
    let create = async |args: GrantArgs, is_service| {
        let new = NewAccount {
            grant: grant(context, &args).await?,
            name: args.name,
            is_service,
        };
        match client.create_account(&new).await {
            Err(ClientError::Status { code, message, .. }) if code == "object_exists" => {
                let name = new.name;
                bail!(
                    "{message}: choose another name. Only if it is the same person: `flynn user grant` gives a role, and `flynn user reset {name}` replaces a lost invitation"
                )
            }
            created => anyhow::Ok(created?),
        }
    };
    match command.unwrap_or(UserCommand::List) {
        UserCommand::List => {
            return context
                .format
                .print(&client.accounts().await?, |it| list(it));
        }
        UserCommand::Invite(args) => return print_invitation(context, &create(args, false).await?),
        UserCommand::AddService(args) => {
            let name = create(args, true).await?.account;
            note(&format!(
                "Added {name}. Give it a token with `flynn token create --for {name} NAME`."
            ));
        }
        UserCommand::Grant { args, yes } => {
            let (name, grant) = (&args.name, grant(context, &args).await?);
            let own = client.rights().await?;
            let is_lowered = |it: &Grant| it.place.is(&grant.place) && it.role > grant.role;
            if own.name == *name && own.grants.iter().any(is_lowered) {
                let question =
                    format!("You may not be able to undo this. Lower your own role to {grant}?");
                context.confirm(&question, yes)?;
            }
            let granted = client.grant(name, &grant).await;
            about(
                &format!("account {name}"),
                "`flynn user invite` makes it",
                granted,
            )?;
            note(&format!("{name} is now {grant}."));
        }
        UserCommand::Revoke {
            name,
            place: named,
            yes,
        } => {
            let (place, unknown_app) = match place(context, &named).await {
                Ok(place) => (place, None),
                // It may be deleted: the controller finds it, and asks for the id if several teams had the name.
                Err(error) => match context.named_app()?.filter(|_| named.team.is_none()) {
                    Some(app) => (Place::app(app), Some(error)),
                    None => return Err(error),
                },
            };
            if client.rights().await?.name == name {
                let question =
                    format!("You may not be able to undo this. Give up your own role for {place}?");
                context.confirm(&question, yes)?;
            }
            let revoked = client.revoke(&name, &place).await;
            if let Some(error) = unknown_app
                && revoked.as_ref().is_err_and(ClientError::is_not_found)
            {
                bail!("{error:#} (if it was deleted, {name} has no role for it)");
            }
            about(&format!("a role of {name} for {place}"), USERS, revoked)?;
            note(&format!("Took the role of {name} for {place} away."));
            let accounts = client.accounts().await.unwrap_or_else(|error| {
                // Those who have just given up their own role are refused.
                if error
                    .status()
                    .is_none_or(|it| ![401, 403].contains(&it.as_u16()))
                {
                    note(&format!("{name} may have other roles: see `flynn user`."));
                }
                Vec::new()
            });
            let grants = accounts.iter().filter(|it| it.name == name);
            for grant in grants.flat_map(|it| &it.grants) {
                note(&format!("{name} is still {grant}."));
            }
        }
        UserCommand::Reset { name } => {
            let reset = client.reset_account(&name).await;
            return print_invitation(context, &about(&format!("account {name}"), USERS, reset)?);
        }
        UserCommand::Remove { name, yes } => {
            context.confirm(&format!("Remove {name} with all tokens and SSH keys?"), yes)?;
            about(
                &format!("account {name}"),
                USERS,
                client.delete_account(&name).await,
            )?;
            note(&format!(
                "Removed {name}. Passwords of databases that {name} has read, and tokens made for service accounts, still work: replace them with `flynn resource rotate` and `flynn token --for`."
            ));
            // This fails for those who have just removed their own account.
            let keys = client.keys().await.unwrap_or_default();
            if keys.iter().any(|key| key.account.is_empty()) {
                note(
                    "Some SSH keys belong to no account, and push to all apps: `flynn key` lists them.",
                );
            }
        }
    }
    Ok(())
}

const USERS: &str = "`flynn user` lists the accounts and their roles";

fn list(accounts: &[Account]) -> String {
    let rows = accounts.iter().map(|account| {
        let kind = match (account.is_service, account.is_invited) {
            (true, _) => "service",
            (_, true) => "invited",
            _ => "person",
        };
        let made = account.created_by.clone();
        [
            account.name.clone(),
            kind.to_owned(),
            roles(&account.grants),
            made,
        ]
    });
    table(["NAME", "KIND", "ROLES", "MADE BY"], rows)
}

pub(super) fn roles(grants: &[Grant]) -> String {
    let roles: Vec<_> = grants.iter().map(ToString::to_string).collect();
    roles.join(", ")
}

/// The command that adds this cluster elsewhere, without a key.
pub(super) fn add_command(cluster: &Cluster) -> String {
    let Cluster {
        name,
        controller_url,
        git_url,
        addresses,
        ..
    } = cluster;
    let mut add = format!("flynn cluster add {name} {controller_url}");
    for (option, value) in [("git-url", git_url), ("addresses", &addresses.join(","))] {
        if !value.is_empty() {
            add.push_str(&format!(" --{option} {value}"));
        }
    }
    add
}

/// Prints the commands that an invited person types.
fn print_invitation(context: &Context, invitation: &Issued) -> Result<()> {
    let cluster = context.cluster()?;
    let (name, add) = (&cluster.name, add_command(cluster));
    let Issued {
        account, secret, ..
    } = invitation;
    note(&format!(
        "Give {account} these commands, and nobody else. They work once, within 7 days:"
    ));
    let login = format!("flynn -c {name} login {account} --invitation {secret}");
    context
        .format
        .print(invitation, |_| format!("{add}\n{login}"))
}

async fn grant(context: &Context, args: &GrantArgs) -> Result<Grant> {
    Ok(Grant {
        role: args.role.into(),
        place: place(context, &args.place).await?,
    })
}

/// The place that the command line names. A git remote names none: nobody is to give a role there by accident.
async fn place(context: &Context, args: &PlaceArgs) -> Result<Place> {
    match named_place(context, args.team.as_deref()).await? {
        _ if args.everywhere => Ok(Place::CLUSTER),
        Some(place) => Ok(place),
        None => bail!("the role needs a place: add --team TEAM, -a APP or --everywhere"),
    }
}

/// The team, or else the app that -a names, if either is named. Says so if it does not exist.
pub(super) async fn named_place(context: &Context, team: Option<&str>) -> Result<Option<Place>> {
    if let Some(name) = team {
        let teams = context.client()?.teams().await?;
        if !teams.iter().any(|team| team.name == name) {
            bail!("team {name} does not exist; {TEAMS}");
        }
        return Ok(Some(Place::team(name)));
    }
    match context.named_app()? {
        Some(_) => Ok(Some(Place::from(&context.on_app().await?.1))),
        None => Ok(None),
    }
}

pub(super) const TEAMS: &str = "`flynn team` lists the teams";

async fn team(context: &Context, command: Option<TeamCommand>) -> Result<()> {
    let client = context.client()?;
    match command.unwrap_or(TeamCommand::List) {
        TeamCommand::List => {
            let (apps, accounts) = (client.apps().await?, client.accounts().await?);
            let row = |Team { name, .. }: &Team| {
                let place = Place::team(name);
                let apps = apps.iter().filter(|app| app.team.as_ref() == Some(name));
                let members = accounts.iter().filter_map(|account| {
                    let grant = account.grants.iter().find(|it| it.place.is(&place))?;
                    Some(format!("{} ({})", account.name, grant.role))
                });
                let apps: Vec<_> = apps.map(|app| &*app.name).collect();
                [
                    name.clone(),
                    apps.join(", "),
                    members.collect::<Vec<_>>().join(", "),
                ]
            };
            context.list(&client.teams().await?, ["NAME", "APPS", "MEMBERS"], row)?;
        }
        TeamCommand::Create { name } => {
            let team = Team {
                name,
                ..Team::default()
            };
            let name = client.create_team(&team).await?.name;
            line(&format!("Created team {name}"));
            note(&format!(
                "Invite its first member with `flynn user invite NAME admin --team {name}`."
            ));
        }
        TeamCommand::Move { name } => {
            let (_, app) = context.on_app().await?;
            about(
                &format!("team {name}"),
                TEAMS,
                client.move_app(&app.id, &name).await,
            )?;
            note(&format!("{} belongs to team {name} now.", app.name));
        }
        TeamCommand::Delete { name } => {
            about(
                &format!("team {name}"),
                TEAMS,
                client.delete_team(&name).await,
            )?;
            note(&format!("Deleted team {name}."));
        }
    }
    Ok(())
}

impl From<RoleArg> for Role {
    fn from(role: RoleArg) -> Self {
        match role {
            RoleArg::Viewer => Self::Viewer,
            RoleArg::Developer => Self::Developer,
            RoleArg::Operator => Self::Operator,
            RoleArg::Admin => Self::Admin,
        }
    }
}
