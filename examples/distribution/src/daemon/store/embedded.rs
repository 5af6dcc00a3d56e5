//! The embedded store: this host has a member of it, or is a client of those that have one.
//!
//! ```text
//!             the leader's host invites ──▶ start, catch up
//!   Client ─────────────────────────────────────────────────▶ Member
//!          ◀─────────────────────────────────────────────────
//!                                  removed
//! ```

mod voters;

use std::{
    collections::BTreeMap,
    fs,
    io::ErrorKind,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use async_trait::async_trait;
use flynn_discovery::{
    Backend, Error, Identity,
    backend::{
        Key, RemoteBackend,
        raft::{RaftBackend, RaftConfig, RocksLog, TcpTransport},
    },
    credentials::Certificate,
    http::{Client, ClientError, RaftInfo, RaftMembers},
};
use flynn_sched::remote::DiscoveryCluster;
use futures::FutureExt as _;
use rand::seq::SliceRandom as _;
use serde::de::IgnoredAny;
use serde_json::Value;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};

use super::{PATIENCE, switch::SwitchBackend};
use crate::{
    cli, identity, listen,
    settings::{self, DISCOVERY_PORT, RAFT_PORT, Settings},
};

/// The embedded store as this host reaches it.
#[derive(Debug)]
pub(in crate::daemon) struct Embedded {
    addr: IpAddr,
    cell: String,
    certificate: Certificate,
    data_dir: PathBuf,
    pub(super) backend: Arc<SwitchBackend>,
    /// This host's last member, for callers. Their watches end with it: through `backend` they would go on with this host's rights.
    pub(super) served: Arc<SwitchBackend>,
    role: watch::Sender<Role>,
    /// The leader's host wants a member here.
    invited: Notify,
}

#[derive(Debug, Clone)]
enum Role {
    Member(RaftMembers),
    /// Where the discovery APIs of the voters are, and which of them leads.
    Client {
        voters: Vec<String>,
        leader: Option<String>,
    },
}

impl Embedded {
    /// Starts this host's member if it has a store or founds the cell. Otherwise it asks the known voters, and becomes their client.
    pub(super) async fn open(
        settings: &Settings,
        data_dir: &Path,
        own: &Certificate,
    ) -> Result<Self> {
        let known = &settings.voters;
        let anybody = RemoteBackend::new(settings.discovery_urls(), Some(own.clone().into()))?;
        let anybody: Arc<dyn Backend> = Arc::new(anybody);
        let this = Self {
            addr: settings.addr,
            cell: settings.cell.clone(),
            certificate: own.clone(),
            data_dir: data_dir.to_owned(),
            backend: Arc::new(SwitchBackend::new(Arc::clone(&anybody))),
            served: Arc::new(SwitchBackend::new(anybody)),
            role: watch::Sender::new(Role::Client {
                voters: known.clone(),
                leader: None,
            }),
            invited: Notify::new(),
        };
        let founds = known.is_empty() && !settings.founders.is_empty();
        let had_store = this.store_dir().exists();
        if founds || had_store {
            let members = this.start_member(founds).await?;
            if founds {
                this.remember(vec![this.api()])?;
            }
            if !members.peers().is_empty() {
                this.take_part(members);
                return Ok(this);
            }
            // The daemon ended before this member had learned anything. The others may count on it already.
            let _ = members.raft.shutdown().await;
            drop(members);
            this.discard()?;
        }
        let others = this.others(settings.discovery_addrs().map(|addr| addr.to_string()));
        if others.is_empty() {
            bail!(
                "{} is gone, and this host knows no other that has the cell's data: put the directory back from a backup, or \
                 make a new cell with `flynn-host init` in another data directory",
                this.store_dir().display()
            );
        }
        let voters: Vec<String> = loop {
            // One that waits for the cell itself does not answer.
            let client = this.client(others.clone())?.with_timeout(QUESTION_TIMEOUT);
            match client.get("/raft/peers").await {
                Ok(voters) => break voters,
                Err(error @ ClientError::Denied { .. }) => return Err(error.into()),
                Err(error) => tracing::warn!(%error, "this host waits for the cell's store"),
            }
            sleep(Duration::from_secs(1)).await;
        };
        this.follow(voters.clone(), None)?;
        if had_store || voters.contains(&this.api()) {
            tracing::warn!("this host's copy of the store is lost, and made anew");
            this.invited.notify_one();
        }
        Ok(this)
    }

