//! How values read on a page.

use askama::Template;
use flynn_controller::model::{Deployment, DeploymentStatus, JobState, Release, Time};

/// A word with a colour: `good`, `busy`, `bad` or `idle`.
#[derive(Debug, PartialEq, Template)]
#[template(
    ext = "html",
    source = r#"<span class="state {{ tone }}">{{ text }}</span>"#
)]
pub(crate) struct State {
    tone: &'static str,
    text: String,
}

impl askama::filters::HtmlSafe for State {}

impl State {
    pub(crate) fn new(tone: &'static str, text: impl ToString) -> Self {
        Self {
            tone,
            text: text.to_string(),
        }
    }

    /// Of an app or a process type.
    pub(crate) fn of_count(up: usize, wanted: usize) -> Self {
        match (up, wanted) {
            (0, 0) => Self::new("idle", "stopped"),
            (0, _) => Self::new("bad", format!("0 of {wanted} up")),
            _ if up < wanted => Self::new("busy", format!("{up} of {wanted} up")),
            _ => Self::new("good", format!("{up} up")),
        }
    }

    pub(crate) fn of_job(state: &JobState) -> Self {
        let tone = match state {
            JobState::Up => "good",
            JobState::Down => "idle",
            JobState::Blocked | JobState::Crashed | JobState::Failed => "bad",
            _ => "busy",
        };
        Self::new(tone, state)
    }

    pub(crate) fn of_deployment(deployment: &Deployment) -> Self {
        let is_cancelled = deployment.error.as_deref() == Some(Deployment::CANCELLED);
        match deployment.status {
            _ if is_cancelled => Self::new("idle", "cancelled"),
            status @ DeploymentStatus::Complete => Self::new("good", status),
            status @ DeploymentStatus::Failed => Self::new("bad", status),
            status => Self::new("busy", status),
        }
    }
}

pub(crate) fn ago(time: &Option<Time>) -> String {
    let Some(time) = time else {
        return "never".to_owned();
    };
    match Time::now().as_millis().saturating_sub(time.as_millis()) / 60_000 {
        0 => "just now".to_owned(),
        minutes @ ..120 => format!("{minutes} min ago"),
        minutes @ ..2880 => format!("{} hours ago", minutes / 60),
        minutes => format!("{} days ago", minutes / 1440),
    }
}

/// Such as `2026-12-24 18:00:00`, in UTC.
pub(crate) fn utc(time: &Option<Time>) -> String {
    let time = time.map(|time| time.to_string()).unwrap_or_default();
    time.get(..19).unwrap_or_default().replace('T', " ")
}

pub(crate) fn bytes(count: &u64) -> String {
    match count >> 20 {
        mib @ ..1024 => format!("{mib} MiB"),
        mib => format!("{:.1} GiB", mib as f64 / 1024.0),
    }
}

pub(crate) fn processors(millis: &u64) -> f64 {
    *millis as f64 / 1000.0
}

/// What people call the release with this id.
pub(crate) fn release(releases: &[Release], id: &str) -> String {
    let found = releases.iter().find(|release| release.id == id);
    found.map_or_else(|| "a deleted release".to_owned(), Release::name)
}
