//! Bounds the memory of the connections' read buffers.
//!
//! hyper enlarges a connection's buffer whenever a read fills it, and keeps that buffer while the
//! connection is idle. So a connection gets large reads only with a permit for the large buffer.
//! Without a permit it needs more reads.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};

use crate::frontend::limits::HEAD_BYTES_MAX;
use crate::runtime::memory::{Permit, Pool};

/// One byte less than hyper's initial buffer.
const SMALL_READ_BYTES: usize = (8 << 10) - 1;
/// hyper reads at most [`HEAD_BYTES_MAX`] at a time, into a buffer that grows by doubling.
const LARGE_BUFFER_BYTES: usize = 2 * HEAD_BYTES_MAX;

/// Limits the reads of one connection.
#[derive(Debug)]
pub struct ReadLimiter {
    pool: Pool,
    permit: Option<Permit>,
}

impl ReadLimiter {
    /// Creates a limiter that takes its permit from `pool`.
    pub fn new(pool: Pool) -> Self {
        Self { pool, permit: None }
    }

    /// Reads from `stream`, and tries to get a permit if a small read was not enough.
    pub fn poll_read(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.permit.is_some() {
            return Pin::new(stream).poll_read(context, buffer);
        }
        let mut limited = stream.take(SMALL_READ_BYTES as u64);
        let read = Pin::new(&mut limited).poll_read(context, buffer);
        if limited.limit() == 0 {
            self.permit = self.pool.try_reserve(LARGE_BUFFER_BYTES);
        }
        read
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    fn read(limiter: &mut ReadLimiter, available: usize) -> usize {
        let input = vec![0; available];
        let mut output = vec![0; HEAD_BYTES_MAX];
        let (mut context, mut buffer) =
            (Context::from_waker(Waker::noop()), ReadBuf::new(&mut output));
        assert!(limiter.poll_read(&mut &input[..], &mut context, &mut buffer).is_ready());
        buffer.filled().len()
    }

    #[test]
    fn only_a_connection_with_a_permit_gets_large_reads() {
        let pool = Pool::new(LARGE_BUFFER_BYTES);
        let [mut first, mut second] = [(); 2].map(|()| ReadLimiter::new(pool.clone()));
        assert_eq!((read(&mut second, 100), pool.used()), (100, 0));
        let reads = |limiter: &mut ReadLimiter| [(); 2].map(|()| read(limiter, 50_000));
        assert_eq!(reads(&mut first), [SMALL_READ_BYTES, 50_000]);
        assert_eq!(reads(&mut second), [SMALL_READ_BYTES; 2]);
        drop(first);
        assert_eq!(reads(&mut second), [SMALL_READ_BYTES, 50_000]);
    }
}