    fn store_dir(&self) -> PathBuf {
        self.data_dir.join("store")
    }

    /// Deletes the store of a member that has learned nothing.
    fn discard(&self) -> Result<()> {
        let dir = self.store_dir();
        fs::remove_dir_all(&dir).with_context(|| {
            format!(
                "{} cannot be removed (it must not be a mount point)",
                dir.display()
            )
        })
    }

    fn api(&self) -> String {
        settings::at(self.addr, DISCOVERY_PORT)
    }

    /// The store, through these discovery APIs.
    fn remote(&self, apis: &[String]) -> Result<RemoteBackend> {
        Ok(RemoteBackend::new(
            urls(apis),
            Some(self.certificate.clone().into()),
        )?)
    }

    fn others(&self, apis: impl IntoIterator<Item = String>) -> Vec<String> {
        let own = self.api();
        apis.into_iter().filter(|api| *api != own).collect()
    }

    fn client(&self, apis: Vec<String>) -> Result<Client> {
        let client = Client::new(urls(&apis))?;
        let client = client.with_credentials(self.certificate.clone(), Identity::HOST);
        Ok(client.with_noun("cell's store").with_timeout(CALL_TIMEOUT))
    }

    async fn start_member(&self, founds: bool) -> Result<RaftMembers> {
        let listener = listen(self.addr, RAFT_PORT, "store").await?;
        let config = RaftConfig::new(settings::at(self.addr, RAFT_PORT), &self.cell)
            .with_host(&*self.certificate.identity().host);
        let config = if founds { config.founding() } else { config };
        let transport = TcpTransport::new(listener, self.certificate.clone());
        let store = RocksLog::new(self.store_dir());
        Ok(RaftMembers {
            raft: Arc::new(RaftBackend::start(config, store, transport).await?),
            api_port: DISCOVERY_PORT,
            raft_port: RAFT_PORT,
        })
    }

    /// Uses its own member from now on.
    fn take_part(&self, members: RaftMembers) {
        for backend in [&self.backend, &self.served] {
            backend.switch(Arc::clone(&members.raft) as Arc<dyn Backend>);
        }
        self.role.send_replace(Role::Member(members));
    }

    /// Saves the hosts that have the store, ahead of the former ones, so that this host finds the cell after a restart of all.
    fn remember(&self, apis: Vec<String>) -> Result<()> {
        let before = settings::read_voters(&self.data_dir)?;
        let mut known = Vec::new();
        for api in apis.into_iter().chain(before.iter().cloned()) {
            if known.len() < MAX_REMEMBERED && !known.contains(&api) {
                known.push(api);
            }
        }
        if known == before {
            return Ok(());
        }
        settings::write_voters(&self.data_dir, &known)
    }

    /// As [`Self::remember`], for callers that must go on when the disk is full.
    fn remember_or_warn(&self, apis: Vec<String>) {
        if let Err(error) = self.remember(apis) {
            tracing::warn!(error = %format!("{error:#}"), "the store's voters could not be saved");
        }
    }

    /// Makes this host a client of these voters.
    fn follow(&self, voters: Vec<String>, leader: Option<String>) -> Result<()> {
        let remote = self.remote(&voters)?;
        self.remember_or_warn(voters.clone());
        self.backend.switch(Arc::new(remote));
        self.role.send_replace(Role::Client { voters, leader });
        Ok(())
    }

