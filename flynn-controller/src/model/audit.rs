//! The audit log: who changed what, and from where.

use std::{collections::BTreeSet, net::IpAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Place, Time, is_empty};

/// One change that somebody asked for.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AuditRecord {
    /// Its identity. A later record's sorts first.
    pub id: String,
    /// When it happened.
    pub time: Option<Time>,
    /// The account, or the name of the API key.
    pub who: String,
    /// What the caller showed, such as `token 3f2a9c1e`.
    pub credential: String,
    /// The client's address as the router tells it, then the address that the controller saw.
    pub from: Vec<IpAddr>,
    /// The request's method and path.
    pub action: String,
    /// The app or team that it was about. Their admins may read the record.
    pub place: Place,
    /// The caller lacked the right, and nothing was changed.
    #[serde(skip_serializing_if = "is_empty")]
    pub is_refused: bool,
    /// What was before and after. Never the values of variables.
    pub changes: Vec<Change>,
}

/// A field that was changed; `null` stands for absent.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Change {
    /// Its path, such as `scale.web`.
    pub field: String,
    /// Its value before.
    pub before: Value,
    /// Its value after.
    pub after: Value,
}

impl Change {
    /// The fields in which two values differ, below the name `field`.
    pub(crate) fn between(field: &str, before: &Value, after: &Value) -> Vec<Self> {
        if before == after {
            return Vec::new();
        }
        let has_fields = |value: &Value| value.is_object() || value.is_null();
        if !has_fields(before) || !has_fields(after) {
            return vec![Self {
                field: cut(field).to_owned(),
                before: short(before),
                after: short(after),
            }];
        }
        let objects = [before, after].into_iter().filter_map(Value::as_object);
        let names: BTreeSet<&String> = objects.flat_map(|object| object.keys()).collect();
        let names = names
            .into_iter()
            .filter(|name| !IGNORED_FIELDS.contains(&&***name));
        names
            .flat_map(|name| Self::between(&format!("{field}.{name}"), &before[name], &after[name]))
            .collect()
    }
}

fn short(value: &Value) -> Value {
    let text = value.as_str().map_or_else(|| value.to_string(), Into::into);
    match text.len() > MAX_TEXT_BYTES {
        true => format!("{}…", cut(&text)).into(),
        false => value.clone(),
    }
}

/// As much of a text as a record keeps.
pub(crate) fn cut(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_TEXT_BYTES)]
}

const MAX_TEXT_BYTES: usize = 200;

/// Fields that say nothing beside the record's own.
const IGNORED_FIELDS: [&str; 5] = ["id", "created_at", "created_by", "updated_at", "parent_ref"];

/// What the receiver does for somebody.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Push {
    /// For people, such as `build 76e43f2`.
    pub what: String,
}

/// Which records of the audit log.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AuditQuery {
    /// Only those about this app, by id or name.
    pub app: Option<String>,
    /// Only those about this team and its apps.
    pub team: Option<String>,
    /// Only those of this account.
    pub who: Option<String>,
    /// Only those that are older than the one with this id.
    pub before: Option<String>,
    /// At most so many, the newest; 100 if absent, and never more than 1,000.
    pub count: Option<usize>,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_fields_that_differ_are_kept_and_long_values_are_cut() {
        let before = json!({"a": {"same": 1, "gone": 2}, "list": [1], "updated_at": 1});
        let after = json!({"a": {"same": 1}, "list": [2], "new": "é".repeat(300), "updated_at": 2});
        let changes = Change::between("it", &before, &after);
        let changes: Vec<_> = changes
            .iter()
            .map(|it| json!([it.field, it.before, it.after]))
            .collect();
        let cut = format!("{}…", "é".repeat(100));
        assert_eq!(
            json!(changes),
            json!([
                ["it.a.gone", 2, null],
                ["it.list", [1], [2]],
                ["it.new", null, cut]
            ])
        );
    }
}
