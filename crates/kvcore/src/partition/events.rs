//! A partition's change events, retained for watches and continuous backups.
//!
//! While events are retained, every change writes a system row under its version. The rows are
//! replicated state, so any replica can list the changes after a version, even after a move or a
//! restart. At most [`EVENTS_MAX`] events are retained.

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use super::PartitionState;
use super::event_budget::EventBudget;
use super::rows::Records;
use super::system::EVENT;
use crate::codec::Since;
use crate::ids::Version;

/// The maximum number of events that a partition retains. A watcher that falls further behind must
/// list the keys again.
pub const EVENTS_MAX: u64 = 1 << 16;
/// The number of old rows removed with each new event. It exceeds one so that any excess eventually
/// drains.
const REMOVED_PER_EVENT: u64 = 2;
/// The number of old rows that one `TrimEvents` command removes, which is a few milliseconds of
/// work.
const REMOVED_PER_COMMAND: u64 = 512;

/// A partition's event retention state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Events {
    /// Until when events are retained, in Unix milliseconds of partition time, or 0 if retention is
    /// off.
    until_ms: u64,
    /// While retention is on, all events after this version are available.
    after: Version,
    /// The event rows up to this version have been removed.
    removed: Version,
    /// Whether a touch also emits an event.
    #[serde(with = "Since::<5>")]
    with_touches: bool,
    #[serde(with = "Since::<16>")]
    pub(super) budget: Option<EventBudget>,
}

/// The kind of change that an event reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// The key has a new value.
    Put,
    Deleted,
    Expired,
    /// The key's expiry time changed. This and all later variants exist since feature level 5.
    Touched,
    /// The partition became read-only. The event has an empty key, and follows the events of all
    /// earlier writes.
    ReadOnly,
}

/// One change to a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyEvent {
    /// The version of the change.
    pub version: Version,
    pub change: Change,
    pub key: Bytes,
}

/// Whether a replica can list the events after a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventAvailability {
    /// This replica has applied no later change, or has not started to retain events yet.
    NoChanges,
    /// All later events are available.
    Available,
    /// Some later events are not retained.
    Lost,
}

impl PartitionState {
    /// Estimates how many versions a reader of events may fall behind.
    #[must_use]
    pub fn event_capacity(&self) -> u64 {
        self.events.budget.map_or(EVENTS_MAX, |it| it.versions(self.version).min(EVENTS_MAX))
    }

    /// Returns whether this replica can list the events after version `after`. The caller knows
    /// that events were being retained at version `kept_since`.
    #[must_use]
    pub fn event_availability(&self, after: Version, kept_since: Version) -> EventAvailability {
        if self.version < kept_since || self.version <= after {
            return EventAvailability::NoChanges;
        }
        match self.events.kept_after() {
            Some(kept_after) if kept_after <= after => EventAvailability::Available,
            Some(_) | None => EventAvailability::Lost,
        }
    }
}

impl Events {
    /// Returns whether changes emit events.
    #[must_use]
    pub fn are_kept(&self) -> bool {
        self.until_ms > 0
    }

    /// Returns the version after which all events are available, or `None` if retention is off.
    #[must_use]
    pub fn kept_after(&self) -> Option<Version> {
        self.are_kept().then_some(self.after)
    }

    /// Returns whether a touch emits an event.
    #[must_use]
    pub fn have_touches(&self) -> bool {
        self.are_kept() && self.with_touches
    }

    /// Returns the number of events that wait to be removed.
    #[must_use]
    pub fn backlog(&self) -> u64 {
        self.after.get().saturating_sub(self.removed.get())
    }

    /// Returns whether a `TrimEvents` command is due at `clock_ms`.
    #[must_use]
    pub fn need_trim(&self, clock_ms: u64) -> bool {
        self.end_ms() <= clock_ms
    }

    /// Returns when events must next be removed, in Unix milliseconds, or `u64::MAX` for never.
    #[must_use]
    pub fn end_ms(&self) -> u64 {
        match self.are_kept() {
            true => self.until_ms,
            false if self.removed < self.after => 0,
            false => u64::MAX,
        }
    }

    /// Returns until when changes are recorded for a continuous backup, in partition time.
    #[must_use]
    pub fn recording_until_ms(&self) -> Option<u64> {
        self.budget.map(|_| self.until_ms)
    }

    /// Continues after a version. The caller has removed the rows of all events.
    pub(super) fn restart_after(&mut self, version: Version) {
        self.after = if self.are_kept() { version } else { Version::default() };
        self.removed = self.after;
    }

