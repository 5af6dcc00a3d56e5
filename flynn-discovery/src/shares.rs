//! Keeps one client from using up a limit that all clients share.

use std::{collections::HashMap, net::IpAddr, sync::Arc};

/// Counts what each address holds: each use holds a clone of the address's `Arc`.
#[derive(Debug)]
pub(crate) struct Shares {
    held: HashMap<IpAddr, Arc<()>>,
    total: usize,
}

impl Shares {
    /// Shares of a limit of `total` uses.
    pub(crate) fn of(total: usize) -> Self {
        let held = HashMap::new();
        Self { held, total }
    }

    /// Counts one more use until the result is dropped; `None` if the address has a quarter of the total.
    #[cfg(any(feature = "http", test))]
    pub(crate) fn take(&mut self, address: IpAddr) -> Option<Arc<()>> {
        self.take_up_to(address, self.total / 4)
    }

    /// Counts one more use until the result is dropped; `None` if the address has `most` uses already.
    pub(crate) fn take_up_to(&mut self, address: IpAddr, most: usize) -> Option<Arc<()>> {
        if self.held.len() > 2 * self.total {
            self.held.retain(|_, share| Arc::strong_count(share) > 1);
        }
        let share = self.held.entry(address.to_canonical()).or_default();
        (Arc::strong_count(share) <= most).then(|| Arc::clone(share))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_that_has_its_share_leaves_the_others_theirs() {
        let mut shares = Shares::of(100);
        let greedy = IpAddr::from([10, 0, 0, 6]);
        let mut held: Vec<_> = (0..100).filter_map(|_| shares.take(greedy)).collect();
        assert_eq!(held.len(), 25);
        assert!(shares.take(IpAddr::from([10, 0, 0, 7])).is_some());
        held.pop();
        assert!(shares.take(greedy).is_some());
    }
}
