//! The command lines about variables.

use clap::Subcommand;

/// `flynn env …`
#[derive(Debug, Subcommand)]
pub(crate) enum EnvCommand {
    /// Print one variable.
    Get {
        /// Its name.
        name: String,
        /// Print it also if it is a secret.
        #[arg(long)]
        reveal: bool,
    },
    /// Set variables.
    Set {
        /// The variables.
        #[arg(required = true, value_name = "NAME=VALUE")]
        vars: Vec<String>,
        /// Store them sealed, and hide them until they are unset. A NAME alone is asked for, or read from standard input.
        #[arg(long)]
        secret: bool,
    },
    /// Make variables secret that are set already, also in earlier releases; the jobs are replaced.
    Seal {
        /// Their names.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
    /// Remove variables.
    Unset {
        /// Their names.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
}
