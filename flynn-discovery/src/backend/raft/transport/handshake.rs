//! The handshake in which two members authenticate each other.
//!
//! ```text
//!   connector                                        listener
//!       │  Hello { cell, cluster, from, to, …, nonce }   │
//!       ├───────────────────────────────────────────────▶│
//!       │  Challenge { incarnation, nonce, proof }       │   proof = HMAC(token, "listener", both nonces, both ids)
//!       │◀───────────────────────────────────────────────┤
//!       │  Proof { proof }                               │   proof = HMAC(token, "connector", …)
//!       ├───────────────────────────────────────────────▶│
//!       │  Verdict { why }                               │   empty: welcome
//!       │◀───────────────────────────────────────────────┤
//! ```
//!
//! The token itself is never sent. The handshake does not encrypt the frames that follow. Members with certificates run
//! it over TLS with an empty token: TLS has authenticated them already.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use hmac::{Hmac, KeyInit, Mac};
use parking_lot::Mutex;
use prost::Message;
use sha2::Sha256;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    sync::Notify,
    time::{Instant, timeout},
};

use super::Local;
use crate::{Credentials, Error, Identity, Result, backend::raft::member::MemberId};

/// What a stream is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Frames,
    Snapshot,
}

/// This member's side of all handshakes.
#[derive(Debug)]
pub(super) struct Greeter {
    pub(super) local: Local,
    pub(super) credentials: Credentials,
    /// The connected process of each member.
    living: Mutex<HashMap<MemberId, Living>>,
    /// The id of the cluster whose data this member has; zero for none.
    cluster: AtomicU64,
    removed: Mutex<Vec<MemberId>>,
    /// Wakes when a peer was accepted.
    accepted: Notify,
}

#[derive(Debug)]
struct Living {
    incarnation: u64,
    heard: Instant,
    connections: usize,
}

/// The verdict of an authenticated listener.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Welcome {
    Accepted,
    /// It knows that this member was removed, and says so in a sentence.
    Removed(String),
}

/// The other side, when it was accepted.
#[derive(Debug)]
pub(super) struct Greeted {
    pub(super) peer: MemberId,
    pub(super) purpose: Purpose,
    /// The cluster whose data it had then; zero for none.
    pub(super) cluster: u64,
    incarnation: u64,
}

#[derive(Clone, PartialEq, Message)]
struct Hello {
    #[prost(uint32, tag = "1")]
    version: u32,
    #[prost(string, tag = "2")]
    cell: String,
    #[prost(fixed64, tag = "3")]
    from: u64,
    #[prost(fixed64, tag = "4")]
    to: u64,
    #[prost(fixed64, tag = "5")]
    incarnation: u64,
    #[prost(bytes = "bytes", tag = "6")]
    nonce: Bytes,
    #[prost(bool, tag = "7")]
    is_snapshot: bool,
    #[prost(fixed64, tag = "8")]
    cluster: u64,
}

#[derive(Clone, PartialEq, Message)]
struct Challenge {
    /// Not empty: the connection is refused already.
    #[prost(string, tag = "1")]
    why: String,
    #[prost(fixed64, tag = "2")]
    incarnation: u64,
    #[prost(bytes = "bytes", tag = "3")]
    nonce: Bytes,
    #[prost(bytes = "bytes", tag = "4")]
    proof: Bytes,
}

#[derive(Clone, PartialEq, Message)]
struct Proof {
    #[prost(bytes = "bytes", tag = "1")]
    proof: Bytes,
}

#[derive(Clone, PartialEq, Message)]
struct Verdict {
    #[prost(string, tag = "1")]
    why: String,
    /// Refused for good: the connector is a member no more.
    #[prost(bool, tag = "2")]
    is_removed: bool,
}

impl Greeter {
    pub(super) fn new(local: Local, credentials: Credentials) -> Self {
        Self {
            local,
            credentials,
            living: Mutex::default(),
            cluster: AtomicU64::default(),
            removed: Mutex::default(),
            accepted: Notify::new(),
        }
    }

    /// Waits until a peer is accepted: it can be reached, too.
    pub(super) async fn accepted(&self) {
        self.accepted.notified().await;
    }

