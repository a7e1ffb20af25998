//! Decides how much log a leader keeps for lagging replicas and for transfers.
//!
//! The partition's own limits follow its size: log is kept while it is smaller than a new snapshot.
//! A limit that depends on the free space of the nodes that store the log
//! ([`crate::flow::log_space`]) overrides them.

use std::collections::BTreeMap;
use std::time::Duration;

use raft::{Progress, ProgressState};

use crate::event::Effect;
use crate::flow::log_space::RetentionReason;
use crate::group::raft_group::RaftGroup;
use crate::group::snapshot::{LogLimit, LogNeed, Transfers};
use crate::group::turn::Turn;
use crate::ids::{LogIndex, ReplicaId, Term};
use crate::message::FreeSpace;
use crate::time::Time;

/// The factor by which the partition's limit grows while a member is in maintenance.
const MAINTENANCE_LOG_FACTOR: u64 = 8;

/// The log is always kept for this many full append messages that are in flight or follow a running
/// transfer.
const MESSAGES_BEHIND_MIN: u64 = 4;

/// How long a follower has to receive a dropped append again, even if the disks have no space for
/// its log. Scaled with the election timeout.
const LAG_TOLERANCE: Duration = Duration::from_millis(500);

/// While the log is long, the partition's size is estimated again after this time.
const SIZE_AGE_MAX: Duration = Duration::from_secs(10);

/// The log that a transfer had may grow by this factor while the leader does not hear from it.
const UNHEARD_GROWTH: u64 = 2;

/// What a leader remembers between its decisions.
#[derive(Debug, Default)]
pub(crate) struct LogRetention {
    /// Since when each follower has lagged by more log than the disks allow.
    lagging_since: BTreeMap<ReplicaId, Time>,
    /// The estimated size of a snapshot, and when it was requested. `u64::MAX` until the first
    /// estimate arrives.
    size: Option<(u64, Time)>,
    inherited: InheritedLog,
}

/// The log that a leader found when it was elected. Its predecessor may have kept it for a transfer.
#[derive(Clone, Copy, Debug, Default)]
struct InheritedLog {
    term: Term,
    last: LogIndex,
    bytes: u64,
    /// By this time, the receiver of a running transfer has reported it.
    reports_due: Time,
}

/// A partition's own limits, in bytes.
#[derive(Clone, Copy, Debug)]
struct Limits {
    /// For a replica that needs a snapshot anyway.
    least: u64,
    /// For a replica that can catch up from the log.
    lagging: u64,
    size: u64,
}

impl LogRetention {
    /// Records the estimated size of a snapshot of the partition.
    pub fn note_size(&mut self, bytes: u64) {
        if let Some((size, _)) = &mut self.size {
            *size = bytes;
        }
    }

    /// Records that there is nothing to decide, because the log is short or this replica does not lead.
    pub fn note_short_log(&mut self, raft: &RaftGroup) {
        let term = if raft.is_leader() { raft.term() } else { Term(0) };
        *self = Self { inherited: InheritedLog { term, ..Default::default() }, ..Self::default() };
    }

    /// Returns the highest index through which the log may be truncated.
    pub fn truncation_index<R>(
        &mut self,
        raft: &RaftGroup,
        transfers: &mut Transfers,
        turn: &mut Turn<'_, R>,
    ) -> LogIndex {
        self.note_term(raft, turn);
        let limits = self.limits(raft, turn);
        let turn = &*turn;

        let log = raft.log();
        let followers = raft.raw.raft.prs().iter().filter(|(id, _)| **id != raft.id.get());
        let behind = followers.filter(|(_, it)| it.matched < log.progress.applied.index.get());

        let earlier = std::mem::take(&mut self.lagging_since);
        let needed = behind.filter_map(|(id, progress)| {
            let id = ReplicaId(*id);
            if self.inherited.is_kept_for(raft, id, progress, turn) {
                return Some(LogIndex(progress.matched));
            }

            let is_lag_tolerated = || {
                let since = earlier.get(&id).copied().unwrap_or(turn.now);
                self.lagging_since.insert(id, since);
                turn.now.since(since) < turn.settings.scaled(LAG_TOLERANCE)
            };
            kept_after(raft, (id, progress), limits, is_lag_tolerated, turn)
        });

        let limit_of = |replica, need| transfer_limit(raft, replica, need, limits, turn);
        let floor = transfers.log_floor(log, limit_of, turn);

        needed.chain(floor).fold(log.progress.applied.index, LogIndex::min)
    }

