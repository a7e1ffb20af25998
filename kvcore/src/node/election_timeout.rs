//! How a node follows the cluster's election timeout.
//!
//! Leases rest on promises not to vote, whose length follows the timeout. A restarted node does not remember its
//! promises, so its disk has the longest timeout under which one may still hold. A longer timeout is used only once it
//! is durable, and a shorter one is written only once the earlier promises end no later than a new one would.
//!
//! Disks can be so slow that no leader is elected, and then nobody can change the setting. So a node whose disk stalls
//! along with another's uses a longer timeout for a while.

use std::time::Duration;

use super::disk::DiskWatch;
use super::gauges::Gauges;
use crate::group::Turn;
use crate::ids::SyncId;
use crate::level::Level;
use crate::settings::ELECTION_TIMEOUT_MAX;
use crate::storage::WriteOp;
use crate::time::Time;

/// For so long a node uses a longer timeout than is set,
const RAISED_FOR: Duration = Duration::from_secs(60);
/// of so many times its typical sync.
const RAISED_SYNCS: u32 = 8;

/// What the node's disk says of the timeout, and why it may be more than the current one.
#[derive(Debug)]
pub(super) struct ElectionTimeout {
    recorded: Duration,
    /// The sync that makes a longer timeout durable.
    sync: Option<SyncId>,
    /// When the promises end that were made before the timeout was last lowered.
    promised_until: Time,
    lowered_at: Time,
    /// The timeout that slow disks need, and until when it is used.
    raised: (Duration, Time),
}

impl ElectionTimeout {
    /// Starts from what is on disk, which is the current timeout too.
    pub fn new(recorded: Duration) -> Self {
        Self {
            recorded,
            sync: None,
            promised_until: Time::ZERO,
            lowered_at: Time::ZERO,
            raised: (Duration::ZERO, Time::ZERO),
        }
    }

    /// Another node's disk stalls, and this one's syncs take so long.
    pub fn note_stalls<R>(&mut self, sync: Duration, turn: &Turn<'_, R>) {
        if turn.level >= Level::CONFIGURABLE_ELECTION_TIMEOUT
            && sync >= turn.settings.scaled(turn.settings.disk_stall)
        {
            let timeout = sync.saturating_mul(RAISED_SYNCS).min(ELECTION_TIMEOUT_MAX);
            self.raised = (timeout, turn.now + RAISED_FOR);
        }
    }

    /// Returns the timeout for the next turn. This turn came so long after the last one.
    ///
    /// The timeout rises no faster than time passes. Followers that learn of it a moment later than their leader then
    /// still hear its heartbeats in time.
    pub fn follow<R>(
        &mut self,
        wanted: Duration,
        elapsed: Duration,
        (disk, gauges): (&DiskWatch<R>, &Gauges),
        turn: &mut Turn<'_, R>,
    ) -> Duration {
        let current = turn.settings.election_timeout;
        let wanted = if turn.now < self.raised.1 { wanted.max(self.raised.0) } else { wanted };
        self.sync.take_if(|sync| disk.is_complete(*sync));
        if wanted < current {
            self.promised_until = self.promised_until.max(turn.now + current);
            self.lowered_at = turn.now;
        }
        let promised_until =
            || self.promised_until.max(gauges.promised_apart_until(self.lowered_at));
        if wanted > self.recorded {
            self.record(wanted, turn);
            self.sync = Some(turn.sync);
        } else if wanted < self.recorded && promised_until() <= turn.now + wanted {
            self.record(wanted, turn);
        }
        wanted.min(if self.sync.is_some() { current } else { current + elapsed })
    }

    fn record<R>(&mut self, timeout: Duration, turn: &mut Turn<'_, R>) {
        self.recorded = timeout;
        turn.write(WriteOp::ElectionTimeout { timeout });
        turn.sync_needed = true;
    }
}
