//! Decides whether a partition's events name every key that has changed since a continuous backup last read it.

use std::fmt;

use super::PartitionState;
use crate::ids::{LogIndex, LogPosition, Term, Version};
use crate::log_summary::{Anchor, AppliedLog};

/// A state of a partition at which it was recording all changes. Clients treat its text as opaque, and store it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangeCursor {
    pub version: Version,
    ahead_ms: i64,
    anchor: Anchor,
}

/// How a later state of a partition relates to a cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Continuity {
    /// The events after the cursor name every key that differs.
    Complete,
    /// Other keys may differ too.
    Lost,
    /// The partition has lost writes that the cursor includes.
    Diverged,
}

impl ChangeCursor {
    /// Returns `None` unless every change emits an event.
    #[must_use]
    pub fn at(state: &PartitionState, log: &AppliedLog) -> Option<Self> {
        let cursor =
            Self { version: state.version, ahead_ms: state.offset.ahead_ms, anchor: log.anchor() };
        state.events.have_touches().then_some(cursor)
    }

    /// The state must have been read linearizably, after the cursor was made.
    #[must_use]
    pub fn continuity(self, state: &PartitionState, log: &AppliedLog) -> Continuity {
        // Without retention, a touch issues no version. So retention that restarted at the cursor's version has a hole.
        let has_events = state.events.kept_after().is_some_and(|after| after < self.version);
        // The offset changes every expiry time that clients see, without an event.
        let has_same_expiries = state.expiring == 0 || state.offset.ahead_ms == self.ahead_ms;
        if state.version < self.version || !log.includes(self.anchor) {
            Continuity::Diverged
        } else if has_events && has_same_expiries {
            Continuity::Complete
        } else {
            Continuity::Lost
        }
    }

    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let numbers: Option<Vec<_>> =
            text.splitn(5, '.').map(|it| u64::from_str_radix(it, 16).ok()).collect();
        let [version, ahead_ms, index, term, mark] = numbers?.try_into().ok()?;
        let position = LogPosition { index: LogIndex(index), term: Term(term) };
        let ahead_ms = ahead_ms.cast_signed();
        Some(Self { version: Version(version), ahead_ms, anchor: Anchor { position, mark } })
    }
}

impl fmt::Display for ChangeCursor {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Anchor { position: LogPosition { index, term }, mark } = self.anchor;
        let version = self.version.get();
        let index = index.get();
        let term = term.get();
        write!(formatter, "{version:x}.{:x}.{index:x}.{term:x}.{mark:x}", self.ahead_ms)
    }
}
