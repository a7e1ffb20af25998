//! Commands on their way into the log and answers on their way back.

use std::collections::VecDeque;

use super::replica::{Machine, Replica};
use super::turn::Turn;
use crate::cluster::{ClusterCommand, ClusterOutcome, ClusterRefusal};
use crate::codec;
use crate::event::{Effect, NotLeader, Refusal, Reply, Steps};
use crate::ids::{LogIndex, ReplicaId, Term};
use crate::level::Level;
use crate::message::DiskRoom;
use crate::partition::{Command, Condition, EntryPayload, Room, WriteOutcome};
use crate::time::Time;

/// A command of either kind of group.
#[derive(Debug)]
pub(crate) enum Work {
    Partition(Command),
    Cluster(ClusterCommand),
}

/// Commands that will share the next entry, each with whom to answer, if anybody waits.
#[derive(Debug)]
pub(crate) struct Waiting<R> {
    commands: VecDeque<(Work, Option<R>)>,
    /// Flow control holds them back until then.
    not_before: Time,
}

impl<R> Waiting<R> {
    pub fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    /// Bytes of the commands for a partition.
    pub fn bytes(&self) -> u64 {
        let size = |(work, _): &(Work, _)| match work {
            Work::Partition(command) => command.size() as u64,
            Work::Cluster(_) => 0,
        };
        self.commands.iter().map(size).sum()
    }

    /// Whether the outcome of a command rests on what time it is, as that of a condition does where values expire.
    fn needs_time(&self, has_endings: bool) -> bool {
        self.commands.iter().any(|(work, _)| match work {
            Work::Partition(Command::Put { condition, .. } | Command::Delete { condition, .. }) => {
                has_endings && *condition != Condition::Always
            }
            Work::Partition(command) => command.since() >= Level::THIRD,
            Work::Cluster(_) => false,
        })
    }
}

impl<R> Default for Waiting<R> {
    fn default() -> Self {
        Self { commands: VecDeque::new(), not_before: Time::ZERO }
    }
}

/// An entry that this replica proposed.
#[derive(Debug)]
pub(crate) struct Proposal<R> {
    pub index: LogIndex,
    pub term: Term,
    pub replies: Vec<Option<R>>,
    /// When it was proposed.
    pub at: Time,
    /// When it was durable on this node.
    pub synced: Option<Time>,
}

/// Entries that this replica proposed and that are not resolved.
#[derive(Debug)]
pub(crate) struct Proposals<R> {
    /// Those of the current leadership, by index.
    current: VecDeque<Proposal<R>>,
    /// Those of earlier leaderships. They are resolved by what is applied at their index, or by the
    /// first entry of a later term that is applied: until then, an entry that was overwritten here
    /// can still be committed from another replica's log.
    orphans: Vec<Proposal<R>>,
}

impl<R> Default for Proposals<R> {
    fn default() -> Self {
        Self { current: VecDeque::new(), orphans: Vec::new() }
    }
}

/// What became of the commands of an entry.
pub(crate) enum Outcomes {
    /// One outcome per command of a partition.
    Partition(Vec<WriteOutcome>),
    /// One outcome per command of group 0.
    Cluster(Vec<ClusterOutcome>),
    /// A configuration change was applied.
    Changed,
    /// An empty entry: a new leader's, or a configuration change that was refused.
    Nothing,
}

impl<R> Proposals<R> {
    pub fn push(&mut self, proposal: Proposal<R>) {
        self.current.push_back(proposal);
    }

    /// This node's log is durable up to an index.
    pub fn note_synced(&mut self, through: LogIndex, now: Time) {
        let covered = self.current.iter_mut().rev().skip_while(|it| it.index > through);
        for proposal in covered.take_while(|it| it.synced.is_none()) {
            proposal.synced = Some(now);
        }
    }

    /// The replica does not lead any more.
    pub fn orphan_all(&mut self) {
        self.orphans.extend(self.current.drain(..));
    }

