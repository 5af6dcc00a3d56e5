//! The desired state as one value.

mod watch;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

pub(super) use self::watch::follow;
use super::DeploymentRecord;
use crate::model::{App, Artifact, Formation, Release, ScaleRequest, ScaleState, Time, Volume};

/// The desired state of the whole platform at one moment. Cloning it is cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Catalog {
    /// Apps by id.
    pub apps: Arc<BTreeMap<String, Arc<App>>>,
    /// Artifacts by id.
    pub artifacts: Arc<BTreeMap<String, Arc<Artifact>>>,
    /// Releases by id.
    pub releases: Arc<BTreeMap<String, Arc<Release>>>,
    /// Formations by app and release.
    pub formations: Arc<BTreeMap<(String, String), Arc<Formation>>>,
    /// The last scale request of each formation, by app and release.
    pub scales: Arc<BTreeMap<(String, String), Arc<ScaleRequest>>>,
    /// Deployments by id.
    pub deployments: Arc<BTreeMap<String, Arc<DeploymentRecord>>>,
    /// Apps that are being deleted, by id.
    pub deletions: Arc<BTreeMap<String, Arc<Deletion>>>,
    /// The volumes of each app, by the app's first name.
    pub volumes: Arc<BTreeMap<String, Arc<Vec<Volume>>>>,
    /// Records that this release cannot read, as `kind/…/id`. They are not missing: no job is to end because of them.
    pub unread: Arc<BTreeSet<String>>,
}

impl Catalog {
    /// Is a record unreadable that the jobs of this release depend on? Then the jobs stay as they are.
    pub(crate) fn is_unread(&self, app: &str, release: &str) -> bool {
        let name = self.apps.get(app).map(|app| app.first_name());
        let artifacts = self.releases.get(release).map(|known| &known.artifacts);
        self.unread.iter().any(|record| {
            let (kind, path) = record.split_once('/').unwrap_or_default();
            match kind {
                "apps" => path == app,
                "releases" | "formations" => path.ends_with(release),
                "volumes" => name.is_some_and(|name| name == path),
                "artifacts" => artifacts.is_some_and(|ids| ids.iter().any(|id| id == path)),
                _ => false,
            }
        })
    }

    /// Does the app exist, and is it not being deleted? An app whose record cannot be read exists.
    pub(crate) fn has_app(&self, app: &str) -> bool {
        let exists = self.apps.contains_key(app) || self.unread.contains(&format!("apps/{app}"));
        exists && !self.deletions.contains_key(app)
    }

    /// Scale requests that are being carried out.
    pub fn pending_scales(&self) -> impl Iterator<Item = &Arc<ScaleRequest>> {
        self.scales
            .values()
            .filter(|request| request.state == ScaleState::Pending)
    }

    /// Deployments that are not over.
    pub fn open_deployments(&self) -> impl Iterator<Item = &Arc<DeploymentRecord>> {
        self.deployments
            .values()
            .filter(|record| !record.deployment.status.is_final())
    }
}

/// An app that is being deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deletion {
    /// The app's id.
    pub app: String,
    /// When it was begun.
    pub begun_at: Time,
    /// Its routes, as far as they were removed.
    #[serde(default)]
    pub routes: Vec<serde_json::Value>,
}
