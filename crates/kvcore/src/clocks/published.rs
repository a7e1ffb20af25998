//! The timeline as clients see it. They stamp their writes with its time.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use serde::{Deserialize, Serialize};

use super::TimelineId;
use crate::time::Time;

/// The short form of a [`TimelineId`], which clients see.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TimelineTag(pub u32);

/// A reading of a timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TimelineTime {
    pub timeline: TimelineTag,
    pub time_ms: u64,
}

/// The timeline that a node offers to clients. The core writes it, and any thread can read it.
#[derive(Debug, Default)]
pub struct PublishedTimeline {
    /// The tag plus one, or 0 without a timeline.
    tag: AtomicU64,
    /// The offset from the node's monotonic clock.
    ahead_ms: AtomicI64,
}

impl TimelineTag {
    #[must_use]
    pub fn of(id: TimelineId) -> Self {
        Self(id.nonce as u32)
    }
}

impl PublishedTimeline {
    /// Returns `None` after a start, until the node and its peers have agreed on a timeline.
    #[must_use]
    pub fn read(&self, now: Time) -> Option<TimelineTime> {
        let tag = self.tag.load(Ordering::SeqCst);
        let ahead_ms = self.ahead_ms.load(Ordering::SeqCst);
        if tag != self.tag.load(Ordering::SeqCst) {
            return None;
        }

        let timeline = TimelineTag(u32::try_from(tag.checked_sub(1)?).ok()?);
        Some(TimelineTime { timeline, time_ms: millis(now).saturating_add_signed(ahead_ms) })
    }

    pub(crate) fn publish(&self, time: Option<TimelineTime>, now: Time) {
        let tag = time.map_or(0, |time| u64::from(time.timeline.0) + 1);
        if tag != self.tag.load(Ordering::SeqCst) {
            // A reader must not combine one timeline's tag with another's time.
            self.tag.store(0, Ordering::SeqCst);
        }

        let ahead_ms = time.and_then(|time| time.time_ms.checked_signed_diff(millis(now)));
        self.ahead_ms.store(ahead_ms.unwrap_or(0), Ordering::SeqCst);
        self.tag.store(tag, Ordering::SeqCst);
    }
}

fn millis(time: Time) -> u64 {
    time.as_nanos() / 1_000_000
}
