//! Bounds the frames that a connection has taken from a watch but not yet written.
//!
//! Without this, hyper would buffer up to 400 KiB per stream, and that memory cannot be reclaimed
//! from a stalled client.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use tokio::sync::Notify;

use super::budget::WatchBudget;
use super::field::CHUNK_BYTES;
use crate::runtime::memory::{Permit, Pool};

/// A stream with fewer unwritten bytes than this may always send a frame, so that stalled streams
/// cannot block it.
const GUARANTEED_BYTES: usize = 1 << 10;
/// The window size while the node's frame budget has capacity.
const BYTES_MAX: usize = 64 << 10;

/// The unwritten frames of one stream.
#[derive(Debug)]
pub struct FrameWindow {
    unwritten: Arc<Unwritten>,
    frames: Pool,
    pool: Pool,
}

#[derive(Debug, Default)]
struct Unwritten {
    bytes: AtomicUsize,
    written: Notify,
}

/// Owns a frame until the connection drops it.
struct Frame {
    bytes: Bytes,
    unwritten: Arc<Unwritten>,
    _permit: Permit,
}

/// Bytes that are charged until their last reference is dropped.
struct Charged {
    bytes: Vec<u8>,
    _permit: Permit,
}

impl FrameWindow {
    pub(super) fn new(budget: &WatchBudget) -> Self {
        Self { unwritten: Arc::default(), frames: budget.frames.clone(), pool: budget.pool.clone() }
    }

    /// Waits until the stream may send another frame.
    pub async fn ready(&self) {
        loop {
            let limit = if self.has_capacity() { BYTES_MAX } else { GUARANTEED_BYTES };
            if self.unwritten.bytes.load(Ordering::Acquire) < limit {
                return;
            }
            self.unwritten.written.notified().await;
        }
    }

    /// Builds a frame from a value's chunk. While the frame budget has capacity, the frame also
    /// includes `following` chunks, because older clients rescan the whole event after each frame.
    #[must_use]
    pub fn send_chunks(&self, first: Bytes, following: impl Iterator<Item = Bytes>) -> Bytes {
        if !self.has_capacity() {
            return self.send_shared(first);
        }
        let chunks = std::iter::once(first).chain(following).take(BYTES_MAX / CHUNK_BYTES);
        self.send(chunks.collect::<Vec<Bytes>>().concat())
    }

    fn has_capacity(&self) -> bool {
        self.frames.used() < self.frames.limit()
    }

    /// Tracks a frame whose bytes are already charged to the pool.
    fn send_shared(&self, bytes: Bytes) -> Bytes {
        self.unwritten.bytes.fetch_add(bytes.len(), Ordering::AcqRel);
        let permit = self.frames.charge(bytes.len());
        let unwritten = Arc::clone(&self.unwritten);
        Bytes::from_owner(Frame { bytes, unwritten, _permit: permit })
    }

    /// Charges and tracks a frame that only this stream uses.
    #[must_use]
    pub fn send(&self, bytes: Vec<u8>) -> Bytes {
        self.send_shared(charged(bytes, &self.pool))
    }
}

/// Charges bytes to a pool for as long as they are in memory.
pub(super) fn charged(bytes: Vec<u8>, pool: &Pool) -> Bytes {
    let permit = pool.charge(bytes.capacity());
    Bytes::from_owner(Charged { bytes, _permit: permit })
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl AsRef<[u8]> for Frame {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Frame {
    fn drop(&mut self) {
        self.unwritten.bytes.fetch_sub(self.bytes.len(), Ordering::AcqRel);
        self.unwritten.written.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn chunks_are_merged_only_while_the_frame_budget_has_capacity() {
        let window = FrameWindow::new(&WatchBudget::new(&Pool::new(BYTES_MAX)));
        let chunk = Bytes::from(vec![0; CHUNK_BYTES]);
        let send = || window.send_chunks(chunk.clone(), std::iter::repeat(chunk.clone()));
        let unread = send();
        assert_eq!((unread.len(), send().len()), (BYTES_MAX, CHUNK_BYTES));
    }

    #[test]
    fn stalled_streams_leave_another_stream_one_frame_at_a_time() {
        let budget = WatchBudget::new(&Pool::new(BYTES_MAX));
        let stalled = FrameWindow::new(&budget);
        let other = FrameWindow::new(&budget);
        let _unread = stalled.send(vec![0; BYTES_MAX]);
        assert!(stalled.ready().now_or_never().is_none());

        assert!(other.ready().now_or_never().is_some());
        let frame = other.send(vec![0; GUARANTEED_BYTES]);
        let mut ready = Box::pin(other.ready());
        assert!((&mut ready).now_or_never().is_none());
        drop(frame);
        assert!(ready.now_or_never().is_some());
        assert_eq!(budget.pool.used(), BYTES_MAX);
    }
}
