//! Rewrites JSON records without losing the fields of a later release.

use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

/// The JSON of a changed record, to be written in place of `stored`, from which the change was made.
///
/// A later release may have written fields and values that `T` does not know. They are kept unless the change touches
/// them: every part that `T` reads alike in both records is taken from `stored`.
///
/// ```
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Serialize, Deserialize)]
/// struct App {
///     name: String,
/// }
///
/// let stored = br#"{"name":"shop","colour":"blue"}"#;
/// let changed = flynn_discovery::rewritten::<App>(stored, br#"{"name":"market"}"#.to_vec());
/// assert_eq!(changed, br#"{"colour":"blue","name":"market"}"#);
/// ```
#[must_use]
pub fn rewritten<T: Serialize + DeserializeOwned>(stored: &[u8], changed: Vec<u8>) -> Vec<u8> {
    let merge = || {
        let known: T = serde_json::from_slice(stored)?;
        let (known, stored) = (
            serde_json::to_value(known)?,
            serde_json::from_slice(stored)?,
        );
        if known == stored {
            return Ok(None);
        }
        let merged = merged(&stored, &known, serde_json::from_slice(&changed)?);
        serde_json::to_vec(&merged).map(Some)
    };
    // Nothing can be kept of an unreadable record.
    merge().ok().flatten().unwrap_or(changed)
}

/// Merges into `changed` the parts of `stored` that are missing from `known`, which is `stored` as this release reads
/// it.
fn merged(stored: &Value, known: &Value, changed: Value) -> Value {
    if *known == changed {
        return stored.clone();
    }
    match (stored, known, changed) {
        (Value::Object(stored), Value::Object(known), Value::Object(mut changed)) => {
            for (name, stored) in stored {
                match (known.get(name), changed.get_mut(name)) {
                    (None, None) => drop(changed.insert(name.clone(), stored.clone())),
                    (Some(known), Some(value)) => *value = merged(stored, known, value.take()),
                    // It was added, or taken away.
                    (None, Some(_)) | (Some(_), None) => {}
                }
            }
            Value::Object(changed)
        }
        (Value::Array(stored), Value::Array(known), Value::Array(changed))
            if stored.len() == known.len() =>
        {
            let has_all = changed.len() == known.len();
            let merged = changed.into_iter().enumerate().map(|(index, value)| {
                match known.iter().position(|known| *known == value) {
                    Some(same) => stored[same].clone(),
                    None if has_all => merged(&stored[index], &known[index], value),
                    None => value,
                }
            });
            Value::Array(merged.collect())
        }
        (_, _, changed) => changed,
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;
    use serde_json::json;

    use super::*;

    #[derive(Debug, Clone, Serialize, Deserialize)]
    struct App {
        name: String,
        #[serde(default, skip_serializing_if = "is_false")]
        is_idle: bool,
        #[serde(default)]
        volumes: Vec<Volume>,
    }

    #[derive(Debug, Clone, Serialize, Deserialize)]
    struct Volume {
        path: String,
        #[serde(default)]
        size: u64,
    }

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde's signature")]
    fn is_false(value: &bool) -> bool {
        !value
    }

    /// What is stored after a change by a release that knows no more than [`App`].
    fn after(stored: &Value, change: impl FnOnce(&mut App)) -> Value {
        let stored = stored.to_string();
        let mut app: App = serde_json::from_str(&stored).unwrap();
        change(&mut app);
        let changed = serde_json::to_vec(&app).unwrap();
        serde_json::from_slice(&rewritten::<App>(stored.as_bytes(), changed)).unwrap()
    }

    #[test]
    fn a_change_keeps_what_only_a_later_release_understands() {
        let volume = |path: &str, size: u64| json!({"path": path, "size": size, "tier": path});
        let stored = json!({
            "name": "shop", "is_idle": true, "colour": "blue", "volumes": [volume("/a", 1), volume("/b", 1)],
        });
        let mut expected = stored.clone();
        expected["name"] = json!("market");
        expected["volumes"][1]["size"] = json!(2);
        let changed = after(&stored, |app| {
            app.name = "market".to_owned();
            app.volumes[1].size = 2;
        });
        assert_eq!(changed, expected);

        let changed = after(&stored, |app| {
            app.is_idle = false;
            app.volumes.remove(0);
        });
        let expected = json!({"name": "shop", "colour": "blue", "volumes": [volume("/b", 1)]});
        assert_eq!(changed, expected);
    }

    #[test]
    fn a_record_that_cannot_be_read_is_replaced() {
        let changed = br#"{"name":"shop"}"#.to_vec();
        assert_eq!(rewritten::<App>(b"{", changed.clone()), changed);
    }
}
