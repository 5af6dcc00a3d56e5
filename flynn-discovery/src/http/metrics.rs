//! Metrics in the text format of Prometheus: written by every component, and read by the controller.

use std::{fmt, time::Duration};

use axum::response::{IntoResponse, Response};
use futures::future::join_all;
use http::header::CONTENT_TYPE;
use serde::de::IgnoredAny;

use super::{Client, ClientError, RaftInfo};

/// The answer to `GET /metrics`. `Display` writes the text format.
///
/// ```
/// use flynn_discovery::http::metrics::Metrics;
///
/// let mut metrics = Metrics::default();
/// metrics.gauge("jobs", "Jobs that run.").add(&[("app", "blog")], 2.0);
/// assert_eq!(Metrics::parse(&metrics.to_string()), metrics);
/// ```
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Metrics {
    /// The families, in the order in which they were added.
    pub families: Vec<Family>,
}

/// All samples of one metric.
#[derive(Debug, Clone, PartialEq)]
pub struct Family {
    /// Its name.
    pub name: String,
    /// What it measures, in one line.
    pub help: String,
    /// Its type.
    pub kind: Kind,
    /// Its samples.
    pub samples: Vec<Sample>,
}

/// The type of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "an encoder must handle every type")]
pub enum Kind {
    /// It only rises, until its process restarts.
    Counter,
    /// It rises and falls.
    Gauge,
    /// Cumulative buckets in rising order, then their sum and their count.
    Histogram,
}

/// One value.
#[derive(Debug, Clone, PartialEq)]
pub struct Sample {
    /// `_bucket`, `_sum` or `_count` in a histogram; else empty.
    pub suffix: &'static str,
    /// The names and values of its labels.
    pub labels: Vec<(String, String)>,
    /// The value.
    pub value: f64,
}

impl Metrics {
    /// The gauge of this name. It is added if it is new.
    pub fn gauge(&mut self, name: &str, help: &str) -> &mut Family {
        self.family(name, help, Kind::Gauge)
    }

    /// The counter of this name, which ends in `_total`. It is added if it is new.
    pub fn counter(&mut self, name: &str, help: &str) -> &mut Family {
        self.family(name, help, Kind::Counter)
    }

    /// The samples of the family with this name.
    #[must_use]
    pub fn samples(&self, name: &str) -> &[Sample] {
        let family = self.families.iter().find(|family| family.name == name);
        family.map_or(&[], |family| &family.samples)
    }

    /// Reads the text of a Flynn component: each family begins with `# HELP` and `# TYPE`. Skips malformed lines.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let (mut families, mut help) = (Vec::<Family>::new(), "");
        for line in text.lines() {
            let comment = |start| line.strip_prefix(start)?.split_once(' ');
            if let Some((_, text)) = comment("# HELP ") {
                help = text;
            } else if let Some((name, kind)) = comment("# TYPE ").filter(|it| is_name(it.0)) {
                let kind = [Kind::Counter, Kind::Gauge, Kind::Histogram]
                    .into_iter()
                    .find(|known| known.as_str() == kind);
                let help = std::mem::take(&mut help);
                families.extend(kind.map(|kind| Family::new(name, help, kind)));
            } else if let Some(family) = families.last_mut() {
                let sample = line.strip_prefix(&family.name).and_then(Sample::parse);
                family.samples.extend(sample);
            }
        }
        Self { families }
    }

    /// Adds the state of a replicated store, if this server is one of its members. `client` makes a client of a voter's API.
    pub async fn add_store(
        &mut self,
        raft: &dyn RaftInfo,
        client: impl Fn(&str) -> Result<Client, ClientError> + Send + Sync,
    ) {
        const DEADLINE: Duration = Duration::from_secs(1);
        if raft.elsewhere().is_some() {
            return;
        }
        let voters = raft.peers();
        let answers = join_all(voters.iter().map(async |voter| {
            let client = client(voter)?.with_timeout(DEADLINE);
            client.get::<IgnoredAny>("/ping").await
        }));
        let answering = answers.await.iter().flatten().count();
        self.gauge("flynn_store_voters", "Members of the store with a vote.")
            .set(voters.len() as f64);
        let help = "Voters that answer this member within a second.";
        self.gauge("flynn_store_voters_answering", help)
            .set(answering as f64);
        self.gauge("flynn_store_has_leader", "1 if this member knows a leader.")
            .set(raft.leader().is_some().into());
        let help = "Entries of the store's log that this member has applied.";
        self.counter("flynn_store_applied_entries_total", help)
            .set(raft.index() as f64);
    }

    fn family(&mut self, name: &str, help: &str, kind: Kind) -> &mut Family {
        let known = self.families.iter().position(|it| it.name == name);
        let at = known.unwrap_or_else(|| {
            self.families.push(Family::new(name, help, kind));
            self.families.len() - 1
        });
        &mut self.families[at]
    }
}

