//! A point in time on the wire.

use std::{borrow::Cow, fmt, time::Duration};

use jiff::{Timestamp, Unit};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize};

/// A point in wall time, to the microsecond; RFC 3339 in UTC on the wire.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(transparent)]
pub struct Time(Timestamp);

impl Time {
    /// The time of removal that a purge gives to a record: its week is long over, so nobody can restore it.
    pub(crate) const EXPIRED: Self = Self(Timestamp::UNIX_EPOCH);

    /// The present.
    #[must_use]
    pub fn now() -> Self {
        Self::rounded(Timestamp::now())
    }

    /// So many milliseconds after the Unix epoch; the latest time there is when that overflows.
    #[must_use]
    pub fn from_millis(millis: u64) -> Self {
        let time = i64::try_from(millis)
            .ok()
            .and_then(|ms| Timestamp::from_millisecond(ms).ok());
        Self(time.unwrap_or(Timestamp::MAX))
    }

    /// Milliseconds since the Unix epoch; 0 for earlier times.
    #[must_use]
    pub fn as_millis(self) -> u64 {
        u64::try_from(self.0.as_millisecond()).unwrap_or(0)
    }

    /// Microseconds since the Unix epoch; 0 for earlier times.
    #[must_use]
    pub fn as_micros(self) -> u64 {
        u64::try_from(self.0.as_microsecond()).unwrap_or(0)
    }

    /// So much later.
    pub(crate) fn after(self, time: Duration) -> Self {
        let millis = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        Self::from_millis(self.as_millis().saturating_add(millis))
    }

    pub(crate) fn timestamp(self) -> Timestamp {
        self.0
    }

    /// Reads RFC 3339 text.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        text.parse().ok().map(Self::rounded)
    }

    fn rounded(time: Timestamp) -> Self {
        Self(time.round(Unit::Microsecond).unwrap_or(time))
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl JsonSchema for Time {
    fn schema_name() -> Cow<'static, str> {
        "Time".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": "string", "format": "date-time" })
    }
}

impl<'de> Deserialize<'de> for Time {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Self::parse(&text)
            .ok_or_else(|| serde::de::Error::custom(format!("{text:?} is not an RFC 3339 time")))
    }
}

/// Reads `null`, an empty string and Go's zero time as absent.
pub(super) fn optional<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Time>, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?.unwrap_or_default();
    if text.is_empty() || text.starts_with("0001-01-01T00:00:00") {
        return Ok(None);
    }
    Time::parse(&text)
        .map(Some)
        .ok_or_else(|| serde::de::Error::custom(format!("{text:?} is not an RFC 3339 time")))
}
