//! Passes dumps and keys on in small pieces. A client can make a value or a name larger than our memory, and this process runs the
//! servers of other clients, too.

use std::io;

use flynn_discovery::http::Secret;
use redis::{Cmd, cmd};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufStream},
    net::TcpStream,
    time::{Instant, sleep, timeout},
};

use super::{
    PORT, USER,
    dump::{ANSWER, MAX_REFUSED, PAUSE},
};
use crate::{keep_alive::connect, server::parts};

/// A connection to a server, whose answers are read line by line.
pub(super) struct Stream(BufStream<TcpStream>);

impl Stream {
    pub(super) async fn open(addr: &str, secret: &Secret) -> io::Result<Self> {
        let server = connect(parts(addr, PORT)).await?;
        server.set_nodelay(true)?;
        let mut this = Self(BufStream::with_capacity(BUFFER, BUFFER, server));
        this.ask(cmd("AUTH").arg((USER, secret.expose()))).await?;
        Ok(this)
    }

    /// Returns the first line of the answer, unless that is an error.
    pub(super) async fn ask(&mut self, command: &Cmd) -> io::Result<String> {
        self.0.write_all(&command.get_packed_command()).await?;
        self.0.flush().await?;
        let line = self.line().await?;
        match line.strip_prefix('-') {
            Some(error) => Err(io::Error::other(error)),
            None => Ok(line),
        }
    }

    /// The next line that is not empty. A server sends empty ones while it prepares a dump.
    async fn line(&mut self) -> io::Result<String> {
        let mut line = Vec::new();
        while line.trim_ascii().is_empty() {
            line.clear();
            if (&mut self.0)
                .take(MAX_LINE)
                .read_until(b'\n', &mut line)
                .await?
                == 0
            {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(String::from_utf8_lossy(line.trim_ascii()).into_owned())
    }

    /// Passes on the next `bytes`, and does not flush `to`.
    pub(super) async fn copy(
        &mut self,
        mut bytes: u64,
        to: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> io::Result<()> {
        while bytes > 0 {
            let piece = self.0.fill_buf().await?;
            let count = piece.len().min(bytes.try_into().unwrap_or(usize::MAX));
            if count == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            to.write_all(&piece[..count]).await?;
            self.0.consume(count);
            bytes -= count as u64;
        }
        Ok(())
    }
}

/// The length of a string (`$`) or of an array (`*`), from its first line.
pub(super) fn length(line: &str, kind: char) -> io::Result<u64> {
    let length = line.strip_prefix(kind).and_then(|it| it.parse().ok());
    length.ok_or_else(|| io::Error::other(format!("it sent no data, but {line:?}")))
}

/// Copies the keys of a database with their times of expiry. It waits while `to` refuses writes because its sync lags.
pub(super) async fn copy_keys(
    database: &str,
    from: &mut Stream,
    to: &mut Stream,
) -> io::Result<()> {
    for server in [&mut *from, &mut *to] {
        timeout(ANSWER, server.ask(cmd("SELECT").arg(database))).await??;
    }
    let (mut cursor, mut deadline) = ("0".to_owned(), Instant::now() + MAX_REFUSED);
    loop {
        match timeout(ANSWER * 2, copy_batch(&cursor, from, to)).await?? {
            Some(next) if next == "0" => return Ok(()),
            Some(next) => (cursor, deadline) = (next, Instant::now() + MAX_REFUSED),
            None if Instant::now() < deadline => sleep(PAUSE).await,
            None => {
                return Err(io::Error::other(
                    "it takes no writes, because its sync lags",
                ));
            }
        }
    }
}

/// Copies the keys at a cursor of `SCAN`, and returns the next cursor. `None` if the batch must be repeated.
async fn copy_batch(
    cursor: &str,
    from: &mut Stream,
    to: &mut Stream,
) -> io::Result<Option<String>> {
    let list = (LIST, 0, cursor, BATCH_KEYS, BATCH_BYTES);
    let keys = length(&from.ask(cmd("EVAL").arg(list)).await?, '*')? / 3;
    length(&from.line().await?, '$')?;
    let next = from.line().await?;
    let restore = format!(
        "*6\r\n$4\r\nEVAL\r\n${}\r\n{RESTORE}\r\n$1\r\n1\r\n",
        RESTORE.len()
    );
    for _ in 0..keys {
        to.0.write_all(restore.as_bytes()).await?;
        for _ in 0..3 {
            let bytes = length(&from.line().await?, '$')?;
            to.0.write_all(format!("${bytes}\r\n").as_bytes()).await?;
            from.copy(bytes + 2, &mut to.0).await?;
        }
    }
    to.0.flush().await?;
    let mut lags = false;
    for _ in 0..keys {
        match to.line().await? {
            answer if answer == "+OK" => {}
            answer if answer.starts_with("-NOREPLICAS") => lags = true,
            answer => return Err(io::Error::other(answer.trim_start_matches('-'))),
        }
    }
    Ok((!lags).then_some(next))
}

/// Answers with the next cursor, and each key's name, time of expiry and value. It lists fewer keys if they are large.
/// Lua's numbers are floats, and the latest time of expiry would be rounded up to one that Redis refuses.
const LIST: &str = "
    local count, found = tonumber(ARGV[2])
    repeat
        found = redis.call('SCAN', ARGV[1], 'COUNT', count)
        local bytes = 0
        for _, key in ipairs(found[2]) do
            bytes = bytes + (redis.call('MEMORY', 'USAGE', key) or 0)
        end
        count = math.floor(count / 4)
    until bytes <= tonumber(ARGV[3]) or count == 0
    local answer = {found[1]}
    for _, key in ipairs(found[2]) do
        local expiry, value = redis.call('PEXPIRETIME', key), redis.call('DUMP', key)
        if value then
            table.insert(answer, key)
            table.insert(answer, string.format('%.0f', math.min(math.max(expiry, 0), 2 ^ 62)))
            table.insert(answer, value)
        end
    end
    return answer";

/// Unlike `MIGRATE`, a script may exceed `maxmemory`: a backup of a full server must fit in again.
const RESTORE: &str = "#!lua flags=allow-oom\nreturn redis.call('RESTORE', KEYS[1], ARGV[1], ARGV[2], 'REPLACE', 'ABSTTL')";

/// About so many keys are copied at a time, if they have no more than [`BATCH_BYTES`].
const BATCH_KEYS: u32 = 500;
const BATCH_BYTES: u64 = 4 << 20;
const BUFFER: usize = 64 << 10;
const MAX_LINE: u64 = 1024;
