//! The command lines of `flynn deploy` and `flynn webhook`.

use clap::Subcommand;

/// `flynn deploy …`
#[derive(Debug, Subcommand)]
pub(crate) enum DeployCommand {
    /// An image, such as nginx:1.27 or registry.example.com/shop:4
    Image {
        /// Its name, as `docker pull` takes it.
        image: String,
        /// Log in to its registry as this user; the password is read from standard input.
        #[arg(long)]
        username: Option<String>,
    },
}

/// `flynn webhook …`
#[derive(Debug, Subcommand)]
pub(crate) enum WebhookCommand {
    /// Show it, and what its last build wrote.
    Show,
    /// Name the repository, and get the URL and the secret to enter there.
    Add {
        /// Where it can be cloned from: https://…
        repository: String,
        /// The branch to deploy.
        #[arg(short, long, default_value = "main")]
        branch: String,
    },
    /// Deploy the branch now, without a push.
    Deploy,
    /// Deploy nothing any more when somebody pushes there.
    Remove,
}
