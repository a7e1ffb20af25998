//! The [stamps](kvcore::stamp) of simulated clients, and the check that no late write takes effect.

use std::time::Duration;

use kvcore::partition::WriteOutcome;
use kvcore::stamp::{Stamp, TimelineTime};
use kvcore::{JITTER_MS, Level, Reply, Time};

use super::profile::MILLIS;
use super::report::Violation;
use super::world::World;

/// How far the client's reading of the timeline and the leader's may differ.
const TOLERANCE: Duration = Duration::from_millis(3 * JITTER_MS);

impl World {
    /// Stamps a write whose first attempt was at the simulated time `invoked`. The time comes from an
    /// earlier response of `node`, or of the next node that knows it.
    pub(super) fn stamp(&self, node: usize, invoked: u64, lifetime_ms: u64) -> Option<Stamp> {
        let mut nodes = (0..self.nodes.len()).map(|step| (node + step) % self.nodes.len());
        let time = nodes.find_map(|node| self.timeline_time(node))?;

        let time_ms = time.time_ms.saturating_sub((self.now - invoked) / MILLIS);
        let lifetime_ms = u32::try_from(lifetime_ms).expect("lifetimes are short");
        Some(Stamp { first_attempt: TimelineTime { time_ms, ..time }, lifetime_ms })
    }

    /// Returns whether a node rejects the writes of clients that do not know the time yet.
    pub(super) fn checks_stamps(&self, node: usize) -> bool {
        self.view_of(node).is_some_and(|view| view.level >= Level::WRITE_STAMPS)
    }

    fn timeline_time(&self, number: usize) -> Option<TimelineTime> {
        let node = &self.nodes[number];
        let process = node.process.as_ref().filter(|_| self.checks_stamps(number))?;
        process.clock.timeline.read(node.clock.local(self.now))
    }

    /// Returns each machine's monotonic clock.
    pub(super) fn monotonic_clocks(&self) -> Vec<Time> {
        self.nodes.iter().map(|node| node.clock.local(self.now)).collect()
    }

    /// Records that a write has been submitted as `request`. `first_clocks` are the machines' clocks at its
    /// first attempt. Time for which one of them has stopped does not count, because that machine may
    /// still lead.
    pub(super) fn note_stamped_write(&mut self, request: u64, stamp: Stamp, first_clocks: &[Time]) {
        let lifetime = Duration::from_millis(stamp.lifetime_ms.into()) + TOLERANCE;
        let clocks = self.monotonic_clocks();
        if clocks.iter().zip(first_clocks).all(|(now, first)| now.since(*first) > lifetime) {
            self.counters.late_writes += 1;
            self.late_writes.insert(request);
        }
    }

    /// I30: an attempt that is older than its stamp's lifetime has no effect.
    pub(super) fn i30_a_late_write_has_no_effect(
        &mut self,
        request: u64,
        reply: &Reply,
    ) -> Result<(), Violation> {
        if self.late_writes.remove(&request)
            && let Reply::Written(outcome) = reply
            && was_executed(outcome)
        {
            return Err(Violation::new("I30", format!("a late write was executed: {outcome:?}")));
        }
        Ok(())
    }
}

fn was_executed(outcome: &WriteOutcome) -> bool {
    if let WriteOutcome::Series(outcomes) = outcome {
        return outcomes.iter().any(was_executed);
    }
    matches!(
        outcome,
        WriteOutcome::Put(_)
            | WriteOutcome::Deleted(_)
            | WriteOutcome::ConditionFailed(_)
            | WriteOutcome::Completed { is_replay: false, .. }
    )
}