    /// Answers what the entry applied at this place decides.
    pub fn resolve(
        &mut self,
        index: LogIndex,
        term: Term,
        outcomes: &Outcomes,
        turn: &mut Turn<'_, R>,
    ) {
        while self.current.front().is_some_and(|proposal| proposal.index <= index) {
            let proposal = self.current.pop_front().expect("it has a front");
            answer(proposal, index, term, outcomes, turn);
        }
        if self.orphans.is_empty() {
            return;
        }
        // Terms never go down along a log: after this entry none of an earlier term can follow.
        let (resolved, orphans) = std::mem::take(&mut self.orphans)
            .into_iter()
            .partition(|it| it.index <= index || it.term < term);
        self.orphans = orphans;
        let resolved: Vec<Proposal<R>> = resolved;
        for proposal in resolved {
            answer(proposal, index, term, outcomes, turn);
        }
    }

    /// A snapshot took the place of the log up to an index: what became of the entries before it
    /// cannot be known here.
    pub fn forget_through(&mut self, index: LogIndex, turn: &mut Turn<'_, R>) {
        self.orphan_all();
        let (gone, orphans) =
            std::mem::take(&mut self.orphans).into_iter().partition(|it| it.index <= index);
        self.orphans = orphans;
        let gone: Vec<Proposal<R>> = gone;
        for proposal in gone {
            turn.reply_all(proposal.replies.into_iter().flatten(), &Reply::Unknown);
        }
    }

    /// The replica ends: nothing more can be known.
    pub fn abandon(&mut self, turn: &mut Turn<'_, R>) {
        self.orphan_all();
        for proposal in std::mem::take(&mut self.orphans) {
            turn.reply_all(proposal.replies.into_iter().flatten(), &Reply::Unknown);
        }
    }
}

fn answer<R>(
    proposal: Proposal<R>,
    index: LogIndex,
    term: Term,
    outcomes: &Outcomes,
    turn: &mut Turn<'_, R>,
) {
    if proposal.term != term || proposal.index != index {
        let overwritten = Reply::Refused(Refusal::Overwritten);
        turn.reply_all(proposal.replies.into_iter().flatten(), &overwritten);
        return;
    }
    let synced = proposal.synced.unwrap_or(turn.now);
    let steps = Some(Steps { proposed: proposal.at, synced, committed: turn.now });
    for (position, reply) in proposal.replies.into_iter().enumerate() {
        let Some(to) = reply else { continue };
        let reply = match outcomes {
            Outcomes::Partition(outcomes) => outcomes
                .get(position)
                .map_or(Reply::Unknown, |outcome| Reply::Written(outcome.clone())),
            Outcomes::Cluster(outcomes) => outcomes
                .get(position)
                .map_or(Reply::Unknown, |outcome| Reply::Cluster(outcome.clone())),
            Outcomes::Changed => Reply::Done,
            Outcomes::Nothing => Reply::Refused(Refusal::NotNow),
        };
        turn.effects.push(Effect::Reply { to, reply, steps });
    }
}

