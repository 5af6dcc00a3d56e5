//! Takes a process's output from the engine in time, however slowly it is read.

use std::{io, pin::pin};

use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, DuplexStream, copy, duplex},
    net::unix::OwnedReadHalf,
};

/// Copies at the pace of the reader of `to` until the process has `exited`, and then reads ahead. Two seconds after an exit, the
/// engine drops the output that it still has.
pub(super) async fn relay(
    mut from: BufReader<OwnedReadHalf>,
    mut to: DuplexStream,
    exited: impl Future<Output = ()> + Send,
) -> io::Result<()> {
    let mut exited = pin!(exited);
    // An error of the engine's stream is its end: the bytes before it are still passed on.
    loop {
        let Ok(chunk @ [_, ..]) = from.fill_buf().await else {
            return Ok(());
        };
        let written = tokio::select! {
            biased;
            written = to.write(chunk) => written?,
            () = &mut exited => break,
        };
        from.consume(written);
    }
    let (mut ahead, mut rest) = duplex(MAX_AHEAD_BYTES);
    let read_ahead = async {
        let _ = copy(&mut from, &mut ahead).await;
        ahead.shutdown().await
    };
    tokio::try_join!(read_ahead, copy(&mut rest, &mut to))?;
    Ok(())
}

/// How much output is read ahead after an exit. The engine holds about 1 MB of each stream.
const MAX_AHEAD_BYTES: usize = 16 * 1024 * 1024;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::{io::AsyncReadExt, net::UnixStream, time::timeout};

    use super::*;

    #[tokio::test]
    async fn output_is_taken_from_the_engine_after_an_exit_although_nobody_reads_it() {
        let (mut engine, ours) = UnixStream::pair().unwrap();
        let (from, _input) = ours.into_split();
        let (to, mut relayed) = duplex(1024);
        let sent: Vec<u8> = (0..251).cycle().take(2_000_000).collect();
        let mut received = Vec::new();
        let late_reader = async {
            engine.write_all(&sent).await?;
            engine.shutdown().await?;
            relayed.read_to_end(&mut received).await
        };
        let relaying = relay(BufReader::new(from), to, async {});
        let both = async { tokio::try_join!(relaying, late_reader) };
        timeout(Duration::from_secs(15), both)
            .await
            .unwrap()
            .unwrap();
        assert!(received.iter().eq(&sent));
    }
}
