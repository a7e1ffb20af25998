//! A leader's record of snapshot transfers: which replica receives which snapshot, how far it is, what failed, when it
//! is retried, and how much log is kept meanwhile.
//!
//! A transfer is in progress from the offer on. It has caught up once the replica has every entry that the log had when
//! the snapshot was installed. Until then the log is kept for it, up to a bound that doubles each time the transfer falls
//! off it. The pause after a failure doubles too, so that nothing is retried in a tight loop. A new leader starts with
//! an empty record and learns from the replicas which snapshots they are receiving.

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

/// How the copy to one replica stands, as its leader knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopyState {
    /// Bytes of chunks that the replica has.
    pub bytes_done: u64,
    /// Bytes of all chunks; 0 until a snapshot is built.
    pub bytes_total: u64,
    /// Times that it was begun, resumptions included.
    pub attempts: u32,
    /// Why the last attempt that ended did not succeed.
    pub last_failure: Option<CopyFailure>,
    /// When it is tried again; none while an attempt is under way.
    pub next_attempt: Option<Time>,
}

/// The transfers to the other replicas of a group.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    by_replica: BTreeMap<ReplicaId, Transfer>,
    /// The sizes of the transfers that have ended. A short one ends before its move has recorded any progress.
    ended: BTreeMap<ReplicaId, u64>,
}

#[derive(Clone, Debug)]
struct Transfer {
    phase: Phase,
    /// Index of the snapshot that was last offered or taken.
    index: LogIndex,
    bytes_done: u64,
    bytes_total: u64,
    attempts: u32,
    /// Attempts that failed since the last one that did not.
    failures: u32,
    last_failure: Option<CopyFailure>,
    /// Bytes of log that are kept for it.
    log_bytes_max: u64,
    /// The lower limit at which a disk under pressure has taken the log from this attempt.
    cut_at_bytes: Option<u64>,
    /// Whether this attempt has received a chunk. Until then it waits in the receiver's queue.
    is_started: bool,
    /// When something was last heard of it.
    heard: Time,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The replica takes a snapshot.
    Taking,
    /// The snapshot is in place; the replica has the log up to the first index and is caught up at
    /// the second.
    CatchingUp { matched: LogIndex, through: LogIndex },
    /// The last attempt failed; the next one does not begin before this time.
    Waiting { until: Time },
}

/// What raft-rs knows of a replica.
#[derive(Clone, Copy)]
struct Tracked {
    replica: ReplicaId,
    matched: LogIndex,
    /// Index of the snapshot that it was sent, until it is in place.
    pending: Option<LogIndex>,
}

impl Transfers {
    /// Whether no transfer is in progress or waits.
    pub fn is_idle(&self) -> bool {
        self.by_replica.is_empty()
    }

    /// The floor under truncation for a log of so many bytes. `disks_allow` gives the limit for a replica, by whether
    /// its transfer is running.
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

    /// Indexes of the snapshots that replicas take, or may soon go on with.
    pub fn files_wanted(&self, now: Time, keep: Duration) -> Vec<LogIndex> {
        let wanted = self.by_replica.values().filter(|copy| match copy.phase {
            Phase::Taking => true,
            Phase::Waiting { .. } => now.since(copy.heard) < keep,
            Phase::CatchingUp { .. } => false,
        });
        wanted.map(|copy| copy.index).collect()
    }

    /// What each replica is to be offered, where not simply the newest snapshot.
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
    /// An attempt began, of which the leader knows that much.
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
            // A higher bound would not have helped, and the disk may have space again soon.
            *kept_bytes = bytes;
        } else if let CopyFailure::FellOffTheLog { .. } = failure {
            if self.log_bytes_max >= settings.log_copy_bytes_max {
                pause = settings.copy_retry_blocked;
            }
            let doubled = self.log_bytes_max.saturating_mul(2);
            // A bound that was above the limit from the beginning is not lowered.
            self.log_bytes_max = doubled.min(settings.log_copy_bytes_max).max(self.log_bytes_max);
        }
        self.last_failure = Some(failure.bounded());
        self.phase = Phase::Waiting { until: now + pause };
        self.heard = now;
    }
}

impl Transfers {
    /// How the copy to a replica stands; none if it needs none, or if this replica does not lead.
    #[must_use]
    pub fn to(&self, raft: &RaftGroup, replica: ReplicaId) -> Option<CopyState> {
        if !raft.is_leader() {
            return None;
        }
        self.state_of(replica)
    }

    /// The size of the last snapshot that a replica has installed under this leader, or zero.
    pub fn bytes_installed(&self, replica: ReplicaId) -> u64 {
        self.ended.get(&replica).copied().unwrap_or(0)
    }

    /// How all copies stand; none if this replica does not lead.
    #[must_use]
    pub fn all(&self, raft: &RaftGroup) -> Vec<(ReplicaId, CopyState)> {
        let known = self.by_replica.keys();
        known.filter_map(|replica| Some((*replica, self.to(raft, *replica)?))).collect()
    }

    /// Tries the copies that wait for their next attempt at once: what stood in their way may be
    /// gone. Their failures so far stay known.
    pub fn retry(&mut self, raft: &mut RaftGroup, now: Time) {
        for copy in self.by_replica.values_mut() {
            if let Phase::Waiting { until } = &mut copy.phase {
                *until = now.min(*until);
                copy.failures = 0;
            }
        }
        self.publish_wishes(raft, now);
    }

    /// A replica took a chunk of a snapshot from this node. It requests chunks ahead, so only it knows how far it is.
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
            // Not the leader's book, but this node's file: which one is not worth telling.
            Some(_) | None => {
                for snapshot in raft.log().offered_snapshots().to_vec() {
                    offers.note_used(LogIndex(snapshot.get_metadata().index), now);
                }
            }
        }
    }

    /// A replica says that it is taking a snapshot, from here or elsewhere.
    pub fn progress_reported<R>(
        &mut self,
        raft: &mut RaftGroup,
        replica: ReplicaId,
        progress: CopyProgress,
        turn: &Turn<'_, R>,
    ) {
        let Some(tracked) = raft.raw.raft.prs().get(replica.get()) else { return };
        // What the log does not go on from is of no use: another one will be offered.
        let useful = progress.index >= raft.log().record.truncated.index
            && progress.index.get() > tracked.matched;
        if !raft.is_leader() || !useful {
            return;
        }
        let copy = self.entry(replica, turn.now, turn.settings);
        copy.taking(progress, turn.now);
        self.publish_wishes(raft, turn.now);
    }

    /// A replica gave up taking a snapshot: it will be offered one again.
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
            // Its file was of no use any more once the log did not go on from it.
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

    /// Brings the book up to date with what raft-rs knows.
    pub fn tick<R>(&mut self, raft: &mut RaftGroup, offers: &mut Offers, turn: &mut Turn<'_, R>) {
        // A rollback may reuse a replica that has voted, and transfers nothing to it.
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

    /// Brings the book up to date for one replica; returns why its copy has failed, if it has.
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
                    // It took another snapshot than raft-rs has sent, which goes on from here.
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
            // It caught up through the log after all.
            Phase::Waiting { .. } if matched >= last => {
                self.by_replica.remove(&replica);
            }
            Phase::Waiting { .. } => {}
        }
        None
    }

    /// Tells the log what the book of copies says about offers.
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
