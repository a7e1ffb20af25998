//! Tracks snapshot transfers on the leader: which replica receives which snapshot, its progress, failures and retries, and how much log is kept for it.
//!
//! A transfer starts with the offer. It ends when the replica has every entry that the log had when the snapshot was installed. Until then the log is kept for the replica, up to a limit that doubles each time the transfer fails because the log was truncated. The backoff after a failure doubles too, so that nothing is retried in a tight loop.
//!
//! A new leader starts with no transfers, and learns from progress reports which snapshots the replicas are receiving.

use std::collections::BTreeMap;
use std::time::Duration;

use placement::NodeId;
use raft::{Progress, ProgressState, SnapshotStatus};

use super::offers::{Offers, retry_pause};
use crate::group::log::SnapshotWish;
use crate::group::raft_group::RaftGroup;
use crate::group::turn::Turn;
use crate::ids::{LogIndex, ReplicaId};
use crate::message::{CopyFailure, CopyProgress};
use crate::settings::Settings;
use crate::time::Time;

/// The state of the snapshot transfer to one replica, as seen by its leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopyState {
    /// The bytes of chunks that the replica has received.
    pub bytes_done: u64,
    /// The bytes of all chunks, or 0 until a snapshot is built.
    pub bytes_total: u64,
    /// The number of attempts, including resumptions.
    pub attempts: u32,
    pub last_failure: Option<CopyFailure>,
    /// When the transfer is retried. `None` while an attempt is in progress.
    pub next_attempt: Option<Time>,
}

/// The transfers to the other replicas of a group.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    by_replica: BTreeMap<ReplicaId, Transfer>,
    /// The sizes of completed transfers. A short transfer completes before its move has recorded any progress.
    ended: BTreeMap<ReplicaId, u64>,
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
    last_failure: Option<CopyFailure>,
    /// The limit on log bytes that are kept for this transfer.
    log_bytes_max: u64,
    /// The lower limit that disk pressure imposed, if it released the log that this attempt needs.
    cut_at_bytes: Option<u64>,
    /// Whether this attempt has received a chunk. Until then it waits in the receiver's queue.
    is_started: bool,
    /// The time of the transfer's last activity.
    heard: Time,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The replica is receiving a snapshot.
    Taking,
    /// The snapshot is installed. The replica has the log up to `matched`, and is caught up at `through`.
    CatchingUp { matched: LogIndex, through: LogIndex },
    /// The last attempt failed, and the next attempt does not start before `until`.
    Waiting { until: Time },
}

/// raft-rs's progress for one follower.
#[derive(Clone, Copy)]
struct Tracked {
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

    /// Returns the highest index through which the transfers allow truncating a log of `bytes` bytes. `disks_allow` returns the disks' byte limit for a replica, given whether its transfer has started.
    pub fn log_floor(
        &mut self,
        bytes: u64,
        disks_allow: impl Fn(ReplicaId, bool) -> u64,
    ) -> Option<LogIndex> {
        let kept = self.by_replica.iter_mut().filter_map(|(replica, copy)| {
            let allowed = disks_allow(*replica, copy.is_started);
            if allowed < bytes.min(copy.log_bytes_max) {
                copy.cut_at_bytes = Some(allowed);
            }
            (bytes <= allowed.min(copy.log_bytes_max)).then_some(copy)
        });
        kept.map(|copy| match copy.phase {
            Phase::Taking | Phase::Waiting { .. } => copy.index,
            Phase::CatchingUp { matched, .. } => matched,
        })
        .min()
    }

    /// Returns the indexes of the snapshots that replicas are receiving or may soon resume.
    pub fn files_wanted(&self, now: Time, keep: Duration) -> Vec<LogIndex> {
        let wanted = self.by_replica.values().filter(|copy| match copy.phase {
            Phase::Taking => true,
            Phase::Waiting { .. } => now.since(copy.heard) < keep,
            Phase::CatchingUp { .. } => false,
        });
        wanted.map(|copy| copy.index).collect()
    }

    /// Returns the replicas that must not simply be offered the newest snapshot, and the choice for each.
    pub fn wishes(&self, now: Time) -> BTreeMap<ReplicaId, SnapshotWish> {
        let wishes = self.by_replica.iter().filter_map(|(replica, copy)| match copy.phase {
            Phase::Taking => Some((*replica, SnapshotWish::None)),
            Phase::Waiting { until } if now < until => Some((*replica, SnapshotWish::None)),
            Phase::Waiting { .. } => Some((*replica, SnapshotWish::At(copy.index))),
            Phase::CatchingUp { .. } => None,
        });
        wishes.collect()
    }

    fn state_of(&self, replica: ReplicaId) -> Option<CopyState> {
        let copy = self.by_replica.get(&replica)?;
        Some(CopyState {
            bytes_done: copy.bytes_done,
            bytes_total: copy.bytes_total,
            attempts: copy.attempts,
            last_failure: copy.last_failure.clone(),
            next_attempt: match copy.phase {
                Phase::Waiting { until } => Some(until),
                Phase::Taking | Phase::CatchingUp { .. } => None,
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
            heard: turn_now,
        })
    }
}

impl Transfer {
    /// Records the progress of an attempt, which may be a new attempt.
    fn taking(&mut self, progress: CopyProgress, now: Time) {
        if self.phase != Phase::Taking || self.index != progress.index {
            self.attempts = self.attempts.saturating_add(1);
        }
        self.phase = Phase::Taking;
        self.index = progress.index;
        self.bytes_done = progress.bytes_done;
        self.bytes_total = progress.bytes_total;
        self.is_started |= progress.bytes_done > 0;
        self.heard = now;
    }