impl<R> Replica<R> {
    /// Takes a command; it is proposed when the turn drives the group.
    pub fn submit(&mut self, work: Work, reply: Option<R>, turn: &mut Turn<'_, R>) {
        let refusal = if !self.is_leader() {
            Some(Reply::NotLeader(NotLeader { leader: self.leader_node() }))
        } else if !self.may_serve(turn) {
            Some(Reply::NotLeader(NotLeader { leader: None }))
        } else if let Some(needed) = self.level_missing(&work) {
            // Followers may run a program that could not read it.
            let refusal = ClusterRefusal::LevelTooLow { needed };
            Some(Reply::Cluster(ClusterOutcome::Refused(refusal)))
        } else if let Some(refusal) = self.read_only(&work, turn) {
            Some(refusal)
        } else if let Some(refusal) = self.room_missing(&work, turn) {
            Some(refusal)
        } else if self.waiting.commands.len() >= turn.settings.proposals_per_group_max {
            Some(Reply::Refused(Refusal::Overloaded))
        } else {
            match self.admit(&work, turn) {
                // Later commands leave with the first, and the ones after them wait that much longer.
                Ok(at) if self.waiting.is_empty() => {
                    self.waiting.not_before = at;
                    None
                }
                Ok(_) => None,
                // Nodes of an earlier version could not read which limit it is.
                Err(_) if turn.level < Level::SEVENTH => Some(Reply::Refused(Refusal::Overloaded)),
                Err(limit) => Some(Reply::Refused(Refusal::Throttled(limit))),
            }
        };
        match (refusal, reply) {
            (None, reply) if turn.faults.batches_apart() => self.submit_apart(work, reply),
            (None, reply) => self.waiting.commands.push_back((work, reply)),
            (Some(refusal), Some(to)) => turn.reply(to, refusal),
            (Some(_), None) => self.truncating = None,
        }
    }

    /// A deliberate fault: each write of a batch that has a condition becomes a batch.
    fn submit_apart(&mut self, work: Work, mut reply: Option<R>) {
        let mut works = match work {
            Work::Partition(Command::Batch(writes))
                if writes.iter().any(|write| write.condition != Condition::Always) =>
            {
                let alone = |write| Work::Partition(Command::Batch(vec![write]));
                writes.into_iter().map(alone).collect()
            }
            other => vec![other],
        };
        let last = works.pop();
        self.waiting.commands.extend(works.into_iter().map(|work| (work, None)));
        self.waiting.commands.extend(last.map(|work| (work, reply.take())));
    }

    /// The feature level that a command needs, if the cluster has not reached it.
    fn level_missing(&self, work: &Work) -> Option<Level> {
        let Work::Cluster(command) = work else { return None };
        let level = self.cluster_state().map_or(Level::FIRST, |state| state.level);
        Some(command.since()).filter(|needed| *needed > level)
    }

    /// Refuses clients' writes while the partition is read-only, so that they do not fill its log. Those that are in the
    /// log already are refused when they are applied.
    fn read_only(&self, work: &Work, turn: &Turn<'_, R>) -> Option<Reply> {
        let Work::Partition(command) = work else { return None };
        let state = &self.log().progress.state;
        state.read_only_until(0)?;
        let until_ms = state.read_only_until(self.clock_ms(turn).unwrap_or(state.clock_ms))?;
        command.changes_keys().then_some(Reply::Written(WriteOutcome::ReadOnly { until_ms }))
    }

    /// Refuses what the disks of the group have no room for. New values need a majority of disks that are not
    /// below their reserve; a delete makes room, and may use half of it.
    fn room_missing(&self, work: &Work, turn: &Turn<'_, R>) -> Option<Reply> {
        let worst = match work {
            Work::Partition(command) => match command.room()? {
                Room::ForValues => DiskRoom::Enough,
                Room::ToMakeRoom => DiskRoom::Low,
            },
            Work::Cluster(_) => return None,
        };
        let rooms = &turn.rooms;
        if turn.level < Level::SECOND {
            return (rooms.here > worst).then_some(Reply::Refused(Refusal::DiskFull));
        }
        let configuration = self.configuration();
        let has_room = |id: &&ReplicaId| {
            configuration.node_of(**id).is_some_and(|node| rooms.of(node) <= worst)
        };
        let voters = &configuration.voters;
        if voters.iter().filter(has_room).count() <= voters.len() / 2 {
            return Some(Reply::Refused(Refusal::DiskFull));
        }
        // Another node is about to lead.
        (rooms.here == DiskRoom::Full).then_some(Reply::NotLeader(NotLeader { leader: None }))
    }

