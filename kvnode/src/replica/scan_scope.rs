//! Tracks which of a scan's partitions this node can serve. A partition drops out when its
//! leadership is not confirmed, its lease expires, or its replica is replaced.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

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

impl<'a> Scope<'a> {
    /// Begins a read in each partition that this node believes it leads.
    pub fn new(groups: &'a Groups, partitions: Vec<PartitionId>, now: Time) -> Self {
        let mut led = Vec::with_capacity(partitions.len());
        let mut unserved = Vec::new();

        for partition in partitions {
            let group = groups.of_partition(partition);
            let led_group = group.filter(|group| group.is_leader);
            let replica = led_group.and_then(|group| group.replica.as_ref());
            let Some(replica) = replica.filter(|replica| replica.gate.applied().get() > 0) else {
                unserved.push((partition, group.and_then(|group| group.leader)));
                continue;
            };

            // Do not renew leases early, because that would keep all partitions awake.
            let ticket = replica.gate.begin_read(now, Duration::ZERO);
            led.push(LedPartition { partition, replica, ticket, clock_ms: 0 });
        }

        Self { led, unserved }
    }

    /// Stops serving these partitions.
    pub fn exclude(&mut self, partitions: Vec<Unserved>) {
        let excluded: BTreeSet<_> = partitions.iter().map(|(partition, _)| *partition).collect();
        self.led.retain(|led| !excluded.contains(&led.partition));
        self.unserved.extend(partitions);
    }

    /// Returns the partitions that have no lease, and no confirmation since `arrival`.
    pub fn unconfirmed_since(&self, arrival: Time) -> Vec<PartitionId> {
        let unconfirmed = self.led.iter().filter(|led| !led.is_confirmed_since(arrival));
        unconfirmed.map(|led| led.partition).collect()
    }

    pub fn expired_leases(&self, now: Time) -> BTreeSet<PartitionId> {
        let expired = self.led.iter().filter(|led| led.has_lease_expired(now));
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
    /// The lease that covers the read. `None` if the core has confirmed leadership instead.
    pub ticket: Option<ReadTicket>,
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

    fn is_confirmed_since(&self, arrival: Time) -> bool {
        self.ticket.is_some() || self.replica.gate.complete_at().is_some_and(|at| at >= arrival)
    }

    fn has_lease_expired(&self, now: Time) -> bool {
        let Some(ticket) = &self.ticket else { return false };
        !self.replica.gate.is_lease_still_valid(ticket, now)
    }

    fn is_replaced_since(&self, part: &PartitionInfo, current: &Groups) -> bool {
        let gate = &self.replica.gate;
        let replica = current.of_partition(self.partition).and_then(|group| group.replica.as_ref());
        let is_same_replica = replica.is_some_and(|replica| Arc::ptr_eq(&replica.gate, gate));

        !is_same_replica || gate.applied().get() == 0 || gate.generation() != part.generation
    }
}
