#![doc = include_str!("../README.md")]

mod address_filter;
pub mod build;
pub mod builder;
mod buildpack;
mod cache;
mod console;
mod deploy;
mod error;
pub mod garbage;
mod git;
mod http;
mod process;
pub mod procfile;
mod push;
mod pusher;
mod receiver;
mod registry;
mod release;
pub mod slug;
pub mod ssh;
mod static_server;
mod submodules;

pub use console::Console;
pub use error::{Error, Result};
pub use flynn_discovery::BoxError;
#[doc(no_inline)]
pub use flynn_host::blob;
pub use git::MAX_PUSH_BYTES;
use process::ProcessGroup;
pub use receiver::{DEFAULT_PATH, Receiver, ReceiverBuilder, TURN_TIMEOUT};
pub use registry::parts_of;
pub use static_server::StaticServer;
