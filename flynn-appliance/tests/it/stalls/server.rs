//! A fake server that is slow, hangs or crashes on request.

use std::{
    future::pending,
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use async_trait::async_trait;
use flynn_appliance::{
    Datastore, Error, Link, Stop,
    cluster::{Peer, Writes},
};
use flynn_discovery::InstanceId;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, sleep_until},
};

/// A primary, or a copy that is attached a second after its upstream is up.
#[derive(Debug)]
pub(super) struct Server {
    pub(super) id: InstanceId,
    number: u8,
    pub(super) upstream: Option<Arc<Self>>,
    pub(super) up_since: watch::Sender<Option<Instant>>,
    /// When the primary's start is complete, from its beginning until a stop.
    recovered_at: Mutex<Option<Instant>>,
    /// How long it takes to start.
    pub(super) recovery_s: AtomicU64,
    /// How long it takes to stop.
    pub(super) stop_s: AtomicU64,
    /// How long it takes to copy.
    pub(super) copy_s: AtomicU64,
    /// How long it takes to load the backup with which a cluster begins.
    pub(super) create_s: AtomicU64,
    pub(super) stops: AtomicU32,
    pub(super) is_stalled: AtomicBool,
    /// Does it hang until it is stopped? A primary does when it is to lead, a copy when it is asked for its link.
    pub(super) hangs: AtomicBool,
    /// Does it hang until it is stopped, when it is to follow?
    pub(super) hangs_in_follow: AtomicBool,
    /// Does it end after each start, until it is copied anew?
    pub(super) crashes: AtomicBool,
    /// Ends it once.
    pub(super) ends: Notify,
    /// Does it also crash with new data?
    pub(super) is_incurable: AtomicBool,
    pub(super) new_copies: AtomicU32,
    pub(super) is_full: AtomicBool,
    pub(super) disk_hangs_since: Mutex<Option<Instant>>,
    /// Does its link wait until this is cleared?
    pub(super) is_busy: AtomicBool,
    has_data: AtomicBool,
}

impl Server {
    pub(super) fn new(number: u8, upstream: Option<Arc<Self>>) -> Arc<Self> {
        Arc::new(Self {
            id: InstanceId::parse(number.to_string()).unwrap(),
            number,
            upstream,
            up_since: watch::Sender::new(None),
            recovered_at: Mutex::new(None),
            recovery_s: AtomicU64::new(0),
            stop_s: AtomicU64::new(0),
            copy_s: AtomicU64::new(0),
            create_s: AtomicU64::new(0),
            stops: AtomicU32::new(0),
            is_stalled: AtomicBool::new(false),
            hangs: AtomicBool::new(false),
            hangs_in_follow: AtomicBool::new(false),
            crashes: AtomicBool::new(false),
            ends: Notify::new(),
            is_incurable: AtomicBool::new(false),
            new_copies: AtomicU32::new(0),
            is_full: AtomicBool::new(false),
            disk_hangs_since: Mutex::new(None),
            is_busy: AtomicBool::new(false),
            has_data: AtomicBool::new(false),
        })
    }
}

#[async_trait]
impl Datastore for Server {
    fn protocol(&self) -> &'static str {
        "tcp"
    }
    fn id(&self) -> &InstanceId {
        &self.id
    }
    fn addr(&self) -> SocketAddr {
        ([127, 0, 0, self.number], 1).into()
    }
    fn has_data(&self) -> bool {
        self.has_data.load(SeqCst)
    }
    fn is_full(&self) -> bool {
        self.is_full.load(SeqCst)
    }
    fn disk_wait(&self) -> Duration {
        let since = *self.disk_hangs_since.lock().unwrap();
        since.map(|it| it.elapsed()).unwrap_or_default()
    }
    async fn create(&self) -> flynn_appliance::Result<()> {
        if !self.has_data() {
            sleep(Duration::from_secs(self.create_s.load(SeqCst))).await;
        }
        self.has_data.store(true, SeqCst);
        Ok(())
    }
    async fn lead(&self, _: &Writes) -> flynn_appliance::Result<()> {
        if self.hangs.load(SeqCst) {
            pending::<()>().await;
        }
        if self.up_since.borrow().is_none() {
            let end = Instant::now() + Duration::from_secs(self.recovery_s.load(SeqCst));
            let end = *self.recovered_at.lock().unwrap().get_or_insert(end);
            sleep_until(end).await;
            self.up_since.send_replace(Some(Instant::now()));
        }
        Ok(())
    }
    async fn follow(&self, _: &Peer, _: bool) -> flynn_appliance::Result<()> {
        if self.hangs_in_follow.load(SeqCst) {
            pending::<()>().await;
        }
        Ok(())
    }
    async fn stand_by(&self) -> flynn_appliance::Result<()> {
        sleep(Duration::from_secs(self.recovery_s.load(SeqCst))).await;
        Ok(())
    }
    async fn copy(&self, _: &Peer, anew: bool) -> flynn_appliance::Result<()> {
        if anew {
            self.new_copies.fetch_add(1, SeqCst);
            self.crashes
                .fetch_and(self.is_incurable.load(SeqCst), SeqCst);
        }
        if self.is_full.load(SeqCst) {
            return Err(Error::Program {
                program: "copy".to_owned(),
                output: "no space is left".to_owned(),
            });
        }
        sleep(Duration::from_secs(self.copy_s.load(SeqCst))).await;
        // The next join reuses the data.
        self.copy_s.store(0, SeqCst);
        Ok(())
    }
    async fn link(&self) -> flynn_appliance::Result<Link> {
        if self.crashes.load(SeqCst) || self.upstream.is_some() && self.hangs.load(SeqCst) {
            pending::<()>().await;
        }
        let recovered_at = *self.recovered_at.lock().unwrap();
        if let Some(end) = recovered_at {
            sleep_until(end).await;
        }
        while self.is_busy.load(SeqCst) {
            sleep(Duration::from_millis(50)).await;
        }
        Ok(match &self.upstream {
            None => Link::Leads {
                position: 0,
                followers: [(InstanceId::parse("2").unwrap(), 0)].into(),
            },
            Some(_) if self.is_stalled.load(SeqCst) => Link::Stalled,
            Some(upstream) => Link::Follows {
                is_attached: (upstream.up_since.borrow())
                    .is_some_and(|since| since.elapsed() >= Duration::from_secs(1)),
            },
        })
    }
    async fn ended(&self) {
        if !self.crashes.load(SeqCst) {
            self.ends.notified().await;
        }
    }
    async fn stop(&self, _: Stop) -> flynn_appliance::Result<()> {
        self.stops.fetch_add(1, SeqCst);
        self.hangs.store(false, SeqCst);
        self.hangs_in_follow.store(false, SeqCst);
        self.up_since.send_replace(None);
        *self.recovered_at.lock().unwrap() = None;
        sleep(Duration::from_secs(self.stop_s.load(SeqCst))).await;
        Ok(())
    }
}
