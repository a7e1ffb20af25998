//! Applies commands. The result is deterministic, so replicas that apply the same log have the same
//! state.

use bytes::Bytes;
use placement::key_tag;
use serde::{Deserialize, Serialize};

use super::clock::{ClockOffset, EntryTime, JITTER_MS};
use super::command::{Command, Condition, Limits, RestoredRecord};
use super::events::{self, Change, Events};
use super::idempotency;
use super::record::{Record, RecordHead};
use super::staged::Staged;
use super::system::{Expiration, ExpiryTarget, IdempotencyRecord};
use super::write::{Action, IdempotencyError, Lifetime, StoredResult, Write, WriteResult};
use crate::codec::Since;
use crate::ids::{COUNTER_MAX, LogIndex, Version};

/// A partition's replicated metadata: all of its state other than rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionState {
    /// The last version issued. Each write that takes effect increments it.
    pub version: Version,
    /// The partition's time in Unix milliseconds, as carried by log entries. Expiry is based on
    /// this time.
    pub clock_ms: u64,
    /// The number of records with an expiry time.
    #[serde(with = "Since::<3>")]
    pub expiring: u64,
    /// The number of writes that have an idempotency record. A successful batch counts once per
    /// write.
    #[serde(with = "Since::<3>")]
    pub idempotency_records: u64,
    /// Which events are retained for watches.
    #[serde(with = "Since::<4>")]
    pub events: Events,
    /// Until when client writes are rejected, in Unix milliseconds of partition time, or 0 if the
    /// partition is writable.
    #[serde(with = "Since::<5>")]
    pub read_only_until_ms: u64,
    /// How far the partition's time is ahead of the wall clock.
    #[serde(with = "Since::<9>")]
    pub offset: ClockOffset,
}

impl PartitionState {
    /// Applies the time that an entry carries. An entry time that is behind the partition's clock
    /// does not change the offset.
    pub fn apply_entry_time(&mut self, EntryTime { clock_ms, ahead_ms }: EntryTime) {
        if clock_ms > 0 && clock_ms.saturating_add(JITTER_MS) >= self.clock_ms {
            let since_ms = match ahead_ms {
                0 => 0,
                _ if ahead_ms > self.offset.ahead_ms => clock_ms.saturating_sub(ahead_ms),
                _ => self.offset.since_ms,
            };
            self.offset = ClockOffset { ahead_ms, since_ms };
        }
        self.advance_clock(clock_ms);
    }

    /// Returns the partition's time as wall time, in Unix milliseconds.
    #[must_use]
    pub fn wall_ms(&self) -> u64 {
        self.offset.to_wall(self.clock_ms)
    }

    /// Advances the partition's time. The time never goes back, even across leader changes.
    pub fn advance_clock(&mut self, clock_ms: u64) {
        self.clock_ms = self.clock_ms.max(clock_ms);
    }

    /// Returns whether any record or idempotency record has an expiry time.
    #[must_use]
    pub fn has_expiring_rows(&self) -> bool {
        self.expiring > 0 || self.idempotency_records > 0
    }

    /// Returns the wall time until which the partition is read-only, or `None` if it is writable at
    /// partition time `clock_ms`.
    #[must_use]
    pub fn read_only_until(&self, clock_ms: u64) -> Option<u64> {
        (self.read_only_until_ms > clock_ms).then(|| self.offset.to_wall(self.read_only_until_ms))
    }

    /// Returns whether all counters are far from overflowing. Used to validate snapshots from other
    /// nodes.
    #[must_use]
    pub fn has_valid_counters(&self) -> bool {
        let [_, after, removed] = self.events.numbers();
        let counters =
            [self.version.get(), self.expiring, self.idempotency_records, after, removed];
        counters.into_iter().all(|it| it < COUNTER_MAX)
    }

    fn next_version(&mut self) -> Version {
        self.version = Version(self.version.get() + 1);
        self.version
    }
}

/// The rows that a command reads and writes: client records and system rows. Reads see the changes
/// of the current batch.
///
/// If a read fails, the command must not be applied at all.
pub trait Records {
    /// The reason that a read failed.
    type Error;

    /// Returns the version and expiry time of a key's record, even if it has expired.
    fn head(&self, key: &[u8]) -> Result<Option<RecordHead>, Self::Error>;

    /// Returns a key's record, even if it has expired.
    fn record(&self, key: &[u8]) -> Result<Option<Record>, Self::Error>;

