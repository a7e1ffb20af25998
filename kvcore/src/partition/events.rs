//! What changed in a partition, kept for those who watch it.
//!
//! While events are kept, every change leaves a row under its version. They are replicated state, so each replica can
//! tell what happened after a version, also one that was moved or restarted since. At most [`EVENTS_MAX`] are kept.

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use super::PartitionState;
use super::apply::Records;
use super::system::EVENT;
use crate::codec::Since;
use crate::ids::Version;

/// Events that a partition keeps. A reader that is further behind has to list the keys again.
pub const EVENTS_MAX: u64 = 1 << 16;
/// Old rows that go with each new one: more than one, so that what is too much goes in the end.
const REMOVED_PER_EVENT: u64 = 2;
/// Old rows that go with one command: some milliseconds' work.
const REMOVED_AT_ONCE: u64 = 512;

/// Which events a partition keeps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Events {
    /// Until when they are kept, in unix milliseconds of the partition's clock; 0 if they are not.
    until_ms: u64,
    /// All that changed after this version is there, while events are kept.
    after: Version,
    /// The rows up to this version are removed.
    removed: Version,
    /// A value that is kept for another time leaves an event, too.
    #[serde(with = "Since::<5>")]
    with_touches: bool,
}

/// What happened to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// It has another value.
    Put,
    /// It was deleted.
    Deleted,
    /// Its value expired.
    Expired,
    /// Its value is kept for another time. Since feature level 5, as all that follow.
    Touched,
    /// The partition takes no more writes for some time; the key is empty. Everything before it has been told before.
    ReadOnly,
}

/// One change of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyEvent {
    /// The version that it gave the key.
    pub version: Version,
    /// What happened.
    pub change: Change,
    /// The key.
    pub key: Bytes,
}

/// What a replica can tell of what happened after a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outlook {
    /// Nothing, as far as it knows.
    Nothing,
    /// All of it.
    Events,
    /// Some of it is not kept any more.
    Gone,
}

impl PartitionState {
    /// What can be told here of what happened after a version. Those who ask know that events were kept when the
    /// partition had the version `kept_since`.
    #[must_use]
    pub fn outlook(&self, after: Version, kept_since: Version) -> Outlook {
        if self.version < kept_since || self.version <= after {
            return Outlook::Nothing;
        }
        match self.events.kept_after() {
            Some(kept_after) if kept_after <= after => Outlook::Events,
            Some(_) | None => Outlook::Gone,
        }
    }
}

impl Events {
    /// Whether changes leave events.
    #[must_use]
    pub fn are_kept(&self) -> bool {
        self.until_ms > 0
    }

    /// The version after which all events are there; none if they are not kept.
    #[must_use]
    pub fn kept_after(&self) -> Option<Version> {
        self.are_kept().then_some(self.after)
    }

    /// Whether a value that is kept for another time leaves an event.
    #[must_use]
    pub fn have_touches(&self) -> bool {
        self.are_kept() && self.with_touches
    }

    /// Whether a command has to remove some.
    #[must_use]
    pub fn are_over(&self, clock_ms: u64) -> bool {
        self.end_ms() <= clock_ms
    }

    /// From when on there are events to remove, in unix milliseconds; `u64::MAX` if never.
    #[must_use]
    pub fn end_ms(&self) -> u64 {
        match self.are_kept() {
            true => self.until_ms,
            false if self.removed < self.after => 0,
            false => u64::MAX,
        }
    }

    /// What they consist of, for the digest.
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
    /// The rows of all events after a version: from the first row to before the second.
    #[must_use]
    pub fn rows_after(version: Version) -> (Bytes, Bytes) {
        let first = event_row(Version(version.get().saturating_add(1)));
        (first, Bytes::from_static(&[EVENT + 1]))
    }

    /// Reads a row; none if it is no event.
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

/// The row of the event with this version.
#[must_use]
pub(super) fn event_row(version: Version) -> Bytes {
    let mut row = BytesMut::with_capacity(9);
    row.put_u8(EVENT);
    row.put_u64(version.get());
    row.freeze()
}

/// Notes what became of a key with the version that was just given out.
pub(super) fn note<R: Records>(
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
    state.events.after = state.events.after.max(Version(oldest));
    state.events.remove(records, REMOVED_PER_EVENT);
}

/// Keeps events for so long from now on. Returns the version after which all are there. The version that is given out
/// for it tells a replica that keeps them from one that does not know yet.
pub(super) fn keep(state: &mut PartitionState, millis: u64, with_touches: bool) -> Version {
    let PartitionState { version, clock_ms, events, .. } = state;
    events.with_touches |= with_touches;
    if !events.are_kept() {
        if events.removed >= events.after {
            events.removed = *version;
        }
        events.after = *version;
    }
    events.until_ms = events.until_ms.max(clock_ms.saturating_add(millis)).max(1);
    events.after
}

/// Removes some that are not wanted any more.
pub(super) fn forget<R: Records>(state: &mut PartitionState, records: &mut R) {
    let PartitionState { version, clock_ms, events, .. } = state;
    if events.are_kept() && events.until_ms <= *clock_ms {
        events.until_ms = 0;
        events.after = *version;
        events.with_touches = false;
    }
    events.remove(records, REMOVED_AT_ONCE);
}

/// Goes on with the versions after this one. Nobody can be told what happened before.
pub(super) fn leap<R: Records>(state: &mut PartitionState, records: &mut R, to: Version) {
    let PartitionState { version, events, .. } = state;
    if events.are_kept() {
        events.after = *version;
    }
    events.remove(records, 2 * EVENTS_MAX);
    *version = to;
    (events.after, events.removed) = if events.are_kept() { (to, to) } else { Default::default() };
}
