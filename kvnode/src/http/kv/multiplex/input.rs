//! Reads the frames of a stream.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::task::Poll;

use bytes::BytesMut;
use futures_util::FutureExt;
use kvapi::multiplex::{Frame, FrameError, PART_BYTES_MAX};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::task::coop::{has_budget_remaining, unconstrained};

use crate::frontend::quotas::Quotas;
use crate::runtime::memory::Permit;

/// The least free space for one read.
const READ_BYTES: usize = 32 << 10;
/// Limits reading ahead to a MiB.
const READS_AHEAD_MAX: usize = 32;

pub(super) struct Input<R> {
    reader: R,
    bytes: BytesMut,
    /// The frames that were read ahead. They precede `bytes`.
    ahead: VecDeque<Frame>,
    /// Their parts of the request buffer, one for each read.
    permits: Vec<Permit>,
}

pub(super) enum Read {
    More,
    /// The socket is empty for now.
    Nothing,
    Closed,
    /// The stream has ended inside a frame, or with an error.
    Broken,
}

impl<R: AsyncRead + Unpin> Input<R> {
    pub fn new(reader: R) -> Self {
        Self { reader, bytes: BytesMut::new(), ahead: VecDeque::new(), permits: Vec::new() }
    }

    /// Returns the next frame that has arrived.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, FrameError> {
        if let Some(frame) = self.ahead.pop_front() {
            return Ok(Some(frame));
        }

        self.permits.clear();
        Frame::take(&mut self.bytes, PART_BYTES_MAX)
    }

    /// Reads more input. All complete frames must have been taken. Only if `reports_empty` is set, an
    /// empty socket ends the wait.
    pub async fn read(&mut self, reports_empty: bool) -> Read {
        let read = poll_fn(|context| match pin!(self.read_bytes()).poll(context) {
            // A task that has used up its budget cannot read, even if there is input.
            Poll::Pending if reports_empty && has_budget_remaining() => Poll::Ready(None),
            poll => poll.map(Some),
        });

        match read.await {
            None => Read::Nothing,
            Some(Ok(1..)) => Read::More,
            Some(Ok(0)) if self.bytes.is_empty() => Read::Closed,
            Some(Ok(0) | Err(_)) => Read::Broken,
        }
    }

    /// Reads ahead without waiting, as far as memory allows. Returns whether this many frames have arrived.
    pub fn has_frames(&mut self, count: usize, quotas: &Quotas) -> bool {
        loop {
            // An invalid frame stays in the buffer until its turn.
            while let Ok(Some(frame)) = Frame::take(&mut self.bytes, PART_BYTES_MAX) {
                self.ahead.push_back(frame);
            }
            if self.ahead.len() >= count {
                return true;
            }
            if self.permits.len() >= READS_AHEAD_MAX {
                return false;
            }

            let Some(permit) = quotas.bodies.try_admit(READ_BYTES) else { return false };
            let Some(Ok(1..)) = unconstrained(self.read_bytes()).now_or_never() else {
                return false;
            };
            self.permits.push(permit);
        }
    }

    async fn read_bytes(&mut self) -> io::Result<usize> {
        self.bytes.reserve(READ_BYTES);
        self.reader.read_buf(&mut self.bytes).await
    }
}
