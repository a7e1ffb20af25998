//! Bounds the bytes of peer messages queued for the core.
//!
//! Backpressure is not an option, because votes and acknowledgements share the connection with
//! appends. Instead, an append that does not fit is stripped of its entries, and the leader resends
//! them.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use kvcore::message::{LARGE_APPEND_BYTES, PeerMessage, drop_entries, entries_memory};
use metrics::{Counter, counter};

use crate::runtime::memory::{Permit, Pool};

/// Admission control for the messages of all peers.
#[derive(Clone, Debug)]
pub(super) struct PeerInput {
    pool: Pool,
    /// Size of the last large append, which may have exceeded the limit.
    large_bytes: Arc<AtomicUsize>,
    dropped: Counter,
}

impl PeerInput {
    pub fn new(pool: Pool) -> Self {
        let dropped = counter!("ringkv_appends_dropped_total");
        Self { pool, large_bytes: Arc::default(), dropped }
    }

    /// Strips the entries that do not fit in the pool, and returns a permit for the remaining
    /// entries.
    pub fn admit(&self, messages: &mut [PeerMessage]) -> Option<Permit> {
        let used = self.pool.used();
        let limit = self.pool.limit();
        let mut admitted = 0;
        for append in messages.iter_mut().filter_map(PeerMessage::as_data_append) {
            let bytes = entries_memory(append);
            // One append of any size may exceed its limit. Even then, the last quarter is reserved
            // for small appends.
            let is_large = bytes > LARGE_APPEND_BYTES;
            let allowed =
                if is_large { limit / 4 * 3 } else { limit + self.large_bytes.load(Relaxed) };
            if used + admitted < allowed {
                admitted += bytes;
                if is_large {
                    self.large_bytes.store(bytes, Relaxed);
                }
            } else {
                self.dropped.increment(1);
                drop_entries(append);
            }
        }
        (admitted > 0).then(|| self.pool.charge(admitted))
    }
}

#[cfg(test)]
mod tests {
    use kvcore::GroupId;
    use raft::eraftpb::{Entry, Message};

    use super::*;

    const MIB: usize = 1 << 20;

    /// Returns whether each append keeps its entries.
    fn admitted(group: GroupId, sizes: &[usize]) -> Vec<bool> {
        let append = |bytes: &usize| {
            let entry = Entry { data: vec![0; *bytes].into(), ..Entry::default() };
            let message = Message { entries: vec![entry].into(), ..Message::default() };
            PeerMessage::Raft { group, message }
        };
        let mut messages: Vec<_> = sizes.iter().map(append).collect();
        let _permit = PeerInput::new(Pool::new(4 * MIB)).admit(&mut messages);
        let has_entries = |it: &PeerMessage| matches!(it, PeerMessage::Raft { message, .. } if !message.entries.is_empty());
        messages.iter().map(has_entries).collect()
    }

    #[test]
    fn large_appends_are_dropped_first_and_small_ones_pass_beside_the_largest() {
        let partition = GroupId::from_raw(1);
        assert_eq!(admitted(partition, &[2 * MIB, MIB, MIB, 100]), [true, true, false, true]);
        assert_eq!(admitted(partition, &[16 * MIB, MIB, 100]), [true, false, true]);
        assert_eq!(admitted(partition, &[32 << 10; 200]).last(), Some(&false));
        assert_eq!(admitted(GroupId::CLUSTER, &[16 * MIB, MIB]), [true, true]);
    }
}
