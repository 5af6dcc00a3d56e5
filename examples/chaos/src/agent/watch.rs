//! The agent that harms nothing, and reports the cell's state.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    time::Duration,
};

use anyhow::{Result, ensure};
use flynn_appliance::Status;
use flynn_discovery::{
    Backend, ServiceName,
    backend::{Prefix, list_all},
};
use flynn_distribution::settings::{Settings, read_operator};
use flynn_host::operator::Operator;
use flynn_sched::Cluster as _;
use futures::{StreamExt as _, stream};
use tokio::time::{Instant, sleep, sleep_until};

use super::say;
use crate::cell::Cell;

/// Between two looks at the databases, and before a watch that broke begins again.
const PAUSE: Duration = Duration::from_millis(500);
/// The cell is stale when no read has succeeded for so long. That is shorter than any fault, while a read may take longer to fail.
const STALE_AFTER: Duration = Duration::from_secs(3);

/// Prints the cell as a line of JSON, now and after each change.
pub(super) async fn run(data_dir: &Path) -> Result<()> {
    let settings = Settings::load(data_dir)?;
    let operator = Operator::new(settings.discovery_urls(), read_operator(data_dir)?)?;
    let backend = &**operator.backend();
    let hosts = operator.hosts().await?.into_iter();
    let voters = hosts.filter(|host| ["leader", "follower"].contains(&host.raft));
    let voters: BTreeSet<_> = voters.map(|host| host.id.to_string()).collect();
    ensure!(
        settings.store.is_some() || !voters.is_empty(),
        "the store does not say who votes: see `flynn-host list`"
    );
    let (mut state, mut copies) = (
        operator.cluster().snapshot().await?,
        count_copies(backend).await?,
    );
    let mut states = operator.cluster().watch();
    let mut counts = Box::pin(stream::repeat(()).then(|()| async {
        sleep(PAUSE).await;
        count_copies(backend).await
    }));
    let mut told = None;
    let mut stale_at = Instant::now() + STALE_AFTER;
    loop {
        let is_stale = Instant::now() >= stale_at;
        let cell = Cell {
            is_stale,
            ..Cell::of(&state, &voters, &copies)
        };
        if told.as_ref() != Some(&cell) {
            say(&serde_json::to_string(&cell)?);
            told = Some(cell);
        }
        // The store may be away: that is what experiments are about.
        tokio::select! {
            next = states.next() => match next {
                Some(Ok(next)) => state = next,
                _ => {
                    sleep(PAUSE).await;
                    states = operator.cluster().watch();
                }
            },
            Some(counted) = counts.next() => if let Ok(counted) = counted {
                copies = counted;
                stale_at = Instant::now() + STALE_AFTER;
            },
            () = sleep_until(stale_at), if !is_stale => {}
        }
    }
}

/// See [`Cell::copies`].
async fn count_copies(backend: &dyn Backend) -> Result<BTreeMap<String, usize>> {
    let prefix = Prefix::parse("datastores/")?;
    let mut copies = BTreeMap::new();
    for entry in list_all(backend, &prefix).await? {
        let Some(name) = prefix
            .strip(&entry.key)
            .and_then(|key| key.strip_suffix("/state"))
        else {
            continue;
        };
        let status = Status::read(backend, &ServiceName::parse(name)?).await?;
        let chain = status
            .state
            .iter()
            .filter(|state| state.takes_writes())
            .flat_map(|state| state.chain());
        let running = chain.filter(|id| {
            status
                .peers
                .iter()
                .any(|peer| peer.id == **id && peer.is_online)
        });
        copies.insert(name.to_owned(), running.count());
    }
    Ok(copies)
}
