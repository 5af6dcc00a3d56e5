//! What can go wrong.

use flynn_controller::http::ClientError;

/// What can go wrong.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// This machine lacks something: a port, a temporary directory, a thread.
    #[error("could not start the platform")]
    Start {
        /// The cause.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The controller refused a request, or an app did not answer with success.
    #[error(transparent)]
    Request(#[from] ClientError),
    /// The jobs of an app did not come up.
    #[error("app {app} is not up: {why}")]
    NotUp {
        /// The app's name.
        app: String,
        /// What the controller knows about the cause.
        why: String,
    },
}

/// The result of this crate's operations.
pub type Result<T, E = Error> = std::result::Result<T, E>;

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;
