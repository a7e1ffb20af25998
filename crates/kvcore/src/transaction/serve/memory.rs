//! Reads of one key that need only memory.

use bytes::Bytes;
use placement::PartitionId;

use super::{ATTEMPTS_MAX, Store, expires_ms};
use crate::ids::Generation;
use crate::partition::transaction::Lock;
use crate::read_gate::{ReadGate, ReadTicket};
use crate::rejection::Rejection;

/// A row, as far as it can be read without the disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cached {
    /// The row, or `None` if it does not exist.
    Hit(Option<Bytes>),
    /// The read needs the disk or the core.
    Miss,
}

/// Reads a key's record from memory. It misses if the ticket is not valid, the key may be locked, or the
/// value has expired by the leader's clock but not yet according to the log.
///
/// The future waits only for [`Store::cached_row`].
pub async fn read_from_memory<S: Store>(
    store: &S,
    gate: &ReadGate,
    partition: PartitionId,
    key: &[u8],
    ticket: ReadTicket,
) -> Result<Cached, Rejection> {
    for _ in 0..ATTEMPTS_MAX {
        let generation = gate.generation();
        if !gate.has_applied(&ticket) {
            break;
        }
        gate.check_key(partition, key)?;

        // Read the clock before the value. Otherwise a key whose TTL is extended in between could look
        // expired.
        let logged_ms = gate.applied_clock_ms();
        if may_be_locked(store, gate, (partition, generation), key).await? {
            break;
        }

        let Cached::Hit(record) = store.cached_row(partition, generation, key).await? else {
            break;
        };
        if gate.generation() != generation {
            continue;
        }

        let now = store.core_time();
        let record = record.filter(|record| expires_ms(record) > logged_ms);
        let has_expired = record.as_ref().is_some_and(|it| expires_ms(it) <= gate.clock_ms(now));
        // A closed gate's rows may have been swept.
        let is_valid = gate.has_applied(&ticket) && gate.is_lease_still_valid(&ticket, now);
        if has_expired || !is_valid {
            break;
        }
        return Ok(Cached::Hit(record));
    }
    Ok(Cached::Miss)
}

/// Returns whether a key is locked, or that cannot be told without a disk read.
pub async fn may_be_locked<S: Store>(
    store: &S,
    gate: &ReadGate,
    (partition, generation): (PartitionId, Generation),
    key: &[u8],
) -> Result<bool, Rejection> {
    if !gate.locks().mask().may_contain(key) || store.faults().locks_ignored() {
        return Ok(false);
    }
    let row = store.cached_row(partition, generation.system(), &Lock::row(key)).await?;
    Ok(row != Cached::Hit(None))
}
