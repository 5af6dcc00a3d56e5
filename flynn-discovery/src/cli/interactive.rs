//! Attaches the standard streams, and the user's terminal if there is one, to a remote program.

use std::{
    io::{self, IsTerminal, Write},
    process::ExitCode,
    time::Duration,
};

use anyhow::{Result, bail};
use bytes::{Bytes, BytesMut};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use tokio::{
    io::{AsyncReadExt, AsyncWrite, AsyncWriteExt, Stdin},
    signal::unix::{Signal, SignalKind, signal},
    time::{Instant, sleep},
};

/// Rows and columns of the user's terminal; `None` if standard input or output is something else, such as a pipe.
#[must_use]
pub fn terminal_size() -> Option<(u16, u16)> {
    if !(io::stdin().is_terminal() && io::stdout().is_terminal()) {
        return None;
    }
    let size = tcgetwinsize(io::stdout()).ok();
    Some(size.map_or((0, 0), |size| (size.ws_row, size.ws_col)))
}

/// Passes the user's input to `send` until `output` ends. If there is a terminal, it is put into raw mode, so that the
/// remote program gets every key, ctrl-C too. The terminal is always restored.
///
/// # Errors
///
/// The error of `output`, or of reading the input; or this command got a signal to end while the terminal was in raw mode.
pub async fn lend<E>(
    output: impl Future<Output = Result<ExitCode>>,
    send: impl AsyncFnMut(Input) -> Result<(), E>,
) -> Result<ExitCode> {
    converse(User::listen(terminal_size().is_some())?, output, send).await
}

/// As [`lend`], for a remote program without a terminal: the local terminal still edits lines, and turns ctrl-C into a
/// signal.
///
/// # Errors
///
/// The error of `output`, or of reading the input.
pub async fn lend_streams<E>(
    output: impl Future<Output = Result<ExitCode>>,
    send: impl AsyncFnMut(Input) -> Result<(), E>,
) -> Result<ExitCode> {
    converse(User::listen(false)?, output, send).await
}

/// As [`lend_streams`], for a remote program without input: only signals are passed on. Standard input is not read, so it
/// is left for the next command.
///
/// # Errors
///
/// The error of `output`, or of listening for signals.
pub async fn lend_output<E>(
    output: impl Future<Output = Result<ExitCode>>,
    send: impl AsyncFnMut(Input) -> Result<(), E>,
) -> Result<ExitCode> {
    let mut user = User::listen(false)?;
    user.is_open = false;
    converse(user, output, send).await
}

async fn converse<E>(
    mut user: User,
    output: impl Future<Output = Result<ExitCode>>,
    mut send: impl AsyncFnMut(Input) -> Result<(), E>,
) -> Result<ExitCode> {
    let input = async {
        const GIVEN_UP: &str = "stopped by a signal; the remote program may still run";
        // A signal waits behind buffered input, unless all of that fits into the remote program's pipe.
        let (mut sent_bytes, mut first_signal) = (0, None);
        loop {
            let input = user.next().await?;
            if let Input::Data(data) = &input {
                sent_bytes += data.len();
            }
            if sent_bytes > PIPE_BYTES
                && matches!(input, Input::Signal(_))
                && first_signal.get_or_insert_with(Instant::now).elapsed() >= STALLED
                && !io::stdin().is_terminal()
            {
                bail!(GIVEN_UP);
            }
            let sent = tokio::select! {
                biased;
                sent = send(input) => sent,
                () = user.gives_up() => bail!(GIVEN_UP),
            };
            if sent.is_err() {
                // The output says why.
                std::future::pending::<()>().await;
            }
        }
    };
    let ended = tokio::select! {
        ended = output => ended,
        failed = input => failed,
    };
    if ended.is_err() {
        user.clear_up();
    }
    ended
}

/// Writes output of the remote program to a standard stream.
///
/// # Errors
///
/// When nobody reads it any more.
pub async fn write(mut to: impl AsyncWrite + Unpin, bytes: &[u8]) -> io::Result<()> {
    to.write_all(bytes).await?;
    to.flush().await
}

/// The user's standard input, signals and terminal.
struct User {
    /// The terminal's settings before raw mode; `None` if it is not in raw mode.
    before: Option<Termios>,
    stdin: Stdin,
    buffer: BytesMut,
    is_open: bool,
    is_resized: bool,
    resized: Signal,
    interrupt: Signal,
    terminate: Signal,
    /// Handled only in raw mode; otherwise SIGHUP has its default effect.
    hang_up: Option<Signal>,
}

