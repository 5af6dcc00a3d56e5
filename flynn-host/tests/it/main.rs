//! A host with real processes, in a cell in memory.
#![allow(
    clippy::unwrap_used,
    reason = "a failed assumption of a test is a failed test"
)]

mod api;
mod artifacts;
mod blobs;
mod churn;
mod clients;
mod conformance;
mod containers;
mod docker;
mod drains;
mod fairness;
mod fixture;
mod images;
mod lifecycle;
mod limits;
mod network;
mod recovery;
mod s3;
mod seaweedfs;
mod slow;
mod stopping;
mod strangers;
mod syslog_server;
mod what_if;
mod wireguard;
