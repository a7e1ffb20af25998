//! Requests and responses for the events of watched partitions.

use std::collections::BTreeMap;
use std::time::Duration;

use kvcore::outline::{Anchor, AppliedLog};
use kvcore::partition::{KeyEvent, WriteOutcome};
use kvcore::{LogIndex, Time, Version};
use placement::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};

/// Time for an answer to reach the node that asked: it is sent that much before that node gives up.
pub const ON_THE_WAY: Duration = Duration::from_millis(1500);

/// A replica that has not heard from a leader for longer may lack events, and reports that. Scaled.
pub const SILENCE_MAX: Duration = Duration::from_secs(3);
/// Partitions in one request for their leaders.
pub const LEADER_SEARCHES_MAX: usize = 16;

/// From when on a partition keeps its events.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kept {
    /// All events after this version are there.
    pub after: Version,
    /// A replica that has this version keeps them, too.
    pub since: Version,
    /// What the leader had applied when it responded. Since feature level 8.
    pub log: Option<AppliedLog>,
}

/// How far somebody has followed a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventCursor {
    /// The partition.
    pub partition: PartitionId,
    /// Its events after this version are wanted.
    pub after: Version,
    /// The version with which events came to be kept: a replica that does not have it knows nothing of that yet.
    pub kept_since: Version,
    /// Nothing is new before an entry after this one.
    pub seen: LogIndex,
}

/// What a node can tell those who follow partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventsFound {
    /// Partitions in which something happened.
    pub news: Vec<PartitionNews>,
    /// Partitions that do not have all of the wanted events any more.
    pub gone: Vec<PartitionId>,
    /// Partitions whose replica is missing or has no leader. Such a replica may still have news.
    pub elsewhere: Vec<PartitionId>,
    /// For partitions with news, an entry that is at least as new. On the wire, these follow separately.
    #[serde(skip)]
    pub anchors: BTreeMap<PartitionId, Anchor>,
    /// Until when the partitions are complete with this response. On the wire, these follow separately. Peers send them
    /// since feature level 14.
    #[serde(skip)]
    pub confirmations: Option<Vec<Confirmation>>,
}

/// A leader has confirmed that a partition had no further events until a certain time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confirmation {
    /// The partition.
    pub partition: PartitionId,
    /// The time in milliseconds after the arrival of the request, or before it if negative. So a delayed response
    /// cannot make it look later.
    pub offset_ms: i32,
}

impl Confirmation {
    /// None if the time is too far from the arrival.
    #[must_use]
    pub fn new(partition: PartitionId, time: Time, arrived_at: Time) -> Option<Self> {
        let nanos = i128::from(time.as_nanos()) - i128::from(arrived_at.as_nanos());
        Some(Self { partition, offset_ms: nanos.div_euclid(1_000_000).try_into().ok()? })
    }

    /// A lower bound of the time, on the clock of the node that sent the request.
    #[must_use]
    pub fn time(self, requested_at: Time) -> Time {
        let offset = Duration::from_millis(self.offset_ms.unsigned_abs().into());
        if self.offset_ms < 0 { requested_at - offset } else { requested_at + offset }
    }
}

/// What happened in a partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionNews {
    /// The partition.
    pub partition: PartitionId,
    /// Its events, in order.
    pub events: Vec<KeyEvent>,
    /// Nothing else happened up to this version.
    pub through: Version,
    /// The entry that was the last one applied.
    pub seen: LogIndex,
}

/// What the replicas of a partition report without a leader's help.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Probe {
    /// The highest version that a replica has applied, and its node.
    pub newest: Option<(Version, NodeId)>,
    /// Whether a replica has recently heard from a leader.
    pub has_leader: bool,
}

impl EventCursor {
    /// Requests a replica's version, as news without events. No replica has reached this `kept_since`, so a node
    /// that does not know probes reports no news.
    #[must_use]
    pub fn probe(partition: PartitionId) -> Self {
        Self { partition, after: Version(0), kept_since: Version(u64::MAX), seen: LogIndex(0) }
    }

    /// Whether it is a [probe](Self::probe).
    #[must_use]
    pub fn is_probe(&self) -> bool {
        *self == Self::probe(self.partition)
    }
}

impl Kept {
    /// What the outcome of the command says, without the log.
    #[must_use]
    pub fn of(outcome: WriteOutcome) -> Option<Self> {
        let WriteOutcome::EventsKept { after, version } = outcome else { return None };
        Some(Self { after, since: version, log: None })
    }
}

impl EventsFound {
    /// Whether there is nothing to tell.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.news.is_empty() && self.gone.is_empty() && self.elsewhere.is_empty()
    }

    /// Bytes on the wire, roughly.
    #[must_use]
    pub fn size(&self) -> usize {
        let events = self.news.iter().flat_map(|news| &news.events);
        let events: usize = events.map(|event| 24 + event.key.len()).sum();
        let confirmations = 8 * self.confirmations.as_ref().map_or(0, Vec::len);
        events + confirmations + 32 * self.news.len() + 4 * (self.gone.len() + self.elsewhere.len())
    }
}
