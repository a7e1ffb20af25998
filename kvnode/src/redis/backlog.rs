//! A buffer for pipelined input that is read ahead while a command executes.

use std::collections::VecDeque;
use std::time::Instant;

use bytes::{Buf, BytesMut};

use crate::runtime::memory::ReadAhead;

/// The unit in which memory is allocated and counted.
pub const CHUNK_BYTES: usize = 16 << 10;
/// The rate at which the second half of a backlog fills. A blocked sender wakes up once it can
/// write a third of its socket buffer, which on Linux is up to 1.4 MB. At this rate, that takes
/// less than three seconds.
const PACED_BYTES_PER_SECOND: f64 = (512 << 10) as f64;

/// A FIFO queue of unparsed input.
///
/// The backlog fills to half of its limit immediately. The second half is paced: it fills just fast
/// enough that the client's send does not time out. That leaves time to send enough replies to
/// detect whether the client reads them.
#[derive(Debug, Default)]
pub struct Backlog {
    chunks: VecDeque<BytesMut>,
    /// The read-ahead quota. `None` limits the backlog to one chunk.
    memory: Option<ReadAhead>,
    /// When the backlog reached half of its limit.
    paced_since: Option<Instant>,
}

impl Backlog {
    /// Sets the quota that the backlog counts against.
    pub fn count_against(&mut self, memory: Option<ReadAhead>) {
        self.memory = memory;
        self.recount();
    }

    pub fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    /// Whether the backlog has reached its limit. An empty backlog always accepts a chunk.
    pub fn is_full(&self) -> bool {
        !self.is_empty() && self.bytes() >= self.limit()
    }

    /// Whether the backlog has reached half of its limit since it was last empty.
    pub fn is_paced(&self) -> bool {
        self.paced_since.is_some()
    }

    /// Whether more input can be read without exceeding the paced rate.
    pub fn is_within_pace(&self, now: Instant) -> bool {
        self.paced_since.is_none_or(|since| {
            let earned = now.duration_since(since).as_secs_f64() * PACED_BYTES_PER_SECOND;
            self.bytes().saturating_sub(self.limit() / 2) as f64 <= earned
        })
    }

    /// Appends bytes, even beyond the limit.
    pub fn push(&mut self, mut bytes: &[u8], now: Instant) {
        while !bytes.is_empty() {
            match self.chunks.back_mut().filter(|chunk| chunk.len() < chunk.capacity()) {
                Some(chunk) => {
                    let (head, rest) =
                        bytes.split_at(bytes.len().min(chunk.capacity() - chunk.len()));
                    chunk.extend_from_slice(head);
                    bytes = rest;
                }
                None => self.chunks.push_back(BytesMut::with_capacity(CHUNK_BYTES)),
            }
        }
        self.recount();
        if self.paced_since.is_none() && self.bytes() >= self.limit() / 2 {
            self.paced_since = Some(now);
        }
    }

    /// Moves the oldest bytes into the spare capacity of `input`. Returns the number of bytes
    /// moved.
    pub fn pop_into(&mut self, input: &mut BytesMut) -> usize {
        input.reserve(1);
        let before = input.len();
        while let Some(chunk) = self.chunks.front_mut()
            && input.len() < input.capacity()
        {
            let count = chunk.len().min(input.capacity() - input.len());
            input.extend_from_slice(&chunk[..count]);
            chunk.advance(count);
            if chunk.is_empty() {
                self.chunks.pop_front();
            }
        }
        if self.is_empty() {
            (self.chunks, self.paced_since) = (VecDeque::new(), None);
        }
        self.recount();
        input.len() - before
    }

    /// Keeps the oldest `bytes`, rounded down to whole chunks, and drops the rest.
    pub fn truncate(&mut self, bytes: usize) {
        self.chunks.truncate(bytes / CHUNK_BYTES);
        self.recount();
    }

    fn bytes(&self) -> usize {
        self.chunks.len() * CHUNK_BYTES
    }

    fn limit(&self) -> usize {
        self.memory.as_ref().map_or(0, ReadAhead::limit)
    }

    fn recount(&mut self) {
        let bytes = self.bytes();
        if let Some(memory) = &mut self.memory {
            memory.resize(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::runtime::memory::Pool;

    const MIB: usize = 1 << 20;

    #[test]
    fn bytes_keep_their_order_and_release_their_memory() {
        let quota = Pool::new(MIB);
        let mut backlog = Backlog::default();
        backlog.count_against(Some(quota.read_ahead()));
        let sent: Vec<u8> = (0..100_000_u32).map(|it| (it % 251) as u8).collect();
        let mut received = Vec::new();
        let mut pop = |backlog: &mut Backlog| {
            let mut input = BytesMut::with_capacity(3000);
            assert_eq!(backlog.pop_into(&mut input), input.len());
            received.extend_from_slice(&input);
        };
        for piece in sent.chunks(7001) {
            backlog.push(piece, Instant::now());
            pop(&mut backlog);
        }
        assert!(quota.used() >= sent.len() / 2);
        while !backlog.is_empty() {
            pop(&mut backlog);
        }
        assert_eq!((received, quota.used()), (sent, 0));
    }

    #[test]
    fn the_second_half_fills_at_a_fixed_rate() {
        let mut backlog = Backlog::default();
        let start = Instant::now();
        backlog.count_against(Some(Pool::new(8 * MIB).read_ahead()));
        let mut mebibytes_after = |seconds| {
            let now = start + Duration::from_secs(seconds);
            while !backlog.is_full() && backlog.is_within_pace(now) {
                backlog.push(&[0; CHUNK_BYTES], now);
            }
            backlog.bytes() / MIB
        };
        assert_eq!([0, 2, 60].map(&mut mebibytes_after), [2, 3, 4]);
    }
}
