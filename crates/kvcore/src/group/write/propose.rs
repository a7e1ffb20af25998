//! Admits commands and batches them into log entries. Log truncation is proposed as a command too.

use std::collections::VecDeque;

use raft::eraftpb::Entry;

use super::lock_queue::{LockQueue, Released};
use super::proposals::{GroupCommand, Outcomes, Proposal, Proposals, Waiter};
use super::{stamps, throttle};
use crate::cluster::ClusterCommand;
use crate::codec;
use crate::event::{Effect, Reply};
use crate::group::log::truncation::LogRetention;
use crate::group::raft_group::RaftGroup;
use crate::group::replication::leadership::Leadership;
use crate::group::snapshot::Transfers;
use crate::group::turn::Turn;
use crate::ids::{LogIndex, ReplicaId, Term};
use crate::level::Level;
use crate::message::FreeSpace;
use crate::overload::Overload;
use crate::partition::transaction::TransactionCommand;
use crate::partition::{
    Command, Condition, EntryPayload, EntryTime, Limits, SpaceNeed, WriteOutcome,
};
use crate::rejection::Rejection;
use crate::stall;
use crate::time::Time;

/// A truncation is piggybacked on the waiting commands once their size reaches `log_truncate_bytes`
/// divided by this.
const LARGE_ENTRY_DIVISOR: u64 = 8;

/// Queues and proposes the commands of one replica.
#[derive(Debug)]
pub(crate) struct Proposer<R> {
    waiting: Waiting<R>,
    pub(crate) proposals: Proposals<R>,
    pub(crate) lock_queue: LockQueue<R>,
    /// The index of the truncation in flight. Cleared whenever an internal command is dropped, so
    /// that the truncation is proposed again.
    pending_truncation: Option<LogIndex>,
    pub(crate) log_retention: LogRetention,
}

impl<R> Default for Proposer<R> {
    fn default() -> Self {
        let waiting = Waiting { commands: VecDeque::new(), not_before: Time::ZERO };
        let (proposals, lock_queue, log_retention) = Default::default();
        Self { waiting, proposals, lock_queue, pending_truncation: None, log_retention }
    }
}

/// The commands that will share the next entry, each with its reply handle if a client is waiting.
#[derive(Debug)]
struct Waiting<R> {
    commands: VecDeque<(GroupCommand, Option<Waiter<R>>)>,
    /// Flow control holds the commands back until this time.
    not_before: Time,
}

impl<R> Waiting<R> {
    pub fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    /// Returns the total size of the partition commands.
    pub fn bytes(&self) -> u64 {
        let size = |(command, _): &(GroupCommand, _)| match command {
            GroupCommand::Partition(command) => command.size() as u64,
            GroupCommand::Cluster(_) => 0,
        };
        self.commands.iter().map(size).sum()
    }

    /// Whether any of the commands would store an indexed idempotency record, although the cluster
    /// supports buckets.
    fn needs_buckets(&self, raft: &RaftGroup, level: Level) -> bool {
        let has_key = |(command, _): &(GroupCommand, _)| match command {
            GroupCommand::Partition(command) => command.has_idempotency_key(),
            GroupCommand::Cluster(_) => false,
        };
        level >= Level::IDEMPOTENCY_BUCKETS
            && raft.log().progress.state.buckets.is_none()
            && self.commands.iter().any(has_key)
    }

    /// Whether any of the commands needs the partition's clock.
    fn needs_time(&self, has_expiring_rows: bool) -> bool {
        self.commands.iter().any(|(command, waiter)| match command {
            GroupCommand::Partition(command) => {
                command.needs_clock(has_expiring_rows)
                    || waiter.as_ref().is_some_and(|waiter| waiter.stamp.is_some())
            }
            GroupCommand::Cluster(_) => false,
        })
    }
}

impl<R> Proposer<R> {
    /// Returns whether commands are waiting to be proposed.
    pub fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Clears the truncation in flight after a snapshot has replaced the log.
    pub fn clear_truncation(&mut self) {
        self.pending_truncation = None;
    }

