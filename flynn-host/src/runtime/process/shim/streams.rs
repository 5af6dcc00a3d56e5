//! The standard streams of a process of the job: pipes, or a terminal.

use std::{
    fs::{self, File},
    io::{self, IoSliceMut, Write},
    mem::MaybeUninit,
    os::{
        fd::OwnedFd,
        unix::{
            net::{UnixListener, UnixStream},
            process::CommandExt,
        },
    },
    process::{Command, Stdio},
    sync::Arc,
};

use parking_lot::Mutex;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    fs::Mode,
    io::ioctl_fionbio,
    net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg},
    pty::{OpenptFlags, grantpt, ioctl_tiocgptpeer, openpt, unlockpt},
    termios::{Winsize, tcsetwinsize},
};

use super::{super::output::Output, spawn};
use crate::{
    attach::Channel,
    runtime::{Process, TerminalSize, oci::CONSOLE},
};

/// The standard streams of one process.
pub(super) struct Streams {
    pub(super) output: Output,
    pub(super) has_terminal: bool,
    pub(super) has_stdin: bool,
    input: Mutex<Input>,
}

#[derive(Default)]
struct Input {
    /// Our end of a pipe or of the terminal, while it is open.
    file: Option<Arc<File>>,
    size: TerminalSize,
}

/// Our ends of a process's streams.
pub(super) enum Ends {
    /// Standard input, output and error.
    Pipes([Option<File>; 3]),
    Terminal(File),
    /// A container runtime sends the terminal here.
    Awaited(UnixListener),
}

impl Streams {
    pub(super) fn new(process: &Process, output: Output) -> Self {
        Self {
            output,
            has_terminal: process.has_terminal,
            has_stdin: process.has_stdin,
            input: Mutex::default(),
        }
    }

    /// The size of the terminal, if there is one.
    pub(super) fn terminal_size(&self) -> Option<TerminalSize> {
        self.has_terminal.then(|| self.input.lock().size)
    }

    /// Gives a command that is about to start its streams.
    pub(super) fn prepare(&self, command: &mut Command) -> io::Result<Ends> {
        if self.has_terminal {
            return self.open_terminal(command);
        }
        let (mut stdin, mut feeding) = (Stdio::null(), None);
        if self.has_stdin {
            let (theirs, ours) = pipe()?;
            (stdin, feeding) = (theirs.into(), Some(ours));
        }
        let ((output, stdout), (errors, stderr)) = (pipe()?, pipe()?);
        command.stdin(stdin).stdout(stdout).stderr(stderr);
        Ok(Ends::Pipes([feeding, Some(output), Some(errors)]))
    }

    /// The same for the command of a container runtime, which makes the terminal itself.
    pub(super) fn prepare_runtime(&self, command: &mut Command) -> io::Result<Ends> {
        if !self.has_terminal {
            return self.prepare(command);
        }
        let _ = fs::remove_file(CONSOLE);
        let listener = UnixListener::bind(CONSOLE)?;
        // When the runtime has ended, it has connected, or never will.
        listener.set_nonblocking(true)?;
        let command = command.stdin(Stdio::null());
        command.stdout(Stdio::null()).stderr(Stdio::null());
        Ok(Ends::Awaited(listener))
    }

