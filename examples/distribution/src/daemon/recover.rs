//! `flynn-host recover`: a cell of one voter, when the others are lost.

use std::{
    fs::File,
    io::{IsTerminal as _, stdin},
    path::Path,
};

use anyhow::{Context as _, Result, ensure};
use flynn_appliance::Archive;
use flynn_discovery::{
    backend::raft::{RocksLog, Survivor},
    cli::output::note,
};
use flynn_host::blob::FsBlobStore;

use crate::settings::{self, DISCOVERY_PORT, RAFT_PORT, Settings};

/// Says what may be lost, asks, and makes a new cell of what this host's member of the store holds.
///
/// # Errors
///
/// When the daemon runs, this host has no member of the store, or the answer is no.
pub async fn recover(data_dir: &Path, is_agreed: bool) -> Result<()> {
    let settings = Settings::load(data_dir)?;
    let lock = File::open(settings::settings_path(data_dir))?;
    ensure!(
        lock.try_lock().is_ok(),
        "the daemon of this host runs: stop it first"
    );
    let dir = data_dir.join("store");
    ensure!(
        dir.exists(),
        "this host has no copy of the store: recover on one that has {}",
        dir.display()
    );
    let survivor = Survivor::open(RocksLog::new(&dir))?;
    let (own, voters) = (settings::at(settings.addr, RAFT_PORT), survivor.voters());
    let only_voter =
        || settings::write_voters(data_dir, &[settings::at(settings.addr, DISCOVERY_PORT)]);
    if voters == [own.as_str()] {
        // Also what is left of a recovery that was interrupted.
        only_voter()?;
        note("This host is the cell's only voter already. Start its daemon, and nothing is lost.");
        return Ok(());
    }
    let others: Vec<&str> = voters
        .iter()
        .map(|addr| &**addr)
        .filter(|addr| *addr != own)
        .collect();
    let answers = |addr: &&str| addr.parse().is_ok_and(|addr| settings::answers(&addr));
    let living: Vec<&str> = others.iter().copied().filter(answers).collect();
    // With this host's own vote, if it has one.
    let votes = living.len() + usize::from(others.len() < voters.len());
    ensure!(
        2 * votes <= voters.len(),
        "start this host's daemon instead, and nothing is lost: {} have a majority of the votes. If they have removed this host, move the content of its data directory aside and keep it, reboot, and let it join anew",
        [living, vec!["this host"]].concat().join(" and ")
    );
    note(&format!(
        "This host has the cell's data up to term {}, change {}. What other hosts acknowledged later is lost.",
        survivor.last().term,
        survivor.last().index
    ));
    note(&format!(
        "Hosts {} had votes, too. Start this host first. If one of them returns before you remove it, it sets its copy of the store aside and joins. A removed server must stay off, or be wiped before its daemon starts: removed servers can go on with the old cell.",
        others.join(", ")
    ));
    if !is_agreed {
        ensure!(stdin().is_terminal(), "nobody can be asked here: add --yes");
        note("Make a new cell of it? Type yes:");
        let mut answer = String::new();
        stdin().read_line(&mut answer)?;
        ensure!(answer.trim() == "yes", "nothing was changed");
    }
    let blobs = FsBlobStore::open(data_dir.join("blobs")).await?;
    let forked = Archive::fork(&blobs).await;
    forked.context("nothing was changed: make room on this disk, and repeat the command")?;
    survivor.found_anew()?;
    only_voter()?;
    note(
        "This host is the cell's only voter now. Start its daemon, and take each lost server out with `flynn-host remove`. Keep those off until they are wiped.",
    );
    Ok(())
}