    fn note_term<R>(&mut self, raft: &RaftGroup, turn: &Turn<'_, R>) {
        if self.inherited.term != raft.term() {
            self.inherited = InheritedLog {
                term: raft.term(),
                last: raft.log().last(),
                bytes: raft.log().progress.log_bytes,
                reports_due: turn.now + turn.settings.scaled(turn.settings.snapshot_stall),
            };
        }
    }

    fn limits<R>(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) -> Limits {
        let least = retained_bytes_min(raft, turn);
        let size = match turn.settings.log_retention_follows_size {
            true => self.size(raft, least, turn),
            false => 0,
        };
        Limits { least, lagging: least.max(size), size }
    }

    /// Returns the partition's size, and has it estimated if the log is long enough for it to matter.
    fn size<R>(&mut self, raft: &RaftGroup, least: u64, turn: &mut Turn<'_, R>) -> u64 {
        let is_long = raft.log().progress.log_bytes > least / 2;
        let Some(partition) = raft.group.partition().filter(|_| is_long) else {
            self.size = None;
            return 0;
        };

        let size = self.size.map_or(u64::MAX, |(size, _)| size);
        if self.size.is_none_or(|(_, requested)| turn.now.since(requested) >= SIZE_AGE_MAX) {
            self.size = Some((size, turn.now));
            let generation = raft.log().record.generation;
            turn.effects.push(Effect::EstimateSize { partition, generation });
        }
        size
    }
}

impl InheritedLog {
    /// Returns whether a follower is treated as the receiver of a running transfer: it may yet report
    /// one, or it is replaying the inherited entries.
    fn is_kept_for<R>(
        self,
        raft: &RaftGroup,
        follower: ReplicaId,
        progress: &Progress,
        turn: &Turn<'_, R>,
    ) -> bool {
        if progress.matched >= self.last.get() {
            return false;
        }

        let may_report = progress.matched == 0 && turn.now < self.reports_due;
        let is_replaying = raft.is_alive(follower, turn.now) && !is_cut_off(raft, progress);
        let reason = if may_report { RetentionReason::Transfer } else { RetentionReason::Lagging };
        let by_disks = bytes_allowed_by_disks(raft, follower, reason, turn);

        let allowed = self.bytes.saturating_mul(UNHEARD_GROWTH).min(by_disks);
        let lag_bytes = raft.log().bytes_after(LogIndex(progress.matched));
        (may_report || is_replaying) && lag_bytes <= allowed
    }
}

/// Returns whether a follower needs entries that are truncated.
fn is_cut_off(raft: &RaftGroup, progress: &Progress) -> bool {
    let truncated = raft.log().record.truncated.index.get();
    // On a new leader `matched` is still 0, and only `next_idx` bounds the follower's log.
    progress.next_idx <= truncated || (1..truncated).contains(&progress.matched)
}

/// Returns the index after which the log is kept for a follower, or `None` if the follower will
/// need a snapshot.
fn kept_after<R>(
    raft: &RaftGroup,
    (follower, progress): (ReplicaId, &Progress),
    limits: Limits,
    is_lag_tolerated: impl FnOnce() -> bool,
    turn: &Turn<'_, R>,
) -> Option<LogIndex> {
    let log = raft.log();
    let last = log.last().get();
    let lag_bytes = log.bytes_after(LogIndex(progress.matched));
    let disks_allow = |claim| bytes_allowed_by_disks(raft, follower, claim, turn);

    let is_cut_off = is_cut_off(raft, progress);
    if !raft.is_alive(follower, turn.now) {
        let is_kept =
            !is_cut_off && lag_bytes <= limits.lagging.min(disks_allow(RetentionReason::Absent));
        return is_kept.then_some(LogIndex(progress.matched));
    }

    // Keep some log even for a follower that needs a snapshot, or the snapshot would be outdated
    // before it is offered. A single entry can exceed the partition's limit, and a follower that
    // drops it must be able to receive it again.
    let needs_snapshot = is_cut_off || raft.needs_snapshot(follower);
    let retained = if needs_snapshot { limits.least } else { limits.lagging };
    let in_flight = MESSAGES_BEHIND_MIN * log.large_entry_bytes();
    let own_limit = retained.max(in_flight);
    let allowed = own_limit.min(disks_allow(RetentionReason::Lagging));

    // A healthy follower must not need a snapshot. The memory pools bound the entries in flight for
    // the whole node.
    let is_close = !is_cut_off && lag_bytes <= own_limit.min(in_flight_bytes_max(turn));
    let is_all_sent = progress.state == ProgressState::Replicate && progress.next_idx > last;
    if lag_bytes <= allowed || (is_close && (is_all_sent || is_lag_tolerated())) {
        return Some(LogIndex(progress.matched));
    }

    let entries = last - log.record.truncated.index.get();
    let kept = (allowed / 2).saturating_mul(entries) / log.progress.log_bytes;
    Some(LogIndex(last.saturating_sub(kept).max(progress.matched)))
}

