//! Decides when a core advances its moves between two ticks.
//!
//! A move passes a dozen times between a partition's leader and group 0's. If each waited for its next
//! tick, a small partition would spend most of its move waiting. While clients keep a shard busy, its
//! moves do wait for ticks: the pauses keep the clients' tail latency down. The partitions of a requested
//! scrub follow each other in the same way.

use std::time::Duration;

use crate::ids::Revision;
use crate::settings::Settings;
use crate::time::Time;

/// Each follow-up may send a new view to every node. So their interval grows with the cluster, and is a
/// whole tick from this many nodes on.
const NODES_PER_TICK: u32 = 120;
/// Smaller clusters have the interval of this size.
const NODES_MIN: u32 = 6;

#[derive(Debug, Default)]
pub(super) struct FollowUp {
    is_wanted: bool,
    not_before: Time,
    /// The revision of the view at the last follow-up or tick.
    revision: Revision,
}

impl FollowUp {
    /// Records that a move can take its next step.
    pub fn request(&mut self) {
        self.is_wanted = true;
    }

    /// Returns whether the view has changed since the moves were last advanced.
    pub fn is_behind(&self, revision: Revision) -> bool {
        self.revision != revision
    }

    pub fn due_at(&self) -> Time {
        if self.is_wanted { self.not_before } else { Time::NEVER }
    }

    /// Records that the moves were advanced, by a follow-up or by a tick.
    pub fn note_done(&mut self, revision: Revision, nodes: usize, now: Time, settings: &Settings) {
        *self = Self { is_wanted: false, not_before: now + interval(nodes, settings), revision };
    }
}

fn interval(nodes: usize, settings: &Settings) -> Duration {
    let nodes = u32::try_from(nodes).unwrap_or(u32::MAX).clamp(NODES_MIN, NODES_PER_TICK);
    settings.tick * nodes / NODES_PER_TICK
}
