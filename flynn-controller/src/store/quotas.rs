//! The quotas of teams.

use flynn_discovery::backend::Key;
use flynn_sched::GroupId;
use serde::{Deserialize, Serialize};

use super::{Store, Txn, key};
use crate::{
    Result,
    model::{EventKind, Refusal, TeamLimits, TeamUsage, Time},
};

/// The stored part of a team's quota. All other usage is computed from formations, jobs and databases.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct QuotaRecord {
    pub(crate) limits: TeamLimits,
    /// Newest first.
    pub(crate) refusals: Vec<Refusal>,
    /// The month of `build_ms`, such as `2026-12`.
    pub(crate) month: String,
    pub(crate) build_ms: u64,
    /// The last build jobs in `build_ms`, so that a repeated step counts none twice.
    pub(crate) counted_builds: Vec<String>,
    /// One-off jobs that were admitted a moment ago. Another controller's copy of the cell may not have them yet.
    pub(crate) admitted_runs: Vec<AdmittedRun>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AdmittedRun {
    pub(crate) group: GroupId,
    pub(crate) at: Time,
    pub(crate) usage: TeamUsage,
}

impl Store {
    pub(crate) async fn quota(&self, team: &str) -> Result<QuotaRecord> {
        let stored = self.read(&quota_key(team)?).await?;
        Ok(stored.map(|stored| stored.value).unwrap_or_default())
    }

    /// Changes the record of a team. `change` is called again if another change came first.
    pub(crate) async fn change_quota(
        &self,
        team: &str,
        change: &(dyn Fn(&mut QuotaRecord) + Send + Sync),
    ) -> Result<()> {
        let key = quota_key(team)?;
        self.change(team, || async {
            let mut txn = Txn::default();
            let stored = self.read::<QuotaRecord>(&key).await?;
            txn.unchanged_or_absent(&key, stored.as_ref());
            let before = stored.map(|stored| stored.value).unwrap_or_default();
            let mut after = before.clone();
            change(&mut after);
            if after != before {
                txn.put(key.clone(), &after);
            }
            if after.limits != before.limits {
                txn.changed("quota", before.limits, after.limits);
                txn.event(EventKind::Quota, "", team, &after.limits);
            }
            Ok((txn, ()))
        })
        .await
    }
}

pub(super) fn quota_key(team: &str) -> Result<Key> {
    key(format_args!("quotas/{team}"))
}