    /// Returns a key's record for an increment. The value may differ from the stored value, as long
    /// as both parse to the same number or neither is a number.
    fn counter(&self, key: &[u8]) -> Result<Option<Record>, Self::Error> {
        self.record(key)
    }

    fn put(&mut self, key: Bytes, record: Record);

    fn delete(&mut self, key: Bytes);

    /// Returns the idempotency record in a system row.
    fn idempotency_record(&self, row: &[u8]) -> Result<Option<IdempotencyRecord>, Self::Error>;

    /// Stores a system row.
    fn put_system(&mut self, row: Bytes, value: Bytes);

    /// Deletes a system row.
    fn delete_system(&mut self, row: Bytes);
}

/// The result of applying a command, which is returned to its proposer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteOutcome {
    /// The value was stored with this version.
    Put(Version),
    /// The key is absent. The version is that of the deletion.
    Deleted(Version),
    /// The condition failed. Holds the key's version at that point in the log, if the key was
    /// present.
    ConditionFailed(Option<Version>),
    /// The log may be truncated through this index.
    Truncate(LogIndex),
    /// The replica must compute its digest at this index.
    Verify,
    /// The replica must compute its digest at this index, in the background.
    Scrub,
    /// A comparison of all replicas was recorded.
    Compared {
        /// Whether the replicas differ.
        differ: bool,
    },
    /// The result of a [`Command::Write`] or [`Command::Batch`]. Since feature level 3.
    Completed {
        stored_result: StoredResult,
        /// Whether the write was a retry, in which case `stored_result` is the result of the first
        /// attempt.
        is_replay: bool,
    },
    /// A write with an idempotency key was rejected without being executed. Since feature level 3.
    Rejected(IdempotencyError),
    /// Expired rows were removed. Since feature level 3.
    Expired,
    /// The partition's clock was advanced. Since feature level 3.
    Ticked,
    /// Events are being retained. Since feature level 4.
    EventsKept {
        /// All events after this version are available.
        after: Version,
        /// A replica that has reached this version also retains events.
        version: Version,
    },
    /// Events that no watch needs were removed. Since feature level 4.
    EventsTrimmed,
    /// The outcome of each write of a [`Command::Series`]. Since feature level 4.
    Series(Vec<WriteOutcome>),
    /// Records from a backup were stored. No version up to this one is issued again. Since feature
    /// level 5.
    Restored(Version),
    /// Nothing changed, because the partition is read-only. Since feature level 5.
    ReadOnly {
        /// When read-only mode ends, in Unix milliseconds, or [`u64::MAX`] if an operator must end
        /// it.
        until_ms: u64,
    },
    /// Read-only mode was enabled or disabled. All earlier writes have lower versions. Since
    /// feature level 5.
    ReadOnlySet(Version),
}

/// Applies one command.
///
/// An unconditional put reads nothing unless the partition has expiring records, because its
/// version comes from the partition's counter.
///
/// # Errors
/// If a read fails, `state` and `records` may be partly changed and must not be used.
pub fn apply<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    command: Command,
) -> Result<WriteOutcome, R::Error> {
    if let Some(until_ms) = state.read_only_until(state.clock_ms)
        && command.changes_keys()
    {
        return Ok(WriteOutcome::ReadOnly { until_ms });
    }
    match command {
        Command::Put { key, value, content_type, condition } => {
            let action = Action::Put { value, content_type, lifetime: Lifetime::Unlimited };
            apply_plain(state, records, Write { key, action, condition, idempotency_key: None })
        }
        Command::Delete { key, condition } => apply_plain(
            state,
            records,
            Write { key, action: Action::Delete, condition, idempotency_key: None },
        ),
        Command::Truncate { through } => Ok(WriteOutcome::Truncate(through)),
        Command::Verify => Ok(WriteOutcome::Verify),
        Command::Scrub => Ok(WriteOutcome::Scrub),
        Command::RecordComparison { differ } => Ok(WriteOutcome::Compared { differ }),
        Command::Write(write) => apply_write(state, records, write),
        Command::Batch(writes) => {
            let row = match writes.first() {
                Some(Write { key, idempotency_key: Some(idempotency_key), .. }) => {
                    // A batch is identified by the tag of its keys, so the order of its writes does
                    // not affect the row.
                    Some(idempotency::row_of_batch(
                        state,
                        records,
                        key_tag(key).unwrap_or(key),
                        idempotency_key,
                    )?)
                }
                _ => None,
            };
            idempotency::apply(state, records, (row, writes), execute_batch)
        }
        Command::Series(writes) => {
            // Each write may rewrite a large value, so stage the writes and store only the final
            // value.
            let mut staged = Staged::new(records);
            let full = WriteOutcome::Rejected(IdempotencyError::Full);
            let mut outcomes: Vec<WriteOutcome> = Vec::with_capacity(writes.len());
            for write in writes {
                outcomes.push(match outcomes.last() {
                    // The rejected write may be retried, and later writes must not overtake it.
                    Some(last) if *last == full => full.clone(),
                    _ => apply_write(state, &mut staged, write)?,
                });
            }
            staged.commit();
            Ok(WriteOutcome::Series(outcomes))
        }
        Command::Expire { due } => {
            for row in due {
                expire(state, records, row)?;
            }
            Ok(WriteOutcome::Expired)
        }
        Command::Tick => Ok(WriteOutcome::Ticked),
        Command::KeepEvents { millis, with_touches } => {
            let after = events::keep(state, millis, with_touches);
            Ok(WriteOutcome::EventsKept { after, version: state.next_version() })
        }
        Command::TrimEvents => {
            events::trim(state, records);
            Ok(WriteOutcome::EventsTrimmed)
        }
        Command::Restore { above, records: restored } => restore(state, records, above, restored),
        Command::SetReadOnly { millis } => {
            state.read_only_until_ms = match millis {
                0 => 0,
                millis => state.clock_ms.saturating_add(millis),
            };
            let version = state.next_version();
            if millis > 0 {
                events::emit(state, records, Change::ReadOnly, &[]);
            }
            Ok(WriteOutcome::ReadOnlySet(version))
        }
    }
}

