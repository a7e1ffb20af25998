//! Begins a linearizable read on the leader: proves that the replica still led after the read had arrived.
//!
//! The cheapest proof that exists is used, in this order:
//!
//! 1. A lease, if the cluster has enabled them.
//! 2. The leader itself, with the confirmation of the voter that has forwarded the read.
//! 3. A [round between the nodes](super::rounds).
//! 4. The core's ReadIndex round. It also waits for what the others cannot, such as the first commit of a
//!    term, and it names the new leader.

use std::time::Instant;

use placement::{NodeId, PartitionId};

use super::Store;
use super::rounds::{ROUND_TIMEOUT, WaitingRead};
use crate::level::Level;
use crate::quorum::{Followers, LeaderConfirmation};
use crate::read_gate::{ReadGate, ReadTicket, UnconfirmedRead};
use crate::rejection::Rejection;
use crate::transaction::runtime::timeout_at;

/// Begins a read. Fails unless this replica is the leader.
pub async fn begin_read(
    store: &impl Store,
    partition: PartitionId,
    deadline: Instant,
) -> Result<ReadTicket, Rejection> {
    match try_begin_read(store, partition, deadline).await {
        Some(ticket) => Ok(ticket),
        // Boxed to keep the future small.
        None => Box::pin(begin_read_in_core(store, partition, deadline)).await,
    }
}

/// Begins a read without the core. Returns `None` immediately on a follower.
pub async fn try_begin_read(
    store: &impl Store,
    partition: PartitionId,
    deadline: Instant,
) -> Option<ReadTicket> {
    let gate = store.gate(partition).ok()?;
    let read = gate.begin_unconfirmed_read()?;
    if let Some(ticket) = begin_alone(store, &gate, partition, &read) {
        return Some(ticket);
    }
    // Only the core's round grants a lease.
    if store.has_leases() {
        return None;
    }

    let confirmed = join_round(store, &gate, partition, read);
    // A timer for each read would cost more than its share of the round.
    match deadline > store.now() + 2 * store.scaled(ROUND_TIMEOUT) {
        true => confirmed.await,
        false => Box::pin(timeout_at(store, deadline, confirmed)).await?,
    }
}

/// Begins a read that another node has forwarded, if that needs no waiting.
pub fn begin_forwarded_read(
    store: &impl Store,
    partition: PartitionId,
    from: NodeId,
    confirmation: Option<LeaderConfirmation>,
) -> Option<ReadTicket> {
    let gate = store.gate(partition).ok()?;
    let read = gate.begin_unconfirmed_read()?;
    let sender = confirmation.map(|it| read.quorum.count(from, it)).unwrap_or_default();

    match read.quorum.is_reached(sender) {
        true => gate.confirm(read.index),
        false => begin_alone(store, &gate, partition, &read),
    }
}

/// Queues a read for the next round between the nodes. That round wakes no sleeping partition.
///
/// The read is queued by this call, so that many can be awaited one after another.
pub fn join_round<'a, S: Store>(
    store: &S,
    gate: &'a ReadGate,
    partition: PartitionId,
    UnconfirmedRead { quorum, index }: UnconfirmedRead,
) -> impl Future<Output = Option<ReadTicket>> + use<'a, S> {
    let needs_round = !quorum.is_reached(Followers::default());
    let (waiting, confirmed) = WaitingRead::new(partition, quorum);
    if needs_round && store.level() >= Level::CONFIRMED_READS {
        store.queue_for_round(waiting);
    }

    async move {
        if needs_round {
            confirmed.await.ok()?;
        }
        gate.confirm(index)
    }
}

/// Begins a read through the core's ReadIndex round.
pub async fn begin_read_in_core(
    store: &impl Store,
    partition: PartitionId,
    deadline: Instant,
) -> Result<ReadTicket, Rejection> {
    store.confirm_in_core(partition, deadline).await?;
    let gate = store.gate(partition)?;
    gate.confirm(gate.applied()).ok_or(Rejection::NotNow)
}

/// Begins a read under the lease, or as the only voter.
fn begin_alone(
    store: &impl Store,
    gate: &ReadGate,
    partition: PartitionId,
    read: &UnconfirmedRead,
) -> Option<ReadTicket> {
    if read.quorum.is_reached(Followers::default()) || store.faults().reads_unconfirmed() {
        return gate.confirm(read.index);
    }
    gate.was_leased().then(|| store.begin_lease_read(gate, partition))?
}
