//! alert list, add, test, remove.

use anyhow::{Result, bail, ensure};

use super::{
    args::alert::{AlertArgs, AlertCommand},
    context::Context,
    drain::{read_authority, read_url},
    output::{ago, note, red, table},
    problem::{Problem, texts},
};
use crate::model::{Alert, AlertReceiver, Alerts, NewAlertReceiver};

pub(super) async fn run(context: &Context, args: AlertArgs) -> Result<()> {
    let client = context.client()?;
    let app = match args.all_apps {
        true => None,
        false => Some(context.on_app().await?.1.name),
    };
    let list = async || match &app {
        Some(app) => client.alerts(app).await,
        None => client.cluster_alerts().await,
    };
    let command = match &app {
        Some(app) => format!("flynn -a {app} alert"),
        None => "flynn alert --all-apps".to_owned(),
    };
    match args.command.unwrap_or(AlertCommand::List) {
        AlertCommand::List => context.format.print(&list().await?, |it| {
            context.with_cluster(&report(it, &command))
        }),
        AlertCommand::Add { url, authority } => {
            let (url, authority) = (read_url(url)?, read_authority(authority)?);
            let new = NewAlertReceiver { url, authority };
            let receiver = match &app {
                Some(app) => client.add_alert_receiver(app, &new).await?,
                None => client.add_cluster_alert_receiver(&new).await?,
            };
            context.format.print(&receiver, |it| {
                format!(
                    "Added {}. `{command} test` shows whether messages arrive.",
                    it.url
                )
            })
        }
        AlertCommand::Test => {
            let tested = match &app {
                Some(app) => client.test_alerts(app).await?,
                None => client.test_cluster_alerts().await?,
            };
            ensure!(
                !tested.is_empty(),
                "there is no receiver: add one with `{command} add URL`"
            );
            context.format.print(&tested, |it| receivers(it))?;
            ensure!(
                tested.iter().all(|it| it.failures == 0),
                "a receiver did not take the test message: mend it, or remove it and add the right URL"
            );
            Ok(())
        }
        AlertCommand::Remove { receiver: name } => {
            let mut all = list().await?.receivers;
            all.retain(|it| !name.is_empty() && it.id.starts_with(&name) || it.url == name);
            // The name is not repeated: it may be a URL with its password.
            let [receiver] = &all[..] else {
                bail!("{} receivers match: take an id from `{command}`", all.len());
            };
            match &app {
                Some(app) => client.remove_alert_receiver(app, &receiver.id).await?,
                None => client.remove_cluster_alert_receiver(&receiver.id).await?,
            };
            note(&format!("No more messages go to {}.", receiver.url));
            Ok(())
        }
    }
}

fn report(alerts: &Alerts, command: &str) -> String {
    let receivers = match alerts.receivers.is_empty() {
        true => format!("Nobody is told about problems: add a receiver with `{command} add URL`."),
        false => receivers(&alerts.receivers),
    };
    let problem = |alert: &Alert| {
        let mut problem = Problem::from(alert.clone());
        if !alert.app.is_empty() {
            problem.cause = format!("{}: {}", alert.app, problem.cause);
        }
        problem
    };
    let problems: Vec<_> = alerts.problems.iter().map(problem).collect();
    match &problems[..] {
        [] => format!("{receivers}\n\nNothing is wrong now."),
        problems => format!("{receivers}\n\n{}", texts(problems)),
    }
}

fn receivers(receivers: &[AlertReceiver]) -> String {
    let rows = receivers.iter().map(|it| {
        let error = format!("{} ({})", it.last_error, ago(it.last_error_at));
        [
            it.id.chars().take(8).collect(),
            it.url.clone(),
            match (it.failures, it.last_sent_at) {
                (0, Some(_)) => "ok".to_owned(),
                (0, None) => "untried".to_owned(),
                _ => red("failing"),
            },
            ago(it.last_sent_at),
            it.last_error_at.map(|_| error).unwrap_or_default(),
        ]
    });
    table(["ID", "URL", "STATE", "LAST SENT", "LAST ERROR"], rows)
}
