//! Bounds on what a worker sends as a volume. A worker may be compromised, and must not hang a backup or fill its disk.

use std::{io, time::Duration};

use bytes::Bytes;
use futures::{
    StreamExt as _,
    stream::{BoxStream, try_unfold},
};
use tokio::time::{Instant, timeout};

type Archive = BoxStream<'static, io::Result<Bytes>>;

/// Ends the archive with an error if it comes too slowly, or is far larger than its volume.
pub(super) fn bounded(archive: Archive, size_bytes: Option<u64>) -> Archive {
    let most = size_bytes.map_or(u64::MAX, |size| {
        size.saturating_mul(2).saturating_add(SPARE_BYTES)
    });
    let start = (archive, most, PATIENCE);
    try_unfold(start, |(mut archive, room, patience)| async move {
        // Only the wait for the worker counts: the backup's own disk may be slow.
        let asked = Instant::now();
        let Ok(next) = timeout(patience, archive.next()).await else {
            return Err(io::Error::other(
                "the worker sends it too slowly: check its disk and network, or remove the worker",
            ));
        };
        let Some(chunk) = next.transpose()? else {
            return Ok(None);
        };
        let length = chunk.len() as u64;
        let Some(room) = room.checked_sub(length) else {
            return Err(io::Error::other(
                "the worker sends far more than the volume's size: raise the size, or remove the worker",
            ));
        };
        let earned = Duration::from_micros(length * MICROS_PER_BYTE);
        let patience = (patience + earned).saturating_sub(asked.elapsed());
        Ok(Some((chunk, (archive, room, patience))))
    })
    .boxed()
}

/// Allowed beyond twice the volume's size: tar adds headers to each file.
const SPARE_BYTES: u64 = 1 << 30;
/// The least mean rate: 100 kB a second.
const MICROS_PER_BYTE: u64 = 10;
/// How far a worker may fall behind that rate.
const PATIENCE: Duration = Duration::from_secs(600);

#[cfg(test)]
mod tests {
    use futures::{TryStreamExt as _, stream};
    use tokio::time::sleep;

    use super::*;

    /// Reads `count` chunks of `length` bytes, one a second, as a volume of 1 GiB.
    async fn read(length: usize, count: usize) -> io::Result<()> {
        let chunks = stream::repeat(Bytes::from(vec![0; length])).take(count);
        let chunks = chunks.then(|chunk| async move {
            sleep(Duration::from_secs(1)).await;
            io::Result::Ok(chunk)
        });
        let archive = bounded(chunks.boxed(), Some(1 << 30));
        archive.map_ok(drop).try_collect().await
    }

    #[tokio::test(start_paused = true)]
    async fn an_archive_that_trickles_is_ended() {
        let error = read(1, 1000).await.unwrap_err().to_string();
        assert!(error.contains("too slowly"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn an_archive_far_larger_than_its_volume_is_ended() {
        let error = read(8 << 20, 1000).await.unwrap_err().to_string();
        assert!(error.contains("far more than"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_steady_archive_may_take_long() {
        read(200_000, 1000).await.unwrap();
    }
}
