//! What can be asked of lists and streams.

use flynn_discovery::http::segment;

use crate::{
    model::{AuditQuery, EventKind, HistoryQuery},
    streams::LogQuery,
};

/// Which events.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct EventQuery {
    /// Only those about this app, by id or name.
    pub app: Option<String>,
    /// Only these kinds; empty: all.
    pub kinds: Vec<EventKind>,
    /// Only those about this object.
    pub object_id: Option<String>,
    /// Begin a stream with what has happened already.
    pub past: bool,
    /// At most so many.
    pub count: Option<usize>,
    /// Only those before this one.
    pub before: Option<i64>,
    /// Only those after this one.
    pub since: Option<i64>,
}

impl EventQuery {
    /// All events of an app.
    #[must_use]
    pub fn of(app: impl Into<String>) -> Self {
        Self {
            app: Some(app.into()),
            ..Self::default()
        }
    }

    /// Only these kinds.
    #[must_use]
    pub fn only(mut self, kinds: &[EventKind]) -> Self {
        self.kinds = kinds.to_vec();
        self
    }

    /// Only those about this object.
    #[must_use]
    pub fn about(mut self, object_id: impl Into<String>) -> Self {
        self.object_id = Some(object_id.into());
        self
    }

    /// With what has happened already.
    #[must_use]
    pub fn with_past(mut self) -> Self {
        self.past = true;
        self
    }

    pub(super) fn path(&self) -> String {
        let mut query = Query::default();
        query.add("app_id", self.app.as_deref());
        let kinds: Vec<&str> = self.kinds.iter().map(|kind| kind.as_str()).collect();
        query.add("object_types", (!kinds.is_empty()).then(|| kinds.join(",")));
        query.add("object_id", self.object_id.as_deref());
        query.add("past", self.past.then_some(true));
        query.add("count", self.count);
        query.add("before_id", self.before);
        query.add("since_id", self.since);
        query.on("/events")
    }
}

/// The path and query of an app's log.
pub(super) fn log_path(log: &LogQuery, app: &str) -> String {
    let mut query = Query::default();
    query.add("follow", log.follow.then_some(true));
    query.add("lines", log.lines);
    query.add("job_id", log.job.as_deref());
    query.add("process_type", log.process_type.as_deref());
    query.add("text", log.text.as_deref());
    query.add("since", log.since);
    query.add("until", log.until);
    let streams = log.streams.join(",");
    query.add("stream_types", (!streams.is_empty()).then_some(&*streams));
    query.on(&format!("/apps/{}/log", segment(app)))
}

/// The path and query of the audit log.
pub(super) fn audit_path(audit: &AuditQuery) -> String {
    let mut query = Query::default();
    query.add("app", audit.app.as_deref());
    query.add("team", audit.team.as_deref());
    query.add("who", audit.who.as_deref());
    query.add("before", audit.before.as_deref());
    query.add("count", audit.count);
    query.on("/audit")
}

/// The path and query of the history of an app or a host; `kind` is `apps` or `hosts`.
pub(super) fn history_path(history: HistoryQuery, kind: &str, name: &str) -> String {
    let mut query = Query::default();
    query.add("since", history.since);
    query.add("until", history.until);
    query.add("step", history.step);
    query.on(&format!("/{kind}/{}/metrics", segment(name)))
}

#[derive(Debug, Default)]
struct Query(Vec<String>);

impl Query {
    fn add(&mut self, name: &str, value: Option<impl ToString>) {
        if let Some(value) = value {
            self.0
                .push(format!("{name}={}", segment(&value.to_string())));
        }
    }

    fn on(&self, path: &str) -> String {
        if self.0.is_empty() {
            path.to_owned()
        } else {
            format!("{path}?{}", self.0.join("&"))
        }
    }
}
