//! What the discovery API tells about the store's members.

use std::{fmt, net::SocketAddr};
#[cfg(feature = "raft")]
use std::{net::IpAddr, sync::Arc};

use async_trait::async_trait;

#[cfg(feature = "raft")]
use crate::backend::raft::{Member, MemberId, MemberRole, Peer, RaftBackend};
use crate::{Error, Result};

/// What a store with Raft members tells about them. Implement it to serve `/raft/…`.
///
/// The reading methods answer from memory: they are asked with every request.
#[async_trait]
pub trait RaftInfo: fmt::Debug + Send + Sync + 'static {
    /// Where the leader's HTTP API is, as `ip:port`; `None` while there is none.
    fn leader(&self) -> Option<String>;

    /// Where the members' HTTP APIs are.
    fn peers(&self) -> Vec<String>;

    /// The index of the last change this member has applied.
    fn index(&self) -> u64;

    /// The HTTP API of a member that serves the store for this server, if this server is no member itself.
    fn elsewhere(&self) -> Option<String> {
        None
    }

    /// Makes `peer` a member; returns the index of that change.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] where members are not managed this way.
    async fn add_peer(&self, peer: &str) -> Result<u64> {
        Err(unmanaged(peer))
    }

    /// Takes `peer` out of the members.
    ///
    /// # Errors
    ///
    /// As [`add_peer`](Self::add_peer).
    async fn remove_peer(&self, peer: &str) -> Result<()> {
        Err(unmanaged(peer))
    }

    /// Makes the asked host a member. `leader` is the HTTP API of the leader's host, if that one asks.
    ///
    /// # Errors
    ///
    /// As [`add_peer`](Self::add_peer).
    async fn promote(&self, _leader: Option<SocketAddr>) -> Result<()> {
        Err(unmanaged("this host"))
    }

    /// Takes the asked host out of the members; it stays a client.
    ///
    /// # Errors
    ///
    /// As [`add_peer`](Self::add_peer).
    async fn demote(&self) -> Result<()> {
        Err(unmanaged("this host"))
    }
}

/// The members of a [`RaftBackend`]. It assumes the same offset between the API's port and the member's port on every
/// host.
#[cfg(feature = "raft")]
#[derive(Debug, Clone)]
pub struct RaftMembers {
    /// This host's member.
    pub raft: Arc<RaftBackend>,
    /// Where this host serves this API.
    pub api_port: u16,
    /// Where this host's member listens; one that is added listens on the same port.
    pub raft_port: u16,
}

#[cfg(feature = "raft")]
impl RaftMembers {
    /// The API address of the host whose member listens at `addr`.
    fn api_of(&self, addr: &str) -> String {
        let (host, port) = addr.rsplit_once(':').unwrap_or((addr, ""));
        let port: u16 = port.parse().unwrap_or(self.raft_port);
        let port = port
            .wrapping_sub(self.raft_port)
            .wrapping_add(self.api_port);
        format!("{host}:{port}")
    }
}

#[cfg(feature = "raft")]
#[async_trait]
impl RaftInfo for RaftMembers {
    fn leader(&self) -> Option<String> {
        let status = self.raft.status();
        let leader = status.leader?;
        let leader = status.members.iter().find(|member| member.id == leader);
        leader.map(|member| self.api_of(&member.addr))
    }

    /// Those with a vote; learners serve, and are not listed.
    fn peers(&self) -> Vec<String> {
        let members = self.raft.status().members;
        let voters = members.iter().filter(|it| it.role == MemberRole::Voter);
        voters.map(|voter| self.api_of(&voter.addr)).collect()
    }

    fn index(&self) -> u64 {
        self.raft.status().applied
    }

    /// `peer` is `ID=ADDRESS`: a [`MemberId`] and the address of its host.
    async fn add_peer(&self, peer: &str) -> Result<u64> {
        let parsed = peer
            .split_once('=')
            .and_then(|(id, addr)| Some((id.parse().ok()?, addr.parse().ok()?)));
        let (id, addr): (MemberId, IpAddr) = parsed.ok_or_else(|| Error::Invalid {
            what: format!("member {peer:?}"),
            why: "write it as ID=ADDRESS".to_owned(),
        })?;
        let addr = SocketAddr::new(addr, self.raft_port).to_string();
        self.raft.add_learner(Peer::new(id, addr)).await?;
        Ok(self.index())
    }

    /// `peer` is the name of a host, its address, or its entry in [`peers`](Self::peers). A host without a member is fine.
    async fn remove_peer(&self, peer: &str) -> Result<()> {
        let members = self.raft.status().members;
        let ip = |addr: SocketAddr| addr.ip().to_string();
        let is_there = |member: &&Member| {
            member.addr.parse().map(ip).as_deref() == Ok(peer)
                || self.api_of(&member.addr) == peer
                || member.id.is_on(peer)
        };
        match members.iter().find(is_there) {
            Some(member) => self.raft.remove(member.id).await,
            None => Ok(()),
        }
    }

    async fn promote(&self, _leader: Option<SocketAddr>) -> Result<()> {
        self.raft.promote(self.raft.member()).await
    }

    async fn demote(&self) -> Result<()> {
        self.raft.demote(self.raft.member()).await
    }
}

fn unmanaged(peer: &str) -> Error {
    Error::Invalid {
        what: peer.to_owned(),
        why: "members of this cluster are not changed through the discovery API".to_owned(),
    }
}
