//! link list, add, remove.

use anyhow::Result;

use super::{
    args::LinkCommand,
    context::{Context, about},
    output::note,
};

pub(super) async fn run(context: &Context, command: Option<LinkCommand>) -> Result<()> {
    let (client, app) = context.on_app().await?;
    match command.unwrap_or(LinkCommand::List) {
        LinkCommand::List => {
            let others = client.links(&app.name).await?;
            context.list(&others, ["APP"], |other| [other.name.clone()])
        }
        LinkCommand::Add { other } => {
            let linked = client.link(&app.name, &other).await;
            let other = about(
                &format!("app {other}"),
                "`flynn apps` lists the apps",
                linked,
            )?;
            note(&format!(
                "Jobs of {} and {other} may reach each other. Where jobs have addresses of their own, {other} answers at http://web.{other}.discoverd:5000, unless its release names another port.\n\
                 Where jobs share their host's network, they always reach each other, and SRV records of web.{other}.discoverd tell the ports.",
                app.name,
                other = other.first_name()
            ));
            Ok(())
        }
        LinkCommand::Remove { other } => {
            let other = about(
                &format!("a link of {} with {other}", app.name),
                "`flynn link` lists its links",
                client.unlink(&app.name, &other).await,
            )?;
            note(&format!(
                "Jobs of {} and {} are kept apart now, but not where jobs share their host's network.",
                app.name, other.name
            ));
            Ok(())
        }
    }
}
