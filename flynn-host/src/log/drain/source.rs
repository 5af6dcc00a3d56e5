//! The job behind a log, and which drains want its lines.

use flynn_sched::{HostId, Job, JobId, Namespace, remote::log_drain::LogDrain, spec::Partition};
use serde::{Deserialize, Serialize};

use super::format::Origin;

/// The job of a log. It is saved, because a log outlives the host's record of its job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Source {
    pub(super) namespace: Namespace,
    app: String,
    process_type: String,
    is_system: bool,
    pub(super) placed_ms: u64,
}

/// How a drain takes the lines of one log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Selection {
    pub(super) origin: Origin,
    /// A line must contain all of these.
    pub(super) texts: Vec<String>,
}

impl Source {
    pub(super) fn of(job: &Job) -> Self {
        let meta = |key: &str| job.spec.metadata.get(key).cloned();
        Self {
            namespace: job.spec.namespace.clone(),
            app: meta("flynn-controller.app_name").unwrap_or_else(|| job.group.to_string()),
            process_type: meta("flynn-controller.type").unwrap_or_default(),
            is_system: job.spec.partition == Partition::System,
            placed_ms: job.placed_at_ms,
        }
    }

    /// How `drain` takes this job's lines; `None` if it wants none of them.
    pub(super) fn select(&self, drain: &LogDrain, host: &HostId, job: &JobId) -> Option<Selection> {
        let (namespace, name, process_type, marker) = match &drain.app {
            Some(app) if app.namespace != self.namespace => {
                if !(self.is_system && self.app == LogDrain::ROUTER) {
                    return None;
                }
                let marker = Some(&app.request_marker);
                (&app.namespace, &app.name, LogDrain::ROUTER, marker)
            }
            _ => (&self.namespace, &self.app, &*self.process_type, None),
        };
        let types = &drain.process_types;
        if !(types.is_empty() || types.iter().any(|it| it == process_type)) {
            return None;
        }
        let text = Some(&drain.text).filter(|text| !text.is_empty());
        Some(Selection {
            origin: Origin {
                host: host.to_string(),
                app: match drain.uses_ids {
                    true => namespace.to_string(),
                    false => name.clone(),
                },
                process_type: process_type.to_owned(),
                job: job.to_string(),
            },
            texts: marker.into_iter().chain(text).cloned().collect(),
        })
    }
}
