//! A store that outlives its process: in memory, and after each change in a file.

use std::{
    collections::BTreeMap, fs, io::Write as _, os::unix::fs::OpenOptionsExt as _, path::Path,
    sync::Arc,
};

use anyhow::{Context as _, Result};
use flynn_discovery::{
    Backend,
    backend::{Condition, Key, MemoryBackend, Prefix, list_all},
};
use futures::StreamExt as _;

/// Opens the store in this file, or begins one.
pub(crate) async fn open(path: &'static str) -> Result<Arc<dyn Backend>> {
    let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    // A file that cannot be read must not be replaced by an empty store: its certificates would be lost.
    if fs::exists(path)? {
        let text = fs::read(path).with_context(|| format!("{path} could not be read"))?;
        let entries: BTreeMap<Key, String> =
            serde_json::from_slice(&text).with_context(|| format!("{path} is damaged"))?;
        for (key, value) in entries {
            store.put(&key, value.into(), Condition::Any).await?;
        }
    }
    let saved = Arc::clone(&store);
    tokio::spawn(async move {
        let mut changes = saved.watch(&Prefix::root());
        while changes.next().await.is_some() {
            if let Err(error) = save(&*saved, path).await {
                eprintln!("standalone-router: {error:#}");
            }
        }
    });
    Ok(store)
}

async fn save(store: &dyn Backend, path: &str) -> Result<()> {
    let entries = list_all(store, &Prefix::root()).await?;
    // Leased keys belong to this process, so they are not saved.
    let lasting = entries.iter().filter(|entry| entry.lease.is_none());
    let entries: BTreeMap<&Key, _> = lasting
        .map(|entry| (&entry.key, String::from_utf8_lossy(&entry.value)))
        .collect();
    let new = format!("{path}.new");
    let mut options = fs::OpenOptions::new();
    // The file holds private keys.
    let file = options.write(true).create(true).truncate(true).mode(0o600);
    let written = file.open(&new).and_then(|mut file| {
        file.write_all(&serde_json::to_vec(&entries)?)?;
        file.sync_all()?;
        fs::rename(&new, path)?;
        fs::File::open(Path::new(path).with_file_name("."))?.sync_all()
    });
    written.with_context(|| format!("{path} could not be written"))
}
