//! The export of metrics by OTLP.

use flynn_sched::remote::log_drain::Resource;
use serde::{Deserialize, Serialize};

use super::{Store, Txn, key};
use crate::{
    Error, Result,
    model::{EventKind, MetricsExport, Time},
};

/// The export with its secrets, and therefore without `Debug`.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Export {
    /// Each setting has another one.
    pub(crate) id: String,
    pub(crate) to: Resource,
    pub(crate) headers: Vec<(String, String)>,
    pub(crate) shown: MetricsExport,
}

const KEY: &str = "metrics/otlp";

impl Store {
    pub(crate) async fn export(&self) -> Result<Option<Export>> {
        self.lookup(key(KEY)).await
    }

    /// Replaces the export, or ends it.
    pub(crate) async fn set_export(&self, export: Option<&Export>) -> Result<()> {
        self.change("the export of metrics", || async {
            let mut txn = Txn::default();
            match export {
                Some(export) => txn.put(key(KEY)?, export),
                None => txn.delete(key(KEY)?),
            };
            let shown = export.map(|export| &export.shown);
            let before = self.export().await?.map(|it| it.shown.url);
            txn.changed("otlp", before, shown.map(|it| &it.url));
            txn.event(EventKind::MetricsExport, "", "otlp", &shown);
            Ok((txn, ()))
        })
        .await
    }

    /// Records how a push of the export `id` ended, unless that export was replaced since.
    pub(crate) async fn note_push(&self, id: &str, error: Option<&String>) -> Result<()> {
        self.change("the export of metrics", || async {
            let stored = self.read::<Export>(&key(KEY)?).await?;
            let stored = stored.filter(|it| it.value.id == id);
            let stored = stored.ok_or_else(|| Error::missing("the export of metrics"))?;
            let mut export = stored.value.clone();
            (export.shown.error, export.shown.since) = (error.cloned(), Some(Time::now()));
            let mut txn = Txn::default();
            txn.unchanged(&stored).put(key(KEY)?, &export);
            Ok((txn, ()))
        })
        .await
    }
}
