//! Tracks snapshot transfers on the leader: which replica receives which snapshot, its progress,
//! failures and retries, and how much log is kept for it.
//!
//! A transfer starts with the offer. It ends when the replica has every entry that the log had when
//! the snapshot was installed. Until then the log is kept for the replica, up to a limit that
//! doubles each time the transfer fails because the log was truncated. The backoff after a failure
//! doubles too, so that nothing is retried in a tight loop.
//!
//! A new leader starts with no transfers, and learns from progress reports which snapshots the
//! replicas are receiving.

use std::collections::BTreeMap;
use std::time::Duration;

use placement::NodeId;
use raft::{Progress, ProgressState, SnapshotStatus};

use super::offers::{Offers, retry_backoff};
use crate::group::log::SnapshotChoice;
use crate::group::raft_group::RaftGroup;
use crate::group::turn::Turn;
use crate::ids::{LogIndex, ReplicaId};
use crate::message::{TransferFailure, TransferProgress};
use crate::settings::Settings;
use crate::time::Time;

/// The state of the snapshot transfer to one replica, as seen by its leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransferState {
    /// The bytes of chunks that the replica has received.
    pub bytes_done: u64,
    /// The bytes of all chunks, or 0 until a snapshot is built.
    pub bytes_total: u64,
    /// The number of attempts, including resumptions.
    pub attempts: u32,
    pub last_failure: Option<TransferFailure>,
    /// When the transfer is retried. `None` while an attempt is in progress.
    pub next_attempt: Option<Time>,
}

/// The transfers to the other replicas of a group.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    by_replica: BTreeMap<ReplicaId, Transfer>,
    /// The sizes of completed transfers. A short transfer completes before its move has recorded
    /// any progress.
    completed_bytes: BTreeMap<ReplicaId, u64>,
}

#[derive(Clone, Debug)]
struct Transfer {
    phase: Phase,
    /// The index of the snapshot that was last offered or reported.
    index: LogIndex,
    bytes_done: u64,
    bytes_total: u64,
    attempts: u32,
    /// The number of consecutive failed attempts.
    failures: u32,
    last_failure: Option<TransferFailure>,
    /// The limit on log bytes that are kept for this transfer.
    log_bytes_max: u64,
    /// The lower limit that disk pressure imposed, if it released the log that this attempt needs.
    cut_at_bytes: Option<u64>,
    /// Whether this attempt has received a chunk. Until then it waits in the receiver's queue.
    is_started: bool,
    /// The time of the transfer's last activity.
    last_activity: Time,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The replica is receiving a snapshot.
    Receiving,
    /// The snapshot is installed. The replica has the log up to `matched`, and is caught up at
    /// `through`.
    CatchingUp { matched: LogIndex, through: LogIndex },
    /// The last attempt failed, and the next attempt does not start before `until`.
    Waiting { until: Time },
}

/// raft-rs's progress for one follower.
#[derive(Clone, Copy)]
struct FollowerProgress {
    replica: ReplicaId,
    matched: LogIndex,
    /// The index of the snapshot that raft-rs has sent, until it is installed.
    pending: Option<LogIndex>,
}

impl Transfers {
    /// Returns whether no transfer is in progress or waiting for a retry.
    pub fn is_idle(&self) -> bool {
        self.by_replica.is_empty()
    }

    /// Returns the highest index through which the transfers allow truncating a log of `bytes`
    /// bytes. `disks_allow` returns the disks' byte limit for a replica, given whether its transfer
    /// has started.
    pub fn log_floor(
        &mut self,
        bytes: u64,
        disks_allow: impl Fn(ReplicaId, bool) -> u64,
    ) -> Option<LogIndex> {
        let kept = self.by_replica.iter_mut().filter_map(|(replica, transfer)| {
            let allowed = disks_allow(*replica, transfer.is_started);
            if allowed < bytes.min(transfer.log_bytes_max) {
                transfer.cut_at_bytes = Some(allowed);
            }
            (bytes <= allowed.min(transfer.log_bytes_max)).then_some(transfer)
        });
        kept.map(|transfer| match transfer.phase {
            Phase::Receiving | Phase::Waiting { .. } => transfer.index,
            Phase::CatchingUp { matched, .. } => matched,
        })
        .min()
    }

    /// Returns the indexes of the snapshots that replicas are receiving or may soon resume.
    pub fn snapshots_in_use(&self, now: Time, keep: Duration) -> Vec<LogIndex> {
        let wanted = self.by_replica.values().filter(|transfer| match transfer.phase {
            Phase::Receiving => true,
            Phase::Waiting { .. } => now.since(transfer.last_activity) < keep,
            Phase::CatchingUp { .. } => false,
        });
        wanted.map(|transfer| transfer.index).collect()
    }

