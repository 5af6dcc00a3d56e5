//! How a program runs and ends: a runtime, one sentence about a failure, and an exit status that tells bad usage from
//! failure.

use std::{
    io::{self, Write},
    process::ExitCode,
    sync::{Arc, OnceLock},
};

use anyhow::Result;
use tokio::signal::unix::{SignalKind, signal};
use tracing_appender::non_blocking::{ErrorCounter, NonBlocking, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::EnvFilter;

use super::output::note;

/// The exit status of a failure.
const FAILED: u8 = 1;
/// The exit status of a command that was not understood.
const BAD_USAGE: u8 = 2;

/// Runs a command, which logs only what `FLYNN_LOG` asks for.
pub fn command(name: &str, main: impl Future<Output = Result<ExitCode>>) -> ExitCode {
    let filter = EnvFilter::try_from_env("FLYNN_LOG").unwrap_or_else(|_| EnvFilter::new("off"));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(io::stderr)
        .init();
    run(name, main)
}

/// Runs a service: logs to standard error, works until its future ends. If nobody reads the log, lines are dropped, and the
/// service goes on.
pub fn service(name: &str, main: impl Future<Output = Result<()>>) -> ExitCode {
    let filter = EnvFilter::try_from_env("FLYNN_LOG")
        .unwrap_or_else(|_| EnvFilter::new("info,raft=warn,slog=warn"));
    // At the end, what is still in the queue is written.
    let (log, _writer) = log();
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(log)
        .with_target(false)
        .with_ansi(false)
        .init();
    run(name, async {
        main.await?;
        Ok(ExitCode::SUCCESS)
    })
}

/// Resolves with the first SIGTERM or SIGINT, and logs it.
///
/// # Errors
///
/// When the handlers cannot be installed.
pub fn shutdown() -> io::Result<impl Future<Output = ()> + Send + 'static> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        let signal = tokio::select! {
            _ = terminate.recv() => "SIGTERM",
            _ = interrupt.recv() => "SIGINT",
        };
        tracing::info!(%signal, "stopping");
    })
}

/// Runs a program's future to its end, and reports its failure.
fn run(name: &str, main: impl Future<Output = Result<ExitCode>>) -> ExitCode {
    // Enough for a small host, more where there are more cores.
    let workers = std::thread::available_parallelism().map_or(2, |cores| cores.get().clamp(2, 8));
    let result = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(workers)
        .enable_all()
        .build()
        .map_err(anyhow::Error::from)
        .and_then(|runtime| {
            let result = runtime.block_on(main);
            // A blocking read of a terminal must not keep us.
            runtime.shutdown_background();
            result
        });
    result.unwrap_or_else(|error| {
        note(&format!("{name}: {}", sentence(&error)));
        ExitCode::from(FAILED)
    })
}

/// Prints a usage error, and returns the exit status for it.
pub fn bad_usage(name: &str, why: &str) -> ExitCode {
    note(&format!("{name}: {why}"));
    ExitCode::from(BAD_USAGE)
}

/// The error and its causes in one line, without repetitions.
fn sentence(error: &anyhow::Error) -> String {
    crate::one_line(error.as_ref()).replace('\n', " ")
}

/// A queue of lines, and the thread that writes them to standard error.
fn log() -> (NonBlocking, WorkerGuard) {
    const MAX_QUEUED_LINES: usize = 4096;
    let dropped = Arc::new(OnceLock::new());
    let output = Output {
        dropped: Arc::clone(&dropped),
        told: 0,
    };
    let (log, writer) = NonBlockingBuilder::default()
        .buffered_lines_limit(MAX_QUEUED_LINES)
        .finish(output);
    dropped.get_or_init(|| log.error_counter());
    (log, writer)
}

/// Standard error, and how many lines did not get there.
struct Output {
    dropped: Arc<OnceLock<ErrorCounter>>,
    told: usize,
}

impl Write for Output {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut stderr = io::stderr().lock();
        stderr.write_all(line)?;
        let dropped = self.dropped.get().map_or(0, ErrorCounter::dropped_lines);
        if dropped > self.told {
            let new = dropped - self.told;
            writeln!(
                stderr,
                "{new} lines of this log were dropped: they were written faster than read"
            )?;
            self.told = dropped;
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn a_cause_is_said_once() {
        let error = anyhow!("connection refused")
            .context("cannot reach host1: connection refused")
            .context("list failed");
        assert_eq!(
            sentence(&error),
            "list failed: cannot reach host1: connection refused"
        );
    }
}
