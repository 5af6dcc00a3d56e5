//! The formats in which lines leave a host.

use std::{fmt::Write as _, io::Write as _};

use jiff::Timestamp;
use serde::Serialize;

use crate::log::{LogStream, record::Record};

/// How lines are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    /// `LENGTH <190>1 TIME HOST APP TYPE.JOB ID1 [flynn seq="7"] TEXT`, as the original Flynn writes it.
    Syslog,
    /// `LENGTH <190>1 TIME HOST APP TYPE.JOB - TEXT\n`.
    Logplex,
    /// A line of JSON.
    Json,
    /// A line of JSON behind an action of Elasticsearch's bulk API.
    Bulk,
}

/// Where lines come from, as a receiver is told.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Origin {
    pub(super) host: String,
    pub(super) app: String,
    pub(super) process_type: String,
    pub(super) job: String,
}

/// Lines on their way to a sink.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub(super) bytes: Vec<u8>,
    /// The sequence number of each line.
    pub(super) sequences: Vec<u64>,
}

impl Batch {
    /// The sequence numbers in short, such as `1-200,7,9-12`.
    pub(super) fn ranges(&self) -> String {
        let runs = self.sequences.chunk_by(|a, b| a + 1 == *b);
        let runs = runs.map(|run| match run {
            [first, .., last] => format!("{first}-{last}"),
            _ => run[0].to_string(),
        });
        runs.collect::<Vec<_>>().join(",")
    }
}

/// Writes the lines of one job.
pub(super) struct Encoder<'e> {
    format: Format,
    origin: &'e Origin,
    prefix: String,
    /// `HOST APP TYPE.JOB`, within the limits of RFC 5424.
    names: String,
    /// The last time, and its text: lines that were read together have the same.
    time: (Option<u64>, String),
    message: Vec<u8>,
}

#[derive(Serialize)]
struct Document<'d> {
    #[serde(rename = "@timestamp")]
    time: &'d str,
    #[serde(flatten)]
    origin: &'d Origin,
    stream: LogStream,
    seq: u64,
    message: &'d str,
}

impl<'e> Encoder<'e> {
    pub(super) fn new(format: Format, origin: &'e Origin, prefix: &str) -> Self {
        let process = format!("{}.{}", origin.process_type, origin.job);
        let names = [
            field(&origin.host, 255),
            field(&origin.app, 48),
            field(process.trim_start_matches('.'), 128),
        ];
        Self {
            format,
            origin,
            prefix: match prefix {
                "" => String::new(),
                _ => format!("{prefix} "),
            },
            names: names.join(" "),
            time: (None, String::new()),
            message: Vec::new(),
        }
    }

    /// Adds a line to a batch. Writing to a vector cannot fail.
    pub(super) fn add(&mut self, seq: u64, record: Record<'_>, batch: &mut Batch) {
        let (at, time) = &mut self.time;
        if at.replace(record.at_micros) != Some(record.at_micros) {
            let micros = i64::try_from(record.at_micros).unwrap_or(i64::MAX);
            let at = Timestamp::from_microsecond(micros).unwrap_or(Timestamp::MAX);
            time.clear();
            let _ = write!(time, "{at:.6}");
            // Heroku writes the offset, and some readers insist on it.
            if self.format == Format::Logplex {
                time.pop();
                time.push_str("+00:00");
            }
        }
        batch.sequences.push(seq);
        let (out, message, names) = (&mut batch.bytes, &mut self.message, &self.names);
        message.clear();
        let id = match record.stream {
            LogStream::Stdout => 1,
            LogStream::Stderr => 2,
            LogStream::Host => 3,
        };
        let _ = match self.format {
            Format::Syslog => write!(
                message,
                "<190>1 {time} {names} ID{id} [flynn seq=\"{seq}\"] "
            ),
            Format::Logplex => write!(message, "<190>1 {time} {names} - "),
            Format::Json => Ok(()),
            // With an id, a line that is sent again is stored once.
            Format::Bulk => {
                let id = format!("{}-{seq}-{}", self.origin.job, record.at_micros);
                writeln!(out, "{}", serde_json::json!({ "create": { "_id": id } }))
            }
        };
        message.extend_from_slice(self.prefix.as_bytes());
        message.extend_from_slice(record.message);
        if self.format == Format::Logplex {
            message.push(b'\n');
        }
        if matches!(self.format, Format::Syslog | Format::Logplex) {
            let _ = write!(out, "{} ", message.len());
            return out.extend_from_slice(message);
        }
        let document = Document {
            time,
            origin: self.origin,
            stream: record.stream,
            seq,
            message: &String::from_utf8_lossy(message),
        };
        let _ = serde_json::to_writer(&mut *out, &document);
        out.push(b'\n');
    }
}

/// A field of a syslog header: printable ASCII, not empty, and not too long.
fn field(text: &str, most: usize) -> String {
    let printable = |c: char| if c.is_ascii_graphic() { c } else { '_' };
    match text {
        "" => "-".to_owned(),
        _ => text.chars().map(printable).take(most).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(format: Format) -> String {
        let origin = Origin {
            host: "h1".to_owned(),
            app: "my shop".to_owned(),
            process_type: "web".to_owned(),
            job: "j".to_owned(),
        };
        let record = Record {
            at_micros: 1_000_001,
            stream: LogStream::Stderr,
            message: "\"ä\"".as_bytes(),
            is_whole: true,
        };
        let mut batch = Batch::default();
        Encoder::new(format, &origin, "token").add(7, record, &mut batch);
        String::from_utf8(batch.bytes).unwrap()
    }

    #[test]
    fn each_format_is_written_as_its_readers_expect() {
        assert_eq!(
            written(Format::Syslog),
            "82 <190>1 1970-01-01T00:00:01.000001Z h1 my_shop web.j ID2 [flynn seq=\"7\"] token \"ä\""
        );
        assert_eq!(
            written(Format::Logplex),
            "70 <190>1 1970-01-01T00:00:01.000001+00:00 h1 my_shop web.j - token \"ä\"\n"
        );
        let json = r#"{"@timestamp":"1970-01-01T00:00:01.000001Z","host":"h1","app":"my shop","process_type":"web","job":"j","stream":"stderr","seq":7,"message":"token \"ä\""}"#;
        assert_eq!(written(Format::Json), format!("{json}\n"));
        let action = r#"{"create":{"_id":"j-7-1000001"}}"#;
        assert_eq!(written(Format::Bulk), format!("{action}\n{json}\n"));
    }
}
