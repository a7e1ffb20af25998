//! Bounds the bytes of peers' messages that wait for the core.
//!
//! The connection is always read, because votes and acknowledgements share it with appends. An append that does not fit
//! loses its entries instead, and its leader sends them again.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use kvcore::message::{LARGE_APPEND_BYTES, PeerMessage, drop_entries, entries_memory};
use metrics::{Counter, counter};

use crate::runtime::memory::{Permit, Pool};

/// Admits the messages of all peers.
#[derive(Clone, Debug)]
pub(super) struct PeerInput {
    pool: Pool,
    /// Bytes of the last large append, which may have crossed the limit.
    large_bytes: Arc<AtomicUsize>,
    dropped: Counter,
}

impl PeerInput {
    pub fn new(pool: Pool) -> Self {
        let dropped = counter!("ringkv_appends_dropped_total");
        Self { pool, large_bytes: Arc::default(), dropped }
    }

    /// Drops the entries that there is no memory for, and returns the memory of the others.
    pub fn admit(&self, messages: &mut [PeerMessage]) -> Option<Permit> {
        let (used, limit) = (self.pool.used(), self.pool.limit());
        let mut admitted = 0;
        for append in messages.iter_mut().filter_map(PeerMessage::as_data_append) {
            let bytes = entries_memory(append);
            // One append of any size may cross its limit. The last quarter is left to small appends even then.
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

    /// Which of these appends keep their entries.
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
