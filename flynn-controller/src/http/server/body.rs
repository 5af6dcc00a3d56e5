//! Bodies of requests: JSON objects, with errors that name the field.

use axum::extract::{FromRequest, Request};
use flynn_discovery::http::{Failure, Json};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

/// A JSON object that a client sent.
#[derive(Debug)]
pub(in crate::http) struct Object<T>(pub(in crate::http) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Object<T> {
    type Rejection = Failure;

    async fn from_request(request: Request, state: &S) -> Result<Self, Failure> {
        let Json(body) = Json::<Value>::from_request(request, state).await?;
        if depth(&body) > MAX_DEPTH {
            let why = format!("The body must not be nested deeper than {MAX_DEPTH} levels");
            return Err(Failure::validation("", &why));
        }
        // Serde would take a list for the fields of a struct in their order.
        let fields: Map<String, Value> = match body {
            Value::Object(fields) => fields,
            _ => return Err(Failure::validation("", "The body must be a JSON object")),
        };
        let read = serde_path_to_error::deserialize(Value::Object(fields));
        read.map(Self).map_err(|error| {
            let path = error.path().to_string();
            let field = if path == "." { "" } else { &path };
            Failure::validation(field, &in_words_of_json(&error.inner().to_string()))
        })
    }
}

fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(fields) => 1 + fields.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

/// Serde names the types of Rust: `invalid type: string "x", expected u16`.
fn in_words_of_json(message: &str) -> String {
    let Some((_, wanted)) = message.rsplit_once(", expected ") else {
        return format!("is not understood: {message}");
    };
    let wanted = match wanted {
        "u16" => "a whole number from 0 to 65535",
        "u32" => "a whole number from 0 to 4294967295",
        "u64" => "a whole number from 0 on",
        "i32" | "i64" => "a whole number",
        "a map" => "an object",
        "a sequence" => "a list",
        "a boolean" => "true or false",
        wanted if wanted.starts_with("struct ") => "an object",
        wanted => wanted,
    };
    format!("must be {wanted}")
}

/// Records and events wrap parts of a body, and JSON of more than 128 levels can be written but not read again.
const MAX_DEPTH: usize = 32;
