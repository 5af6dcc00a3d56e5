use std::sync::mpsc;

use super::*;
use crate::Secret;
use crate::backend::raft::{event::Event, transport::Refusals};

/// A transport on a port of its own, and what it delivers.
struct End {
    peer: Peer,
    transport: TcpTransport,
    events: Mutex<mpsc::Receiver<Event>>,
    refusals: Refusals,
}

impl End {
    async fn start(name: &str) -> Self {
        Self::start_with(name, Secret::new("token").into()).await
    }

    async fn start_with(name: &str, credentials: Credentials) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let id = MemberId::from_name(name);
        let transport = TcpTransport::new(listener, credentials);
        let (sender, events) = mpsc::channel();
        let refusals = Refusals::default();
        let inbox = Inbox::new(sender, Arc::clone(&refusals));
        let local = Local {
            id,
            cell: "cell".to_owned(),
            incarnation: rand::random(),
        };
        transport.start(local, inbox);
        let peer = Peer { id, addr };
        Self {
            peer,
            transport,
            events: Mutex::new(events),
            refusals,
        }
    }

    /// Sends until the other has heard it: what is sent before there is a connection is dropped.
    async fn reaches(&self, to: &Self) {
        let word = || Frame::Forward(Vec::new());
        let send = async {
            loop {
                self.transport.send(to.peer.id, word().encode());
                sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::select! {
            () = send => {}
            () = to.hears(self, word()) => {}
        }
    }

    /// Waits for this frame; passes over all else.
    async fn hears(&self, from: &Self, wanted: Frame) {
        let heard = async {
            loop {
                let event = self.events.lock().try_recv();
                match event {
                    Ok(Event::Frame(sender, frame))
                        if sender == from.peer.id && frame == wanted =>
                    {
                        return;
                    }
                    Ok(_) => {}
                    Err(_) => sleep(Duration::from_millis(10)).await,
                }
            }
        };
        timeout(Duration::from_secs(30), heard).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_missed_its_removal_is_told_though_nobody_speaks_to_it_any_more() {
    let (founder, removed) = (End::start("founder").await, End::start("removed").await);
    removed
        .transport
        .set_peers(0, std::slice::from_ref(&founder.peer), &[]);
    founder
        .transport
        .set_peers(0, std::slice::from_ref(&removed.peer), &[]);
    removed.reaches(&founder).await;
    founder.reaches(&removed).await;
    founder.transport.set_peers(0, &[], &[removed.peer.id]);
    removed.hears(&founder, Frame::Removed).await;
    let why = removed.refusals.lock().values().next().cloned();
    assert!(why.is_some_and(|why| why.contains("was removed")));
}

#[cfg(feature = "tls")]
#[tokio::test(flavor = "multi_thread")]
async fn a_member_is_the_host_that_its_certificate_names() {
    let authority = crate::credentials::Authority::generate();
    let start = async |name: &str, certified: &str| {
        let identity = crate::Identity {
            role: crate::Identity::HOST.to_owned(),
            host: certified.to_owned(),
            admission: 1,
        };
        End::start_with(name, authority.issue(&identity).unwrap().into()).await
    };
    let one = start("host1", "host1").await;
    let two = start("host2", "host2").await;
    let liar = start("host3", "host4").await;
    let peers = [&one, &two, &liar].map(|end| end.peer.clone());
    for end in [&one, &two, &liar] {
        end.transport.set_peers(0, &peers, &[]);
    }
    one.reaches(&two).await;
    two.reaches(&one).await;
    let lie = async {
        tokio::join!(liar.reaches(&one), one.reaches(&liar));
    };
    assert!(timeout(Duration::from_millis(500), lie).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn whoever_says_nothing_takes_no_members_place() {
    let (one, two) = (End::start("one").await, End::start("two").await);
    let mut silent = Vec::new();
    for _ in 0..MAX_STRANGERS * 2 {
        silent.push(TcpStream::connect(&one.peer.addr).await.unwrap());
    }
    two.transport
        .set_peers(0, std::slice::from_ref(&one.peer), &[]);
    // Less than the five seconds after which the silent connections are closed anyway.
    timeout(Duration::from_secs(4), two.reaches(&one))
        .await
        .unwrap();
}

/// TLS, too, keeps bytes back until it is flushed.
#[tokio::test(start_paused = true)]
async fn a_frame_does_not_wait_in_the_buffer_of_its_stream() {
    let (near, mut far) = tokio::io::duplex(1024);
    let (queue, mut frames) = tokio::sync::mpsc::channel(1);
    queue.send(Bytes::from_static(b"frame")).await.unwrap();
    tokio::spawn(async move { send(tokio::io::BufWriter::new(near), &mut frames).await });
    let length = timeout(PING / 2, far.read_u32()).await;
    assert_eq!(length.expect("it is sent at once").unwrap(), 5);
}
