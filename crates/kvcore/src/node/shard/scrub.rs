//! Scrubbing: periodically compares the replicas of every partition, even if nothing moves. This
//! detects silent data loss or corruption on one disk while other replicas still have the data.
//!
//! Each node scrubs the partitions that it leads, one at a time. The time of a partition's last
//! scrub is replicated in its log, so it survives a leader change.
//!
//! Scrubs start on ticks. While an operator waits for them, each starts as the previous one ends.

use std::time::Duration;

use crate::group::{ScrubTimes, Turn};
use crate::ids::GroupId;
use crate::node::gauges::Gauges;
use crate::node::host::Host;
use crate::shards::Shards;
use crate::time::Time;

/// How long to wait before checking again when no partition is due. An operator's scrub command
/// ends the wait.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long a shard starts scrubs between ticks, before it offers the permit to the other shards.
const PERMIT_TIME: Duration = Duration::from_secs(1);

/// A shard's progress in scrubbing the partitions that it leads.
#[derive(Debug, Default)]
pub(super) struct Scrubber {
    /// The partition that is being scrubbed, or was scrubbed last.
    last: Option<GroupId>,
    next_check: Time,
    /// The time of the last scrub command seen, in unix milliseconds.
    requested_ms: u64,
    /// Whether this shard holds the node's scrub permit.
    has_permit: bool,
    /// Until then, the next scrub need not wait for a tick.
    continues_until: Time,
}

impl Scrubber {
    /// Starts the next scrub that is due, once the previous scrub has finished.
    pub fn tick<R>(
        &mut self,
        host: &mut Host<R>,
        gauges: &Gauges,
        now_ms: u64,
        turn: &mut Turn<'_, R>,
    ) {
        let Some(view) = host.view.clone() else { return };

        let requested_ms = view.scrub_requested_ms;
        if requested_ms != self.requested_ms {
            self.requested_ms = requested_ms;
            self.next_check = turn.now;
            // The running scrub may be waiting for a lost digest, and must not block the requested
            // scrub.
            if let Some(replica) = self.last.and_then(|last| host.replicas.get_mut(last)) {
                replica.verifier.abandon_scrub();
            }
        }

        if self.is_busy(host) {
            return;
        }

        if std::mem::take(&mut self.has_permit) {
            gauges.end_scrub();
            if host.shards() != Shards::ONE {
                // Give the other shards until the next tick to take the permit.
                return;
            }
        }
        if turn.now < self.next_check || !gauges.begin_scrub() {
            return;
        }

        self.has_permit = true;
        self.continues_until = turn.now + PERMIT_TIME;
        self.start_next(host, gauges, now_ms, turn);
    }

    /// Returns whether a requested scrub has ended, and the next can start before the next tick.
    pub fn can_continue<R>(&self, host: &Host<R>, now: Time) -> bool {
        self.has_permit && now < self.continues_until && !self.is_busy(host)
    }

    /// Starts the next scrub that is due, or releases the permit, which this shard must hold.
    pub fn start_next<R>(
        &mut self,
        host: &mut Host<R>,
        gauges: &Gauges,
        now_ms: u64,
        turn: &mut Turn<'_, R>,
    ) {
        let Some(view) = host.view.clone() else { return };
        let every = view
            .settings
            .scrub_every()
            .map_or(u64::MAX, |every| u64::try_from(every.as_millis()).unwrap_or(u64::MAX));
        // The replicas of a new cluster were equal when it was created.
        let first = view.epochs.first().filter(|first| first.epoch.get() == 1);
        let created_ms = first.map_or(0, |first| first.activated_at_ms);
        let scheduled_ms = Some(now_ms.saturating_sub(every)).filter(|due| *due > created_ms);
        let scheduled_ms = scheduled_ms.unwrap_or(0);
        let times = ScrubTimes { now_ms, scheduled_ms, requested_ms: view.scrub_requested_ms };

        // Go round-robin, so that a partition that cannot be scrubbed does not starve the others.
        let last = self.last.unwrap_or(GroupId::CLUSTER);
        let is_healthy = |node| node == host.node || host.peers.is_healthy(node, turn.now);
        let next = host.replicas.iter_after(last).find(|replica| {
            replica.raft.group.partition().is_some()
                && replica.raft.is_leader()
                && replica.verifier.is_scrub_due(&replica.raft, times, is_healthy, turn)
        });

        let Some(group) = next.map(|it| it.raft.group) else {
            self.has_permit = false;
            gauges.end_scrub();
            self.next_check = turn.now + CHECK_INTERVAL;
            return;
        };

        self.last = Some(group);
        let Some(replica) = host.touch(group) else { return };
        replica.verifier.start_scrub(
            &mut replica.raft,
            &replica.leadership,
            &mut replica.proposer,
            times,
            turn,
        );
        if !replica.verifier.is_scrubbing_on_request(&replica.raft) {
            self.continues_until = Time::ZERO;
        }
    }

    fn is_busy<R>(&self, host: &Host<R>) -> bool {
        let last = self.last.and_then(|last| host.replicas.get(last));
        last.is_some_and(|replica| replica.verifier.is_scrubbing())
    }
}