/// Stores records from a backup under new versions, which are greater than `above`. Skips the
/// records that have expired since the backup.
fn restore<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    above: Version,
    restored: Vec<RestoredRecord>,
) -> Result<WriteOutcome, R::Error> {
    // Ignore a version that would overflow the counter and so disable the partition.
    if above > state.version && above.get() < COUNTER_MAX {
        events::skip_to_version(state, records, above);
    }
    for RestoredRecord { key, value, content_type, expires_at_ms } in restored {
        let expires_at_ms = expires_at_ms.map(|at_ms| state.offset.to_partition(at_ms));
        if expires_at_ms.is_some_and(|at_ms| at_ms <= state.clock_ms) {
            continue;
        }
        let version = state.next_version();
        events::emit(state, records, Change::Put, &key);
        store(state, records, key, Record { version, expires_at_ms, content_type, value })?;
    }
    Ok(WriteOutcome::Restored(state.version))
}

/// Applies a [`Command::Put`] or [`Command::Delete`], which are short encodings of a [`Write`].
/// Their outcomes have short encodings too, which nodes at any feature level can read.
fn apply_plain<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    write: Write,
) -> Result<WriteOutcome, R::Error> {
    Ok(match execute(state, records, write)? {
        WriteResult::Put(version) => WriteOutcome::Put(version),
        WriteResult::Deleted(version) => WriteOutcome::Deleted(version),
        WriteResult::ConditionFailed(current) => WriteOutcome::ConditionFailed(current),
        other => unreachable!("a put or delete cannot result in {other:?}"),
    })
}

/// Applies one write, unless its idempotency key shows that it is a retry.
fn apply_write<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    write: Write,
) -> Result<WriteOutcome, R::Error> {
    let row = write
        .idempotency_key
        .as_ref()
        .map(|idempotency_key| idempotency::row(state, records, &write.key, idempotency_key));
    idempotency::apply(state, records, (row.transpose()?, vec![write]), |state, records, writes| {
        let write = writes.into_iter().next().expect("there is exactly one write");
        execute(state, records, write).map(StoredResult::Single)
    })
}

