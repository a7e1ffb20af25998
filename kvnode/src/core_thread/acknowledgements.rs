//! Followers' acknowledgements that wait for a sync.
//!
//! The sync thread sends them, so no shard has to wake for that, and those of all shards share a frame.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use kvcore::event::Acknowledgements;
use kvcore::message::PeerMessage;
use kvcore::{Shards, SyncId};
use placement::NodeId;

/// The acknowledgements of all shards. Cheap to clone.
#[derive(Clone)]
pub(super) struct HeldAcknowledgements {
    shards: Shards,
    held: Arc<Mutex<Vec<(SyncId, Acknowledgements)>>>,
}

impl HeldAcknowledgements {
    pub fn new(shards: Shards) -> Self {
        Self { shards, held: Arc::default() }
    }

    /// Call this before the sync is requested.
    pub fn hold(&self, sync: SyncId, acknowledgements: Acknowledgements) {
        if !acknowledgements.is_empty() {
            self.held.lock().unwrap_or_else(PoisonError::into_inner).push((sync, acknowledgements));
        }
    }

    /// Takes the acknowledgements that may be sent after these syncs, by receiver.
    pub fn release(&self, complete: &[SyncId]) -> BTreeMap<NodeId, Vec<PeerMessage>> {
        let shard = |sync| self.shards.of_sync(sync);
        let is_complete = |sync| complete.iter().any(|it| shard(*it) == shard(sync) && *it >= sync);
        let mut held = self.held.lock().unwrap_or_else(PoisonError::into_inner);
        let mut released = BTreeMap::<_, Vec<_>>::new();
        for (to, message) in held.extract_if(.., |it| is_complete(it.0)).flat_map(|it| it.1) {
            released.entry(to).or_default().push(message);
        }
        released
    }
}

#[cfg(test)]
mod tests {
    use kvcore::GroupId;

    use super::*;

    #[test]
    fn a_sync_releases_only_what_its_own_shard_has_written_before() {
        let held = HeldAcknowledgements::new(Shards::try_from(2).expect("it is in range"));
        for sync in [2, 3, 4, 6] {
            let message = PeerMessage::Raft { group: GroupId::CLUSTER, message: <_>::default() };
            held.hold(SyncId(sync), vec![(NodeId::from_u128(sync.into()), message)]);
        }
        let released = |complete: &[SyncId]| -> Vec<_> {
            held.release(complete).into_keys().map(NodeId::as_u128).collect()
        };
        assert_eq!(released(&[SyncId(4)]), [2, 4]);
        assert_eq!(released(&[SyncId(6), SyncId(3)]), [3, 6]);
    }
}