/// One input from the user.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(
    clippy::exhaustive_enums,
    reason = "whoever lends a terminal must pass on all of it"
)]
pub enum Input {
    /// Bytes of standard input; empty at its end.
    Data(Bytes),
    /// A signal to pass on. Sent only when the terminal is not in raw mode.
    Signal(u32),
    /// The terminal has so many rows and columns now.
    Resize(u16, u16),
}

impl User {
    /// Listens to standard input and signals, and enters raw mode if the remote program `has_terminal`.
    fn listen(has_terminal: bool) -> io::Result<Self> {
        let mut user = Self {
            before: None,
            stdin: tokio::io::stdin(),
            buffer: BytesMut::new(),
            is_open: true,
            // The terminal may have been resized since the program was requested.
            is_resized: has_terminal,
            resized: signal(SignalKind::window_change())?,
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hang_up: match has_terminal {
                true => Some(signal(SignalKind::hangup())?),
                false => None,
            },
        };
        if has_terminal {
            let before = tcgetattr(io::stdin())?;
            let mut raw = before.clone();
            raw.make_raw();
            user.before = Some(before);
            tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
        }
        Ok(user)
    }

    /// The next input. After an error, this command must restore the terminal and end.
    async fn next(&mut self) -> Result<Input> {
        const STOPPED: &str = "stopped by a signal; the remote program was told to end, too";
        let signal = loop {
            if std::mem::take(&mut self.is_resized)
                && let Some((rows, columns)) = terminal_size()
            {
                return Ok(Input::Resize(rows, columns));
            }
            self.buffer.reserve(MAX_INPUT);
            tokio::select! {
                read = self.stdin.read_buf(&mut self.buffer), if self.is_open => match read {
                    // Another program has made the shared file non-blocking.
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => sleep(RETRY).await,
                    // Half a file must not look complete. An error of a terminal ends its input.
                    Err(error) if !io::stdin().is_terminal() => bail!("cannot read the input: {error}"),
                    read => {
                        self.is_open = read.is_ok_and(|length| length > 0);
                        return Ok(Input::Data(self.buffer.split().freeze()));
                    }
                },
                _ = self.resized.recv() => self.is_resized = self.before.is_some(),
                _ = self.interrupt.recv() => break SignalKind::interrupt(),
                _ = self.terminate.recv() => break SignalKind::terminate(),
                () = received(&mut self.hang_up) => bail!(STOPPED),
            }
        };
        match self.before {
            None => Ok(Input::Signal(signal.as_raw_value().unsigned_abs())),
            Some(_) => bail!(STOPPED),
        }
    }

    /// Ends at a signal, but not at once: while the remote program reads, the signal is passed on behind the input.
    async fn gives_up(&mut self) {
        sleep(STALLED).await;
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
            () = received(&mut self.hang_up) => {}
        }
    }

    /// Resets the terminal after a program that ended abruptly: leaves the alternate screen, shows the cursor, turns
    /// mouse reports off, and begins a new line.
    fn clear_up(&self) {
        if self.before.is_some() {
            let mut out = io::stdout();
            let _ = out.write_all(CLEAR_UP).and_then(|()| out.flush());
        }
    }
}

impl Drop for User {
    fn drop(&mut self) {
        if let Some(before) = &self.before {
            let _ = tcsetattr(io::stdin(), OptionalActions::Now, before);
        }
    }
}

async fn received(signal: &mut Option<Signal>) {
    match signal {
        Some(signal) => drop(signal.recv().await),
        None => std::future::pending().await,
    }
}

const MAX_INPUT: usize = 16 * 1024;
/// The remote program counts as not reading when a piece of input, or the effect of a signal, takes so long.
const STALLED: Duration = Duration::from_secs(3);
const PIPE_BYTES: usize = 64 * 1024;
const RETRY: Duration = Duration::from_millis(20);
/// Escape sequences of xterm and compatible terminals.
const CLEAR_UP: &[u8] = b"\x1b[?47l\x1b[?25h\x1b[?1000;1002;1003;1006;2004l\x1b[0m\r\n\x1b[J";
