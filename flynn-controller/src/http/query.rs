//! What can be asked of lists and streams.

use flynn_discovery::http::segment;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::model::{EventKind, commas};

/// Which events.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct EventQuery {
    /// Only those about this app, by id or name.
    #[serde(rename = "app_id")]
    pub app: Option<String>,
    /// Only these kinds, in a URL with commas between them; empty: all.
    #[serde(rename = "object_types", with = "commas")]
    #[schemars(with = "Option<String>")]
    pub kinds: Vec<EventKind>,
    /// Only those about this object.
    pub object_id: Option<String>,
    /// Begin a stream with what has happened already.
    pub past: bool,
    /// At most so many.
    pub count: Option<usize>,
    /// Only those before this one.
    #[serde(rename = "before_id")]
    pub before: Option<i64>,
    /// Only those after this one.
    #[serde(rename = "since_id")]
    pub since: Option<i64>,
}

impl EventQuery {
    /// All events of an app.
    #[must_use]
    pub fn of(app: impl Into<String>) -> Self {
        Self {
            app: Some(app.into()),
            ..Self::default()
        }
    }

    /// Only these kinds.
    #[must_use]
    pub fn only(mut self, kinds: &[EventKind]) -> Self {
        self.kinds = kinds.to_vec();
        self
    }

    /// Only those about this object.
    #[must_use]
    pub fn about(mut self, object_id: impl Into<String>) -> Self {
        self.object_id = Some(object_id.into());
        self
    }

    /// With what has happened already.
    #[must_use]
    pub fn with_past(mut self) -> Self {
        self.past = true;
        self
    }
}

/// The path, with the fields of `query` that are set.
pub(super) fn with_query<Q: Serialize>(path: &str, query: &Q) -> String {
    let query = serde_json::to_value(query).expect("a query is JSON");
    let (mut url, mut separator) = (path.to_owned(), '?');
    for (name, value) in query.as_object().into_iter().flatten() {
        let value = match value {
            Value::Null | Value::Bool(false) => continue,
            Value::String(text) => segment(text),
            other => other.to_string(),
        };
        url.push_str(&format!("{separator}{name}={value}"));
        separator = '&';
    }
    url
}