    fn open_terminal(&self, command: &mut Command) -> io::Result<Ends> {
        let (ours, theirs) = open_terminal(self.input.lock().size)?;
        let command = command.stdin(theirs.try_clone()?);
        command.stdout(theirs.try_clone()?).stderr(theirs);
        let take_terminal = || -> io::Result<()> {
            rustix::process::setsid()?;
            Ok(rustix::process::ioctl_tiocsctty(rustix::stdio::stdin())?)
        };
        #[expect(
            unsafe_code,
            reason = "only the new process can make the terminal its own, which ctrl-C needs"
        )]
        // SAFETY: `setsid` and `ioctl` are async-signal-safe, and nothing is allocated or locked.
        unsafe {
            command.pre_exec(take_terminal);
        }
        Ok(Ends::Terminal(ours.into()))
    }

    /// Reads and writes the streams of a command that has started.
    pub(super) fn connect(self: &Arc<Self>, ends: Ends) -> io::Result<()> {
        let both = |ours: File| io::Result::Ok([Some(ours.try_clone()?), Some(ours), None]);
        let [stdin, stdout, stderr] = match ends {
            Ends::Pipes(pipes) => pipes,
            Ends::Terminal(ours) => both(ours)?,
            Ends::Awaited(listener) => {
                let ours = receive(&listener)?;
                // Some container runtimes set the size late, or never.
                tcsetwinsize(&ours, window(self.input.lock().size))?;
                both(ours)?
            }
        };
        if let Some(stdin) = &stdin {
            // See `feed`. Our ends of a terminal share this.
            ioctl_fionbio(stdin, true)?;
        }
        self.input.lock().file = stdin.map(Arc::new);
        for (channel, stream) in [(Channel::Stdout, stdout), (Channel::Stderr, stderr)] {
            let Some(stream) = stream else { continue };
            let streams = Arc::clone(self);
            self.output.expect_stream();
            spawn(move || streams.output.pump(channel, stream))
                .inspect_err(|_| self.output.end_stream())?;
        }
        Ok(())
    }

    /// Writes to the standard input. Empty `bytes` close it.
    ///
    /// # Errors
    ///
    /// When the client has left and the process does not read what is left of its input.
    pub(super) fn feed(&self, bytes: &[u8], client: &UnixStream) -> io::Result<()> {
        let mut bytes = match bytes {
            [] if self.has_terminal => END_OF_INPUT,
            [] => {
                self.end_input();
                return Ok(());
            }
            bytes => bytes,
        };
        // Not locked while it waits: others may change the size, or end the input.
        let Some(file) = self.input.lock().file.clone() else {
            return Ok(());
        };
        while !bytes.is_empty() {
            match (&*file).write(bytes) {
                Ok(count) => bytes = &bytes[count..],
                Err(e)
                    if e.kind() == io::ErrorKind::WouldBlock && wait_for_room(&file, client)? => {}
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => {
                    self.end_input();
                    break;
                }
            }
        }
        Ok(())
    }

    pub(super) fn end_input(&self) {
        self.input.lock().file = None;
    }

    pub(super) fn resize(&self, size: TerminalSize) {
        let mut input = self.input.lock();
        input.size = size;
        if let (true, Some(file)) = (self.has_terminal, &input.file) {
            let _ = tcsetwinsize(file, window(size));
        }
    }
}

/// Waits until a process has read some of its input; not for long once the client has left. Returns false if nobody is left
/// to read it.
fn wait_for_room(file: &File, client: &UnixStream) -> io::Result<bool> {
    let mut room = [
        PollFd::new(file, PollFlags::OUT),
        PollFd::new(client, PollFlags::RDHUP),
    ];
    poll(&mut room, None)?;
    // Writes to a terminal that no process has open any more do not fail. They find no room, for ever.
    if room[0].revents().contains(PollFlags::HUP) {
        return Ok(false);
    }
    let has_room = !room[0].revents().is_empty();
    if has_room || poll(&mut room[..1], Some(&READ_TIMEOUT))? > 0 {
        return Ok(true);
    }
    Err(io::ErrorKind::BrokenPipe.into())
}

/// The reading and the writing end of a pipe. Its mode lets the job open it anew, as nginx opens `/dev/stderr`. Others have no path to it.
fn pipe() -> io::Result<(File, File)> {
    let (reader, writer) = io::pipe()?;
    rustix::fs::fchmod(&reader, Mode::from_raw_mode(0o666))?;
    Ok((OwnedFd::from(reader).into(), OwnedFd::from(writer).into()))
}

/// Opens a pseudo-terminal; returns its master and its slave.
pub(in crate::runtime) fn open_terminal(size: TerminalSize) -> io::Result<(OwnedFd, OwnedFd)> {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let ours = openpt(flags)?;
    grantpt(&ours)?;
    unlockpt(&ours)?;
    tcsetwinsize(&ours, window(size))?;
    let theirs = ioctl_tiocgptpeer(&ours, flags)?;
    Ok((ours, theirs))
}

/// Receives our end of the terminal that a container runtime has made.
fn receive(listener: &UnixListener) -> io::Result<File> {
    let (connection, _) = listener.accept()?;
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut sent = RecvAncillaryBuffer::new(&mut space);
    // Its name comes with it.
    let mut name = [0; 256];
    let mut name = [IoSliceMut::new(&mut name)];
    recvmsg(&connection, &mut name, &mut sent, RecvFlags::CMSG_CLOEXEC)?;
    let files = sent.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(files) => Some(files),
        _ => None,
    });
    let terminal = files.flatten().next();
    let missing = || io::Error::other("the container runtime sent no terminal");
    terminal.map(File::from).ok_or_else(missing)
}

fn window(size: TerminalSize) -> Winsize {
    Winsize {
        ws_row: size.rows,
        ws_col: size.columns,
        ws_xpixel: 0,
        ws_ypixel: 0,
    }
}

/// How long a process may take to read on, once the client that sent the input has left.
const READ_TIMEOUT: Timespec = Timespec {
    tv_sec: 1,
    tv_nsec: 0,
};
/// What ctrl-D types.
const END_OF_INPUT: &[u8] = &[4];
