//! A bounded set of connections whose peers are not authenticated yet.

use std::{
    collections::{BTreeMap, VecDeque},
    net::IpAddr,
};

use tokio::task::{AbortHandle, JoinSet};

/// Handshakes under way. When there are too many, an old one is aborted, so that silent peers block nobody.
#[derive(Debug)]
pub(crate) struct Handshakes<T> {
    tasks: JoinSet<T>,
    oldest_first: VecDeque<(IpAddr, AbortHandle)>,
    most: usize,
}

impl<T: Send + 'static> Handshakes<T> {
    /// An empty set that holds at most `most` handshakes.
    pub(crate) fn new(most: usize) -> Self {
        Self {
            tasks: JoinSet::new(),
            oldest_first: VecDeque::new(),
            most,
        }
    }

    /// Begins a handshake with a peer at `address`. If an address has over a quarter of the places, its oldest handshake
    /// makes room, so that it cannot push out those of other addresses.
    pub(crate) fn spawn(
        &mut self,
        address: IpAddr,
        handshake: impl Future<Output = T> + Send + 'static,
    ) {
        let all = &mut self.oldest_first;
        all.push_back((address, self.tasks.spawn(handshake)));
        if all.len() > self.most {
            all.retain(|(_, handshake)| !handshake.is_finished());
        }
        if all.len() > self.most {
            let mut counts = BTreeMap::<_, usize>::new();
            for (address, _) in &*all {
                *counts.entry(*address).or_default() += 1;
            }
            let mut addresses = all.iter().map(|(address, _)| address);
            let crowded = addresses.position(|address| counts[address] > self.most / 4);
            if let Some((_, oldest)) = all.remove(crowded.unwrap_or(0)) {
                oldest.abort();
            }
        }
    }

    /// The outcome of the next handshake that ends; `None` when none is under way.
    ///
    /// # Cancel safety
    ///
    /// Nothing is lost.
    pub(crate) async fn next(&mut self) -> Option<T> {
        loop {
            if let Ok(outcome) = self.tasks.join_next().await? {
                return Some(outcome);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_crowd_from_one_address_does_not_push_out_another() {
        let mut handshakes = Handshakes::new(8);
        handshakes.spawn([10, 0, 0, 1].into(), async { true });
        for _ in 0..100 {
            handshakes.spawn([10, 0, 0, 2].into(), async { false });
        }
        handshakes.spawn([10, 0, 0, 3].into(), async { false });
        let mut ended = Vec::new();
        while let Some(is_first) = handshakes.next().await {
            ended.push(is_first);
        }
        assert!(ended.len() == 8 && ended.contains(&true), "{ended:?}");
    }
}