    /// Puts waiting commands into entries.
    pub fn propose_waiting(&mut self, turn: &mut Turn<'_, R>) {
        if self.waiting.commands.is_empty() || self.leadership.is_transferring() {
            return;
        }
        if !self.is_leader() || !self.may_serve(turn) {
            self.refuse_waiting(turn);
            return;
        }
        // The next look at them may be a tick away.
        if self.waiting.not_before > turn.now + turn.settings.tick {
            return;
        }
        let clock_ms = self.clock_ms(turn);
        let has_endings = self.log().progress.state.has_endings();
        if clock_ms.is_none() && self.waiting.needs_time(has_endings) {
            // A new leader hears the clocks of most voters within two heartbeats.
            return;
        }
        self.truncate_beside_large_commands(turn);
        while !self.waiting.commands.is_empty() {
            let clock_ms = clock_ms.unwrap_or(0);
            let (data, replies) = self.next_payload(turn.settings.entry_bytes_max, clock_ms);
            match self.raw.propose(Vec::new(), data) {
                Ok(()) => self.note_proposal(replies, turn.now),
                Err(_) => {
                    self.truncating = None;
                    let overloaded = Reply::Refused(Refusal::Overloaded);
                    turn.reply_all(replies.into_iter().flatten(), &overloaded);
                }
            }
        }
    }

    /// Remembers whom the entry that raft-rs took last answers.
    pub fn note_proposal(&mut self, replies: Vec<Option<R>>, at: Time) {
        let index = LogIndex(self.raw.raft.raft_log.last_index());
        let term = self.term();
        self.proposals.push(Proposal { index, term, replies, at, synced: None });
    }

    /// This replica does not lead: nothing that waits here was proposed.
    pub fn refuse_waiting(&mut self, turn: &mut Turn<'_, R>) {
        let elsewhere = Reply::NotLeader(NotLeader { leader: self.leader_node() });
        self.truncating = None;
        let waiting = std::mem::take(&mut self.waiting.commands);
        turn.reply_all(waiting.into_iter().filter_map(|(_, reply)| reply), &elsewhere);
    }

    /// What time it is for this group, by the median of its voters' clocks; none if that is not known yet, nor below the
    /// level that has it.
    pub(super) fn clock_ms(&self, turn: &Turn<'_, R>) -> Option<u64> {
        if turn.level < Level::SECOND {
            return None;
        }
        if turn.faults.own_clock() {
            return Some(turn.clocks.own_ms(turn.now));
        }
        let configuration = self.configuration();
        let node = |id: &ReplicaId| configuration.node_of(*id);
        let (here, voters) = (node(&self.id)?, configuration.voters.iter().filter_map(node));
        let before_ms = self.log().progress.state.clock_ms;
        turn.clocks.median_ms(here, voters, before_ms, turn.now)
    }

    fn next_payload(&mut self, bytes_max: usize, clock_ms: u64) -> (Vec<u8>, Vec<Option<R>>) {
        let mut replies = Vec::new();
        match self.machine {
            Machine::Cluster(_) => {
                let mut commands = Vec::new();
                while let Some((work, reply)) = self.waiting.commands.pop_front() {
                    if let Work::Cluster(command) = work {
                        commands.push(command);
                        replies.push(reply);
                    }
                }
                (codec::encode(&commands), replies)
            }
            Machine::Partition { .. } => {
                let mut payload = EntryPayload { clock_ms, ..EntryPayload::default() };
                // The partition's clock does not go back: after most clocks were wrong it may be ahead for long.
                let ahead_ms = self.log().progress.state.clock_ms.saturating_sub(clock_ms);
                let mut bytes = 0;
                while let Some((work, reply)) = self.waiting.commands.pop_front() {
                    let Work::Partition(mut command) = work else { continue };
                    let size = command.size();
                    if bytes + size > bytes_max && !payload.commands.is_empty() {
                        self.waiting.commands.push_front((Work::Partition(command), reply));
                        break;
                    }
                    bytes += size;
                    command.taken_later(ahead_ms);
                    payload.commands.push(command);
                    replies.push(reply);
                }
                (payload.encode(), replies)
            }
        }
    }
}