    /// Shortens the retention to what watches have requested.
    pub(super) fn stop_recording(&mut self) {
        if let Some(budget) = self.budget.take() {
            // Zero would switch the retention off without removing the events.
            self.until_ms = budget.watched_until_ms.max(1);
        }
    }

    /// Returns the numeric fields, for the digest and for validation.
    pub(super) fn numbers(&self) -> [u64; 3] {
        [self.until_ms, self.after.get(), self.removed.get()]
    }

    fn remove<R: Records>(&mut self, records: &mut R, count: u64) {
        let last = self.after.get().min(self.removed.get().saturating_add(count));
        for version in self.removed.get() + 1..=last {
            records.delete_system(event_row(Version(version)));
        }
        self.removed = self.removed.max(Version(last));
    }
}

impl KeyEvent {
    /// Returns the half-open range of row keys that holds all events after a version.
    #[must_use]
    pub fn rows_after(version: Version) -> (Bytes, Bytes) {
        let first = event_row(Version(version.get().saturating_add(1)));
        (first, Bytes::from_static(&[EVENT + 1]))
    }

    /// Decodes a system row. Returns `None` if the row is not an event.
    #[must_use]
    pub fn parse(row: &[u8], value: &Bytes) -> Option<Self> {
        let (&EVENT, version) = row.split_first()? else { return None };
        let version = Version(u64::from_be_bytes(version.try_into().ok()?));
        let change = match value.first()? {
            0 => Change::Put,
            1 => Change::Deleted,
            2 => Change::Expired,
            3 => Change::Touched,
            4 => Change::ReadOnly,
            _ => return None,
        };
        Some(Self { version, change, key: value.slice(1..) })
    }
}

/// Returns the row key of the event with this version.
#[must_use]
pub(super) fn event_row(version: Version) -> Bytes {
    let mut row = BytesMut::with_capacity(9);
    row.put_u8(EVENT);
    row.put_u64(version.get());
    row.freeze()
}

/// Emits an event under the version that was just issued, if events are retained.
pub(super) fn emit<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    change: Change,
    key: &[u8],
) {
    if !state.events.are_kept() {
        return;
    }
    let mut value = BytesMut::with_capacity(1 + key.len());
    value.put_u8(change as u8);
    value.put_slice(key);
    records.put_system(event_row(state.version), value.freeze());
    let oldest = state.version.get().saturating_sub(EVENTS_MAX);
    let dropped = state
        .events
        .budget
        .as_mut()
        .and_then(|it| it.add(state.version, key.len(), state.clock_ms));
    state.events.after = state.events.after.max(Version(oldest)).max(dropped.unwrap_or_default());
    state.events.remove(records, REMOVED_PER_EVENT);
}

/// Retains events for at least the next `millis` milliseconds. Returns the version after which all
/// events are available.
///
/// The caller issues a version for this command, which distinguishes replicas that retain events
/// from those that have not applied the command yet.
pub(super) fn keep(
    state: &mut PartitionState,
    millis: u64,
    with_touches: bool,
    bytes_max: u64,
) -> Version {
    let PartitionState { version, clock_ms, events, .. } = state;
    events.with_touches |= with_touches;
    if bytes_max > 0 {
        events.budget.get_or_insert(EventBudget::new(*version, events.until_ms)).bytes_max =
            bytes_max;
    } else if let Some(budget) = &mut events.budget {
        budget.watched_until_ms = budget.watched_until_ms.max(clock_ms.saturating_add(millis));
    }
    if !events.are_kept() {
        if events.removed >= events.after {
            events.removed = *version;
        }
        events.after = *version;
    }
    events.until_ms = events.until_ms.max(clock_ms.saturating_add(millis)).max(1);
    events.after
}

/// Ends retention if its time has passed, and removes a bounded number of old events.
pub(super) fn trim<R: Records>(state: &mut PartitionState, records: &mut R) {
    let PartitionState { version, clock_ms, events, .. } = state;
    if events.are_kept() && events.until_ms <= *clock_ms {
        events.until_ms = 0;
        events.after = *version;
        events.with_touches = false;
        events.budget = None;
    }
    events.remove(records, REMOVED_PER_COMMAND);
}

/// Advances the version counter to `to`. All earlier events become unavailable.
pub(super) fn skip_to_version<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    to: Version,
) {
    let PartitionState { version, events, .. } = state;
    if events.are_kept() {
        events.after = *version;
    }
    events.remove(records, 2 * EVENTS_MAX);
    *version = to;
    events.restart_after(to);
}