    /// Whose connections are accepted from now on.
    pub(super) fn set_members(&self, cluster: u64, removed: &[MemberId]) {
        self.cluster.store(cluster, Ordering::Relaxed);
        *self.removed.lock() = removed.to_vec();
    }

    /// Can a member with data of this cluster take part in this member's?
    pub(super) fn is_same_cluster(&self, cluster: u64) -> bool {
        let own = self.cluster.load(Ordering::Relaxed);
        own == 0 || cluster == 0 || own == cluster
    }

    /// Greets `to` over a stream this member opened.
    ///
    /// # Errors
    ///
    /// [`Error::Denied`] with the reason when either side refuses the other for another reason than a removal.
    pub(super) async fn connect<S: AsyncRead + AsyncWrite + Unpin + Send>(
        &self,
        stream: &mut S,
        to: MemberId,
        purpose: Purpose,
    ) -> Result<Welcome> {
        let hello = Hello {
            version: VERSION,
            cell: self.local.cell.clone(),
            from: self.local.id.get(),
            to: to.get(),
            incarnation: self.local.incarnation,
            nonce: nonce(),
            is_snapshot: purpose == Purpose::Snapshot,
            cluster: self.cluster.load(Ordering::Relaxed),
        };
        write(stream, &hello).await?;
        let challenge: Challenge = read(stream).await?;
        if !challenge.why.is_empty() {
            return Err(denied(challenge.why));
        }
        let transcript = Transcript {
            hello: &hello,
            nonce: &challenge.nonce,
            incarnation: challenge.incarnation,
        };
        if !self.verify("listener", &transcript, &challenge.proof) {
            // An empty proof tells the listener of the refusal and reveals nothing of the token.
            let _ = write(stream, &Proof::default()).await;
            return Err(denied(other_token(to)));
        }
        let proof = self.prove("connector", &transcript);
        write(stream, &Proof { proof }).await?;
        let verdict: Verdict = read(stream).await?;
        if verdict.why.is_empty() {
            Ok(Welcome::Accepted)
        } else if verdict.is_removed {
            Ok(Welcome::Removed(verdict.why))
        } else {
            Err(denied(verdict.why))
        }
    }

    /// Runs the listener's side of the handshake. `caller` is from the peer's certificate.
    ///
    /// # Errors
    ///
    /// [`Error::Denied`] with the reason when either side refuses the other.
    pub(super) async fn accept<S: AsyncRead + AsyncWrite + Unpin + Send>(
        &self,
        stream: &mut S,
        caller: Option<&Identity>,
    ) -> Result<Greeted> {
        let hello: Hello = read(stream).await?;
        let nonce = nonce();
        if let Some(why) = self.objection(&hello, caller) {
            let challenge = Challenge {
                why: why.clone(),
                ..Challenge::default()
            };
            let _ = write(stream, &challenge).await;
            return Err(denied(why));
        }
        let incarnation = self.local.incarnation;
        let transcript = Transcript {
            hello: &hello,
            nonce: &nonce,
            incarnation,
        };
        let challenge = Challenge {
            why: String::new(),
            incarnation,
            proof: self.prove("listener", &transcript),
            nonce: nonce.clone(),
        };
        write(stream, &challenge).await?;
        let proof: Proof = read(stream).await?;
        let peer = MemberId::new(hello.from)?;
        let is_believed = self.verify("connector", &transcript, &proof.proof);
        let is_removed = is_believed && self.removed.lock().contains(&peer);
        let why = if !is_believed {
            Some(other_token(peer))
        } else if is_removed {
            Some(format!(
                "member {peer} was removed from the cluster: to have it back, remove its directory and add it again"
            ))
        } else {
            self.objection_to_twin(peer, hello.incarnation)
        };
        let verdict = Verdict {
            why: why.clone().unwrap_or_default(),
            is_removed,
        };
        let written = write(stream, &verdict).await;
        if let Some(why) = why {
            written?;
            return Err(denied(why));
        }
        let greeted = Greeted {
            peer,
            cluster: hello.cluster,
            incarnation: hello.incarnation,
            purpose: if hello.is_snapshot {
                Purpose::Snapshot
            } else {
                Purpose::Frames
            },
        };
        // The connection is counted already.
        written.inspect_err(|_| self.lost(&greeted))?;
        self.accepted.notify_waiters();
        Ok(greeted)
    }