    /// Queues a command, or rejects it. The command is proposed when the group is next driven.
    pub fn submit(
        &mut self,
        raft: &RaftGroup,
        command: GroupCommand,
        waiter: Option<Waiter<R>>,
        turn: &mut Turn<'_, R>,
    ) {
        let rejection = if !raft.is_leader() {
            Some(turn.not_leader(raft.leader_node()))
        } else if !raft.may_serve(turn) {
            Some(turn.not_leader(None))
        } else if command.bypasses_admission() {
            // Full followers store no entries, so a hold could only time out.
            let has_followers = raft.configuration().voters.len() > 1;
            reject_if_disk_full(raft, &command, turn).filter(|_| has_followers)
        } else if let Some(rejection) = reject_if_closed(raft, &command) {
            Some(rejection)
        } else if let Some(rejection) = reject_if_read_only(raft, &command, turn) {
            Some(rejection)
        } else if let Some(rejection) = reject_if_disputed(raft, &command) {
            Some(rejection)
        } else if let Some(rejection) = reject_if_disk_full(raft, &command, turn) {
            Some(rejection)
        } else if self.proposals.is_stalled() && command.changes_keys() {
            Some(Reply::Rejected(Rejection::Overloaded(Overload::StalledPartition)))
        } else if self.waiting.commands.len() >= turn.settings.proposals_per_group_max
            && !command.is_cleanup()
        {
            Some(Reply::Rejected(Rejection::Overloaded(Overload::PartitionQueue)))
        } else {
            match throttle::admit(raft, &command, turn) {
                // Only the first waiting command sets the delay. Later commands are proposed with
                // it, and delay the next batch instead.
                Ok(at) if self.waiting.is_empty() => {
                    self.waiting.not_before = at;
                    None
                }
                Ok(_) => None,
                Err(limit) => Some(Reply::Rejected(Rejection::Throttled(limit))),
            }
        };

        match (rejection, command, waiter) {
            (None, GroupCommand::Partition(command), Some(waiter))
                if !self.lock_queue.is_empty() =>
            {
                let released = self.lock_queue.admit(command, waiter, turn);
                self.enqueue(raft, released, turn);
            }
            (None, command, waiter) if turn.faults.batches_apart() => {
                self.submit_split(command, waiter);
            }
            (None, command, waiter) => self.waiting.commands.push_back((command, waiter)),
            (Some(rejection), _, Some(waiter)) => turn.reply(waiter.reply, rejection),
            (Some(_), _, None) => self.pending_truncation = None,
        }
    }

    /// Queues the commands that need not wait for locks anymore, and rejects those that are late.
    pub fn release_unblocked(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        let released = self.lock_queue.release(turn);
        self.enqueue(raft, released, turn);
    }

    fn enqueue(&mut self, raft: &RaftGroup, released: Released<R>, turn: &mut Turn<'_, R>) {
        let waiting = |(command, waiter)| (GroupCommand::Partition(command), Some(waiter));
        self.waiting.commands.extend(released.commands.into_iter().map(waiting));
        if let Some(partition) = raft.group.partition().filter(|_| !turn.faults.nobody_wounds()) {
            let wound = |holder| Effect::Wound { partition, holder };
            turn.effects.extend(released.to_wound.into_iter().map(wound));
        }
    }

    /// Responds to the clients of an applied entry. Queues its blocked commands, and releases the
    /// commands that it has unblocked.
    pub fn note_applied(
        &mut self,
        raft: &RaftGroup,
        entry: &Entry,
        outcomes: &Outcomes,
        turn: &mut Turn<'_, R>,
    ) {
        let index = LogIndex(entry.index);
        let blocked = self.proposals.resolve(raft.group, index, Term(entry.term), outcomes, turn);
        let Outcomes::Partition(outcomes) = outcomes else { return };
        if blocked.is_empty() && !self.lock_queue.has_commands() {
            return;
        }
        let payload = EntryPayload::decode_shared(&entry.data).expect("the entry was applied");
        for (position, blocker, mut waiter) in blocked {
            waiter.was_blocked = true;
            if !raft.is_leader() {
                waiter.wait_until = Time::ZERO;
            }
            self.lock_queue.push(payload.commands[position].clone(), blocker, waiter, turn);
        }
        let mut has_changed = false;
        for (command, outcome) in payload.commands.iter().zip(outcomes) {
            has_changed |= self.lock_queue.note_applied(command, outcome);
        }
        if has_changed {
            self.release_unblocked(raft, turn);
        }
    }

