//! A runtime that can be ended from anywhere.

use std::{io, thread};

use tokio::runtime::{Builder, Runtime};

use crate::error::BoxError;

/// The threads of one part of the platform. When this is dropped, all their tasks have ended and closed their sockets. Tasks on the
/// test's own runtime would end only later.
#[derive(Debug)]
pub(crate) struct Threads(Option<Runtime>);

impl Threads {
    pub(crate) fn start(name: &str) -> io::Result<Self> {
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(1).thread_name(name).enable_all();
        Ok(Self(Some(builder.build()?)))
    }

    /// Runs `work` on these threads. Tasks that it spawns stay there.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, BoxError>> + Send + 'static,
    ) -> Result<T, BoxError> {
        let runtime = self.0.as_ref().expect("only drop takes it");
        runtime.spawn(work).await?
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        // Tokio refuses to drop a runtime on a thread that runs async code.
        let runtime = self.0.take();
        let _ = thread::spawn(move || drop(runtime)).join();
    }
}
