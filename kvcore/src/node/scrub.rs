//! Scrubbing: the copies of every partition are compared from time to time, though nothing moves. What one disk
//! has lost or changed silently is found while others still have it.
//!
//! Each leader compares one partition after another. When each was compared last is part of its log, so that the
//! next leader knows it.

use std::time::Duration;

use super::core::Core;
use crate::group::{Replica, Turn};
use crate::ids::GroupId;
use crate::level::Level;
use crate::time::Time;

/// When no partition is due it is looked again after this long, or when an operator orders it.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// Where a node is with the partitions that it leads.
#[derive(Debug, Default)]
pub(super) struct Scrubber {
    /// The partition that was compared last, or is being compared.
    last: Option<GroupId>,
    next_look: Time,
    /// The last order that was seen, in unix milliseconds.
    ordered_ms: u64,
}

impl<R> Core<R> {
    /// Starts the next comparison that is due, once the last one has ended.
    pub(super) fn tick_scrubs(&mut self, turn: &mut Turn<'_, R>) {
        let Some(view) = self.view.clone().filter(|view| view.level >= Level::THIRD) else {
            return;
        };
        let ordered_ms = view.scrub_ordered_ms;
        if ordered_ms != self.scrubber.ordered_ms {
            self.scrubber = Scrubber { ordered_ms, next_look: turn.now, ..self.scrubber };
            // The scrub in progress may wait for a digest that was lost. The requested one must not wait behind it.
            if let Some(replica) = self.scrubber.last.and_then(|last| self.replicas.get_mut(last)) {
                replica.abandon_scrub();
            }
        }
        let last = self.scrubber.last;
        let is_busy = last.is_some_and(|last| {
            self.replicas.get(last).is_some_and(|replica| replica.is_scrubbing())
        });
        if is_busy || turn.now < self.scrubber.next_look {
            return;
        }
        let now_ms = self.cluster_ms(turn.clocks, turn.now);
        let every = view
            .settings
            .scrub_every()
            .map_or(u64::MAX, |every| u64::try_from(every.as_millis()).unwrap_or(u64::MAX));
        let due_ms = now_ms.saturating_sub(every).max(ordered_ms);
        // One after another, so that none that cannot be compared keeps the others from it.
        let last = last.unwrap_or(GroupId::CLUSTER);
        let is_fit = |node| node == self.node || self.is_fit(node, turn.now);
        let next = self.replicas.iter_after(last).find(|replica| {
            replica.group().partition().is_some()
                && replica.is_leader()
                && replica.is_scrub_due(due_ms, is_fit, turn)
        });
        match next.map(Replica::group) {
            Some(group) => {
                self.scrubber.last = Some(group);
                if let Some(replica) = self.touch(group) {
                    replica.start_scrub(due_ms, turn);
                }
            }
            None => self.scrubber.next_look = turn.now + LOOK_EVERY,
        }
    }
}
