//! The audit log.

use askama::Template;
use axum::extract::Query;
use flynn_controller::model::{AuditQuery, AuditRecord, check_id};
use serde::Deserialize;

use super::{Page, given, page};
use crate::{
    person::Person,
    words::{self, State},
};

#[derive(Template)]
#[template(path = "audit.html")]
struct Audit {
    me: Person,
    which: Which,
    records: Vec<AuditRecord>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Which {
    who: String,
    app: String,
    before: String,
}

pub(super) async fn show(me: Person, Query(which): Query<Which>) -> Page {
    let query = AuditQuery {
        who: given(which.who.clone()),
        app: given(which.app.clone()),
        before: given(which.before.clone()),
        count: Some(PAGE),
        ..AuditQuery::default()
    };
    let records = me.client.audit(&query).await?;
    page(&Audit { me, which, records })
}

/// An action with only the start of each UUID in its path.
fn short(action: &str) -> String {
    let parts = action.split('/').map(|part| match check_id("id", part) {
        Ok(()) => format!("{part:.8}…"),
        Err(_) => part.to_owned(),
    });
    parts.collect::<Vec<_>>().join("/")
}

/// How many records a page has.
const PAGE: usize = 25;
