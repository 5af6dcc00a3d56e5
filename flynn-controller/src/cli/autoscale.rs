//! autoscale: which counts follow the load.

use anyhow::{Result, bail};

use super::{
    args::AutoscaleArgs,
    context::{Context, about},
    output::{note, table},
};
use crate::model::Autoscale;

pub(super) async fn run(context: &Context, args: AutoscaleArgs) -> Result<()> {
    let (client, app) = context.on_app().await?;
    let Some(process) = args.process_type else {
        return context.format.print(&app.autoscale, |policies| {
            let lines = policies.iter().map(|(name, policy)| {
                let Autoscale { min, max, cpu, .. } = policy;
                [
                    name.clone(),
                    min.to_string(),
                    max.to_string(),
                    format!("{cpu} %"),
                    format!("{:?}", policy.cooldown()),
                ]
            });
            table(["TYPE", "MIN", "MAX", "CPU", "COOLDOWN"], lines)
        });
    };
    if args.off {
        about(
            &format!("autoscaling of {process}"),
            "`flynn autoscale` lists what is scaled by load",
            client.delete_autoscale(&app.name, &process).await,
        )?;
        note(&format!(
            "{process} keeps the jobs that it has: `flynn scale` changes them."
        ));
        return Ok(());
    }
    let present = app.autoscale.get(&process).copied();
    let Some(max) = args.max.or_else(|| present.map(|policy| policy.max)) else {
        bail!("say how many jobs there may be: add `--max 10`, for example");
    };
    let present = present.unwrap_or(Autoscale {
        min: 1,
        max,
        cpu: 60,
        cooldown_seconds: None,
    });
    let policy = Autoscale {
        min: args.min.unwrap_or(present.min),
        max,
        cpu: args.cpu.unwrap_or(present.cpu),
        cooldown_seconds: args.cooldown.or(present.cooldown_seconds),
    };
    let cooldown = policy.cooldown().as_secs();
    let Autoscale { min, max, cpu, .. } =
        client.put_autoscale(&app.name, &process, &policy).await?;
    note(&format!(
        "{process} has {min} to {max} jobs, as many as it takes for each to use {cpu} % of its processor limit. Jobs are added within seconds, and stopped after {cooldown} seconds with less load. A type that is scaled to 0 stays so."
    ));
    Ok(())
}
