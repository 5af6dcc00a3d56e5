//! Metrics as an `ExportMetricsServiceRequest` of OTLP, in protobuf. The numbers are those of the fields in `metrics.proto`.

use std::collections::BTreeMap;

use flynn_discovery::http::metrics::{Family, Kind, Metrics, Sample};

/// The request for the metrics of one component, which these attributes describe. Names stay as Prometheus has them.
pub(crate) fn request(resource: &[(&str, &str)], metrics: &Metrics, now_ms: u64) -> Vec<u8> {
    let scope = Message::default().bytes(1, Message::default().bytes(1, "flynn"));
    let families = metrics.families.iter().filter(|it| !it.samples.is_empty());
    let scope = families.fold(scope, |scope, family| {
        scope.bytes(2, metric(family, now_ms.saturating_mul(1_000_000)))
    });
    let resource = Message::default().attributes(1, resource.iter().copied());
    let all = Message::default().bytes(1, resource).bytes(2, scope);
    Message::default().bytes(1, all).0
}

fn metric(family: &Family, nanos: u64) -> Message {
    const CUMULATIVE: u64 = 2;
    let point = || Message::default().fixed(3, nanos.to_le_bytes());
    let numbers = || {
        family.samples.iter().fold(Message::default(), |all, it| {
            let point = point().fixed(4, it.value.to_le_bytes());
            all.bytes(1, point.attributes(7, labels(it)))
        })
    };
    let metric = Message::default().bytes(1, &family.name);
    let metric = metric.bytes(2, &family.help);
    match family.kind {
        Kind::Gauge => metric.bytes(5, numbers()),
        Kind::Counter => metric.bytes(7, numbers().number(2, CUMULATIVE).number(3, 1)),
        Kind::Histogram => {
            let mut series = BTreeMap::<Vec<_>, Vec<_>>::new();
            for sample in &family.samples {
                let samples = series.entry(labels(sample).collect()).or_default();
                samples.push(sample);
            }
            let mut all = Message::default().number(2, CUMULATIVE);
            for (labels, samples) in series {
                let point = point().attributes(9, labels.into_iter());
                all = all.bytes(1, histogram(point, &samples));
            }
            metric.bytes(9, all)
        }
    }
}

/// Prometheus's buckets include the ones below them, and those of OTLP do not.
fn histogram(mut point: Message, samples: &[&Sample]) -> Message {
    let (mut counts, mut ends, mut below) = (Vec::new(), Vec::new(), 0);
    for sample in samples {
        if let Ok(end) = sample.label("le").parse::<f64>() {
            #[expect(clippy::cast_possible_truncation, reason = "a count is whole")]
            let count = (sample.value as u64).max(below);
            counts.extend((count - below).to_le_bytes());
            ends.extend(end.is_finite().then(|| end.to_le_bytes()));
            below = count;
        } else if sample.suffix == "_sum" {
            point = point.fixed(5, sample.value.to_le_bytes());
        }
    }
    let point = point.fixed(4, below.to_le_bytes());
    point.bytes(6, counts).bytes(7, ends.as_flattened())
}

fn labels(sample: &Sample) -> impl Iterator<Item = (&str, &str)> {
    let labels = sample.labels.iter().map(|(name, it)| (&**name, &**it));
    labels.filter(|(name, value)| *name != "le" && !value.is_empty())
}

/// An encoded message of protobuf. Each method adds a field.
#[derive(Default)]
struct Message(Vec<u8>);

impl Message {
    fn number(self, field: u64, value: u64) -> Self {
        self.varint(field << 3).varint(value)
    }

    fn fixed(self, field: u64, value: [u8; 8]) -> Self {
        self.varint(field << 3 | 1).raw(&value)
    }

    fn bytes(self, field: u64, value: impl AsRef<[u8]>) -> Self {
        let value = value.as_ref();
        let head = self.varint(field << 3 | 2).varint(value.len() as u64);
        head.raw(value)
    }

    fn attributes<'a>(self, field: u64, all: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        all.fold(self, |message, (key, value)| {
            let value = Self::default().bytes(1, value);
            message.bytes(field, Self::default().bytes(1, key).bytes(2, value))
        })
    }

    fn varint(mut self, mut value: u64) -> Self {
        while value >= 0x80 {
            self.0.push(value.to_le_bytes()[0] | 0x80);
            value >>= 7;
        }
        self.raw(&value.to_le_bytes()[..1])
    }

    fn raw(mut self, bytes: &[u8]) -> Self {
        self.0.extend(bytes);
        self
    }
}

impl AsRef<[u8]> for Message {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}