    /// Injected fault: splits a conditional batch into one batch per write.
    fn submit_split(&mut self, command: GroupCommand, mut reply: Option<Waiter<R>>) {
        let mut parts = match command {
            GroupCommand::Partition(Command::Batch(writes))
                if writes.iter().any(|write| write.condition != Condition::Always) =>
            {
                let single = |write| GroupCommand::Partition(Command::Batch(vec![write]));
                writes.into_iter().map(single).collect()
            }
            other => vec![other],
        };
        let last = parts.pop();
        self.waiting.commands.extend(parts.into_iter().map(|command| (command, None)));
        self.waiting.commands.extend(last.map(|command| (command, reply.take())));
    }

    /// Proposes the waiting commands, batched into entries.
    pub fn propose_waiting(
        &mut self,
        raft: &mut RaftGroup,
        leadership: &Leadership<R>,
        transfers: &mut Transfers,
        turn: &mut Turn<'_, R>,
    ) {
        if self.waiting.commands.is_empty() || leadership.is_transferring() {
            return;
        }
        if !raft.is_leader() || !raft.may_serve(turn) {
            self.reject_waiting(raft, turn);
            return;
        }
        // Propose up to one tick early, because the next check may be a tick away.
        if self.waiting.not_before > turn.now + turn.settings.tick {
            return;
        }

        let entry_time = raft.entry_time(turn);
        let has_expiring_rows = raft.log().progress.state.has_expiring_rows();
        let must_raise = raft.must_raise_versions(turn);
        if entry_time.is_none() && (must_raise || self.waiting.needs_time(has_expiring_rows)) {
            // A node that has just started learns the time within two heartbeats.
            return;
        }
        if self.waiting.needs_buckets(raft, turn.level) {
            self.waiting.commands.push_front((GroupCommand::Partition(Command::UseBuckets), None));
        }
        if must_raise {
            let raise = GroupCommand::Partition(raft.version_raise(turn));
            self.waiting.commands.push_front((raise, None));
        }

        if let Some(time) = entry_time {
            let admit = |(command, waiter): &mut (_, _)| stamps::admit(command, waiter, time, turn);
            self.waiting.commands.retain_mut(admit);
        }

        self.piggyback_truncation(raft, transfers, turn);
        while !self.waiting.commands.is_empty() {
            let bytes_max = turn.settings.entry_bytes_max;
            let (data, replies) =
                self.next_payload(raft, bytes_max, entry_time.unwrap_or_default());

            match raft.raw.propose(Vec::new(), data) {
                Ok(()) => {
                    if let Some(entry_time) = entry_time {
                        raft.note_proposed_time(entry_time, turn.now);
                    }
                    self.note_proposal(raft, replies, turn.now);
                }
                Err(_) => {
                    self.pending_truncation = None;
                    let overloaded =
                        Reply::Rejected(Rejection::Overloaded(Overload::PartitionQueue));
                    Waiter::reply_all(replies, &overloaded, turn);
                    // Queued commands may wait for a prepare in this entry, which never applies.
                    self.lock_queue.reject_all(&overloaded, turn);
                }
            }
        }
    }

    /// Records the reply handles for the entry that was just proposed.
    pub fn note_proposal(&mut self, raft: &RaftGroup, replies: Vec<Option<Waiter<R>>>, at: Time) {
        let index = LogIndex(raft.raw.raft.raft_log.last_index());
        let term = raft.term();
        self.proposals.push(Proposal { index, term, replies, at, synced: None, is_overdue: false });
    }

    /// Responds with `NotLeader` to all waiting commands. None of them has taken effect.
    pub fn reject_waiting(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        let not_leader = turn.not_leader(raft.leader_node());
        self.pending_truncation = None;
        let waiting = std::mem::take(&mut self.waiting.commands);
        Waiter::reply_all(waiting.into_iter().map(|(_, waiter)| waiter), &not_leader, turn);
        self.lock_queue.reject_all(&not_leader, turn);
    }

