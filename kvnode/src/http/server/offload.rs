//! Encodes and parses large JSON documents away from the network threads.
//!
//! Those threads check their sockets only after dozens of tasks, so a few clients with large
//! documents would delay all other requests by seconds.

use std::future::pending;
use std::panic::resume_unwind;
use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::sync::Semaphore;

/// Processing a smaller document takes about as long as the hop to another thread.
const INLINE_BYTES_MAX: usize = 32 << 10;

/// Limits how many large documents are processed at a time.
#[derive(Debug)]
pub struct Offload {
    permits: Arc<Semaphore>,
}

impl Offload {
    /// Allows as many concurrent documents as the runtime has network threads.
    pub fn new() -> Self {
        let threads = Handle::try_current().map_or(1, |runtime| runtime.metrics().num_workers());
        Self { permits: Arc::new(Semaphore::new(threads)) }
    }

    /// Runs `work` for a document of about this size. The caller must have reserved the document's
    /// memory, because the queue has no bound.
    pub async fn run<T: Send + 'static>(
        &self,
        bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        if bytes < INLINE_BYTES_MAX {
            return work();
        }
        let permit =
            Arc::clone(&self.permits).acquire_owned().await.expect("the semaphore is never closed");
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        match task.await.map_err(tokio::task::JoinError::try_into_panic) {
            Ok(output) => output,
            Err(Ok(panic)) => resume_unwind(panic),
            // The runtime is shutting down, and drops this task too.
            Err(Err(_cancelled)) => pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn only_large_documents_leave_the_network_thread() {
        let offload = Offload::new();
        let here = thread::current().id();
        assert_eq!(offload.run(INLINE_BYTES_MAX - 1, || thread::current().id()).await, here);
        assert_ne!(offload.run(INLINE_BYTES_MAX, || thread::current().id()).await, here);
    }

    #[tokio::test]
    async fn a_cancelled_request_keeps_its_permit_until_its_work_ends() {
        let offload = Offload::new();
        let (finish, finished) = mpsc::channel();
        let cancelled = offload.run(INLINE_BYTES_MAX, move || finished.recv());
        assert!(cancelled.now_or_never().is_none());
        assert_eq!(offload.permits.available_permits(), 0);
        finish.send(()).unwrap();
        assert_eq!(offload.run(INLINE_BYTES_MAX, || 7).await, 7);
    }
}