    /// Notes a sign of life. `false` if another process of this member has connected since, or if the member was
    /// removed: close the connection, and the next handshake tells the peer why.
    pub(super) fn hears(&self, greeted: &Greeted) -> bool {
        if self.removed.lock().contains(&greeted.peer) {
            return false;
        }
        let mut living = self.living.lock();
        match living.get_mut(&greeted.peer) {
            Some(known) if known.incarnation == greeted.incarnation => {
                known.heard = Instant::now();
                true
            }
            Some(_) | None => false,
        }
    }

    /// A connection of this run of the member has ended.
    pub(super) fn lost(&self, greeted: &Greeted) {
        let mut living = self.living.lock();
        if let Some(known) = living.get_mut(&greeted.peer)
            && known.incarnation == greeted.incarnation
        {
            known.connections -= 1;
            if known.connections == 0 {
                living.remove(&greeted.peer);
            }
        }
    }

    fn objection(&self, hello: &Hello, caller: Option<&Identity>) -> Option<String> {
        let me = self.local.id;
        let Ok(peer) = MemberId::new(hello.from) else {
            return Some("a member has an id other than 0".to_owned());
        };
        if !self.credentials.is_member(caller, peer) {
            return Some(format!("its certificate is not that of member {peer}"));
        }
        if hello.version != VERSION {
            return Some(format!(
                "member {peer} speaks version {} of the protocol, this is version {VERSION}: run the same release",
                hello.version
            ));
        }
        if hello.cell != self.local.cell {
            return Some(format!(
                "member {peer} is of cell {:?}, this is cell {:?}",
                hello.cell, self.local.cell
            ));
        }
        if hello.to != me.get() {
            return Some(format!(
                "member {peer} looks for member {:x} here, but this is {me}: remove that member if its data were deleted here, or else correct the addresses",
                hello.to
            ));
        }
        if peer == me {
            return Some(twins(peer));
        }
        // A removed member is told that it was, also when its cluster was made anew without it.
        if !self.is_same_cluster(hello.cluster) && !self.removed.lock().contains(&peer) {
            return Some(format!(
                "members {peer} and {me} have data of two different clusters: remove the store's directory of the one \
                 that is to join the other's, and start it again"
            ));
        }
        None
    }

    fn objection_to_twin(&self, peer: MemberId, incarnation: u64) -> Option<String> {
        let now = Instant::now();
        let mut living = self.living.lock();
        let known = living.entry(peer).or_insert(Living {
            incarnation,
            heard: now,
            connections: 0,
        });
        if known.incarnation != incarnation {
            if now < known.heard + ALIVE {
                return Some(twins(peer));
            }
            known.incarnation = incarnation;
            known.connections = 0;
        }
        known.heard = now;
        known.connections += 1;
        None
    }

    fn prove(&self, side: &str, transcript: &Transcript<'_>) -> Bytes {
        Bytes::copy_from_slice(&self.mac(side, transcript).finalize().into_bytes())
    }

    fn verify(&self, side: &str, transcript: &Transcript<'_>, proof: &[u8]) -> bool {
        // Compares in constant time.
        self.mac(side, transcript).verify_slice(proof).is_ok()
    }

    fn mac(&self, side: &str, transcript: &Transcript<'_>) -> Hmac<Sha256> {
        let mut mac =
            <Hmac<Sha256> as KeyInit>::new_from_slice(self.credentials.shared_secret().as_bytes())
                .expect("a key of any length will do");
        // The hello is self-delimiting with its length before it, so no two handshakes give the same bytes.
        let hello = transcript.hello.encode_to_vec();
        for part in [side.as_bytes(), &hello, transcript.nonce] {
            mac.update(&(part.len() as u64).to_be_bytes());
            mac.update(part);
        }
        mac.update(&transcript.incarnation.to_be_bytes());
        mac
    }
}

/// The messages that both proofs cover.
struct Transcript<'a> {
    hello: &'a Hello,
    nonce: &'a [u8],
    incarnation: u64,
}

/// Neither side can know which of them has the wrong one.
fn other_token(peer: MemberId) -> String {
    format!(
        "member {peer} has another cluster token: if the other members refuse this one too, start it with their token"
    )
}

