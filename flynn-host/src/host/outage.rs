//! Notices that the disk or the engine behind the runtime does not answer, so that the cell places no new jobs on this host.

use std::{
    fs::File,
    io::{self, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tokio::{
    sync::watch,
    task::spawn_blocking,
    time::{Instant, sleep, timeout},
};

use super::disk::LOCK;
use crate::runtime::ContainerRuntime;

/// Runs for ever: sets `outage` to the runtime's error when pings have failed for [`GRACE`], and clears it at the first answer.
pub(super) async fn watch(
    runtime: Arc<dyn ContainerRuntime>,
    outage: watch::Sender<Option<String>>,
) {
    let mut first_failure: Option<Instant> = None;
    loop {
        sleep(PAUSE).await;
        let problem = match runtime.ping().await {
            Ok(()) => {
                first_failure = None;
                None
            }
            Err(error) => {
                let since = *first_failure.get_or_insert_with(Instant::now);
                (since.elapsed() >= GRACE).then(|| error.to_string())
            }
        };
        if *outage.borrow() != problem {
            outage.send_replace(problem);
        }
    }
}

/// Runs for ever: sets `hang` while a write in the host's directory has been waiting for over [`HANG`].
///
/// The host's lease does not show that: it is renewed over the network.
pub(super) async fn watch_disk(dir: PathBuf, hang: watch::Sender<Option<String>>) {
    loop {
        sleep(BETWEEN_WRITES).await;
        let path = dir.join(LOCK);
        let mut write = spawn_blocking(move || overwrite_byte(&path));
        // A write that fails does not hang.
        if timeout(HANG, &mut write).await.is_err() {
            let dir = dir.display();
            hang.send_replace(Some(format!(
                "the disk of {dir} hangs: if that goes on, switch the machine off, so that its jobs without volumes can start elsewhere"
            )));
            let _ = write.await;
            hang.send_replace(None);
        }
    }
}

/// A write that needs new blocks would also wait for the writes of other programs.
fn overwrite_byte(path: &Path) -> io::Result<()> {
    let mut file = File::options().write(true).open(path)?;
    file.write_all(b"\n")?;
    file.sync_data()
}

const BETWEEN_WRITES: Duration = Duration::from_secs(5);
const HANG: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_secs(1);
/// An engine that restarts is back within this time.
const GRACE: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, Mode, mkfifoat};
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_write_that_waits_is_told_until_it_has_ended() {
        let dir = tempfile::tempdir().unwrap();
        // A write to a pipe waits for a reader.
        let pipe = dir.path().join(LOCK);
        mkfifoat(CWD, &pipe, Mode::RWXU).unwrap();
        let (hang, mut told) = watch::channel(None);
        tokio::spawn(watch_disk(dir.path().to_owned(), hang));
        let mut seen = Vec::new();
        for _ in 0..40 {
            advance(Duration::from_secs(1)).await;
            seen.push(told.borrow().is_some());
        }
        let _reader = File::open(pipe).unwrap();
        assert_eq!((seen[20], seen[39]), (false, true));
        told.wait_for(Option::is_none).await.unwrap();
    }
}