    /// Returns the replicas that must not simply be offered the newest snapshot, and the choice for
    /// each.
    pub fn snapshot_choices(&self, now: Time) -> BTreeMap<ReplicaId, SnapshotChoice> {
        let snapshot_choices =
            self.by_replica.iter().filter_map(|(replica, transfer)| match transfer.phase {
                Phase::Receiving => Some((*replica, SnapshotChoice::None)),
                Phase::Waiting { until } if now < until => Some((*replica, SnapshotChoice::None)),
                Phase::Waiting { .. } => Some((*replica, SnapshotChoice::At(transfer.index))),
                Phase::CatchingUp { .. } => None,
            });
        snapshot_choices.collect()
    }

    fn state_of(&self, replica: ReplicaId) -> Option<TransferState> {
        let transfer = self.by_replica.get(&replica)?;
        Some(TransferState {
            bytes_done: transfer.bytes_done,
            bytes_total: transfer.bytes_total,
            attempts: transfer.attempts,
            last_failure: transfer.last_failure.clone(),
            next_attempt: match transfer.phase {
                Phase::Waiting { until } => Some(until),
                Phase::Receiving | Phase::CatchingUp { .. } => None,
            },
        })
    }

    fn entry(&mut self, replica: ReplicaId, turn_now: Time, settings: &Settings) -> &mut Transfer {
        self.by_replica.entry(replica).or_insert_with(|| Transfer {
            phase: Phase::Waiting { until: Time::ZERO },
            index: LogIndex(0),
            bytes_done: 0,
            bytes_total: 0,
            attempts: 0,
            failures: 0,
            last_failure: None,
            log_bytes_max: settings.log_retain_bytes_max.saturating_mul(2),
            cut_at_bytes: None,
            is_started: false,
            last_activity: turn_now,
        })
    }
}

impl Transfer {
    /// Records the progress of an attempt, which may be a new attempt.
    fn note_receiving(&mut self, progress: TransferProgress, now: Time) {
        if self.phase != Phase::Receiving || self.index != progress.index {
            self.attempts = self.attempts.saturating_add(1);
        }
        self.phase = Phase::Receiving;
        self.index = progress.index;
        self.bytes_done = progress.bytes_done;
        self.bytes_total = progress.bytes_total;
        self.is_started |= progress.bytes_done > 0;
        self.last_activity = now;
    }

    fn failed(&mut self, mut failure: TransferFailure, now: Time, settings: &Settings) {
        let mut backoff = retry_backoff(self.failures, settings);
        self.failures = self.failures.saturating_add(1);
        self.is_started = false;
        let cut_at_bytes = self.cut_at_bytes.take();
        if let (TransferFailure::LogOverrun { kept_bytes }, Some(bytes)) =
            (&mut failure, cut_at_bytes)
        {
            // Report the disk's limit. A higher limit for the transfer would not have helped, and
            // the disk may have space again soon.
            *kept_bytes = bytes;
        } else if let TransferFailure::LogOverrun { .. } = failure {
            if self.log_bytes_max >= settings.log_transfer_bytes_max {
                backoff = settings.snapshot_retry_blocked;
            }
            let doubled = self.log_bytes_max.saturating_mul(2);
            // Never lower a limit that started above the configured maximum.
            self.log_bytes_max =
                doubled.min(settings.log_transfer_bytes_max).max(self.log_bytes_max);
        }
        self.last_failure = Some(failure.bounded());
        self.phase = Phase::Waiting { until: now + backoff };
        self.last_activity = now;
    }
}

impl Transfers {
    /// Returns the state of the transfer to a replica, or `None` if there is no transfer or this
    /// replica does not lead.
    #[must_use]
    pub fn state_for(&self, raft: &RaftGroup, replica: ReplicaId) -> Option<TransferState> {
        if !raft.is_leader() {
            return None;
        }
        self.state_of(replica)
    }

    /// Returns the size of the last snapshot that a replica has installed under this leader, or 0.
    pub fn bytes_installed(&self, replica: ReplicaId) -> u64 {
        self.completed_bytes.get(&replica).copied().unwrap_or(0)
    }

