//! Changes a node's election timeout safely when the cluster setting changes.
//!
//! Leases rely on the followers' promises not to vote, and the length of a promise depends on the
//! timeout. A restarted node does not remember its promises, so it persists the longest timeout
//! under which a promise may still hold. A longer timeout is used only once it is durable. A
//! shorter timeout is persisted only once the earlier promises end no later than a new promise
//! would.
//!
//! Disks can be so slow that no leader is elected, and then the setting cannot be changed. So if a
//! node's disk and a peer's disk both stall, the node temporarily raises its timeout.

use std::time::Duration;

use super::disk::DiskMonitor;
use super::gauges::Gauges;
use crate::group::Turn;
use crate::ids::SyncId;
use crate::settings::ELECTION_TIMEOUT_MAX;
use crate::storage::WriteOp;
use crate::time::Time;

/// How long a raised timeout stays in effect.
const RAISED_FOR: Duration = Duration::from_secs(60);
/// A raised timeout is this multiple of the typical sync latency.
const RAISED_SYNCS: u32 = 8;

/// The persisted election timeout, and the state that determines when it may change.
#[derive(Debug)]
pub(super) struct ElectionTimeout {
    persisted: Duration,
    /// The pending sync that makes a longer timeout durable.
    sync: Option<SyncId>,
    /// The end of the promises made before the timeout was last lowered.
    promised_until: Time,
    lowered_at: Time,
    /// The timeout that slow disks need, and until when it applies.
    raised: (Duration, Time),
}

impl ElectionTimeout {
    /// Starts from the persisted timeout, which is also the current timeout.
    pub fn new(persisted: Duration) -> Self {
        Self {
            persisted,
            sync: None,
            promised_until: Time::ZERO,
            lowered_at: Time::ZERO,
            raised: (Duration::ZERO, Time::ZERO),
        }
    }

    /// Called while a peer's disk stalls. Raises the timeout if `sync`, the local sync latency,
    /// counts as a stall too.
    pub fn note_stalls<R>(&mut self, sync: Duration, turn: &Turn<'_, R>) {
        if sync >= turn.settings.scaled(turn.settings.disk_stall) {
            let timeout = sync.saturating_mul(RAISED_SYNCS).min(ELECTION_TIMEOUT_MAX);
            self.raised = (timeout, turn.now + RAISED_FOR);
        }
    }

    /// Moves toward the `wanted` timeout, and returns the timeout for the next turn. `elapsed` is
    /// the time since the last turn.
    ///
    /// The timeout rises no faster than time passes. Followers that learn of the change slightly
    /// later than their leader then still receive its heartbeats in time.
    pub fn update<R>(
        &mut self,
        wanted: Duration,
        elapsed: Duration,
        (disk, gauges): (&DiskMonitor<R>, &Gauges),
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
            || self.promised_until.max(gauges.others_promised_until(self.lowered_at));
        if wanted > self.persisted {
            self.persist(wanted, turn);
            self.sync = Some(turn.sync);
        } else if wanted < self.persisted && promised_until() <= turn.now + wanted {
            self.persist(wanted, turn);
        }
        wanted.min(if self.sync.is_some() { current } else { current + elapsed })
    }

    fn persist<R>(&mut self, timeout: Duration, turn: &mut Turn<'_, R>) {
        self.persisted = timeout;
        turn.write(WriteOp::ElectionTimeout { timeout });
        turn.sync_needed = true;
    }
}