fn twins(peer: MemberId) -> String {
    format!(
        "two members have the id {peer}: one runs on a copy of the other's directory; stop it and remove that copy"
    )
}

fn denied(why: String) -> Error {
    Error::Denied { why }
}

fn nonce() -> Bytes {
    Bytes::copy_from_slice(&rand::random::<[u8; 32]>())
}

async fn write<S: AsyncWrite + Unpin + Send>(stream: &mut S, message: &impl Message) -> Result<()> {
    let body = message.encode_to_vec();
    let mut bytes = BytesMut::with_capacity(4 + body.len());
    bytes.extend_from_slice(&u32::try_from(body.len()).unwrap_or(u32::MAX).to_be_bytes());
    bytes.extend_from_slice(&body);
    let written = timeout(PATIENCE, stream.write_all(&bytes)).await;
    written.map_err(|_| lost("it took too long"))?.map_err(lost)
}

async fn read<M: Message + Default, S: AsyncRead + Unpin + Send>(stream: &mut S) -> Result<M> {
    let read = async {
        let len = stream.read_u32().await? as usize;
        if len > MAX_GREETING_BYTES {
            return Err(std::io::Error::other("the greeting is too long"));
        }
        let mut bytes = vec![0; len];
        stream.read_exact(&mut bytes).await?;
        Ok(bytes)
    };
    let bytes = timeout(PATIENCE, read)
        .await
        .map_err(|_| lost("it took too long"))?
        .map_err(lost)?;
    M::decode(&bytes[..]).map_err(lost)
}

fn lost(error: impl std::fmt::Display) -> Error {
    Error::Protocol {
        why: format!("the greeting failed: {error}"),
    }
}

/// Of this protocol; both sides must have the same.
const VERSION: u32 = 2;

/// How long each side waits for the next message.
const PATIENCE: Duration = Duration::from_secs(5);

/// The most bytes of one part of a greeting.
const MAX_GREETING_BYTES: usize = 4096;