    fn failed(&mut self, mut failure: CopyFailure, now: Time, settings: &Settings) {
        let mut pause = retry_pause(self.failures, settings);
        self.failures = self.failures.saturating_add(1);
        self.is_started = false;
        let cut_at_bytes = self.cut_at_bytes.take();
        if let (CopyFailure::FellOffTheLog { kept_bytes }, Some(bytes)) =
            (&mut failure, cut_at_bytes)
        {
            // Report the disk's limit. A higher limit for the transfer would not have helped, and the disk may have space again soon.
            *kept_bytes = bytes;
        } else if let CopyFailure::FellOffTheLog { .. } = failure {
            if self.log_bytes_max >= settings.log_copy_bytes_max {
                pause = settings.copy_retry_blocked;
            }
            let doubled = self.log_bytes_max.saturating_mul(2);
            // Never lower a limit that started above the configured maximum.
            self.log_bytes_max = doubled.min(settings.log_copy_bytes_max).max(self.log_bytes_max);
        }
        self.last_failure = Some(failure.bounded());
        self.phase = Phase::Waiting { until: now + pause };
        self.heard = now;
    }
}

impl Transfers {
    /// Returns the state of the transfer to a replica, or `None` if there is no transfer or this replica does not lead.
    #[must_use]
    pub fn to(&self, raft: &RaftGroup, replica: ReplicaId) -> Option<CopyState> {
        if !raft.is_leader() {
            return None;
        }
        self.state_of(replica)
    }

    /// Returns the size of the last snapshot that a replica has installed under this leader, or 0.
    pub fn bytes_installed(&self, replica: ReplicaId) -> u64 {
        self.ended.get(&replica).copied().unwrap_or(0)
    }

    /// Returns the states of all transfers. The result is empty if this replica does not lead.
    #[must_use]
    pub fn all(&self, raft: &RaftGroup) -> Vec<(ReplicaId, CopyState)> {
        let known = self.by_replica.keys();
        known.filter_map(|replica| Some((*replica, self.to(raft, *replica)?))).collect()
    }

    /// Resets the backoff of all waiting transfers, because the cause of their failure may be resolved. Their attempt counts and last failures are kept.
    pub fn retry(&mut self, raft: &mut RaftGroup, now: Time) {
        for copy in self.by_replica.values_mut() {
            if let Phase::Waiting { until } = &mut copy.phase {
                *until = now.min(*until);
                copy.failures = 0;
            }
        }
        self.publish_wishes(raft, now);
    }

