//! Applying commands, in log order, the same on every replica.

use bytes::Bytes;
use placement::key_tag;
use serde::{Deserialize, Serialize};

use super::clock::{ClockOffset, JITTER_MS, Stamp};
use super::command::{Command, Condition, Limits, Restored};
use super::events::{self, Change, Events};
use super::once;
use super::record::{Record, RecordHead};
use super::staged::Staged;
use super::system::{Due, Ending, Memory};
use super::write::{Action, Lifetime, OnceRefusal, Settled, Write, WriteResult};
use crate::codec::Since;
use crate::ids::{COUNTER_MAX, LogIndex, Version};

/// The partition's replicated state beside its records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionState {
    /// The last version given out. It counts writes that took effect.
    pub version: Version,
    /// The partition's time in unix milliseconds, as carried by entries; expiry rests on it.
    pub clock_ms: u64,
    /// Records that expire.
    #[serde(with = "Since::<3>")]
    pub expiring: u64,
    /// Writes that are remembered.
    #[serde(with = "Since::<3>")]
    pub remembered: u64,
    /// Which events are kept.
    #[serde(with = "Since::<4>")]
    pub events: Events,
    /// Until when clients cannot write, in unix milliseconds of the partition's clock; 0 if they can.
    #[serde(with = "Since::<5>")]
    pub read_only_until_ms: u64,
    /// How far the partition's time is ahead of the wall clock.
    #[serde(with = "Since::<9>")]
    pub offset: ClockOffset,
}

impl PartitionState {
    /// Takes the time that an entry carries. A stamp that is behind the log says nothing of the offset.
    pub fn take_stamp(&mut self, Stamp { clock_ms, ahead_ms }: Stamp) {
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

    /// The partition's time as wall time, in unix milliseconds.
    #[must_use]
    pub fn wall_ms(&self) -> u64 {
        self.offset.to_wall(self.clock_ms)
    }

    /// Advances the partition's time: it never goes back, whoever leads.
    pub fn advance_clock(&mut self, clock_ms: u64) {
        self.clock_ms = self.clock_ms.max(clock_ms);
    }

    /// Whether anything expires.
    #[must_use]
    pub fn has_endings(&self) -> bool {
        self.expiring > 0 || self.remembered > 0
    }

    /// Until which wall time clients cannot write; none if they can at this time of the partition.
    #[must_use]
    pub fn read_only_until(&self, clock_ms: u64) -> Option<u64> {
        (self.read_only_until_ms > clock_ms).then(|| self.offset.to_wall(self.read_only_until_ms))
    }

    /// Whether its counters are far from their end. Copies come from other nodes.
    #[must_use]
    pub fn can_count_on(&self) -> bool {
        let [_, after, removed] = self.events.numbers();
        let counters = [self.version.get(), self.expiring, self.remembered, after, removed];
        counters.into_iter().all(|it| it < COUNTER_MAX)
    }

    fn next_version(&mut self) -> Version {
        self.version = Version(self.version.get() + 1);
        self.version
    }
}

/// The records that a command sees: those of the store under those of the batch being built. Beside them are the
/// rows that no client sees.
pub trait Records {
    /// Why the store could not answer.
    type Error;

    /// Version and expiry of a key's current record, expired or not.
    ///
    /// # Errors
    /// The store's own error; the command is then not applied at all. So with all others.
    fn head(&self, key: &[u8]) -> Result<Option<RecordHead>, Self::Error>;

    /// A key's current record, expired or not.
    ///
    /// # Errors
    /// The store's own error.
    fn record(&self, key: &[u8]) -> Result<Option<Record>, Self::Error>;

    /// As [`Records::record`], but the value may be any that is the same number, or no number either.
    ///
    /// # Errors
    /// The store's own error.
    fn counter(&self, key: &[u8]) -> Result<Option<Record>, Self::Error> {
        self.record(key)
    }

    /// Stores a record.
    fn put(&mut self, key: Bytes, record: Record);

    /// Removes a record.
    fn delete(&mut self, key: Bytes);

    /// The memory of a write.
    ///
    /// # Errors
    /// The store's own error.
    fn memory(&self, row: &[u8]) -> Result<Option<Memory>, Self::Error>;

