//! The client's side of `flynn-attach/0`: what comes from an attached job, and what goes to it.

use std::io;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt};

/// One thing that comes from an attached job.
#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FromJob {
    /// Bytes of its standard output.
    Stdout(Bytes),
    /// Bytes of its standard error, or what its host says about it.
    Stderr(Bytes),
    /// The job ended with this status.
    Exit(u32),
    /// The host could not attach, or could not run the job.
    Error(String),
}

/// Reads the next thing; `None` at the end of the connection.
///
/// # Errors
///
/// When the connection breaks, or does not speak the protocol.
///
/// # Cancel safety
///
/// None: a dropped call may have read half a frame.
pub async fn read(connection: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<FromJob>> {
    loop {
        let kind = match connection.read_u8().await {
            Ok(kind) => kind,
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            Err(error) => return Err(error),
        };
        match kind {
            ATTACHED | WAITING => {}
            ERROR => {
                let text = text(connection).await?;
                return Ok(Some(FromJob::Error(
                    String::from_utf8_lossy(&text).into_owned(),
                )));
            }
            DATA => {
                let stream = connection.read_u8().await?;
                let bytes = text(connection).await?;
                // An empty frame ends one stream. The exit status comes in a frame of its own.
                if !bytes.is_empty() {
                    return Ok(Some(match stream {
                        STDOUT => FromJob::Stdout(bytes),
                        _ => FromJob::Stderr(bytes),
                    }));
                }
            }
            EXIT => return Ok(Some(FromJob::Exit(connection.read_u32().await?))),
            SIGNAL | RESIZE => {
                connection.read_u32().await?;
            }
            other => {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    format!("attach frame of unknown type {other}"),
                ));
            }
        }
    }
}

/// The frame that writes to the job's standard input; without bytes, it ends the input.
///
/// # Panics
///
/// When there are 4 GiB of them.
#[must_use]
pub fn stdin(bytes: &[u8]) -> Vec<u8> {
    let length = u32::try_from(bytes.len()).expect("a frame is far below 4 GiB");
    [&[DATA, STDIN], &length.to_be_bytes()[..], bytes].concat()
}

/// The frame that sends a signal to the job.
#[must_use]
pub fn signal(number: u32) -> Vec<u8> {
    [&[SIGNAL], &number.to_be_bytes()[..]].concat()
}

/// The frame that gives the job's terminal another size.
#[must_use]
pub fn resize(rows: u16, columns: u16) -> Vec<u8> {
    [&[RESIZE], &rows.to_be_bytes()[..], &columns.to_be_bytes()].concat()
}

async fn text(connection: &mut (impl AsyncRead + Unpin)) -> io::Result<Bytes> {
    let length = connection.read_u32().await?;
    if length > MAX_FRAME_BYTES {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("attach frame of {length} bytes"),
        ));
    }
    let mut bytes = vec![0; length as usize];
    connection.read_exact(&mut bytes).await?;
    Ok(bytes.into())
}

const ATTACHED: u8 = 0;
const WAITING: u8 = 1;
const ERROR: u8 = 2;
const DATA: u8 = 3;
const SIGNAL: u8 = 4;
const EXIT: u8 = 5;
const RESIZE: u8 = 6;

const STDIN: u8 = 0;
const STDOUT: u8 = 1;

const MAX_FRAME_BYTES: u32 = 16 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn frames_are_read_whatever_surrounds_them() {
        let mut wire: &[u8] = b"\x01\x00\x03\x01\0\0\0\x02hi\x03\x01\0\0\0\0\x06\0\x18\0\x50\x05\0\0\0\x07\x02\0\0\0\x04gone";
        let mut heard = Vec::new();
        while let Some(next) = read(&mut wire).await.unwrap() {
            heard.push(next);
        }
        let expected = [
            FromJob::Stdout(Bytes::from_static(b"hi")),
            FromJob::Exit(7),
            FromJob::Error("gone".to_owned()),
        ];
        assert_eq!(heard, expected);
        assert!(read(&mut &b"\x09"[..]).await.is_err());
        assert!(read(&mut &b"\x03\x01\xff\xff\xff\xff"[..]).await.is_err());
    }
}
