//! Runs a program while it is registered.

use flynn_discovery::Registry;

use crate::{
    Announcement, Error, Program, Result, Signals,
    announce::Announced,
    signals::{comes_from_terminal, is_end},
};

/// Runs `program` and registers `announcement` while it runs; gives the exit status to end with.
///
/// The program inherits our input and output, and gets our signals. When it ends, the instances are deregistered at once. On TERM or
/// INT they are deregistered first, so that no new work arrives while the program finishes.
///
/// # Errors
///
/// [`Error::Spawn`] when the program cannot be started. When the registry refuses for good, the program is stopped and
/// the refusal is the error.
pub async fn exec(
    registry: &Registry,
    announcement: &Announcement,
    program: &Program,
    signals: &mut Signals,
) -> Result<u8> {
    let keepers = announcement.prepare(registry)?;
    let mut process = program.start(&[])?;
    let mut announced = Some(Announced::start(keepers));
    loop {
        tokio::select! {
            status = process.exited() => {
                end(announced.take()).await;
                return status;
            }
            signal = signals.next() => {
                if is_end(signal) {
                    end(announced.take()).await;
                }
                if !comes_from_terminal(signal) {
                    process.signal(signal);
                }
            }
            error = failed(announced.as_mut()) => match error {
                Error::Replaced { .. } => {
                    // Let the program run: it may still have clients.
                    tracing::warn!("{error}");
                }
                error => {
                    end(announced).await;
                    process.stop().await?;
                    return Err(error);
                }
            },
        }
    }
}

async fn end(announced: Option<Announced>) {
    if let Some(announced) = announced {
        announced.end().await;
    }
}

async fn failed(announced: Option<&mut Announced>) -> Error {
    match announced {
        Some(announced) => announced.failed().await,
        None => std::future::pending().await,
    }
}
