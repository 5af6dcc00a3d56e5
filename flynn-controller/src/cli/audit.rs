//! audit.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use futures::{StreamExt as _, stream::BoxStream};
use serde_json::Value;

use super::{
    args::people::AuditArgs,
    context::Context,
    log::reconnect,
    output::{Format, line, note, red, shorten},
    people::named_place,
};
use crate::{
    http::{Client, ClientError},
    model::{AuditQuery, AuditRecord, Change, Place, check_id},
};

type Records = BoxStream<'static, Result<AuditRecord, ClientError>>;

pub(super) async fn run(context: &Context, args: AuditArgs) -> Result<()> {
    let client = context.client()?;
    let place = named_place(context, args.team.as_deref()).await?;
    let query = AuditQuery {
        app: place.and_then(|place| place.app),
        team: args.team,
        who: args.who,
        ..AuditQuery::default()
    };
    let count = args.number.unwrap_or(USUAL_COUNT);
    if !args.follow {
        // One more tells whether there are earlier ones.
        let mut records = last(&client, &query, count.saturating_add(1), None).await?;
        let is_cut = records.len() > count;
        records.drain(..usize::from(is_cut));
        let text = |records: &Vec<_>| records.iter().map(text).collect::<Vec<_>>().join("\n");
        context.format.print(&records, text)?;
        if is_cut && args.number.is_none() {
            note(&format!(
                "Only the last {count} records are shown. For more, add -n N."
            ));
        }
        return Ok(());
    }
    let show = |record: &AuditRecord| match context.format {
        Format::Json => line(&serde_json::json!(record).to_string()),
        Format::Text => line(&text(record)),
    };
    // With `-n 0`, too, the newest record must be known: a gap begins after it.
    let (mut live, mut past) = connect(&client, &query, count.max(1), None).await?;
    let mut newest = past.last().map(|record| record.id.clone());
    past.truncate(count);
    // A connection ends with its controller. The list then fills the gap.
    loop {
        past.iter().for_each(show);
        newest = past.last().map(|record| record.id.clone()).or(newest);
        let shown: BTreeSet<_> = past.into_iter().map(|record| record.id).collect();
        while let Some(Ok(record)) = live.next().await {
            if !shown.contains(&record.id) {
                show(&record);
                newest = Some(record.id);
            }
        }
        let since = newest.as_deref();
        let again = reconnect(|| connect(&client, &query, usize::MAX, since)).await;
        (live, past) = again.context("the audit log cannot be followed any more")?;
    }
}

/// The records from now on, and the [`last`] ones. In this order of requests, no record falls between the two.
async fn connect(
    client: &Client,
    query: &AuditQuery,
    count: usize,
    since: Option<&str>,
) -> Result<(Records, Vec<AuditRecord>), ClientError> {
    let live = client.follow_audit(query).await?;
    Ok((live, last(client, query, count, since).await?))
}

/// The last `count` records, oldest first; only those after the one with the id `since`.
async fn last(
    client: &Client,
    query: &AuditQuery,
    count: usize,
    since: Option<&str>,
) -> Result<Vec<AuditRecord>, ClientError> {
    let mut records: Vec<AuditRecord> = Vec::new();
    while records.len() < count {
        let query = AuditQuery {
            before: records.last().map(|record| record.id.clone()),
            count: Some(count - records.len()),
            ..query.clone()
        };
        let mut page = client.audit(&query).await?;
        page.retain(|record| since.is_none_or(|since| &*record.id < since));
        if page.is_empty() {
            break;
        }
        records.extend(page);
    }
    records.reverse();
    Ok(records)
}

/// When, who, from where, with which token or key, and what; below that, each change.
fn text(record: &AuditRecord) -> String {
    let time = record.time.map(|time| time.to_string()).unwrap_or_default();
    let from = record.from.first().map(ToString::to_string);
    let place = match &record.place {
        place if *place == Place::CLUSTER => String::new(),
        place => format!("{place}: "),
    };
    let action = record
        .action
        .split('/')
        .map(|part| match check_id("", part) {
            Ok(()) if record.place.app.as_deref() == Some(part) => {
                record.place.app_name.clone().unwrap_or_default()
            }
            Ok(()) => shorten(part, 9),
            Err(_) => part.to_owned(),
        });
    let mut text = plain(&format!(
        "{}Z  {} from {} with {}  {place}{}",
        time.get(..19).unwrap_or_default(),
        record.who,
        from.unwrap_or_default(),
        record.credential,
        action.collect::<Vec<_>>().join("/")
    ));
    if record.is_refused {
        text.push_str(&format!("  {}", red("refused")));
    }
    for Change {
        field,
        before,
        after,
    } in &record.changes
    {
        let shown = |value: &Value| value.as_str().map_or_else(|| value.to_string(), Into::into);
        let change = match (before, after) {
            (Value::Null, _) => shown(after),
            (_, Value::Null) => format!("{} → none", shown(before)),
            _ => format!("{} → {}", shown(before), shown(after)),
        };
        text.push_str("\n    ");
        text.push_str(&plain(&format!("{field}: {change}")));
    }
    text
}

/// Replaces control characters, also those of colours: a line break could forge a record, and `ESC [ 8 m` hides the later ones.
fn plain(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// How many records are shown without `-n`.
const USUAL_COUNT: usize = 50;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_field_of_a_record_brings_control_characters() {
        let hostile = "a\x1b[8m\r\n\u{9b}b";
        let record = AuditRecord {
            who: hostile.to_owned(),
            credential: hostile.to_owned(),
            action: hostile.to_owned(),
            place: Place::team(hostile),
            changes: vec![Change {
                field: hostile.to_owned(),
                before: Value::from(hostile),
                after: Value::from(hostile),
            }],
            ..AuditRecord::default()
        };
        let shown = text(&record);
        let controls: String = shown.matches(char::is_control).collect();
        assert_eq!(controls, "\n", "{shown:?}");
    }
}
