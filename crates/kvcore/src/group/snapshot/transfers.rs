//! Tracks the snapshot [transfers](super::transfer) of a leader, and keeps them in line with raft-rs's
//! progress and the receivers' reports.
//!
//! A new leader starts with no transfers, and learns from progress reports which snapshots the
//! replicas are receiving.

use std::collections::BTreeMap;

use placement::NodeId;
use raft::{Progress, ProgressState, SnapshotStatus};

use super::offers::Offers;
use super::rates::Outpaced;
use super::transfer::{LogLimit, LogNeed, Phase, Transfer, TransferState};
use crate::group::log::GroupLog;
use crate::group::raft_group::RaftGroup;
use crate::group::turn::Turn;
use crate::ids::{LogIndex, ReplicaId};
use crate::message::{TransferFailure, TransferProgress};
use crate::settings::Settings;
use crate::time::Time;

/// A transfer ends when the replica lacks no more than the log of any lagging replica, divided by this.
const CAUGHT_UP_DIVISOR: u64 = 4;

/// The transfers to the other replicas of a group.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    by_replica: BTreeMap<ReplicaId, Transfer>,
    /// The sizes of completed transfers. A short transfer completes before its move has recorded
    /// any progress.
    completed_bytes: BTreeMap<ReplicaId, u64>,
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

    /// Returns the highest index through which the transfers allow truncating the log. `limit_of`
    /// returns how much log a replica's transfer may keep.
    pub fn log_floor<R>(
        &mut self,
        log: &GroupLog,
        limit_of: impl Fn(ReplicaId, LogNeed) -> LogLimit,
        turn: &Turn<'_, R>,
    ) -> Option<LogIndex> {
        let kept = self.by_replica.iter_mut().filter_map(|(replica, transfer)| {
            let (after, need) = transfer.log_need(turn.now, turn.settings)?;
            if after < log.record.truncated.index {
                return None;
            }

            let bytes = log.bytes_after(after);
            let limit = limit_of(*replica, need);
            if let LogNeed::Running { .. } | LogNeed::Replaceable { .. } = need {
                transfer.note_limit(bytes, limit);
            }
            (bytes <= limit.bytes).then_some(after)
        });
        kept.min()
    }

    /// Returns the indexes of the snapshots that replicas are receiving or may soon resume.
    pub fn snapshots_in_use(&self, now: Time, settings: &Settings) -> Vec<LogIndex> {
        let in_use = self.by_replica.values().filter(|it| it.uses_snapshot(now, settings));
        in_use.map(|transfer| transfer.index).collect()
    }

    /// Returns the state of the transfer to a replica, or `None` if there is no transfer or this
    /// replica does not lead.
    #[must_use]
    pub fn state_for(&self, raft: &RaftGroup, replica: ReplicaId) -> Option<TransferState> {
        self.by_replica.get(&replica).filter(|_| raft.is_leader()).map(Transfer::state)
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

    /// Returns the transfers that writes outpace.
    pub fn outpaced(&self, raft: &RaftGroup) -> Vec<Outpaced> {
        let describe = |(replica, transfer): (&ReplicaId, &Transfer)| {
            let (write_rate, transfer_rate, limit) = transfer.outpaced()?;
            Some(Outpaced {
                node: raft.configuration().node_of(*replica)?,
                is_voter: raft.configuration().is_voter(*replica),
                write_rate,
                transfer_rate,
                is_disk_short: limit.is_disk_short,
            })
        };
        self.by_replica.iter().filter_map(describe).collect()
    }

    /// Resets the backoff of all waiting transfers, because the cause of their failure may be
    /// resolved. Their failure counts and last failures are kept.
    pub fn retry(&mut self, raft: &mut RaftGroup, now: Time) {
        self.by_replica.values_mut().for_each(|transfer| transfer.retry(now));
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
                transfer.note_started(now);
                offers.note_used(transfer.index, now);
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
        if !raft.is_leader() {
            return;
        }

        let queued = self.by_replica.get_mut(&replica).filter(|it| it.phase == Phase::Queued);
        if let Some(transfer) = queued.filter(|_| progress.bytes_done == 0) {
            transfer.note_activity(turn.now);
            return;
        }

        // A snapshot from before the start of the log is useless, so a newer one will be offered.
        let is_useful = progress.index >= raft.log().record.truncated.index
            && progress.index.get() > tracked.matched;
        if is_useful {
            self.entry(replica, raft.log(), turn.now).note_receiving(progress, turn.now);
            self.publish_snapshot_choices(raft, turn.now);
        }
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
        let transfer = self.entry(replica, raft.log(), turn.now);
        let index = transfer.index;
        let is_snapshot_bad = match (transfer.phase, reason) {
            (Phase::Queued, TransferFailure::SnapshotMissing) => {
                transfer.dequeue(turn.settings);
                false
            }
            // The source dropped the snapshot because the log was truncated past it. The leader may
            // have noticed that first.
            (Phase::Waiting { .. }, TransferFailure::SnapshotMissing) if index < truncated => false,
            (_, TransferFailure::SnapshotMissing) if index < truncated => {
                transfer.fail(transfer.overrun(), raft.log(), turn.now, turn.settings);
                false
            }
            (_, reason) => {
                let is_bad = matches!(
                    reason,
                    TransferFailure::CorruptChunk { .. } | TransferFailure::SnapshotMissing
                );
                transfer.fail(reason, raft.log(), turn.now, turn.settings);
                is_bad
            }
        };

        if is_snapshot_bad {
            offers.drop_at(raft, index, turn);
        }
        raft.raw.report_snapshot(replica.get(), SnapshotStatus::Failure);
        self.publish_snapshot_choices(raft, turn.now);
    }

    /// Drops the size of a completed transfer once its replica is a voter. A rollback may reuse
    /// that replica without transferring anything.
    pub fn forget_promoted(&mut self, raft: &RaftGroup) {
        self.completed_bytes.retain(|replica, _| !raft.configuration().voters.contains(replica));
    }

    /// Updates the transfers from raft-rs's progress.
    pub fn tick<R>(&mut self, raft: &mut RaftGroup, offers: &mut Offers, turn: &mut Turn<'_, R>) {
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
        let Turn { now, settings, .. } = *turn;
        let truncated = raft.log().record.truncated.index;

        if let Some(index) = pending {
            let transfer = self.entry(replica, raft.log(), now);
            // A replica that was cut off while it caught up simply starts over.
            if let Phase::Waiting { .. } | Phase::CatchingUp { .. } = transfer.phase {
                transfer.note_offered(index, offers.bytes_at(index).unwrap_or(0), now);
            }
        }

        let transfer = self.by_replica.get_mut(&replica)?;
        transfer.measure(raft.log(), now, settings);
        match transfer.phase {
            Phase::Receiving | Phase::Queued if matched >= transfer.index => {
                transfer.note_matched(matched, raft.log(), now);
                offers.release(transfer.index);
                if pending.is_some_and(|pending| pending > matched) {
                    // The replica installed an older snapshot than raft-rs sent. Reporting a
                    // failure makes raft-rs continue from `matched`.
                    raft.raw.report_snapshot(replica.get(), SnapshotStatus::Failure);
                }
            }
            Phase::Receiving | Phase::Queued if transfer.is_silent(now, settings) => {
                return Some(TransferFailure::Stalled);
            }
            Phase::Receiving if transfer.is_offer_stale(truncated, now, settings) => {
                transfer.phase = Phase::Queued;
                offers.release(transfer.index);
            }
            Phase::Receiving if transfer.index < truncated => return Some(transfer.overrun()),
            Phase::Receiving | Phase::Queued => {}
            Phase::CatchingUp { .. } if raft.is_cut_off(replica) => {
                return Some(transfer.overrun());
            }
            Phase::CatchingUp { .. } if is_caught_up(matched, raft.log(), settings) => {
                let members = &raft.configuration().members;
                self.completed_bytes
                    .retain(|ended, _| members.iter().any(|it| it.replica == *ended));
                self.completed_bytes.insert(replica, transfer.bytes_total);
                self.by_replica.remove(&replica);
            }
            Phase::CatchingUp { .. } => transfer.note_matched(matched, raft.log(), now),
            // The replica has finished its download, or has caught up from the log after all.
            Phase::Waiting { .. }
                if matched >= transfer.index.max(truncated) && !raft.needs_snapshot(replica) =>
            {
                transfer.note_matched(matched, raft.log(), now);
            }
            Phase::Waiting { .. } => {}
        }
        None
    }

    fn entry(&mut self, replica: ReplicaId, log: &GroupLog, now: Time) -> &mut Transfer {
        self.by_replica.entry(replica).or_insert_with(|| Transfer::new(log, now))
    }

    /// Passes the snapshot choices to the log, where raft-rs requests snapshots.
    fn publish_snapshot_choices(&self, raft: &mut RaftGroup, now: Time) {
        let choice =
            |(replica, it): (&ReplicaId, &Transfer)| Some((*replica, it.snapshot_choice(now)?));
        let choices = self.by_replica.iter().filter_map(choice).collect();
        raft.raw.mut_store().set_snapshot_choices(choices);
    }
}

/// Returns whether the log that any lagging replica gets is ample for the rest.
fn is_caught_up(matched: LogIndex, log: &GroupLog, settings: &Settings) -> bool {
    log.bytes_after(matched) <= settings.log_retain_bytes_max / CAUGHT_UP_DIVISOR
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
