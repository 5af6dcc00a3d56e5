#![doc = include_str!("../README.md")]

mod access_log;
#[cfg(feature = "acme")]
pub mod acme;
#[cfg(feature = "api")]
pub mod api;
mod balance;
mod body;
mod buffer;
mod certificate;
mod challenges;
mod dns_check;
mod drain;
mod endpoint;
mod error;
mod filter;
mod forward;
mod head;
mod limits;
mod monitor;
mod network;
mod pool;
mod proxy;
mod retry;
mod route;
mod router;
mod service;
mod stats;
pub mod store;
mod stream;
mod table;
mod timer;
mod tls;
mod traffic;

pub use access_log::access_log_marker;
pub use balance::{Balancer, LeastLoaded, Pick, RoundRobin};
pub use certificate::{Certificate, PrivateKey};
pub use dns_check::dns_problem;
pub use endpoint::Endpoint;
pub use error::{Error, Result};
pub use filter::{HttpAnswer, HttpFilter, HttpRequest, client_key};
pub use limits::Limits;
pub use monitor::{BackendStatus, Monitor, RouteStatus};
pub use network::Network;
pub use route::{
    BasicAuth, Delay, Domain, HttpPolicy, HttpRule, PathPrefix, RateLimit, RedirectTo, Route,
    RouteId, RouteKind, Rule, Split,
};
pub use router::{Builder, Router, listen_shared};
pub use stats::Stats;
#[doc(inline)]
pub use store::{DiscoveryRouteStore, MemoryRouteStore, RouteChange, RouteStore, StoredRoute};
pub use table::RouteTable;
pub use traffic::Traffic;

#[cfg(feature = "conformance")]
pub mod conformance;
