//! Tracks which of a scan's partitions this node can serve. A partition drops out when its
//! leadership is not confirmed, its lease expires, or its replica is replaced.

use std::collections::BTreeSet;
use std::sync::Arc;

use kvcore::Time;
use kvcore::read_gate::ReadTicket;
use placement::{NodeId, PartitionId};

use super::cursors::PartitionInfo;
use crate::core_handle::groups::{Groups, LocalReplica};

/// A partition that this node does not serve, with its leader if that is known.
pub(super) type Unserved = (PartitionId, Option<NodeId>);

/// The partitions of a scan.
pub(super) struct Scope<'a> {
    pub led: Vec<LedPartition<'a>>,
    pub unserved: Vec<Unserved>,
}

/// Returns the local replica of a partition that this node believes it leads.
pub(super) fn led_replica(
    groups: &Groups,
    partition: PartitionId,
) -> Result<&LocalReplica, Unserved> {
    let group = groups.of_partition(partition);
    let replica = group.filter(|group| group.is_leader).and_then(|group| group.replica.as_ref());
    let replica = replica.filter(|replica| replica.gate.applied().get() > 0);
    replica.ok_or_else(|| (partition, group.and_then(|group| group.leader)))
}

impl<'a> Scope<'a> {
    /// Adds a partition in which the read has begun.
    pub fn add(
        &mut self,
        partition: PartitionId,
        replica: &'a LocalReplica,
        ticket: ReadTicket,
        arrival: Time,
    ) {
        let clock_ms = replica.gate.clock_ms(arrival);
        self.led.push(LedPartition { partition, replica, ticket, clock_ms });
    }

    /// Stops serving these partitions.
    pub fn exclude(&mut self, partitions: BTreeSet<PartitionId>) {
        self.led.retain(|led| !partitions.contains(&led.partition));
        self.unserved.extend(partitions.into_iter().map(|partition| (partition, None)));
    }

    pub fn expired_leases(&self, now: Time) -> BTreeSet<PartitionId> {
        let expired =
            self.led.iter().filter(|led| !led.replica.gate.is_lease_still_valid(&led.ticket, now));
        expired.map(|led| led.partition).collect()
    }

    /// Returns the partitions whose replica or data has been replaced since `parts` described them.
    pub fn replaced_since(&self, parts: &[PartitionInfo], current: &Groups) -> Vec<PartitionId> {
        let pairs = self.led.iter().zip(parts);
        let replaced = pairs.filter(|(led, part)| led.is_replaced_since(part, current));
        replaced.map(|(led, _)| led.partition).collect()
    }
}

/// A partition that this node leads.
pub(super) struct LedPartition<'a> {
    pub partition: PartitionId,
    pub replica: &'a LocalReplica,
    ticket: ReadTicket,
    /// The leader's clock when the request arrived. Keys that have expired by then are omitted.
    pub clock_ms: u64,
}

impl LedPartition<'_> {
    pub fn part(&self) -> PartitionInfo {
        let gate = &self.replica.gate;
        // Read the clock before the data. Otherwise a key whose TTL is extended in between could
        // look expired.
        let logged_ms = gate.applied_clock_ms();

        PartitionInfo {
            partition: self.partition,
            generation: gate.generation(),
            applied: gate.applied(),
            clock_ms: self.clock_ms,
            logged_ms,
            offset: gate.offset(),
        }
    }

    fn is_replaced_since(&self, part: &PartitionInfo, current: &Groups) -> bool {
        let gate = &self.replica.gate;
        let replica = current.of_partition(self.partition).and_then(|group| group.replica.as_ref());
        let is_same_replica = replica.is_some_and(|replica| Arc::ptr_eq(&replica.gate, gate));

        !is_same_replica || !gate.has_applied(&self.ticket) || gate.generation() != part.generation
    }
}
