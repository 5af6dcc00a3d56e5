//! The access log. Requests put records into a bounded queue; one thread formats them and writes them in batches.
//!
//! A log that cannot be written costs lines, never requests.

use std::{
    fmt,
    io::Write,
    net::SocketAddr,
    sync::Arc,
    thread,
    time::{Duration, Instant, SystemTime},
};

use jiff::Timestamp;
use parking_lot::{Condvar, Mutex};
use tokio::{sync::Notify, time::timeout};

/// One finished request.
#[derive(Debug)]
pub(crate) struct Record<'r> {
    pub(crate) id: &'r str,
    /// The `parent_ref` of its route.
    pub(crate) parent: &'r str,
    /// The id of the trace that it belongs to.
    pub(crate) trace: &'r str,
    pub(crate) host: &'r str,
    pub(crate) client: &'r str,
    /// The request line, and what follows it.
    pub(crate) request: &'r [u8],
    pub(crate) facts: Facts,
}

/// The part of a record that has a fixed size.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Facts {
    pub(crate) ended: Instant,
    pub(crate) duration: Duration,
    pub(crate) status: u16,
    pub(crate) bytes: u64,
    pub(crate) backend: Option<SocketAddr>,
}

/// The queue, and the thread that empties it until this is dropped.
pub(crate) struct AccessLog(Arc<Shared>);

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    /// Signalled when the queue gets its first line, and when it is closed.
    is_filled: Condvar,
    /// Signalled when the thread has written everything and ended.
    is_written: Notify,
}

#[derive(Default)]
struct Queue {
    lines: Vec<Line>,
    /// The texts of all lines, one after the other.
    text: Vec<u8>,
    dropped: u64,
    is_closed: bool,
}

struct Line {
    facts: Facts,
    /// How long parent, id, trace, host, client, method and path are.
    lengths: [usize; 7],
}

/// The length of the queue; further lines are dropped.
const MAX_LINES: usize = 4096;

/// Longer paths are cut.
const MAX_PATH: usize = 1024;

/// Longer methods are cut. Clients may send any token as a method.
const MAX_METHOD: usize = 32;

/// How long lines are collected before they are written.
const PAUSE: Duration = Duration::from_millis(10);

impl AccessLog {
    /// Writes lines to `output`, which may block.
    pub(crate) fn start(output: impl Write + Send + 'static) -> std::io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let writer = Arc::clone(&shared);
        let run = move || {
            writer.run(output);
            writer.is_written.notify_one();
        };
        thread::Builder::new()
            .name("access-log".to_owned())
            .spawn(run)?;
        Ok(Self(shared))
    }

    /// Adds a line; `false`: there is no room for it.
    pub(crate) fn push(&self, record: &Record<'_>) -> bool {
        let (method, path) = method_and_path(record.request);
        let texts = [
            record.parent.as_bytes(),
            record.id.as_bytes(),
            record.trace.as_bytes(),
            record.host.as_bytes(),
            record.client.as_bytes(),
            method,
            path,
        ];
        let mut queue = self.0.queue.lock();
        if queue.lines.len() >= MAX_LINES {
            queue.dropped += 1;
            return false;
        }
        texts
            .iter()
            .for_each(|text| queue.text.extend_from_slice(text));
        queue.lines.push(Line {
            facts: record.facts,
            lengths: texts.map(<[u8]>::len),
        });
        if queue.lines.len() == 1 {
            self.0.is_filled.notify_one();
        }
        true
    }

    /// Closes the log, and waits a moment for the remaining lines to be written.
    pub(crate) async fn finish(&self) {
        const PATIENCE: Duration = Duration::from_secs(1);
        self.close();
        // An output that is still blocked then would block the shutdown for ever.
        let _ = timeout(PATIENCE, self.0.is_written.notified()).await;
    }

    fn close(&self) {
        self.0.queue.lock().is_closed = true;
        self.0.is_filled.notify_one();
    }
}

impl Drop for AccessLog {
    fn drop(&mut self) {
        self.close();
    }
}

impl fmt::Debug for AccessLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AccessLog(..)")
    }
}

impl Shared {
    fn run(&self, mut output: impl Write) {
        let (mut batch, mut text) = (Queue::default(), Vec::new());
        while self.take(&mut batch) {
            text.clear();
            batch.write(&mut text);
            // There is nowhere to report that the log cannot be written.
            let _ = output.write_all(&text).and_then(|()| output.flush());
            if !batch.is_closed {
                thread::sleep(PAUSE);
            }
        }
    }

    /// Waits for lines and swaps them into `batch`. Returns `false` when the log is closed and empty.
    fn take(&self, batch: &mut Queue) -> bool {
        batch.lines.clear();
        batch.text.clear();
        let mut queue = self.queue.lock();
        while queue.lines.is_empty() && !queue.is_closed {
            self.is_filled.wait(&mut queue);
        }
        batch.dropped = 0;
        batch.is_closed = queue.is_closed;
        std::mem::swap(&mut *queue, batch);
        !batch.lines.is_empty()
    }
}

impl Queue {
    fn write(&self, out: &mut Vec<u8>) {
        let (now, clock) = now();
        let mut rest = &self.text[..];
        for Line { facts, lengths } in &self.lines {
            let [parent, id, trace, host, client, method, path] = lengths.map(|length| {
                let (text, after) = rest.split_at(length);
                rest = after;
                String::from_utf8_lossy(text)
            });
            let time = now - clock.saturating_duration_since(facts.ended);
            let micros = facts.duration.as_micros();
            // Writing to a vector cannot fail.
            let _ = write!(out, "{time:.6}  INFO request ");
            if !parent.is_empty() {
                let _ = write!(out, "{} ", access_log_marker(&parent));
            }
            let _ = write!(
                out,
                "id={id:?} method={method:?} host={host:?} path={path:?} status={}",
                facts.status
            );
            if let Some(backend) = facts.backend {
                let _ = write!(out, " backend={backend}");
            }
            let _ = write!(
                out,
                " bytes={} duration_us={micros} client={client:?}",
                facts.bytes
            );
            if !trace.is_empty() {
                let _ = write!(out, " trace={trace}");
            }
            out.push(b'\n');
        }
        if self.dropped > 0 {
            let _ = writeln!(
                out,
                "{now:.6}  WARN {} lines of this log were dropped: they were written faster than read",
                self.dropped
            );
        }
    }
}

/// The text that marks the access log's lines about the routes with this `parent_ref`. No client can put it into another line:
/// quotes in a request's fields are escaped.
#[must_use]
pub fn access_log_marker(parent_ref: &str) -> String {
    format!("parent={parent_ref:?}")
}

/// The current time on the wall clock and on the monotonic clock.
#[expect(clippy::disallowed_methods, reason = "a log tells the time of day")]
fn now() -> (Timestamp, Instant) {
    let now = Timestamp::try_from(SystemTime::now()).unwrap_or_default();
    (now, Instant::now())
}

/// The first two words of a request, the path without its query.
fn method_and_path(request: &[u8]) -> (&[u8], &[u8]) {
    let line = request.split(|b| *b == b'\r').next().unwrap_or_default();
    let mut words = line.split(|b| *b == b' ');
    let method = words.next().unwrap_or_default();
    let path = words.next().unwrap_or_default();
    let path = path.split(|b| *b == b'?').next().unwrap_or_default();
    (
        &method[..method.len().min(MAX_METHOD)],
        &path[..path.len().min(MAX_PATH)],
    )
}