    /// Stores a row that no client sees.
    fn put_system(&mut self, row: Bytes, value: Bytes);

    /// Removes a row that no client sees.
    fn delete_system(&mut self, row: Bytes);
}

/// What a command did, for whoever proposed it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteOutcome {
    /// The value is stored under this version.
    Put(Version),
    /// The key is absent now; the version is that of the deletion.
    Deleted(Version),
    /// The condition was false; the key's version at that place of the log is given.
    ConditionFailed(Option<Version>),
    /// The log may be dropped through this index.
    Truncate(LogIndex),
    /// The digest is to be computed now.
    Verify,
    /// The digest is to be computed, and nothing waits for it.
    Scrub,
    /// It is on record that all copies were compared.
    Compared {
        /// Whether they differ.
        differ: bool,
    },
    /// What became of a [`Command::Write`] or [`Command::Batch`]. Since feature level 3.
    Settled {
        /// What became of it.
        settled: Settled,
        /// Whether it was a repetition: then this is what became of it the first time.
        is_repeat: bool,
    },
    /// A write that should take effect once was not taken. Since feature level 3.
    NotTaken(OnceRefusal),
    /// What had expired is removed. Since feature level 3.
    Expired,
    /// The partition's clock was brought forward. Since feature level 3.
    Ticked,
    /// Events are kept. Since feature level 4.
    EventsKept {
        /// All that changed after this version is there.
        after: Version,
        /// A replica that has this version keeps them, too.
        version: Version,
    },
    /// Events that nobody wants any more are removed. Since feature level 4.
    EventsForgotten,
    /// What became of each write of a [`Command::Series`]. Since feature level 4.
    Series(Vec<WriteOutcome>),
    /// Records of a backup are stored; no version up to this one is given out again. Since feature level 5.
    Restored(Version),
    /// Nothing was changed, since the partition is read-only. Since feature level 5.
    ReadOnly {
        /// Until when, in unix milliseconds; [`u64::MAX`] if an operator has to end it.
        until_ms: u64,
    },
    /// The partition is read-only, or no longer. All writes that took effect have lower versions. Since feature level 5.
    ReadOnlySet(Version),
}

/// Applies one command.
///
/// An unconditional write reads nothing while no record of its partition expires: its version comes from the
/// partition's counter.
///
/// # Errors
/// Passes on the store's error; `state` and `records` may then be changed in part, and must not be used.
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
            apply_plain(state, records, Write { key, action, condition, once: None })
        }
        Command::Delete { key, condition } => apply_plain(
            state,
            records,
            Write { key, action: Action::Delete, condition, once: None },
        ),
        Command::Truncate { through } => Ok(WriteOutcome::Truncate(through)),
        Command::Verify => Ok(WriteOutcome::Verify),
        Command::Scrub => Ok(WriteOutcome::Scrub),
        Command::NoteCompared { differ } => Ok(WriteOutcome::Compared { differ }),
        Command::Write(write) => apply_write(state, records, write),
        Command::Batch(writes) => {
            let row = match writes.first() {
                Some(Write { key, once: Some(once), .. }) => {
                    // Whatever the order of its writes, it is known by what its keys have in common.
                    Some(once::row_of_batch(state, records, key_tag(key).unwrap_or(key), once)?)
                }
                _ => None,
            };
            once::apply(state, records, (row, writes), perform_all)
        }
        Command::Series(writes) => {
            // Each may write all of a long value: what counts is the last one.
            let mut staged = Staged::new(records);
            let full = WriteOutcome::NotTaken(OnceRefusal::Full);
            let mut outcomes: Vec<WriteOutcome> = Vec::with_capacity(writes.len());
            for write in writes {
                outcomes.push(match outcomes.last() {
                    // That one may be sent again, and nothing that follows it may come first.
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
        Command::ForgetEvents => {
            events::forget(state, records);
            Ok(WriteOutcome::EventsForgotten)
        }
        Command::Restore { above, records: restored } => restore(state, records, above, restored),
        Command::SetReadOnly { millis } => {
            state.read_only_until_ms = match millis {
                0 => 0,
                millis => state.clock_ms.saturating_add(millis),
            };
            let version = state.next_version();
            if millis > 0 {
                events::note(state, records, Change::ReadOnly, &[]);
            }
            Ok(WriteOutcome::ReadOnlySet(version))
        }
    }
}

/// Stores records of a backup as they were, but under new versions. Those that have expired since are left out.
fn restore<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    above: Version,
    restored: Vec<Restored>,
) -> Result<WriteOutcome, R::Error> {
    // A counter that came to its end would end the partition.
    if above > state.version && above.get() < COUNTER_MAX {
        events::leap(state, records, above);
    }
    for Restored { key, value, content_type, expires_at_ms } in restored {
        let expires_at_ms = expires_at_ms.map(|at_ms| state.offset.to_partition(at_ms));
        if expires_at_ms.is_some_and(|at_ms| at_ms <= state.clock_ms) {
            continue;
        }
        let version = state.next_version();
        events::note(state, records, Change::Put, &key);
        store(state, records, key, Record { version, expires_at_ms, content_type, value })?;
    }
    Ok(WriteOutcome::Restored(state.version))
}

/// Applies a [`Command::Put`] or [`Command::Delete`], which are short encodings of a [`Write`]. Their outcomes have short
/// encodings too, which nodes at any feature level can read.
fn apply_plain<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    write: Write,
) -> Result<WriteOutcome, R::Error> {
    Ok(match perform(state, records, write)? {
        WriteResult::Put(version) => WriteOutcome::Put(version),
        WriteResult::Deleted(version) => WriteOutcome::Deleted(version),
        WriteResult::ConditionFailed(current) => WriteOutcome::ConditionFailed(current),
        other => unreachable!("a put or delete cannot result in {other:?}"),
    })
}

