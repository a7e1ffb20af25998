//! Finds the transactions that a page of a scan must wait for.
//!
//! A scan waits for the writers' locks that existed when it arrived, including those on keys that do
//! not exist yet. It ignores later locks, so that it cannot starve, and the locks of readers. But it
//! waits for any lock whose record has expired.

use bytes::Bytes;
use kvcore::listing::ScanResult;
use kvcore::partition::transaction::Lock;
use kvcore::partition::{Need, RecordHead};
use kvcore::transaction::recovery::is_abandoned;
use kvcore::transaction::serve::Holders;
use storage::{CacheLookup, LockRange, ReadPoint, StorageError, decode_lock};

use super::cursors::{PartitionInfo, ReadContext, Unreadable};

/// Returns the holders of locks on the keys that `page` covers. `arrival` is the read point of the
/// scan's first attempt, and `locked` are the partitions that may have locks.
pub(super) fn holders_on_page(
    context: &ReadContext<'_>,
    page: &ScanResult,
    arrival: &ReadPoint,
    locked: &[PartitionInfo],
) -> Result<Holders, Unreadable> {
    let ReadContext { point, range, deadline, .. } = *context;
    let last = page.records.last().filter(|_| page.more).map(|(key, _)| &key[..]);
    let is_beyond =
        |key: &[u8]| last.is_some_and(|last| if range.reverse { key < last } else { key > last });

    // The bounds are exclusive, so take a bound just past the page's last key.
    let past_last = last.map(|last| match range.reverse {
        false => [last, &[0]].concat(),
        true => predecessor(last),
    });
    let start = range.start().map(|it| &it[..]);
    let end = range.end().map(|it| &it[..]);
    let end = past_last.as_deref().or(end);
    let (after, before) = if range.reverse { (end, start) } else { (start, end) };

    let mut holders = Holders::new();
    for part in locked {
        let visit = |key: &[u8], lock: Lock| {
            let holder = (part.partition, lock.holder);
            let is_ignored = range.ignore_stuck_locks && is_abandoned(&lock, part.clock_ms);
            if !is_beyond(key)
                && !is_ignored
                && !holders.contains_key(&holder)
                && ((!lock.is_read_only && was_locked(arrival, part, key, &lock)?)
                    || has_expired(point, part, key)?)
            {
                holders.insert(holder, (Bytes::copy_from_slice(key), lock));
            }
            Ok(())
        };

        let keys = LockRange { prefix: &range.prefix, after, before };
        let listed = point.locks((part.partition, part.generation), keys, deadline, visit);
        listed.map_err(|error| (part.partition, error))?;
    }
    Ok(holders)
}

/// Returns a key that sorts shortly before `key`.
fn predecessor(key: &[u8]) -> Vec<u8> {
    let Some((last, rest)) = key.split_last() else { return Vec::new() };
    rest.iter().copied().chain(last.checked_sub(1)).collect()
}

fn was_locked(
    arrival: &ReadPoint,
    part: &PartitionInfo,
    key: &[u8],
    lock: &Lock,
) -> Result<bool, StorageError> {
    let row = arrival.get(part.partition, part.generation.system(), &Lock::row(key))?;
    let then = decode_lock((part.partition, part.generation), key, row)?;
    Ok(then.is_some_and(|then| then.holder == lock.holder))
}

fn has_expired(point: &ReadPoint, part: &PartitionInfo, key: &[u8]) -> Result<bool, StorageError> {
    let row = point.get_part((part.partition, part.generation), key, Need::Head, true)?;
    let CacheLookup::Hit(Some(row)) = row else { return Ok(false) };
    Ok(RecordHead::decode(&row).is_ok_and(|head| !head.is_live(part.logged_ms)))
}
