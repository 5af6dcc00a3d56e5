//! Bounded lookups of host names that users give.

use std::{
    collections::BTreeMap,
    io,
    net::{SocketAddr, ToSocketAddrs as _},
    sync::{Arc, Weak},
};

use tokio::{sync::Semaphore, task::spawn_blocking};

use crate::mutex::Mutex;

/// The addresses of `host`, which is a name or an IP address without brackets.
///
/// Lookups take turns: each holds one of the blocking threads, which the whole process shares.
///
/// # Errors
///
/// The error of the system's resolver.
pub async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    static LOOKUPS: Semaphore = Semaphore::const_new(MAX_LOOKUPS);
    if let Ok(ip) = host.parse() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }
    let of_name = lookups_of(host)
        .acquire_owned()
        .await
        .map_err(io::Error::other)?;
    let of_all = LOOKUPS.acquire().await.map_err(io::Error::other)?;
    let target = (host.to_owned(), port);
    let found = spawn_blocking(move || {
        // The lookup goes on when its caller gives up.
        let _permits = (of_name, of_all);
        target.to_socket_addrs()
    });
    Ok(found.await??.collect())
}

/// The permits that all lookups of `name` share.
fn lookups_of(name: &str) -> Arc<Semaphore> {
    static NAMES: Mutex<BTreeMap<String, Weak<Semaphore>>> = Mutex::new(BTreeMap::new());
    let mut names = NAMES.lock();
    if let Some(permits) = names.get(name).and_then(Weak::upgrade) {
        return permits;
    }
    names.retain(|_, permits| permits.strong_count() > 0);
    let permits = Arc::new(Semaphore::new(MAX_LOOKUPS_OF_NAME));
    names.insert(name.to_owned(), Arc::downgrade(&permits));
    permits
}

/// A quarter of tokio's blocking threads.
const MAX_LOOKUPS: usize = 128;
const MAX_LOOKUPS_OF_NAME: usize = 4;

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    /// Resolves all `hosts` at once. Returns how many ended without waiting for a turn to be looked up.
    fn served_at_once(hosts: impl Iterator<Item = String>) -> usize {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .max_blocking_threads(1)
            .build()
            .unwrap();
        let _entered = runtime.enter();
        // Takes the one thread after all queued lookups, until the result is dropped.
        let hold_thread = || {
            let (hold, held) = std::sync::mpsc::sync_channel::<()>(0);
            runtime.spawn_blocking(move || held.iter().count());
            hold.send(()).unwrap();
            hold
        };
        let look_up = |host: String| Box::pin(async move { resolve(&host, 1).await });
        let mut lookups: Vec<_> = hosts.map(look_up).collect();
        let all = lookups.len();
        // The first round queues lookups, and the second takes their results.
        for _ in 0..2 {
            let _held = hold_thread();
            lookups.retain_mut(|it| it.as_mut().now_or_never().is_none());
        }
        all - lookups.len()
    }

    /// No other unit test of this crate may call `resolve`: it would share the permits.
    #[test]
    fn lookups_are_bounded_in_all_and_for_each_name_and_addresses_need_none() {
        // The lookup of such a name fails without a name server.
        let name = |n: usize| format!("{n}\0");
        let same = std::iter::repeat_n(name(0), 200);
        assert_eq!(served_at_once(same.chain([name(1)])), 4 + 1);
        let address = "0.0.0.0".to_owned();
        assert_eq!(served_at_once((0..200).map(name).chain([address])), 128 + 1);
    }
}
