//! The sizes that nodes report. Partitions hold a few keys, but plans treat them as gigabytes.

use kvcore::cluster::ClusterState;
use kvcore::message::FreeSpace;
use placement::PartitionId;

use super::rng::Rng;
use super::world::World;

pub const GIB: u64 = 1 << 30;
/// The free space that a node keeps.
pub const RESERVE_BYTES: u64 = GIB;
/// Enough for every partition.
pub const DISK_BYTES: u64 = 4096 * GIB;

impl World {
    /// Returns the size of a replica: from 1 to 8 GiB, unless the setup has its own.
    #[must_use]
    pub fn partition_bytes(&self, partition: PartitionId) -> u64 {
        let mut rng = Rng::new(self.setup.seed ^ (u64::from(partition.get()) << 32));
        self.setup.large.map_or_else(|| rng.within(&(GIB..8 * GIB)), |large| large.bytes)
    }

    /// Returns the size of the replicas that a node owns in `state`.
    #[must_use]
    pub fn owned_bytes(&self, state: &ClusterState, number: usize) -> u64 {
        let node = self.nodes[number].id;
        let is_owned = |partition: &PartitionId| {
            state.replicas_of(*partition).iter().any(|owner| owner.node == node)
        };
        let owned = state.ring.partition_bits().partitions().filter(is_owned);
        owned.map(|partition| self.partition_bytes(partition)).sum()
    }

    /// Returns the free space of a node that holds `held_bytes`, including its reserve.
    pub(super) fn available_bytes(&self, number: usize, held_bytes: u64) -> u64 {
        let node = &self.nodes[number];
        match node.process.as_ref().map_or(FreeSpace::Enough, |process| process.free_space) {
            FreeSpace::Enough => node.disk_bytes.saturating_sub(held_bytes),
            FreeSpace::Low => RESERVE_BYTES - 1,
            FreeSpace::Full => 0,
        }
    }
}
