//! Scrubbing: the copies of every partition are compared from time to time, though nothing moves. What one disk
//! has lost or changed silently is found while others still have it.
//!
//! Each leader compares one partition after another. When each was compared last is part of its log, so that the
//! next leader knows it.

use std::time::Duration;

use crate::group::Turn;
use crate::ids::GroupId;
use crate::level::Level;
use crate::node::gauges::Gauges;
use crate::node::host::Host;
use crate::shards::Shards;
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
    /// Whether this shard has the node's permit to scrub.
    has_permit: bool,
}

impl Scrubber {
    /// Starts the next comparison that is due, once the last one has ended.
    pub fn tick<R>(
        &mut self,
        host: &mut Host<R>,
        gauges: &Gauges,
        now_ms: u64,
        turn: &mut Turn<'_, R>,
    ) {
        let Some(view) = host.view.clone().filter(|view| view.level >= Level::SCRUBS) else {
            return;
        };
        let ordered_ms = view.scrub_ordered_ms;
        if ordered_ms != self.ordered_ms {
            (self.ordered_ms, self.next_look) = (ordered_ms, turn.now);
            // The scrub in progress may wait for a digest that was lost. The requested one must not wait behind it.
            if let Some(replica) = self.last.and_then(|last| host.replicas.get_mut(last)) {
                replica.verifier.abandon_scrub();
            }
        }
        let last = self.last;
        let is_busy = last.is_some_and(|last| {
            host.replicas.get(last).is_some_and(|replica| replica.verifier.is_scrubbing())
        });
        if is_busy {
            return;
        }
        if std::mem::take(&mut self.has_permit) {
            gauges.end_scrub();
            if host.shards() != Shards::ONE {
                // The other shards have their chance until the next tick.
                return;
            }
        }
        if turn.now < self.next_look || !gauges.begin_scrub() {
            return;
        }
        let every = view
            .settings
            .scrub_every()
            .map_or(u64::MAX, |every| u64::try_from(every.as_millis()).unwrap_or(u64::MAX));
        // The replicas of a new cluster were equal when it was created.
        let first = view.history.first().filter(|first| first.epoch.get() == 1);
        let created_ms = first.map_or(0, |first| first.activated_at_ms);
        let scheduled_ms = Some(now_ms.saturating_sub(every)).filter(|due| *due > created_ms);
        let due_ms = scheduled_ms.unwrap_or(0).max(ordered_ms);
        // One after another, so that none that cannot be compared keeps the others from it.
        let last = last.unwrap_or(GroupId::CLUSTER);
        let is_fit = |node| node == host.node || host.peers.is_fit(node, turn.now);
        let next = host.replicas.iter_after(last).find(|replica| {
            replica.raft.group.partition().is_some()
                && replica.raft.is_leader()
                && replica.verifier.is_scrub_due(&replica.raft, due_ms, is_fit, turn)
        });
        match next.map(|it| it.raft.group) {
            Some(group) => {
                (self.last, self.has_permit) = (Some(group), true);
                if let Some(replica) = host.touch(group) {
                    replica.verifier.start_scrub(
                        &mut replica.raft,
                        &replica.leadership,
                        &mut replica.proposer,
                        due_ms,
                        turn,
                    );
                }
            }
            None => {
                gauges.end_scrub();
                self.next_look = turn.now + LOOK_EVERY;
            }
        }
    }
}
