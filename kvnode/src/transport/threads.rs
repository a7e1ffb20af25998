//! The threads that carry Raft messages and heartbeats.
//!
//! A runtime polls its tasks in turn. On the runtime of the clients' requests, a heartbeat would wait
//! behind thousands of them, and the peers would start elections.

use std::io;

use tokio::runtime::{Builder, Handle, Runtime};

/// Stops the threads when it is dropped.
#[derive(Debug)]
pub struct MessageThreads(Option<Runtime>);

impl MessageThreads {
    pub fn spawn(count: usize) -> io::Result<Self> {
        let mut builder = Builder::new_multi_thread();
        builder.enable_all().thread_name("kvnode-peers").worker_threads(count);
        Ok(Self(Some(builder.build()?)))
    }

    #[must_use]
    pub fn handle(&self) -> Handle {
        self.0.as_ref().expect("only `drop` takes the runtime").handle().clone()
    }
}

impl Drop for MessageThreads {
    fn drop(&mut self) {
        // The owner is an async task, which must not block.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