    /// Returns the states of all transfers. The result is empty if this replica does not lead.
    #[must_use]
    pub fn all(&self, raft: &RaftGroup) -> Vec<(ReplicaId, TransferState)> {
        let known = self.by_replica.keys();
        known.filter_map(|replica| Some((*replica, self.state_for(raft, *replica)?))).collect()
    }

    /// Resets the backoff of all waiting transfers, because the cause of their failure may be
    /// resolved. Their attempt counts and last failures are kept.
    pub fn retry(&mut self, raft: &mut RaftGroup, now: Time) {
        for transfer in self.by_replica.values_mut() {
            if let Phase::Waiting { until } = &mut transfer.phase {
                *until = now.min(*until);
                transfer.failures = 0;
            }
        }
        self.publish_snapshot_choices(raft, now);
    }

    /// Records that node `to` fetched a chunk from this node. The receiver requests chunks ahead,
    /// so only its reports update the progress.
    pub fn chunk_served(&mut self, raft: &RaftGroup, offers: &mut Offers, to: NodeId, now: Time) {
        let members = &raft.configuration().members;
        let replica = members.iter().find(|member| member.node == to).map(|it| it.replica);
        let transfers = &mut self.by_replica;
        match replica.and_then(|replica| transfers.get_mut(&replica)) {
            Some(transfer) if transfer.phase == Phase::Receiving => {
                transfer.last_activity = now;
                transfer.is_started = true;
                let index = transfer.index;
                offers.note_used(index, now);
            }
            // This node serves a transfer that it does not track, so it keeps all of its snapshots
            // rather than identify the right one.
            Some(_) | None => {
                for snapshot in raft.log().offered_snapshots().to_vec() {
                    offers.note_used(LogIndex(snapshot.get_metadata().index), now);
                }
            }
        }
    }

    /// Handles a replica's progress report for a snapshot from any node.
    pub fn progress_reported<R>(
        &mut self,
        raft: &mut RaftGroup,
        replica: ReplicaId,
        progress: TransferProgress,
        turn: &Turn<'_, R>,
    ) {
        let Some(tracked) = raft.raw.raft.prs().get(replica.get()) else { return };
        // A snapshot from before the start of the log is useless, so a newer one will be offered.
        let useful = progress.index >= raft.log().record.truncated.index
            && progress.index.get() > tracked.matched;
        if !raft.is_leader() || !useful {
            return;
        }
        let transfer = self.entry(replica, turn.now, turn.settings);
        transfer.note_receiving(progress, turn.now);
        self.publish_snapshot_choices(raft, turn.now);
    }

    /// Handles a failed transfer. The replica is offered a snapshot again after a backoff.
    pub fn failed<R>(
        &mut self,
        raft: &mut RaftGroup,
        offers: &mut Offers,
        replica: ReplicaId,
        reason: TransferFailure,
        turn: &mut Turn<'_, R>,
    ) {
        if !raft.is_leader() || raft.raw.raft.prs().get(replica.get()).is_none() {
            return;
        }

        let truncated = raft.log().record.truncated.index;
        let transfer = self.entry(replica, turn.now, turn.settings);
        let index = transfer.index;
        let reason = match reason {
            // The source dropped the snapshot because the log was truncated past it.
            TransferFailure::SnapshotMissing if index < truncated => {
                TransferFailure::LogOverrun { kept_bytes: transfer.log_bytes_max }
            }
            reason => reason,
        };

        let is_snapshot_bad = match &reason {
            TransferFailure::CorruptChunk { .. } | TransferFailure::SnapshotMissing => true,
            TransferFailure::DiskFull
            | TransferFailure::Stalled
            | TransferFailure::LogOverrun { .. }
            | TransferFailure::Storage(_) => false,
        };

        transfer.failed(reason, turn.now, turn.settings);
        if is_snapshot_bad {
            offers.drop_at(raft, index, turn);
        }
        raft.raw.report_snapshot(replica.get(), SnapshotStatus::Failure);
        self.publish_snapshot_choices(raft, turn.now);
    }

