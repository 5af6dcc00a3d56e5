//! log.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context as _, Result};
use flynn_sched::remote::log_drain::LogDrain;
use futures::TryStreamExt as _;
use tokio::time::{Instant, sleep};

use super::{
    args::log::LogArgs,
    context::{Context, about},
    job::time_of,
    output::{Format, line, note},
    release::check_type,
};
use crate::{
    http::{ClientError, LogQuery},
    model::{LogLine, Time},
    streams::Bookmark,
};

pub(super) async fn run(context: &Context, args: LogArgs) -> Result<()> {
    let (client, app) = context.on_app().await?;
    // One-off jobs have none.
    let is_of_app = |name: &&str| !["", LogDrain::ROUTER].contains(name);
    if let Some(name) = args.process_type.as_deref().filter(is_of_app) {
        check_type(&client, &app, name).await?;
    }
    let mut query = LogQuery {
        follow: args.follow,
        lines: args.number,
        job: args.job.clone(),
        process_type: args.process_type.clone(),
        text: args.grep.clone(),
        since: args.since.as_deref().map(time_of).transpose()?,
        until: args.until.as_deref().map(time_of).transpose()?,
        ..LogQuery::default()
    };
    let lines = client.log(&app.name, &query).await;
    let mut lines = match &query.job {
        Some(job) => about(&format!("job {job}"), "`flynn ps -A` lists the jobs", lines)?,
        None => lines?,
    };
    let mut shown: BTreeMap<String, Bookmark> = BTreeMap::new();
    let (mut first, began, mut count) = (None, Time::now(), 0);
    loop {
        match lines.try_next().await {
            Ok(Some(entry)) => {
                count += usize::from(!entry.job_id.is_empty());
                let bookmark = shown.entry(entry.job_id.clone()).or_default();
                if bookmark.advance(entry.timestamp) {
                    // The time of a notice says nothing about the lines that were read.
                    if !entry.job_id.is_empty() {
                        first = first.or(entry.timestamp);
                    }
                    print(context.format, &args, entry)?;
                }
            }
            Err(error) if !args.follow || !is_temporary(&error) => return Err(error.into()),
            Ok(None) if !args.follow => {
                if args.number.is_none() && count >= LogQuery::MAX_LINES {
                    note(&format!(
                        "Only the last {count} lines are shown. For earlier ones, add --until TIME."
                    ));
                }
                return Ok(());
            }
            Ok(None) | Err(_) => {
                // All is read again, because no one time is right for all jobs. But not the lines of the first time: `-n` may
                // have left some of those out.
                let since = first.map(|first: Time| first.after(Duration::from_millis(1)));
                query.since = since.or(query.since).or(Some(began));
                query.lines = None;
                shown.values_mut().for_each(Bookmark::rewind);
                let again = reconnect(|| client.log(&app.id, &query)).await;
                lines = again.context("the log cannot be followed any more")?;
            }
        }
    }
}

/// Says that a followed stream has ended, and connects again until a controller answers or [`PATIENCE`] is over.
pub(super) async fn reconnect<T, F>(connect: impl Fn() -> F) -> Result<T, ClientError>
where
    F: Future<Output = Result<T, ClientError>>,
{
    note("The connection to the controller has ended. Connecting again.");
    let deadline = Instant::now() + PATIENCE;
    loop {
        sleep(Duration::from_secs(1)).await;
        match connect().await {
            Err(error) if is_temporary(&error) && Instant::now() < deadline => {}
            connected => return connected,
        }
    }
}

/// Can a new connection do better?
pub(super) fn is_temporary(error: &ClientError) -> bool {
    error.is_transient()
        || error.status().is_some_and(|it| it.is_server_error())
        || matches!(
            error,
            ClientError::Lost { .. } | ClientError::Timeout { .. }
        )
}

fn print(format: Format, args: &LogArgs, entry: LogLine) -> Result<()> {
    let is_notice = format == Format::Text && entry.source == "flynn";
    let text = match format {
        Format::Json => serde_json::to_string(&entry)?,
        Format::Text if args.raw_output => entry.msg,
        Format::Text => {
            // People compare times to the second.
            let time = entry.timestamp.map(|time| time.to_string());
            let time = time.as_deref().and_then(|time| time.get(..19));
            format!(
                "{}Z {}[{}]: {}",
                time.unwrap_or_default(),
                entry.source,
                entry.job_name,
                entry.msg
            )
        }
    };
    if is_notice || args.split_stderr && entry.stream == "stderr" {
        note(&text);
    } else {
        line(&text);
    }
    Ok(())
}

/// How long a followed log waits for a controller.
const PATIENCE: Duration = Duration::from_secs(120);