/// Does one write, unless it is a repetition.
fn apply_write<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    write: Write,
) -> Result<WriteOutcome, R::Error> {
    let row = write.once.as_ref().map(|once| once::row(state, records, &write.key, once));
    once::apply(state, records, (row.transpose()?, vec![write]), |state, records, writes| {
        let write = writes.into_iter().next().expect("there is one");
        perform(state, records, write).map(Settled::One)
    })
}

/// Does one write.
fn perform<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    write: Write,
) -> Result<WriteResult, R::Error> {
    let Write { key, action, condition, once: _ } = write;
    if let Some(current) = refused(state, records, &key, condition)? {
        return Ok(WriteResult::ConditionFailed(current));
    }
    match action {
        Action::Put { value, content_type, lifetime } => {
            let expires_at_ms = match lifetime {
                Lifetime::Kept => {
                    live_head(state, records, &key)?.and_then(|head| head.expires_at_ms)
                }
                Lifetime::Unlimited | Lifetime::Millis(_) | Lifetime::Until(_) => {
                    ends_at(state, lifetime)
                }
            };
            let version = state.next_version();
            events::note(state, records, Change::Put, &key);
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
            events::note(state, records, Change::Put, &key);
            let record = match current {
                // A change of expiry renews the version in this way, and must not copy a long value.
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
                    ends_at(state, lifetime)
                }
            };
            let version = record.version;
            if state.events.have_touches() {
                state.next_version();
                events::note(state, records, Change::Touched, &key);
            }
            store(state, records, key, Record { expires_at_ms, ..record })?;
            Ok(WriteResult::Touched(version))
        }
        Action::Check => Ok(WriteResult::Checked),
        Action::Read => {
            let record = live_record(state, records, &key)?;
            Ok(WriteResult::Read(record.map(|record| state.offset.show(record).encode())))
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
    events::note(state, records, Change::Put, &key);
    let value = Bytes::from(number.to_string());
    let record = match current {
        Some(record) => Record { version, value, ..record },
        None => {
            let (expires_at_ms, content_type) =
                (ends_at(state, lifetime), Some("text/plain".into()));
            Record { version, expires_at_ms, content_type, value }
        }
    };
    store(state, records, key, record)?;
    Ok(WriteResult::Counted { version, number })
}

/// The number that a value is for a counter.
pub(super) fn parse_number(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// Does all writes, or none if one of them cannot take effect.
fn perform_all<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    writes: Vec<Write>,
) -> Result<Settled, R::Error> {
    let mut after = *state;
    let mut staged = Staged::new(records);
    let mut results = Vec::with_capacity(writes.len());
    let mut room = Limits::BATCH_READ_BYTES_MAX;
    for (place, write) in (0..).zip(writes) {
        let result = perform_within(&mut after, &mut staged, write, &mut room)?;
        if !result.is_success() {
            return Ok(Settled::None { place, result });
        }
        results.push(result);
    }
    staged.commit();
    *state = after;
    Ok(Settled::All(results))
}

/// Does one write of a batch whose answer has room for so many more bytes of values.
pub(super) fn perform_within<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    write: Write,
    room: &mut usize,
) -> Result<WriteResult, R::Error> {
    if write.action == Action::Read && *room == 0 {
        return Ok(WriteResult::Unread);
    }
    let result = perform(state, records, write)?;
    let WriteResult::Read(Some(record)) = &result else { return Ok(result) };
    let fits = record.len() <= *room;
    *room = room.saturating_sub(record.len());
    Ok(if fits { result } else { WriteResult::Unread })
}

