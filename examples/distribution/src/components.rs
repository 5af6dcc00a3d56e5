//! The platform's parts, each a job of its own: their settings, and how each is built from the crates.

pub mod controller;
pub mod datastores;
pub(crate) mod job_env;
pub mod receive;
pub mod router;
pub mod scheduler;