    /// Updates the transfers from raft-rs's progress.
    pub fn tick<R>(&mut self, raft: &mut RaftGroup, offers: &mut Offers, turn: &mut Turn<'_, R>) {
        // Drop the size once the replica is a voter. A rollback may reuse that replica without
        // transferring anything.
        self.completed_bytes.retain(|replica, _| !raft.configuration().voters.contains(replica));
        let has_transfers = !self.by_replica.is_empty();
        if !raft.is_leader() {
            offers.note_role(false, turn.now);
            if has_transfers {
                self.by_replica.clear();
                self.publish_snapshot_choices(raft, turn.now);
            }
            return;
        }
        offers.note_role(true, turn.now);
        let is_receiving = |it: &Progress| it.state == ProgressState::Snapshot;
        if !has_transfers && !raft.raw.raft.prs().iter().any(|(_, it)| is_receiving(it)) {
            return;
        }
        let tracked: Vec<FollowerProgress> = tracked(raft);
        let known = |replica: &ReplicaId| tracked.iter().any(|it| it.replica == *replica);
        self.by_replica.retain(|replica, _| known(replica));
        for tracked in tracked {
            if let Some(failure) = self.tick_one(raft, offers, tracked, turn) {
                self.failed(raft, offers, tracked.replica, failure, turn);
            }
        }
        self.publish_snapshot_choices(raft, turn.now);
    }

    /// Updates the transfer to one replica. Returns the reason if the transfer has failed.
    fn tick_one<R>(
        &mut self,
        raft: &mut RaftGroup,
        offers: &mut Offers,
        tracked: FollowerProgress,
        turn: &Turn<'_, R>,
    ) -> Option<TransferFailure> {
        let FollowerProgress { replica, matched, pending } = tracked;
        let truncated = raft.log().record.truncated.index;
        let last = raft.log().last();

        let offered = pending.map(|index| TransferProgress {
            index,
            bytes_done: 0,
            bytes_total: offers.bytes_at(index).unwrap_or(0),
        });
        if let Some(offered) = offered {
            let transfer = self.entry(replica, turn.now, turn.settings);
            match transfer.phase {
                Phase::Receiving => {}
                Phase::Waiting { .. } => {
                    let bytes_done =
                        if transfer.index == offered.index { transfer.bytes_done } else { 0 };
                    transfer.note_receiving(TransferProgress { bytes_done, ..offered }, turn.now);
                }
                Phase::CatchingUp { .. } => {
                    transfer.note_receiving(offered, turn.now);
                    return Some(TransferFailure::LogOverrun {
                        kept_bytes: transfer.log_bytes_max,
                    });
                }
            }
        }

        let transfer = self.by_replica.get_mut(&replica)?;
        match transfer.phase {
            Phase::Receiving if matched >= transfer.index => {
                transfer.bytes_done = transfer.bytes_total;
                transfer.is_started = true;
                offers.note_installed(transfer.index);
                transfer.phase = Phase::CatchingUp { matched, through: last };
                if pending.is_some_and(|pending| pending > matched) {
                    // The replica installed an older snapshot than raft-rs sent. Reporting a
                    // failure makes raft-rs continue from `matched`.
                    raft.raw.report_snapshot(replica.get(), SnapshotStatus::Failure);
                }
            }
            Phase::Receiving if transfer.index < truncated => {
                return Some(TransferFailure::LogOverrun { kept_bytes: transfer.log_bytes_max });
            }
            Phase::Receiving
                if turn.now.since(transfer.last_activity)
                    >= turn.settings.scaled(turn.settings.snapshot_stall) =>
            {
                return Some(TransferFailure::Stalled);
            }
            Phase::Receiving => {}
            Phase::CatchingUp { through, .. } if matched >= through => {
                let members = &raft.configuration().members;
                self.completed_bytes
                    .retain(|ended, _| members.iter().any(|it| it.replica == *ended));
                self.completed_bytes.insert(replica, transfer.bytes_total);
                self.by_replica.remove(&replica);
            }
            Phase::CatchingUp { through, .. } => {
                transfer.phase = Phase::CatchingUp { matched, through };
            }
            // The replica caught up from the log after all.
            Phase::Waiting { .. } if matched >= last => {
                self.by_replica.remove(&replica);
            }
            Phase::Waiting { .. } => {}
        }
        None
    }

    /// Passes the snapshot choices to the log, where raft-rs requests snapshots.
    pub fn publish_snapshot_choices(&self, raft: &mut RaftGroup, now: Time) {
        let snapshot_choices = self.snapshot_choices(now);
        raft.raw.mut_store().set_snapshot_choices(snapshot_choices);
    }
}

fn tracked(raft: &RaftGroup) -> Vec<FollowerProgress> {
    let followers = raft.raw.raft.prs().iter().filter(|(id, _)| **id != raft.id.get());
    followers
        .map(|(id, progress)| FollowerProgress {
            replica: ReplicaId(*id),
            matched: LogIndex(progress.matched),
            pending: (progress.state == ProgressState::Snapshot)
                .then_some(LogIndex(progress.pending_snapshot)),
        })
        .collect()
}