    /// Waits until there is a leader: for ever, if the others are only not there yet.
    pub(super) async fn ready(&self) -> Result<()> {
        let mut role = self.role.subscribe();
        loop {
            let present = role.borrow_and_update().clone();
            let Role::Member(members) = present else {
                return Ok(());
            };
            tokio::select! {
                led = members.raft.wait_for_leader(PATIENCE) => match led {
                    Ok(leader) => {
                        tracing::info!(%leader, "the store has a leader");
                        return Ok(());
                    }
                    Err(error) if members.raft.status().is_removed => {
                        tracing::info!(%error, "this host is a member of the store no more");
                        let _ = role.changed().await;
                    }
                    Err(error @ Error::Unavailable { .. }) => {
                        tracing::warn!(%error, "this host waits for the store; if `flynn-host list` on another server lacks it, it was removed");
                    }
                    Err(error) => return Err(error.into()),
                },
                _ = role.changed() => {}
            }
        }
    }

    /// Joins and leaves the store as the leader asks, and chooses the voters while this host leads. Returns when its member fails.
    pub(super) async fn tend(&self) -> anyhow::Error {
        let cluster = DiscoveryCluster::new(Arc::clone(&self.backend) as Arc<dyn Backend>);
        let (mut unknown, mut awaited) = (BTreeMap::new(), BTreeMap::new());
        let (mut alone_since, mut other_voters) = (None, Vec::new());
        loop {
            let role = self.role.borrow().clone();
            let others = match &role {
                Role::Member(members) => self.others(members.peers()),
                Role::Client { .. } => Vec::new(),
            };
            if others != other_voters {
                // Without an address there is no such backend.
                let remote = self.remote(&others).ok();
                self.backend
                    .set_others(remote.map(|it| Arc::new(it) as Arc<dyn Backend>));
                other_voters = others;
            }
            let tended = match role {
                Role::Member(members) => {
                    tokio::select! {
                        ended = members.raft.closed() => {
                            let why = ended.err().map_or_else(String::new, |error| format!(": {error}"));
                            return anyhow!("this host's member of the store stopped{why}");
                        }
                        () = sleep(LOOK_INTERVAL) => {}
                    }
                    let status = members.raft.status();
                    let is_alone = status.leader.is_none() && !status.is_full;
                    alone_since = is_alone.then(|| alone_since.unwrap_or_else(Instant::now));
                    if alone_since.is_some_and(|since| since.elapsed() > ALONE)
                        && self.others_go_on(&members.raft).await
                    {
                        // They have moved while this host was off. They may have removed its member, or count on it: it joins anew.
                        alone_since = None;
                        let left = self.leave(&members).await;
                        self.invited.notify_one();
                        left
                    } else {
                        self.tend_member(&members, &cluster, &mut unknown, &mut awaited)
                            .await
                    }
                }
                Role::Client { voters, leader } => {
                    let is_invited = timeout(LOOK_INTERVAL * 4, self.invited.notified()).await;
                    if is_invited.is_ok() {
                        match self.join(&voters).await {
                            Ok(()) => continue,
                            Err(error) => {
                                tracing::warn!(error = %format!("{error:#}"), "this host could not join the store");
                            }
                        }
                    }
                    self.look_for_voters(voters, leader).await
                }
            };
            if let Err(error) = tended {
                tracing::warn!(error = %format!("{error:#}"), "the store's members cannot be changed yet; trying again");
            }
        }
    }

    /// Starts a member beside the client that this host is, and changes over when it has caught up.
    async fn join(&self, voters: &[String]) -> Result<()> {
        // After a failure this host invites itself, because the leader may already count it as a voter.
        let members = match self.start_member(false).await {
            Ok(members) => members,
            Err(error) => {
                sleep(LOOK_INTERVAL * 4).await;
                self.invited.notify_one();
                return Err(error);
            }
        };
        let joined = timeout(JOIN_TIMEOUT, self.add(&members.raft, voters)).await;
        match joined.context("it took too long").flatten() {
            // A member that knows its peers was added, even if the answer was lost. Only one that knows none is discarded.
            Err(error) if members.peers().is_empty() => {
                let _ = members.raft.shutdown().await;
                self.discard()?;
                if !cli::is_refusal(&error) {
                    sleep(LOOK_INTERVAL).await;
                    self.invited.notify_one();
                }
                Err(error)
            }
            _ => {
                self.take_part(members);
                tracing::info!("this host has a member of the store now");
                Ok(())
            }
        }
    }