    /// Records that node `to` fetched a chunk from this node. The receiver requests chunks ahead, so only its reports update the progress.
    pub fn chunk_served(&mut self, raft: &RaftGroup, offers: &mut Offers, to: NodeId, now: Time) {
        let members = &raft.configuration().members;
        let replica = members.iter().find(|member| member.node == to).map(|it| it.replica);
        let copies = &mut self.by_replica;
        match replica.and_then(|replica| copies.get_mut(&replica)) {
            Some(copy) if copy.phase == Phase::Taking => {
                copy.heard = now;
                copy.is_started = true;
                let index = copy.index;
                offers.note_used(index, now);
            }
            // This node serves a transfer that it does not track, so it keeps all of its snapshots rather than identify the right one.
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
        progress: CopyProgress,
        turn: &Turn<'_, R>,
    ) {
        let Some(tracked) = raft.raw.raft.prs().get(replica.get()) else { return };
        // A snapshot from before the start of the log is useless, so a newer one will be offered.
        let useful = progress.index >= raft.log().record.truncated.index
            && progress.index.get() > tracked.matched;
        if !raft.is_leader() || !useful {
            return;
        }
        let copy = self.entry(replica, turn.now, turn.settings);
        copy.taking(progress, turn.now);
        self.publish_wishes(raft, turn.now);
    }

    /// Handles a failed transfer. The replica is offered a snapshot again after a backoff.
    pub fn failed<R>(
        &mut self,
        raft: &mut RaftGroup,
        offers: &mut Offers,
        replica: ReplicaId,
        reason: CopyFailure,
        turn: &mut Turn<'_, R>,
    ) {
        if !raft.is_leader() || raft.raw.raft.prs().get(replica.get()).is_none() {
            return;
        }
        let truncated = raft.log().record.truncated.index;
        let copy = self.entry(replica, turn.now, turn.settings);
        let index = copy.index;
        let reason = match reason {
            // The source dropped the snapshot because the log was truncated past it.
            CopyFailure::SourceGone if index < truncated => {
                CopyFailure::FellOffTheLog { kept_bytes: copy.log_bytes_max }
            }
            reason => reason,
        };
        let file_is_bad = match &reason {
            CopyFailure::Damaged { .. } | CopyFailure::SourceGone => true,
            CopyFailure::DiskFull
            | CopyFailure::Stalled
            | CopyFailure::FellOffTheLog { .. }
            | CopyFailure::Storage(_) => false,
        };
        copy.failed(reason, turn.now, turn.settings);
        if file_is_bad {
            offers.drop_at(raft, index, turn);
        }
        raft.raw.report_snapshot(replica.get(), SnapshotStatus::Failure);
        self.publish_wishes(raft, turn.now);
    }

    /// Updates the transfers from raft-rs's progress.
    pub fn tick<R>(&mut self, raft: &mut RaftGroup, offers: &mut Offers, turn: &mut Turn<'_, R>) {
        // Drop the size once the replica is a voter. A rollback may reuse that replica without transferring anything.
        self.ended.retain(|replica, _| !raft.configuration().voters.contains(replica));
        let has_copies = !self.by_replica.is_empty();
        if !raft.is_leader() {
            offers.note_role(false, turn.now);
            if has_copies {
                self.by_replica.clear();
                self.publish_wishes(raft, turn.now);
            }
            return;
        }
        offers.note_role(true, turn.now);
        let takes_one = |it: &Progress| it.state == ProgressState::Snapshot;
        if !has_copies && !raft.raw.raft.prs().iter().any(|(_, it)| takes_one(it)) {
            return;
        }
        let tracked: Vec<Tracked> = tracked(raft);
        let known = |replica: &ReplicaId| tracked.iter().any(|it| it.replica == *replica);
        self.by_replica.retain(|replica, _| known(replica));
        for tracked in tracked {
            if let Some(failure) = self.tick_one(raft, offers, tracked, turn) {
                self.failed(raft, offers, tracked.replica, failure, turn);
            }
        }
        self.publish_wishes(raft, turn.now);
    }

    /// Updates the transfer to one replica. Returns the reason if the transfer has failed.
    fn tick_one<R>(
        &mut self,
        raft: &mut RaftGroup,
        offers: &mut Offers,
        tracked: Tracked,
        turn: &Turn<'_, R>,
    ) -> Option<CopyFailure> {
        let Tracked { replica, matched, pending } = tracked;
        let truncated = raft.log().record.truncated.index;
        let last = raft.log().last();
        let offered = pending.map(|index| CopyProgress {
            index,
            bytes_done: 0,
            bytes_total: offers.bytes_at(index).unwrap_or(0),
        });
        if let Some(offered) = offered {
            let copy = self.entry(replica, turn.now, turn.settings);
            match copy.phase {
                Phase::Taking => {}
                Phase::Waiting { .. } => {
                    let bytes_done = if copy.index == offered.index { copy.bytes_done } else { 0 };
                    copy.taking(CopyProgress { bytes_done, ..offered }, turn.now);
                }
                Phase::CatchingUp { .. } => {
                    copy.taking(offered, turn.now);
                    return Some(CopyFailure::FellOffTheLog { kept_bytes: copy.log_bytes_max });
                }
            }
        }
        let copy = self.by_replica.get_mut(&replica)?;
        match copy.phase {
            Phase::Taking if matched >= copy.index => {
                copy.bytes_done = copy.bytes_total;
                copy.is_started = true;
                offers.note_installed(copy.index);
                copy.phase = Phase::CatchingUp { matched, through: last };
                if pending.is_some_and(|pending| pending > matched) {
                    // The replica installed an older snapshot than raft-rs sent. Reporting a failure makes raft-rs continue from `matched`.
                    raft.raw.report_snapshot(replica.get(), SnapshotStatus::Failure);
                }
            }
            Phase::Taking if copy.index < truncated => {
                return Some(CopyFailure::FellOffTheLog { kept_bytes: copy.log_bytes_max });
            }
            Phase::Taking
                if turn.now.since(copy.heard)
                    >= turn.settings.scaled(turn.settings.snapshot_stall) =>
            {
                return Some(CopyFailure::Stalled);
            }
            Phase::Taking => {}
            Phase::CatchingUp { through, .. } if matched >= through => {
                let members = &raft.configuration().members;
                self.ended.retain(|ended, _| members.iter().any(|it| it.replica == *ended));
                self.ended.insert(replica, copy.bytes_total);
                self.by_replica.remove(&replica);
            }
            Phase::CatchingUp { through, .. } => {
                copy.phase = Phase::CatchingUp { matched, through };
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
    pub fn publish_wishes(&self, raft: &mut RaftGroup, now: Time) {
        let wishes = self.wishes(now);
        raft.raw.mut_store().wish_snapshots(wishes);
    }
}

fn tracked(raft: &RaftGroup) -> Vec<Tracked> {
    let followers = raft.raw.raft.prs().iter().filter(|(id, _)| **id != raft.id.get());
    followers
        .map(|(id, progress)| Tracked {
            replica: ReplicaId(*id),
            matched: LogIndex(progress.matched),
            pending: (progress.state == ProgressState::Snapshot)
                .then_some(LogIndex(progress.pending_snapshot)),
        })
        .collect()
}
