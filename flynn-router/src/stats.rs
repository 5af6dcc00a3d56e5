//! What the router has counted.

use std::sync::atomic::{AtomicU64, Ordering};

macro_rules! counters {
    ($(#[doc = $doc:literal] $name:ident: $kind:ident,)*) => {
        /// Counts since the router was built.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
        #[non_exhaustive]
        pub struct Stats {
            $(#[doc = $doc] pub $name: u64,)*
        }

        impl Stats {
            /// The name, help text, Prometheus type and value of each counter.
            pub(crate) fn all(&self) -> impl Iterator<Item = (&'static str, &'static str, &'static str, u64)> {
                [$((stringify!($name), $doc, stringify!($kind), self.$name),)*].into_iter()
            }
        }

        #[derive(Debug, Default)]
        pub(crate) struct Counters {
            $(pub(crate) $name: Counter,)*
        }

        impl Counters {
            pub(crate) fn read(&self) -> Stats {
                Stats { $($name: self.$name.read(),)* }
            }
        }
    };
}

counters! {
    /// Client connections, HTTP and TCP.
    connections: counter,
    /// Client connections that are open now.
    open_connections: gauge,
    /// HTTP requests.
    requests: counter,
    /// Connections to backends.
    backend_connections: counter,
    /// Attempts beyond the first of a request or connection.
    retries: counter,
    /// Requests that were not understood (4xx and 5xx before routing).
    refused: counter,
    /// Requests without a route (404).
    no_route: counter,
    /// Requests and connections without a backend that accepted them (503).
    no_backend: counter,
    /// Requests whose backend failed (502), and responses cut short.
    bad_gateway: counter,
    /// Requests whose backend did not answer in time (504).
    timeouts: counter,
    /// Requests whose client went away (499 in the log).
    client_gone: counter,
    /// Connections joined after an upgrade.
    upgrades: counter,
    /// TCP and UDP routes whose port could not be bound.
    unbound_routes: gauge,
    /// Ejections of backends that refused connections, failed or did not answer.
    ejections: counter,
    /// Lines of the access log that were dropped because its output was too slow.
    dropped_lines: counter,
}

/// An atomic counter.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self) {
        self.add_many(1);
    }

    pub(crate) fn add_many(&self, more: u64) {
        self.0.fetch_add(more, Ordering::Relaxed);
    }

    pub(crate) fn read(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn subtract(&self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }

    pub(crate) fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }
}
