//! Requests and responses for the events of watched partitions.

use std::collections::BTreeMap;
use std::time::Duration;

use placement::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};

use crate::log_summary::{Anchor, AppliedLog};
use crate::partition::{KeyEvent, WriteOutcome};
use crate::{LogIndex, Time, Version};

/// Time allowed for a response to reach the requester. A long poll responds this long before the
/// requester's deadline.
pub const RESPONSE_MARGIN: Duration = Duration::from_millis(1500);

/// A replica without leader contact for longer than this may be missing events, and reports that.
/// Scaled with the election timeout.
pub const SILENCE_MAX: Duration = Duration::from_secs(3);
/// Maximum partitions in one `FindLeaders` request.
pub const LEADER_SEARCHES_MAX: usize = 16;

/// The range of versions for which a partition retains events.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    /// All events after this version are retained.
    pub after: Version,
    /// A replica that has reached this version retains the events too.
    pub since: Version,
    /// The leader's applied log at the time of the response.
    pub log: Option<AppliedLog>,
}

/// A position in a partition's event stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventCursor {
    pub partition: PartitionId,
    /// Return the events after this version.
    pub after: Version,
    /// The version at which retention started. A replica below this version has not applied the
    /// retention command yet.
    pub kept_since: Version,
    /// Log entries up to this index contain no new events.
    pub seen: LogIndex,
}

/// A node's response to a request for events.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventsFound {
    /// The partitions that have advanced.
    pub updates: Vec<PartitionUpdate>,
    /// The partitions that have discarded some of the requested events.
    pub truncated: Vec<PartitionId>,
    /// The partitions whose replica on this node is missing or has no leader. Such a replica may
    /// still appear in `updates`.
    pub unserved: Vec<PartitionId>,
    /// For partitions in `updates`, a log entry at least as new as their events. Encoded separately
    /// on the wire.
    #[serde(skip)]
    pub anchors: BTreeMap<PartitionId, Anchor>,
    /// For each partition, the time up to which this response is complete. Encoded separately on
    /// the wire.
    #[serde(skip)]
    pub confirmations: Vec<Confirmation>,
}

/// A leader's confirmation that a partition had no further events up to a certain time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confirmation {
    pub partition: PartitionId,
    /// The time in milliseconds relative to the request's arrival, negative if earlier. It is
    /// relative so that a delayed response cannot make it look later.
    pub offset_ms: i32,
}

impl Confirmation {
    /// Returns `None` if the offset from `arrived_at` overflows.
    #[must_use]
    pub fn new(partition: PartitionId, time: Time, arrived_at: Time) -> Option<Self> {
        let nanos = i128::from(time.as_nanos()) - i128::from(arrived_at.as_nanos());
        Some(Self { partition, offset_ms: nanos.div_euclid(1_000_000).try_into().ok()? })
    }

    /// Returns a lower bound of the confirmed time, on the requester's clock.
    #[must_use]
    pub fn time(self, requested_at: Time) -> Time {
        let offset = Duration::from_millis(self.offset_ms.unsigned_abs().into());
        if self.offset_ms < 0 { requested_at - offset } else { requested_at + offset }
    }
}

/// The new events of one partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionUpdate {
    pub partition: PartitionId,
    /// The events, in version order.
    pub events: Vec<KeyEvent>,
    /// There are no other events up to this version.
    pub through: Version,
    /// The log index up to which all events have been returned.
    pub seen: LogIndex,
}

/// The state that a partition's replicas report without involving a leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Probe {
    /// The highest version that any replica has applied, and that replica's node.
    pub newest: Option<(Version, NodeId)>,
    /// Whether any replica was recently in contact with a leader.
    pub has_leader: bool,
}

impl EventCursor {
    /// Creates a cursor that requests only a replica's version, as an update without events. No
    /// other cursor has this `kept_since`.
    #[must_use]
    pub fn probe(partition: PartitionId) -> Self {
        Self { partition, after: Version(0), kept_since: Version(u64::MAX), seen: LogIndex(0) }
    }

    /// Whether this cursor is a [probe](Self::probe).
    #[must_use]
    pub fn is_probe(&self) -> bool {
        *self == Self::probe(self.partition)
    }
}

impl Retention {
    /// Extracts the retention from the command's outcome. `log` is left unset.
    #[must_use]
    pub fn of(outcome: WriteOutcome) -> Option<Self> {
        let WriteOutcome::EventsKept { after, version } = outcome else { return None };
        Some(Self { after, since: version, log: None })
    }
}

impl EventsFound {
    /// Whether there is nothing to report.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.updates.is_empty() && self.truncated.is_empty() && self.unserved.is_empty()
    }

    /// Returns the approximate encoded size in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        let events = self.updates.iter().flat_map(|update| &update.events);
        let events: usize = events.map(|event| 24 + event.key.len()).sum();
        let confirmations = 8 * self.confirmations.len();
        events
            + confirmations
            + 32 * self.updates.len()
            + 4 * (self.truncated.len() + self.unserved.len())
    }
}

impl Probe {
    /// Adds one replica's response to a [probe](EventCursor::probe).
    pub fn add(&mut self, node: NodeId, found: &EventsFound) {
        self.has_leader |= found.unserved.is_empty();
        self.newest = self.newest.max(found.updates.first().map(|update| (update.through, node)));
    }
}