    /// Rejects the waiting client writes after a stall. A router that has not stalled retries them.
    pub fn reject_stale_writes(&mut self, turn: &mut Turn<'_, R>) {
        let is_client_write = |(command, _): &(GroupCommand, _)| matches!(command, GroupCommand::Partition(command) if stall::is_client_write(command));
        let (stale, others): (VecDeque<_>, _) =
            std::mem::take(&mut self.waiting.commands).into_iter().partition(is_client_write);
        self.waiting.commands = others;

        let late = Reply::Rejected(Rejection::DeadlineExceeded);
        Waiter::reply_all(stale.into_iter().map(|(_, waiter)| waiter), &late, turn);
        self.lock_queue.reject_all(&late, turn);
    }

    fn next_payload(
        &mut self,
        raft: &RaftGroup,
        bytes_max: usize,
        EntryTime { clock_ms, ahead_ms, base }: EntryTime,
    ) -> (Vec<u8>, Vec<Option<Waiter<R>>>) {
        let mut replies = Vec::new();
        match raft.group.partition() {
            None => {
                let mut commands = Vec::new();
                while let Some((work, reply)) = self.waiting.commands.pop_front() {
                    if let GroupCommand::Cluster(command) = work {
                        commands.push(command);
                        replies.push(reply);
                    }
                }
                (codec::encode(&commands), replies)
            }
            Some(_) => {
                let base = base.filter(|base| Some(*base) != raft.last_time_base());
                let mut payload = EntryPayload { commands: Vec::new(), clock_ms, ahead_ms, base };
                // The partition's clock never goes back, so it may be further ahead of the wall
                // clock than the entry's offset.
                let lead_ms = raft.log().progress.state.clock_ms.saturating_sub(clock_ms);
                let ahead_ms = ahead_ms.saturating_add_unsigned(lead_ms);
                let mut bytes = 0;
                let mut operations = 0;
                while let Some((command, reply)) = self.waiting.commands.pop_front() {
                    let GroupCommand::Partition(mut command) = command else { continue };
                    bytes += command.size();
                    operations += command.operations();

                    // An entry is applied in one turn, so commands share one only up to a full series.
                    let is_full = bytes > bytes_max || operations > Limits::BATCH_MAX;
                    if is_full && !payload.commands.is_empty() {
                        self.waiting.commands.push_front((GroupCommand::Partition(command), reply));
                        break;
                    }

                    // A blocked command comes from the log, where its time is already shifted.
                    if reply.as_ref().is_none_or(|waiter| !waiter.was_blocked) {
                        command.shift_received_time(ahead_ms);
                    }
                    let ends_entry =
                        matches!(command, Command::Transaction(TransactionCommand::Cut { .. }));
                    payload.commands.push(command);
                    replies.push(reply);
                    if ends_entry {
                        break;
                    }
                }
                (payload.encode(), replies)
            }
        }
    }

    /// Submits a command that only logs the time, if that is due and no other command is waiting.
    pub fn propose_time(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        if !self.has_waiting() && raft.is_time_entry_due(turn) {
            self.submit(raft, GroupCommand::Partition(Command::Tick), None, turn);
        }
    }

    /// Submits a truncation if the log has reached `log_truncate_bytes`.
    pub fn propose_truncation(
        &mut self,
        raft: &RaftGroup,
        transfers: &mut Transfers,
        turn: &mut Turn<'_, R>,
    ) {
        self.truncate_if_at_least(raft, transfers, turn.settings.log_truncate_bytes, turn);
    }

    /// Adds a truncation to the waiting commands if they are large. The extra command is cheap, and
    /// entries that are still in the log at a memtable flush are written to disk a second time.
    pub fn piggyback_truncation(
        &mut self,
        raft: &RaftGroup,
        transfers: &mut Transfers,
        turn: &mut Turn<'_, R>,
    ) {
        let large = turn.settings.log_truncate_bytes / LARGE_ENTRY_DIVISOR;
        if self.waiting.bytes() >= large {
            self.truncate_if_at_least(raft, transfers, large, turn);
        }
    }

