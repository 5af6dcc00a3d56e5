//! The query of a URL, made from a struct.

use flynn_discovery::http::segment;
use serde::Serialize;
use serde_json::Value;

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
