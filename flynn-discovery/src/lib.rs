#![doc = include_str!("../README.md")]

pub mod backend;
mod backoff;
#[cfg(feature = "balance")]
pub mod balance;
#[cfg(feature = "cli")]
pub mod cli;
#[cfg(feature = "conformance")]
pub mod conformance;
#[cfg(any(feature = "http", feature = "raft"))]
pub mod credentials;
#[cfg(feature = "discoverd")]
pub mod discoverd;
#[cfg(feature = "dns")]
pub mod dns;
mod error;
mod event;
#[cfg(any(feature = "http", feature = "raft"))]
mod handshakes;
pub mod health;
#[cfg(feature = "http")]
pub mod http;
mod instance;
mod leader;
mod lock;
mod lookup;
#[cfg(feature = "mdns")]
mod mdns;
mod mutex;
mod name;
mod record;
mod registration;
mod registry;
#[cfg(any(
    feature = "http",
    feature = "raft",
    feature = "etcd",
    feature = "zookeeper"
))]
mod secret;
mod service;
#[cfg(any(feature = "dns", feature = "http"))]
mod shares;
mod source;
pub mod terminal;

#[doc(inline)]
pub use backend::Backend;
pub use backoff::Backoff;
#[cfg(any(feature = "http", feature = "raft"))]
#[doc(inline)]
pub use credentials::{Credentials, Identity};
pub use error::{BoxError, Error, Result, one_line};
pub use event::{Metadata, ServiceEvent};
pub use instance::Instance;
pub use leader::LeaderPolicy;
pub use lock::Lock;
pub use lookup::resolve;
pub use name::{InstanceId, ServiceName};
pub use record::rewritten;
pub use registration::{Registration, RegistrationStatus};
pub use registry::{RegisterOptions, Registry};
#[cfg(any(
    feature = "http",
    feature = "raft",
    feature = "etcd",
    feature = "zookeeper"
))]
pub use secret::Secret;
pub use service::ServiceConfig;
pub use source::{InstanceSet, Source, StaticSource, follow_always};