/// Executes one write, ignoring its idempotency key.
fn execute<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    write: Write,
) -> Result<WriteResult, R::Error> {
    let Write { key, action, condition, idempotency_key: _ } = write;
    if let Some(current) = failed_condition(state, records, &key, condition)? {
        return Ok(WriteResult::ConditionFailed(current));
    }
    match action {
        Action::Put { value, content_type, lifetime } => {
            let expires_at_ms = match lifetime {
                Lifetime::Kept => {
                    live_head(state, records, &key)?.and_then(|head| head.expires_at_ms)
                }
                Lifetime::Unlimited | Lifetime::Millis(_) | Lifetime::Until(_) => {
                    expiry_time(state, lifetime)
                }
            };
            let version = state.next_version();
            events::emit(state, records, Change::Put, &key);
            store(state, records, key, Record { version, expires_at_ms, content_type, value })?;
            Ok(WriteResult::Put(version))
        }
        Action::Delete => delete(state, records, key).map(WriteResult::Deleted),
        Action::DeleteIfPresent => match live_head(state, records, &key)? {
            Some(_) => delete(state, records, key).map(WriteResult::Deleted),
            None => Ok(WriteResult::Checked),
        },
        Action::Increment { by, lifetime } => increment(state, records, key, by, lifetime),
        Action::Append { value, content_type, value_bytes_max } => {
            let current = live_record(state, records, &key)?;
            let before = current.as_ref().map_or(0, |record| record.value.len());
            let bytes = (before + value.len()) as u64;
            if bytes > u64::from(value_bytes_max) {
                return Ok(WriteResult::TooLong { bytes, bytes_max: value_bytes_max });
            }
            let version = state.next_version();
            events::emit(state, records, Change::Put, &key);
            let record = match current {
                // An expiry change uses an empty append to bump the version, so avoid copying a
                // large value.
                Some(record) if value.is_empty() => Record { version, ..record },
                Some(record) => {
                    let value = [&record.value[..], &value[..]].concat().into();
                    Record { version, value, ..record }
                }
                None => Record { version, expires_at_ms: None, content_type, value },
            };
            store(state, records, key, record)?;
            Ok(WriteResult::Put(version))
        }
        Action::Touch { lifetime } => {
            let Some(record) = live_record(state, records, &key)? else {
                return Ok(WriteResult::Absent);
            };
            let expires_at_ms = match lifetime {
                Lifetime::Kept => record.expires_at_ms,
                Lifetime::Unlimited | Lifetime::Millis(_) | Lifetime::Until(_) => {
                    expiry_time(state, lifetime)
                }
            };
            let version = record.version;
            if state.events.have_touches() {
                state.next_version();
                events::emit(state, records, Change::Touched, &key);
            }
            store(state, records, key, Record { expires_at_ms, ..record })?;
            Ok(WriteResult::Touched(version))
        }
        Action::Check => Ok(WriteResult::Checked),
        Action::Read => {
            let record = live_record(state, records, &key)?;
            Ok(WriteResult::Read(record.map(|record| state.offset.record_to_wall(record).encode())))
        }
    }
}

fn increment<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    key: Bytes,
    by: i64,
    lifetime: Lifetime,
) -> Result<WriteResult, R::Error> {
    let current = if_live(state, records.counter(&key)?);
    let before = match &current {
        None => 0,
        Some(record) => match parse_number(&record.value) {
            Some(number) => number,
            None => return Ok(WriteResult::NotANumber(record.version)),
        },
    };
    let Some(number) = i64::checked_add(before, by) else {
        let version = current.map_or(Version(0), |record| record.version);
        return Ok(WriteResult::Overflow(version));
    };
    let version = state.next_version();
    events::emit(state, records, Change::Put, &key);
    let value = Bytes::from(number.to_string());
    let record = match current {
        Some(record) => Record { version, value, ..record },
        None => {
            let (expires_at_ms, content_type) =
                (expiry_time(state, lifetime), Some("text/plain".into()));
            Record { version, expires_at_ms, content_type, value }
        }
    };
    store(state, records, key, record)?;
    Ok(WriteResult::Incremented { version, number })
}

/// Parses a value as a counter.
pub(super) fn parse_number(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// Executes a batch atomically. If any write fails, none takes effect.
fn execute_batch<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    writes: Vec<Write>,
) -> Result<StoredResult, R::Error> {
    let mut after = *state;
    let mut staged = Staged::new(records);
    let mut results = Vec::with_capacity(writes.len());
    let mut read_budget = Limits::BATCH_READ_BYTES_MAX;
    for (position, write) in (0..).zip(writes) {
        let result = execute_batch_write(&mut after, &mut staged, write, &mut read_budget)?;
        if !result.is_success() {
            return Ok(StoredResult::BatchAborted { position, result });
        }
        results.push(result);
    }
    staged.commit();
    *state = after;
    Ok(StoredResult::Batch(results))
}

