//! The command line of `flynn alert`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

/// `flynn alert …`
#[derive(Debug, Args)]
pub(crate) struct AlertArgs {
    /// Manage the receivers that are told about the cluster itself and about all apps.
    #[arg(long, global = true)]
    pub(crate) all_apps: bool,
    /// List if left out.
    #[command(subcommand)]
    pub(crate) command: Option<AlertCommand>,
}

/// What `flynn alert` can do.
#[derive(Debug, Subcommand)]
pub(crate) enum AlertCommand {
    /// List the receivers with their last errors, and what is wrong now.
    List,
    /// Tell a receiver when a problem begins, and when it is over.
    ///
    /// smtp://USER:PASSWORD@HOST:587?to=ADDRESS  e-mail with STARTTLS; smtps:// for port 465
    /// https://HOST/PATH                         a webhook that gets JSON
    /// slack+https://HOST/PATH                   Slack, or a chat with Slack's webhooks
    /// heartbeat+https://HOST/PATH               called every minute while the platform works; needs --all-apps
    #[command(verbatim_doc_comment)]
    #[allow(rustdoc::bare_urls, reason = "this is the command's help")]
    Add {
        /// Where alerts go; - reads it from standard input, which keeps a password out of the shell's history.
        url: String,
        /// Trust only the authority with this certificate (PEM) about the receiver.
        #[arg(long, value_name = "FILE")]
        authority: Option<PathBuf>,
    },
    /// Send a test message to each receiver.
    Test,
    /// Remove a receiver.
    Remove {
        /// Its id, the beginning of that, or its URL as listed.
        receiver: String,
    },
}
