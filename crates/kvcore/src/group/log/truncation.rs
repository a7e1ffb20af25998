//! Decides how much log a leader keeps for lagging replicas.
//!
//! Two limits apply: the partition's own limit, and a limit that depends on the free space of the
//! nodes that store the log ([`crate::flow::log_space`]).

use std::collections::BTreeMap;
use std::time::Duration;

use raft::{Progress, ProgressState};

use crate::flow::log_space::RetentionReason;
use crate::group::raft_group::RaftGroup;
use crate::group::snapshot::Transfers;
use crate::group::turn::Turn;
use crate::ids::{LogIndex, ReplicaId};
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

/// Since when each follower has lagged by more log than the disks allow.
pub(crate) type LaggingSince = BTreeMap<ReplicaId, Time>;

/// Returns the highest index through which the log may be truncated.
pub(crate) fn truncation_index<R>(
    raft: &RaftGroup,
    transfers: &mut Transfers,
    lagging_since: &mut LaggingSince,
    turn: &Turn<'_, R>,
) -> LogIndex {
    let log = raft.log();
    let followers = raft.raw.raft.prs().iter().filter(|(id, _)| **id != raft.id.get());
    let behind = followers.filter(|(_, it)| it.matched < log.progress.applied.index.get());

    let earlier = std::mem::take(lagging_since);
    let needed = behind.filter_map(|(id, progress)| {
        let id = ReplicaId(*id);
        let is_lag_tolerated = || {
            let since = earlier.get(&id).copied().unwrap_or(turn.now);
            lagging_since.insert(id, since);
            turn.now.since(since) < turn.settings.scaled(LAG_TOLERANCE)
        };
        kept_after(raft, id, progress, is_lag_tolerated, turn)
    });

    let disks_allow = |replica, is_running| {
        let claim = match (raft.is_alive(replica, turn.now), is_running) {
            (false, _) => RetentionReason::Absent,
            (true, false) => RetentionReason::Lagging,
            (true, true) => RetentionReason::Transfer,
        };
        bytes_allowed_by_disks(raft, replica, claim, turn)
    };
    let floor = transfers.log_floor(log.progress.log_bytes, disks_allow);

    needed.chain(floor).fold(log.progress.applied.index, LogIndex::min)
}

/// Returns the index after which the log is kept for a follower, or `None` if the follower will
/// need a snapshot.
fn kept_after<R>(
    raft: &RaftGroup,
    follower: ReplicaId,
    progress: &Progress,
    is_lag_tolerated: impl FnOnce() -> bool,
    turn: &Turn<'_, R>,
) -> Option<LogIndex> {
    let log = raft.log();
    let truncated = log.record.truncated.index.get();
    let last = log.last().get();
    let bytes = log.progress.log_bytes;
    let entries = last - truncated;
    let lag_bytes = bytes / entries.max(1) * (last - progress.matched.max(truncated));
    let retained = retained_bytes_max(raft, turn);
    let disks_allow = |claim| bytes_allowed_by_disks(raft, follower, claim, turn);

    // On a new leader `matched` is still 0, and only `next_idx` bounds the follower's log.
    let is_cut_off = progress.next_idx <= truncated || (1..truncated).contains(&progress.matched);
    if !raft.is_alive(follower, turn.now) {
        let is_kept =
            !is_cut_off && lag_bytes <= retained.min(disks_allow(RetentionReason::Absent));
        return is_kept.then_some(LogIndex(progress.matched));
    }

    // Keep some log even for a follower that needs a snapshot, or the snapshot would be outdated
    // before it is offered. A single entry can exceed the partition's limit, and a follower that
    // drops it must be able to receive it again.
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

    let kept = allowed / 2 * entries / bytes;
    Some(LogIndex(last.saturating_sub(kept).max(progress.matched)))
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

/// Returns the partition's own limit. A node in maintenance is expected back soon, so the limit is
/// higher, as long as every member's disk has enough free space.
fn retained_bytes_max<R>(raft: &RaftGroup, turn: &Turn<'_, R>) -> u64 {
    let nodes = || raft.configuration().members.iter().map(|member| member.node);
    let in_maintenance = |node| turn.view.as_ref().is_some_and(|it| it.maintenance.contains(&node));
    let keeps_more = nodes().any(in_maintenance)
        && nodes().all(|it| turn.free_space.of(it) == FreeSpace::Enough);
    let factor = if keeps_more { MAINTENANCE_LOG_FACTOR } else { 1 };
    turn.settings.log_retain_bytes_max.saturating_mul(factor)
}