    /// Submits a truncation if the log has at least `bytes_min` bytes.
    fn truncate_if_at_least(
        &mut self,
        raft: &RaftGroup,
        transfers: &mut Transfers,
        bytes_min: u64,
        turn: &mut Turn<'_, R>,
    ) {
        if !raft.is_leader() || raft.log().progress.log_bytes < bytes_min {
            self.log_retention.note_short_log(raft);
            return;
        }
        if self
            .pending_truncation
            .is_some_and(|through| through > raft.log().record.truncated.index)
        {
            return;
        }
        let through = self.log_retention.truncation_index(raft, transfers, turn);
        if through <= raft.log().record.truncated.index {
            return;
        }
        self.pending_truncation = Some(through);
        let command = match raft.group.partition() {
            None => GroupCommand::Cluster(ClusterCommand::Truncate { through }),
            Some(_) => GroupCommand::Partition(Command::Truncate { through }),
        };
        self.submit(raft, command, None, turn);
    }
}

/// Rejects clients' commands while the partition is closed, so that their retries do not fill its log.
fn reject_if_closed(raft: &RaftGroup, command: &GroupCommand) -> Option<Reply> {
    let GroupCommand::Partition(command) = command else { return None };
    let closure = raft.log().progress.state.closure?;
    closure.rejects_command(command).then_some(Reply::Rejected(Rejection::Closed(closure)))
}

/// Rejects client writes while the partition is read-only, so that they do not fill its log. Writes
/// that are already in the log are rejected when they are applied.
fn reject_if_read_only<R>(
    raft: &RaftGroup,
    command: &GroupCommand,
    turn: &Turn<'_, R>,
) -> Option<Reply> {
    let GroupCommand::Partition(command) = command else { return None };
    let state = &raft.log().progress.state;
    // Return early, without computing the partition's time, if read-only mode is not set.
    state.read_only_until(0)?;
    let until_ms = state.read_only_until(raft.partition_ms(turn))?;
    command.changes_keys().then_some(Reply::Written(WriteOutcome::ReadOnly { until_ms }))
}

/// Rejects a command whose keys may have different values on the replicas, which would then apply it
/// differently.
fn reject_if_disputed(raft: &RaftGroup, command: &GroupCommand) -> Option<Reply> {
    let GroupCommand::Partition(command) = command else { return None };
    let partition = raft.group.partition().filter(|_| !raft.gate.disputed().is_empty())?;
    let is_disputed = command.keys().any(|key| raft.gate.disputed().contains(key));
    is_disputed.then_some(Reply::Rejected(Rejection::Disputed { partition }))
}

/// Rejects a command if the voters' disks lack space for it. New values need a majority of disks
/// that are not below their reserve. A delete frees space, so it may use half of the reserve.
fn reject_if_disk_full<R>(
    raft: &RaftGroup,
    command: &GroupCommand,
    turn: &Turn<'_, R>,
) -> Option<Reply> {
    let worst_allowed = match command {
        GroupCommand::Partition(command) => match command.space_need()? {
            SpaceNeed::ForValues => FreeSpace::Enough,
            SpaceNeed::ToFreeSpace => FreeSpace::Low,
        },
        GroupCommand::Cluster(_) => return None,
    };
    let free_space = &turn.free_space;
    let configuration = raft.configuration();
    let has_space = |id: &&ReplicaId| {
        configuration.node_of(**id).is_some_and(|node| free_space.of(node) <= worst_allowed)
    };
    let voters = &configuration.voters;
    if voters.iter().filter(has_space).count() <= voters.len() / 2 {
        return Some(Reply::Rejected(Rejection::DiskFull));
    }
    // If the local disk is full, another node is about to take over the leadership.
    (free_space.local == FreeSpace::Full).then_some(turn.not_leader(None))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_condition_needs_the_time_if_keys_can_expire() {
        let needs_time = |condition, has_expiring_rows| {
            let command = GroupCommand::Partition(Command::Delete { key: "k".into(), condition });
            Waiting::<()> { commands: [(command, None)].into(), not_before: Time::ZERO }
                .needs_time(has_expiring_rows)
        };
        assert!(needs_time(Condition::Absent, true));
        assert!(!needs_time(Condition::Absent, false) && !needs_time(Condition::Always, true));
    }
}
