//! Everything of this crate, seen from outside.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on must fail")]

mod agendas;
mod bad_input;
mod batches;
mod budgets;
mod checker;
mod clusters;
mod cron;
mod cut_off;
mod draining;
mod drivers;
mod fixture;
mod full_hosts;
mod gangs;
mod leaving;
mod multitudes;
mod omni;
mod own;
mod parity;
mod placement;
mod preemption;
mod quotas;
mod rebalancing;
mod releases;
mod remote;
mod restarting;
mod rules;
mod safety;
mod services;
mod simulation;
mod snapshots;
mod stored;
mod transactions;