/// Executes one write of a batch. `read_budget` is the number of record bytes that the batch may
/// still return.
pub(super) fn execute_batch_write<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    write: Write,
    read_budget: &mut usize,
) -> Result<WriteResult, R::Error> {
    if write.action == Action::Read && *read_budget == 0 {
        return Ok(WriteResult::ReadSkipped);
    }
    let result = execute(state, records, write)?;
    let WriteResult::Read(Some(record)) = &result else { return Ok(result) };
    let fits = record.len() <= *read_budget;
    *read_budget = read_budget.saturating_sub(record.len());
    Ok(if fits { result } else { WriteResult::ReadSkipped })
}

/// Stores a record and updates the expiry index.
fn store<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    key: Bytes,
    record: Record,
) -> Result<(), R::Error> {
    unindex_expiry(state, records, &key)?;
    if let Some(at_ms) = record.expires_at_ms {
        let due = Expiration { at_ms, target: ExpiryTarget::Record(key.clone()) };
        records.put_system(due.row(), Bytes::new());
        state.expiring += 1;
    }
    records.put(key, record);
    Ok(())
}

/// Deletes a record. Deleting an absent key still issues a version, but emits no event.
fn delete<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    key: Bytes,
) -> Result<Version, R::Error> {
    let before = if state.events.are_kept() { records.head(&key)? } else { None };
    unindex_expiry(state, records, &key)?;
    let version = state.next_version();
    if let Some(head) = before {
        let is_live = head.is_live(state.clock_ms);
        let change = if is_live { Change::Deleted } else { Change::Expired };
        events::emit(state, records, change, &key);
    }
    records.delete(key);
    Ok(version)
}

/// Removes a key from the expiry index before its record changes. Reads the record only if the
/// partition has expiring records.
fn unindex_expiry<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    key: &Bytes,
) -> Result<(), R::Error> {
    if state.expiring == 0 {
        return Ok(());
    }
    if let Some(at_ms) = records.head(key)?.and_then(|head| head.expires_at_ms) {
        records
            .delete_system(Expiration { at_ms, target: ExpiryTarget::Record(key.clone()) }.row());
        state.expiring -= 1;
    }
    Ok(())
}

/// Removes the target of an expiry index row, if the target still has that expiry time and the time
/// has passed.
fn expire<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    row: Bytes,
) -> Result<(), R::Error> {
    let Some(Expiration { at_ms, target }) =
        Expiration::parse(&row).filter(|due| due.at_ms <= state.clock_ms)
    else {
        return Ok(());
    };
    match target {
        ExpiryTarget::Record(key) => {
            if records.head(&key)?.is_some_and(|head| head.expires_at_ms == Some(at_ms)) {
                state.next_version();
                events::emit(state, records, Change::Expired, &key);
                records.delete(key);
                records.delete_system(row);
                state.expiring = state.expiring.saturating_sub(1);
            }
        }
        ExpiryTarget::IdempotencyRecord(idempotency_row) => {
            if let Some(idempotency_record) =
                records.idempotency_record(&idempotency_row)?.filter(|it| it.until_ms == at_ms)
            {
                idempotency::remove(state, records, idempotency_row, &idempotency_record);
            }
        }
    }
    Ok(())
}

fn expiry_time(state: &PartitionState, lifetime: Lifetime) -> Option<u64> {
    match lifetime {
        Lifetime::Unlimited | Lifetime::Kept => None,
        Lifetime::Millis(millis) => Some(state.clock_ms.saturating_add(millis)),
        Lifetime::Until(at_ms) => Some(state.offset.to_partition(at_ms)),
    }
}

fn live_head<R: Records>(
    state: &PartitionState,
    records: &R,
    key: &[u8],
) -> Result<Option<RecordHead>, R::Error> {
    Ok(records.head(key)?.filter(|head| head.is_live(state.clock_ms)))
}

fn live_record<R: Records>(
    state: &PartitionState,
    records: &R,
    key: &[u8],
) -> Result<Option<Record>, R::Error> {
    Ok(if_live(state, records.record(key)?))
}

fn if_live(state: &PartitionState, record: Option<Record>) -> Option<Record> {
    record.filter(|record| record.head().is_live(state.clock_ms))
}

/// Returns `None` if the condition holds. Otherwise returns `Some` with the key's current version,
/// which is `None` if the key is absent.
fn failed_condition<R: Records>(
    state: &PartitionState,
    records: &R,
    key: &[u8],
    condition: Condition,
) -> Result<Option<Option<Version>>, R::Error> {
    if condition == Condition::Always {
        return Ok(None);
    }
    let current = live_head(state, records, key)?.map(|head| state.offset.head_to_wall(head));
    Ok((!condition.holds(current)).then_some(current.map(|head| head.version)))
}