    async fn add(&self, raft: &RaftBackend, voters: &[String]) -> Result<()> {
        let mut others = self.others(voters.iter().cloned());
        // A request that times out is not sent to the next voter, so one whose disk hangs must not be first each time.
        others.shuffle(&mut rand::rng());
        let client = self.client(others)?;
        let peer = format!("{}={}", raft.member(), self.addr);
        client.post::<IgnoredAny>(identity::MEMBER, &peer).await?;
        catch_up(raft).await
    }

    /// Do the others have a majority without this host?
    async fn others_go_on(&self, raft: &RaftBackend) -> bool {
        let Ok(known) = settings::read_voters(&self.data_dir) else {
            return false;
        };
        let Ok(others) = self.remote(&self.others(known)) else {
            return false;
        };
        is_left_behind(raft, &others).await
    }

    /// Stops this host's member, and makes the host a client again.
    async fn leave(&self, members: &RaftMembers) -> Result<()> {
        let known = settings::read_voters(&self.data_dir)?;
        let voters = self.others(members.peers().into_iter().chain(known));
        self.follow(voters, None)?;
        // An invitation from before the removal.
        let _ = self.invited.notified().now_or_never();
        tracing::info!("this host has no member of the store any more");
        let _ = members.raft.shutdown().await;
        self.put_aside()
    }

    /// The store of a member that was removed is of no use to the cell; the last one is kept for people.
    fn put_aside(&self) -> Result<()> {
        let (dir, aside) = (self.store_dir(), self.data_dir.join("store.removed"));
        match fs::remove_dir_all(&aside) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => fs::rename(&dir, &aside),
        }
        .with_context(|| format!("{} cannot be put aside", dir.display()))
    }

    async fn look_for_voters(&self, before: Vec<String>, led: Option<String>) -> Result<()> {
        // The disk may have been full when this host began to follow them.
        self.remember_or_warn(before.clone());
        let client = self.client(before.clone())?;
        let voters: Vec<String> = client.get("/raft/peers").await?;
        let leader: Value = client.get("/raft/leader").await?;
        let leader = leader["host"].as_str().map(str::to_owned);
        if voters != before && !voters.is_empty() {
            self.follow(voters, leader)?;
        } else if leader != led {
            self.role.send_replace(Role::Client {
                voters: before,
                leader,
            });
        }
        Ok(())
    }

    /// Hands the leadership over, if it is ours, and stops.
    pub(super) async fn close(&self) {
        let role = self.role.borrow().clone();
        if let Role::Member(members) = role
            && let Err(error) = members.raft.shutdown().await
        {
            tracing::warn!(%error, "the member of the store did not stop well");
        }
    }

    fn members(&self) -> flynn_discovery::Result<RaftMembers> {
        match &*self.role.borrow() {
            Role::Member(members) => Ok(members.clone()),
            Role::Client { .. } => Err(Error::Unavailable {
                backend: "raft",
                why: "this host has no member of the store: ask one of its peers".to_owned(),
            }),
        }
    }
}

#[async_trait]
impl RaftInfo for Embedded {
    fn leader(&self) -> Option<String> {
        match &*self.role.borrow() {
            Role::Member(members) => members.leader(),
            Role::Client { leader, .. } => leader.clone(),
        }
    }

    fn peers(&self) -> Vec<String> {
        match &*self.role.borrow() {
            Role::Member(members) => members.peers(),
            Role::Client { voters, .. } => voters.clone(),
        }
    }

    fn elsewhere(&self) -> Option<String> {
        match &*self.role.borrow() {
            Role::Member(_) => None,
            // This host is among them if its own copy was lost.
            Role::Client { voters, leader } => {
                let mut known = leader.iter().chain(voters);
                known.find(|api| **api != self.api()).cloned()
            }
        }
    }