/// A member that was heard so recently is alive.
const ALIVE: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Secret;

    fn greeter(name: &str, cell: &str, token: &str) -> Greeter {
        let local = Local {
            id: MemberId::from_name(name),
            cell: cell.to_owned(),
            incarnation: rand::random(),
        };
        Greeter::new(local, Secret::new(token).into())
    }

    async fn meet(a: &Greeter, b: &Greeter) -> (Result<Welcome>, Result<Greeted>) {
        let (mut left, mut right) = tokio::io::duplex(1 << 16);
        let to = b.local.id;
        tokio::join!(
            a.connect(&mut left, to, Purpose::Frames),
            b.accept(&mut right, None)
        )
    }

    #[tokio::test]
    async fn members_with_one_token_meet() {
        let (a, b) = (greeter("a", "cell", "token"), greeter("b", "cell", "token"));
        let (connected, accepted) = meet(&a, &b).await;
        connected.unwrap();
        assert_eq!(accepted.unwrap().peer, a.local.id);
    }

    #[tokio::test]
    async fn another_token_or_cell_is_refused_on_both_sides_in_a_sentence() {
        let b = greeter("b", "cell", "token");
        for (a, word) in [
            (greeter("a", "cell", "tokem"), "token"),
            (greeter("a", "other", "token"), "cell"),
        ] {
            let (connected, accepted) = meet(&a, &b).await;
            for error in [connected.unwrap_err(), accepted.unwrap_err()] {
                let text = error.to_string();
                assert!(matches!(error, Error::Denied { .. }), "{error:?}");
                assert!(text.contains(word), "{text}");
                assert!(!text.contains("tokem"), "{text}");
            }
        }
    }

    /// Whoever has no token could at most repeat what the listener said.
    #[tokio::test]
    async fn a_listeners_own_proof_opens_it_to_nobody() {
        let (a, b) = (greeter("a", "cell", "guess"), greeter("b", "cell", "token"));
        let (mut left, mut right) = tokio::io::duplex(1 << 16);
        let intrude = async {
            let hello = Hello {
                version: VERSION,
                cell: "cell".to_owned(),
                from: a.local.id.get(),
                to: b.local.id.get(),
                nonce: nonce(),
                ..Hello::default()
            };
            write(&mut left, &hello).await.unwrap();
            let Challenge { proof, .. } = read(&mut left).await.unwrap();
            write(&mut left, &Proof { proof }).await.unwrap();
            read::<Verdict, _>(&mut left).await.unwrap()
        };
        let (verdict, accepted) = tokio::join!(intrude, b.accept(&mut right, None));
        assert!(verdict.why.contains("token"), "{verdict:?}");
        assert!(matches!(accepted, Err(Error::Denied { .. })));
    }

    #[tokio::test(start_paused = true)]
    async fn of_two_members_with_one_id_the_newer_is_refused_while_the_older_lives() {
        let b = greeter("b", "cell", "token");
        let (older, newer) = (greeter("a", "cell", "token"), greeter("a", "cell", "token"));
        let (_, first) = meet(&older, &b).await;
        meet(&older, &b).await.0.unwrap();
        let error = meet(&newer, &b).await.0.unwrap_err();
        assert!(error.to_string().contains("two members"), "{error}");
        tokio::time::advance(ALIVE).await;
        meet(&newer, &b).await.0.unwrap();
        assert!(!b.hears(&first.unwrap()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_that_ends_before_the_verdict_is_accepted_when_it_starts_again() {
        let (a, b) = (greeter("a", "cell", "token"), greeter("b", "cell", "token"));
        let (mut left, mut right) = tokio::io::duplex(1 << 16);
        let hang_up = async {
            let hello = Hello {
                version: VERSION,
                cell: "cell".to_owned(),
                from: a.local.id.get(),
                to: b.local.id.get(),
                incarnation: a.local.incarnation,
                nonce: nonce(),
                ..Hello::default()
            };
            write(&mut left, &hello).await.unwrap();
            let challenge: Challenge = read(&mut left).await.unwrap();
            let transcript = Transcript {
                hello: &hello,
                nonce: &challenge.nonce,
                incarnation: challenge.incarnation,
            };
            let proof = a.prove("connector", &transcript);
            write(&mut left, &Proof { proof }).await.unwrap();
            drop(left);
        };
        let ((), accepted) = tokio::join!(hang_up, b.accept(&mut right, None));
        assert!(matches!(accepted, Err(Error::Protocol { .. })));
        let restarted = greeter("a", "cell", "token");
        assert_eq!(meet(&restarted, &b).await.0.unwrap(), Welcome::Accepted);
    }

    #[tokio::test]
    async fn a_removed_member_hears_that_it_was_removed_until_it_is_added_again() {
        let (a, b) = (greeter("a", "cell", "token"), greeter("b", "cell", "token"));
        let (welcome, greeted) = meet(&a, &b).await;
        assert_eq!(welcome.unwrap(), Welcome::Accepted);
        b.set_members(0, &[a.local.id]);
        assert!(!b.hears(&greeted.unwrap()));
        let (welcome, accepted) = meet(&a, &b).await;
        let Welcome::Removed(why) = welcome.unwrap() else {
            panic!("a removed member was accepted");
        };
        assert!(why.contains("was removed"), "{why}");
        assert!(matches!(accepted, Err(Error::Denied { .. })));
        b.set_members(0, &[]);
        assert_eq!(meet(&a, &b).await.0.unwrap(), Welcome::Accepted);
    }

    #[tokio::test]
    async fn members_with_data_of_different_clusters_refuse_each_other() {
        let (a, b) = (greeter("a", "cell", "token"), greeter("b", "cell", "token"));
        a.set_members(1, &[]);
        let (_, greeted) = meet(&a, &b).await;
        // A connection that stood before there were two is ended, too.
        b.set_members(2, &[]);
        assert!(!b.is_same_cluster(greeted.unwrap().cluster));
        let error = meet(&a, &b).await.0.unwrap_err();
        assert!(error.to_string().contains("different clusters"), "{error}");
        b.set_members(1, &[]);
        meet(&a, &b).await.0.unwrap();
    }

    #[tokio::test]
    async fn the_token_is_never_printed() {
        let text = format!("{:?}", greeter("a", "cell", "hunter2"));
        assert!(!text.contains("hunter2"), "{text}");
    }
}