/// Stores a record, and keeps the index of what expires.
fn store<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    key: Bytes,
    record: Record,
) -> Result<(), R::Error> {
    forget_expiry(state, records, &key)?;
    if let Some(at_ms) = record.expires_at_ms {
        let due = Due { at_ms, what: Ending::Record(key.clone()) };
        records.put_system(due.row(), Bytes::new());
        state.expiring += 1;
    }
    records.put(key, record);
    Ok(())
}

/// Removes a record. The deletion has a version even if there was none, but then it leaves no event.
fn delete<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    key: Bytes,
) -> Result<Version, R::Error> {
    let before = if state.events.are_kept() { records.head(&key)? } else { None };
    forget_expiry(state, records, &key)?;
    let version = state.next_version();
    if let Some(head) = before {
        let is_live = head.is_live(state.clock_ms);
        let change = if is_live { Change::Deleted } else { Change::Expired };
        events::note(state, records, change, &key);
    }
    records.delete(key);
    Ok(version)
}

/// Takes a key out of the index before its record changes. Looks only where something expires.
fn forget_expiry<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    key: &Bytes,
) -> Result<(), R::Error> {
    if state.expiring == 0 {
        return Ok(());
    }
    if let Some(at_ms) = records.head(key)?.and_then(|head| head.expires_at_ms) {
        records.delete_system(Due { at_ms, what: Ending::Record(key.clone()) }.row());
        state.expiring -= 1;
    }
    Ok(())
}

/// Removes what a row says has ended, if it still is as the row says and its time has come.
fn expire<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    row: Bytes,
) -> Result<(), R::Error> {
    let Some(Due { at_ms, what }) = Due::parse(&row).filter(|due| due.at_ms <= state.clock_ms)
    else {
        return Ok(());
    };
    match what {
        Ending::Record(key) => {
            if records.head(&key)?.is_some_and(|head| head.expires_at_ms == Some(at_ms)) {
                state.next_version();
                events::note(state, records, Change::Expired, &key);
                records.delete(key);
                records.delete_system(row);
                state.expiring = state.expiring.saturating_sub(1);
            }
        }
        Ending::Memory(memory_row) => {
            if let Some(memory) = records.memory(&memory_row)?.filter(|it| it.until_ms == at_ms) {
                once::forget(state, records, memory_row, &memory);
            }
        }
    }
    Ok(())
}

fn ends_at(state: &PartitionState, lifetime: Lifetime) -> Option<u64> {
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

fn refused<R: Records>(
    state: &PartitionState,
    records: &R,
    key: &[u8],
    condition: Condition,
) -> Result<Option<Option<Version>>, R::Error> {
    if condition == Condition::Always {
        return Ok(None);
    }
    let current = live_head(state, records, key)?.map(|head| state.offset.show_head(head));
    Ok((!condition.holds(current)).then_some(current.map(|head| head.version)))
}
