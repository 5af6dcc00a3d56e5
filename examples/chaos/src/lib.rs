//! `flynn-chaos` breaks parts of a running platform on purpose, and reports what its users noticed.
//!
//! | module | what it is |
//! |---|---|
//! | `cli`, `session` | the commands, and the loop over experiments |
//! | `cell`, `plan`, `recovery` | cores: hosts and jobs; what a fault may hit; when capacity was back |
//! | `experiment`, `probe`, `checks`, [`load`], `report` | one fault, measured before, during and after |
//! | `remote`, `agent`, [`processes`] | the copy of this program on a host, which does the harm and undoes it |

mod agent;
mod cell;
mod checks;
mod cli;
mod experiment;
pub mod load;
mod plan;
mod probe;
pub mod processes;
mod recovery;
mod remote;
mod report;
mod session;

pub use self::cli::main;
