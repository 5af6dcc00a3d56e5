//! Job descriptions of a later release, of which this one understands a part.

use std::{fmt, sync::Arc};

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{self, MapAccess, Visitor, value::MapAccessDeserializer},
    ser,
};
use serde_json::Value;

use super::JobSpec;

/// A job's description as a later release wrote it, if this release understands only a part of it.
///
/// This release writes such a description back unchanged, so that hosts and schedulers of the later release find all of it.
/// Comparisons ignore this value: an unknown field is no reason to replace a job.
#[derive(Clone, Default)]
pub struct Unread(Option<Arc<Value>>);

impl PartialEq for Unread {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Unread {}

impl fmt::Debug for Unread {
    /// It may hold secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.0 {
            Some(_) => "something",
            None => "nothing",
        })
    }
}

impl<'de> Deserialize<'de> for JobSpec {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Description)
    }
}

/// Reads a description as a whole. The parser adds to errors of a visitor where in the text it is.
struct Description;

impl<'de> Visitor<'de> for Description {
    type Value = JobSpec;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a job's description")
    }

    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<JobSpec, A::Error> {
        let written = Value::deserialize(MapAccessDeserializer::new(fields))?;
        // The derived functions have the same names, and come first.
        let mut spec = JobSpec::deserialize(&written).map_err(de::Error::custom)?;
        let understood =
            JobSpec::serialize(&spec, serde_json::value::Serializer).map_err(de::Error::custom)?;
        if !holds(&understood, &written) {
            spec.unread = Unread(Some(Arc::new(written)));
        }
        Ok(spec)
    }
}

impl Serialize for JobSpec {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Some(written) = &self.unread.0 else {
            return Self::serialize(self, serializer);
        };
        let read = Self::deserialize(&**written).map_err(ser::Error::custom)?;
        match read == *self {
            true => written.serialize(serializer),
            // The description was changed after it was read.
            false => Self::serialize(self, serializer),
        }
    }
}

/// Does `understood` say all that `written` says? Empty values say nothing.
fn holds(understood: &Value, written: &Value) -> bool {
    match (understood, written) {
        (Value::Object(understood), Value::Object(written)) => written
            .iter()
            .all(|(name, written)| holds(understood.get(name).unwrap_or(&Value::Null), written)),
        (Value::Array(understood), Value::Array(written)) => {
            understood.len() == written.len()
                && understood.iter().zip(written).all(|(u, w)| holds(u, w))
        }
        (_, Value::Null | Value::Bool(false)) => true,
        (Value::Null, Value::Object(written)) => written.is_empty(),
        (Value::Null, Value::Array(written)) => written.is_empty(),
        (Value::Null, Value::String(written)) => written.is_empty(),
        (Value::Null, Value::Number(written)) => written.as_u64() == Some(0),
        _ => understood == written,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::Constraint;

    fn read(json: &Value) -> JobSpec {
        serde_json::from_value(json.clone()).unwrap()
    }

    #[test]
    fn what_a_later_release_says_of_a_job_is_passed_on() {
        let tag = json!({"tag": {"key": "a", "value": "b"}});
        let known = json!({"args": ["web"], "constraints": [tag]});
        for (field, value) in [
            ("gpu_share", json!(3)),
            ("restart", json!("on_tuesdays")),
            ("partition", json!("quiet")),
            ("constraints", json!([tag, {"tide": "low"}])),
            (
                "ports",
                json!([{"port": 80, "proto": "http", "backlog": 7}]),
            ),
            ("tolerations", json!([{"effect": "shrink"}])),
        ] {
            let mut later = known.clone();
            later[field] = value;
            let spec = read(&later);
            assert_eq!(spec.args, ["web"]);
            assert!(matches!(spec.constraints[..], [Constraint::Tag { .. }]));
            assert_eq!(serde_json::to_value(&spec).unwrap(), later, "{field}");
        }
    }

    #[test]
    fn a_description_that_was_changed_here_is_written_as_it_is_now() {
        let secret = json!({"KEY": "secret"});
        let mut spec = read(&json!({"args": ["web"], "env": secret, "later": secret}));
        assert_eq!(format!("{:?}", spec.unread), "something");
        spec.env.clear();
        let written = serde_json::to_string(&spec).unwrap();
        assert!(
            written.contains("web") && !written.contains("secret"),
            "{written}"
        );
    }

    #[test]
    fn empty_fields_of_another_release_make_no_difference() {
        let spec = read(&json!({"args": ["web"], "max_files": null, "later": false, "named": {}}));
        assert_eq!(format!("{:?}", spec.unread), "nothing");
    }
}
