//! Log drains as the store has them: the controller writes them, and each host ships the logs of its own jobs.
//!
//! | Key below `drains/` | Value |
//! |---|---|
//! | `cluster/<id>` | a [`LogDrain`] for all jobs |
//! | `apps/<namespace>/<id>` | a [`LogDrain`] for the jobs of one namespace |
//!
//! A drain is never changed: it is removed, and another one is added.

use std::fmt;

use flynn_discovery::backend::Prefix;
use serde::{Deserialize, Serialize};

use crate::Namespace;

/// Which log lines leave the cell, and where they go. `Debug` leaves out the prefix: it may be a token.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogDrain {
    /// Its identity, the last segment of its key.
    pub id: String,
    /// The app whose lines it ships; `None` for all jobs of the cell.
    pub app: Option<DrainedApp>,
    /// Where the lines go.
    pub target: Target,
    /// The target as people may see it: without credentials.
    pub shown_url: String,
    /// Only lines of these process types; empty for all.
    #[serde(default)]
    pub process_types: Vec<String>,
    /// Only lines that contain this text.
    #[serde(default)]
    pub text: String,
    /// Name apps by their ids, not by their names.
    #[serde(default)]
    pub uses_ids: bool,
    /// Put this text and a space before each line.
    #[serde(default)]
    pub prefix: String,
    /// When it was added, in milliseconds since the Unix epoch. Older lines are not shipped.
    pub created_ms: u64,
}

impl LogDrain {
    /// The name of the system app that routes requests, and the process type that its lines have in the log of another app.
    pub const ROUTER: &str = "router";

    /// The prefix of all drains.
    #[must_use]
    pub fn all() -> Prefix {
        prefix("drains/".to_owned())
    }

    /// The prefix of a namespace's drains; for `None`, of the drains for all jobs.
    #[must_use]
    pub fn of(namespace: Option<&Namespace>) -> Prefix {
        prefix(match namespace {
            Some(namespace) => format!("drains/apps/{namespace}/"),
            None => "drains/cluster/".to_owned(),
        })
    }
}

impl fmt::Debug for LogDrain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogDrain")
            .field("id", &self.id)
            .field("app", &self.app)
            .field("shown_url", &self.shown_url)
            .finish_non_exhaustive()
    }
}

/// The app of a drain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainedApp {
    /// The namespace of its jobs.
    pub namespace: Namespace,
    /// Its name.
    pub name: String,
    /// The routers' lines about its requests contain this text.
    pub request_marker: String,
}

/// Where a drain's lines go, and in which format. `Debug` shows only the kind: paths often hold tokens.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "kind")]
#[expect(clippy::exhaustive_enums, reason = "a host must handle every kind")]
pub enum Target {
    /// RFC 5424 with octet counting.
    Syslog(Server),
    /// Batches by HTTP, in the format of Heroku's logplex.
    Logplex(Resource),
    /// Batches by HTTP, in the format of Elasticsearch's bulk API.
    Elasticsearch(Resource),
    /// Objects in S3. The path is `/<bucket>/<prefix>`; the login is the access key.
    S3 {
        /// The bucket.
        resource: Resource,
        /// Its region.
        region: String,
    },
    /// A rotated file on each host.
    File {
        /// The file's name, without directory and extension.
        name: String,
    },
}

impl Target {
    /// The kind, for people.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Syslog(_) => "syslog",
            Self::Logplex(_) => "logplex",
            Self::Elasticsearch(_) => "elasticsearch",
            Self::S3 { .. } => "s3",
            Self::File { .. } => "file",
        }
    }

    /// Is this a valid name for [`Target::File`]? Such a name cannot lead out of a directory.
    #[must_use]
    pub fn is_file_name(name: &str) -> bool {
        let is_plain = |b: u8| b.is_ascii_alphanumeric() || b == b'-' || b == b'_';
        (1..=64).contains(&name.len()) && name.bytes().all(is_plain)
    }
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind())
    }
}

/// A server that receives lines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    /// Its name or address; an IPv6 address has no brackets.
    pub host: String,
    /// Its port.
    pub port: u16,
    /// Is the connection encrypted?
    pub is_tls: bool,
    /// The only authorities to trust, in PEM; empty for those of the host's system.
    #[serde(default)]
    pub authority: String,
}

impl Server {
    /// The value of the HTTP header `Host`.
    #[must_use]
    pub fn host_header(&self) -> String {
        let host = match self.host.contains(':') {
            true => format!("[{}]", self.host),
            false => self.host.clone(),
        };
        match (self.is_tls, self.port) {
            (true, 443) | (false, 80) => host,
            (_, port) => format!("{host}:{port}"),
        }
    }
}

/// A path on an HTTP server. `Debug` shows only the server.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resource {
    /// The server.
    pub server: Server,
    /// The path with its query.
    pub path: String,
    /// The user and the password.
    pub login: Option<(String, String)>,
}

impl fmt::Debug for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.server.fmt(f)
    }
}

/// How a drain is doing on one host. Lines are counted before the filter by text.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DrainStatus {
    /// How many lines wait to be sent.
    pub lag_lines: u64,
    /// How many lines were deleted from full logs before they were sent, or were refused by the receiver.
    pub dropped_lines: u64,
    /// Did the last attempt fail?
    pub is_failing: bool,
    /// The last error, and its time in milliseconds since the Unix epoch.
    pub last_error: Option<(String, u64)>,
}

fn prefix(text: String) -> Prefix {
    Prefix::parse(text).expect("namespaces are segments")
}