    fn index(&self) -> u64 {
        self.members().map_or(0, |members| members.index())
    }

    async fn add_peer(&self, peer: &str) -> flynn_discovery::Result<u64> {
        self.members()?.add_peer(peer).await
    }

    async fn remove_peer(&self, peer: &str) -> flynn_discovery::Result<()> {
        self.members()?.remove_peer(peer).await
    }

    async fn promote(&self, leader: Option<SocketAddr>) -> flynn_discovery::Result<()> {
        if self.members().is_err() {
            self.invited.notify_one();
        } else if let Some(leader) = leader {
            // The member here may have been removed without hearing of it, and look for the others where they were.
            self.remember_or_warn(vec![leader.to_string()]);
        }
        Ok(())
    }
}

/// Do the `others` answer reads, while their leader does not contact this member?
async fn is_left_behind(raft: &RaftBackend, others: &dyn Backend) -> bool {
    let before = raft.status().term;
    let any = Key::parse("services/any").expect("it is a key");
    // After a partition, the leader takes some seconds to connect again. Meanwhile the others may come to need this member's vote.
    others.get(&any).await.is_ok()
        && raft.wait_for_leader(CONTACT_TIMEOUT).await.is_err()
        && others.get(&any).await.is_ok()
        && raft.status().leader.is_none()
        && raft.status().term == before
}

/// Waits until a new member has caught up with the leader.
async fn catch_up(raft: &RaftBackend) -> Result<()> {
    // The leader contacts a new member at once, but the copy may take long.
    let added = raft.wait_for_leader(CONTACT_TIMEOUT).await;
    added.context("none of the others has added it")?;
    // A read is answered only when this member has applied all earlier writes.
    let any = Key::parse("joined").expect("it is a key");
    while let Err(error) = raft.get(&any).await {
        ensure!(
            !raft.status().is_removed,
            "the others have removed it again"
        );
        tracing::debug!(%error, "this host's member of the store catches up");
        sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

fn urls(apis: &[String]) -> Vec<String> {
    apis.iter().map(|api| format!("https://{api}")).collect()
}

/// How many hosts that have or had the store are remembered.
const MAX_REMEMBERED: usize = 16;

/// A member that knows no leader for so long asks whether the others have one.
const ALONE: Duration = Duration::from_secs(20);

/// How often the leader's host looks whether the right hosts vote.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);

/// How long another host may take to answer.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);

/// How long another host may take to say who has the cell's data.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a new member may take to catch up.
const JOIN_TIMEOUT: Duration = Duration::from_secs(300);

/// How long a member that is new or was cut off waits for the leader's first message.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use flynn_discovery::backend::raft::{ChannelNetwork, MemoryLog};

    use super::*;

    #[tokio::test]
    async fn a_member_keeps_its_store_if_the_leader_takes_a_while_to_contact_it() {
        let network = ChannelNetwork::new();
        let start = async |config| {
            let raft = RaftBackend::start(config, MemoryLog::new(), network.transport());
            raft.await.unwrap()
        };
        let leader = start(RaftConfig::new("host1", "demo").founding()).await;
        leader.wait_for_leader(CONTACT_TIMEOUT).await.unwrap();
        let member = start(RaftConfig::new("host2", "demo")).await;
        let contact = async {
            sleep(Duration::from_secs(1)).await;
            leader.add_learner(member.peer()).await.unwrap();
        };
        assert!(!tokio::join!(is_left_behind(&member, &leader), contact).0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_member_that_nobody_adds_gives_up_soon() {
        let config = RaftConfig::new("host1", "demo");
        let transport = ChannelNetwork::new().transport();
        let raft = RaftBackend::start(config, MemoryLog::new(), transport);
        let raft = raft.await.unwrap();
        let ended = timeout(Duration::from_secs(30), catch_up(&raft)).await;
        let error = ended.expect("it waits for ever").unwrap_err();
        assert!(error.to_string().contains("has added it"), "{error}");
    }
}
