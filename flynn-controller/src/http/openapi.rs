//! The OpenAPI document of the API.

use http::Method;
use schemars::{JsonSchema, Schema, SchemaGenerator, generate::SchemaSettings};
use serde_json::{Map, Value, json};

use super::api::DECLARED;

/// What the document says of an operation.
pub(super) struct Declared {
    pub(super) method: Method,
    pub(super) path: &'static str,
    /// The lines of its description.
    pub(super) says: &'static [&'static str],
    pub(super) query: Option<Describe>,
    pub(super) body: Option<Describe>,
    pub(super) answer: Option<Describe>,
}

type Describe = fn(&mut SchemaGenerator) -> Schema;

pub(super) fn schema_of<T: JsonSchema>(schemas: &mut SchemaGenerator) -> Schema {
    schemas.subschema_for::<T>()
}

/// The document, in version 3.1 of OpenAPI.
pub(super) fn document() -> Value {
    let settings = SchemaSettings::draft2020_12().with(|settings| {
        settings.definitions_path = "/components/schemas".into();
        settings.meta_schema = None;
    });
    let mut schemas = settings.into_generator();
    let mut paths = Map::new();
    for declared in DECLARED {
        let path = paths.entry(declared.path).or_insert_with(|| json!({}));
        path[declared.method.as_str().to_lowercase()] = operation(declared, &mut schemas);
    }
    json!({
        "openapi": "3.1.0",
        "info": { "title": "Flynn's controller", "version": env!("CARGO_PKG_VERSION") },
        "paths": paths,
        "components": {
            "schemas": schemas.take_definitions(true),
            "responses": {
                "Error": {
                    "description": "Why it was not done",
                    "content": { "application/json": { "schema": {
                        "type": "object",
                        "properties": {
                            "code": { "type": "string" },
                            "message": { "type": "string" },
                            "retry": { "type": "boolean" },
                        },
                        "required": ["code", "message"],
                    } } },
                },
            },
            "securitySchemes": { "key": { "type": "http", "scheme": "basic", "description": "The token or API key is the password; the user name does not count" } },
        },
        "security": [{ "key": [] }],
    })
}

fn operation(declared: &Declared, schemas: &mut SchemaGenerator) -> Value {
    let names = declared.path.split('{').skip(1);
    let names = names.filter_map(|rest| rest.split_once('}'));
    let in_path = names.map(|(name, _)| json!({ "name": name, "in": "path", "required": true, "schema": { "type": "string" } }));
    let mut parameters: Vec<Value> = in_path.collect();
    if let Some(query) = declared.query {
        // It is inlined: a parameter has no fields.
        let mut alone = SchemaSettings::draft2020_12()
            .with(|settings| settings.inline_subschemas = true)
            .into_generator();
        let query = query(&mut alone);
        let fields = query.get("properties").and_then(Value::as_object);
        for (name, schema) in fields.into_iter().flatten() {
            parameters.push(json!({ "name": name, "in": "query", "schema": schema }));
        }
    }
    let mut done = json!({ "description": "Done" });
    if let Some(answer) = declared.answer {
        done["content"] = json!({ "application/json": { "schema": answer(schemas) } });
    }
    let mut operation = json!({
        "summary": declared.says.concat().trim(),
        "parameters": parameters,
        "responses": {
            "200": done,
            "401": { "description": "The key is missing or wrong" },
            "404": { "description": "Something that the path names does not exist, or the caller may not see it" },
            "default": { "$ref": "#/components/responses/Error" },
        },
    });
    if declared.path == "/login" {
        operation["security"] = json!([]);
    }
    if let Some(body) = declared.body {
        operation["requestBody"] = json!({
            "required": true,
            "content": { "application/json": { "schema": body(schemas) } },
        });
    }
    operation
}
