//! Telling connections that the router is stopping.

use std::{
    future::Future,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
};

use tokio::sync::{Notify, futures::OwnedNotified};

/// The signal that the router is stopping.
#[derive(Debug, Default)]
pub(crate) struct Drain {
    has_begun: AtomicBool,
    begun: Arc<Notify>,
}

impl Drain {
    pub(crate) fn begin(&self) {
        self.has_begun.store(true, Ordering::SeqCst);
        self.begun.notify_waiters();
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.has_begun.load(Ordering::Relaxed)
    }

    /// A future that is ready once the drain has begun.
    pub(crate) fn listen(self: &Arc<Self>) -> Draining {
        Draining {
            drain: Arc::clone(self),
            notified: Box::pin(Arc::clone(&self.begun).notified_owned()),
            is_registered: false,
        }
    }
}

/// Ready once the drain has begun.
///
/// It registers its waker only on the first poll, so later polls take no lock. Therefore only one task may poll it.
#[derive(Debug)]
pub(crate) struct Draining {
    drain: Arc<Drain>,
    notified: Pin<Box<OwnedNotified>>,
    is_registered: bool,
}

impl Future for Draining {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if !self.is_registered {
            if self.notified.as_mut().poll(context).is_ready() {
                return Poll::Ready(());
            }
            self.is_registered = true;
        }
        match self.drain.has_begun.load(Ordering::SeqCst) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    }
}