/// Returns how much log is kept for a transfer. Starting over does not help a running transfer,
/// because the writes would outpace it again, so even a small partition keeps much for it.
fn transfer_limit<R>(
    raft: &RaftGroup,
    receiver: ReplicaId,
    need: LogNeed,
    limits: Limits,
    turn: &Turn<'_, R>,
) -> LogLimit {
    let least = limits.least.max(turn.settings.log_retain_bytes_max.saturating_mul(2));
    let own = match need {
        // An offer that waits is soon withdrawn.
        LogNeed::Unstarted => turn.settings.log_transfer_bytes_max,
        LogNeed::Running { snapshot_bytes } => {
            turn.settings.log_transfer_bytes_max.max(limits.size).max(snapshot_bytes)
        }
        LogNeed::Replaceable { snapshot_bytes } => limits.size.max(snapshot_bytes),
        LogNeed::Interrupted { log_bytes } => {
            limits.lagging.max(log_bytes.saturating_mul(UNHEARD_GROWTH))
        }
    };
    let own = own.max(least);

    let reason = match need {
        LogNeed::Running { .. } | LogNeed::Replaceable { .. } => RetentionReason::Transfer,
        LogNeed::Unstarted | LogNeed::Interrupted { .. } => {
            let is_alive = raft.is_alive(receiver, turn.now);
            if is_alive { RetentionReason::Lagging } else { RetentionReason::Absent }
        }
    };
    let by_disks = bytes_allowed_by_disks(raft, receiver, reason, turn);
    LogLimit { bytes: own.min(by_disks), is_disk_short: by_disks < own }
}

/// Returns how many log bytes the other members' disks allow on behalf of a lagging replica. That
/// replica's own disk is ignored: it does not store this log, and a snapshot would need more of its
/// space.
fn bytes_allowed_by_disks<R>(
    raft: &RaftGroup,
    behind: ReplicaId,
    claim: RetentionReason,
    turn: &Turn<'_, R>,
) -> u64 {
    let space = &turn.flow.log_space;
    let members = raft.configuration().members.iter().filter(|it| it.replica != behind);
    let pressures = members.filter_map(|member| match member.replica == raft.id {
        true => Some(space.local()),
        false => space.of(member.node).filter(|_| raft.is_alive(member.replica, turn.now)),
    });
    let allowed = pressures.map(|it| it.bytes_allowed(claim)).min().unwrap_or(u64::MAX);
    // Each partition gets a minimum. The minimum for a transfer is larger, because only a few
    // transfers run at a time, while a node can lag in all partitions.
    allowed.max(match claim {
        RetentionReason::Absent | RetentionReason::Lagging => turn.settings.short_log_bytes(),
        RetentionReason::Transfer => in_flight_bytes_max(turn),
    })
}

fn in_flight_bytes_max<R>(turn: &Turn<'_, R>) -> u64 {
    MESSAGES_BEHIND_MIN * turn.settings.append_bytes_max
}

/// Returns the limit of a partition of any size. A node in maintenance is expected back soon, so the limit is
/// higher, as long as every member's disk has enough free space.
fn retained_bytes_min<R>(raft: &RaftGroup, turn: &Turn<'_, R>) -> u64 {
    let nodes = || raft.configuration().members.iter().map(|member| member.node);
    let in_maintenance = |node| turn.view.as_ref().is_some_and(|it| it.maintenance.contains(&node));
    let keeps_more = nodes().any(in_maintenance)
        && nodes().all(|it| turn.free_space.of(it) == FreeSpace::Enough);
    let factor = if keeps_more { MAINTENANCE_LOG_FACTOR } else { 1 };
    turn.settings.log_retain_bytes_max.saturating_mul(factor)
}