impl fmt::Display for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for family in self.families.iter().filter(|it| !it.samples.is_empty()) {
            let (name, help, kind) = (&family.name, &family.help, family.kind.as_str());
            writeln!(f, "# HELP {name} {help}\n# TYPE {name} {kind}")?;
            for sample in &family.samples {
                write!(f, "{name}{}", sample.suffix)?;
                for (at, (label, value)) in sample.labels.iter().enumerate() {
                    let value = value.replace('\\', r"\\").replace('"', "\\\"");
                    let before = if at == 0 { '{' } else { ',' };
                    write!(f, "{before}{label}=\"{}\"", value.replace('\n', r"\n"))?;
                }
                let end = if sample.labels.is_empty() { "" } else { "}" };
                writeln!(f, "{end} {}", sample.value)?;
            }
        }
        Ok(())
    }
}

impl IntoResponse for Metrics {
    fn into_response(self) -> Response {
        let kind = [(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
        (kind, self.to_string()).into_response()
    }
}

impl Family {
    fn new(name: &str, help: &str, kind: Kind) -> Self {
        Self {
            name: name.to_owned(),
            help: help.to_owned(),
            kind,
            samples: Vec::new(),
        }
    }

    /// Adds a sample.
    pub fn add(&mut self, labels: &[(&str, &str)], value: f64) {
        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        self.samples.push(Sample {
            suffix: "",
            labels: labels.iter().map(owned).collect(),
            value,
        });
    }

    /// Adds the one sample of a metric without labels.
    pub fn set(&mut self, value: f64) {
        self.add(&[], value);
    }
}

impl Kind {
    fn as_str(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
        }
    }
}

impl Sample {
    /// The value of a label; empty if it is absent, as in Prometheus.
    #[must_use]
    pub fn label(&self, name: &str) -> &str {
        let label = self.labels.iter().find(|(known, _)| known == name);
        label.map_or("", |(_, value)| value)
    }

    /// Reads the rest of a line after the family's name.
    fn parse(line: &str) -> Option<Self> {
        let mut suffixes = ["_bucket", "_sum", "_count", ""].into_iter();
        let (suffix, mut rest) = suffixes.find_map(|it| Some((it, line.strip_prefix(it)?)))?;
        let mut labels = Vec::new();
        while let Some(label) = rest.strip_prefix(['{', ',']) {
            let (name, quoted) = label.split_once("=\"").filter(|it| is_name(it.0))?;
            let (mut chars, mut value) = (quoted.chars(), String::new());
            loop {
                value.push(match chars.next()? {
                    '"' => break,
                    '\\' => chars.next().map(|c| if c == 'n' { '\n' } else { c })?,
                    c => c,
                });
            }
            labels.push((name.to_owned(), value));
            rest = chars.as_str();
        }
        let value = rest.trim_start_matches('}').strip_prefix(' ')?;
        Some(Self {
            suffix,
            labels,
            value: value.parse().ok()?,
        })
    }
}

fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn no_label_forges_a_line(label in r#"[a-c\\"\n{},= n]{0,12}"#, value in 0.0..1e18) {
            let mut metrics = Metrics::default();
            metrics.counter("a_total", "A.").add(&[("x", &label), ("y", &label)], value);
            metrics.gauge("b", "B.").set(value);
            prop_assert_eq!(metrics.to_string().lines().count(), 6);
            prop_assert_eq!(Metrics::parse(&metrics.to_string()), metrics);
        }
    }

    #[test]
    fn malformed_lines_are_skipped() {
        let text = "a 1\n# TYPE a gauge\nab 2\na{x=\"3} 3\na{-=\"\"} 4\na five\na 6\n";
        let metrics = Metrics::parse(text).to_string();
        assert_eq!(metrics, "# HELP a \n# TYPE a gauge\na 6\n");
    }
}
