//! Entries that this replica has proposed, until their commands are answered.

use std::collections::VecDeque;

use super::raft_group::RaftGroup;
use super::turn::Turn;
use crate::cluster::{ClusterCommand, ClusterOutcome};
use crate::event::{Effect, Reply, Steps};
use crate::ids::{LogIndex, Term};
use crate::partition::{Command, WriteOutcome};
use crate::rejection::Rejection;
use crate::time::Time;

/// Election timeouts after which the clients of an entry that no majority takes are told that its outcome is unknown.
const COMMIT_TIMEOUTS: u32 = 5;

/// A command of either kind of group.
#[derive(Debug)]
pub(crate) enum Work {
    Partition(Command),
    Cluster(ClusterCommand),
}

impl Work {
    /// Whether it is a client's write.
    pub fn changes_keys(&self) -> bool {
        matches!(self, Self::Partition(command) if command.changes_keys())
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
    /// Whether its clients were told that its outcome is unknown.
    pub is_overdue: bool,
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
    /// Since when there are orphans, no leader and no message from another replica, as of the last tick.
    leaderless_since: Option<Time>,
}

impl<R> Default for Proposals<R> {
    fn default() -> Self {
        Self { current: VecDeque::new(), orphans: Vec::new(), leaderless_since: None }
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

impl Outcomes {
    /// Through which index the entry's last truncation cuts the log.
    pub fn truncation(&self) -> Option<LogIndex> {
        match self {
            Self::Partition(outcomes) => outcomes.iter().rev().find_map(|outcome| {
                let WriteOutcome::Truncate(through) = outcome else { return None };
                Some(*through)
            }),
            Self::Cluster(outcomes) => outcomes.iter().rev().find_map(|outcome| {
                let ClusterOutcome::Truncate(through) = outcome else { return None };
                Some(*through)
            }),
            Self::Changed | Self::Nothing => None,
        }
    }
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

    /// Another replica has sent a message, so an election may still succeed.
    pub fn note_contact(&mut self) {
        self.leaderless_since = None;
    }

    /// Whether an entry has waited so long for a majority that further writes would only pile up behind it.
    pub fn is_stalled(&self) -> bool {
        self.current.front().is_some_and(|proposal| proposal.is_overdue)
    }

    /// Responds to the writes that wait for a majority in vain, so that they release the node's write budget. Their
    /// entries can still commit, so the outcome is unknown.
    pub fn expire(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        let (now, timeout) = (turn.now, turn.settings.election_timeout);
        self.leaderless_since = (!self.orphans.is_empty() && raft.leader().is_none())
            .then(|| self.leaderless_since.unwrap_or(now));
        if raft.group.partition().is_none() {
            return;
        }
        let is_leaderless = self.leaderless_since.is_some_and(|since| now.since(since) >= timeout);
        let is_late = |since: Time| now.since(since) >= timeout * COMMIT_TIMEOUTS;
        let is_open = |proposal: &Proposal<R>| proposal.index > raft.committed();
        let late = self.current.iter_mut().take_while(|it| it.synced.is_some_and(is_late));
        for proposal in late.filter(|it| is_open(it)) {
            proposal.is_overdue = true;
            turn.reply_all(proposal.replies.drain(..).flatten(), &Reply::Unknown);
        }
        // A later term shows that an election is in progress, which slow disks can prolong.
        let is_abandoned = |proposal: &Proposal<R>| is_leaderless && proposal.term == raft.term();
        let is_expired = |it: &mut Proposal<R>| is_open(it) && (is_abandoned(it) || is_late(it.at));
        for proposal in self.orphans.extract_if(.., is_expired) {
            turn.reply_all(proposal.replies.into_iter().flatten(), &Reply::Unknown);
        }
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
        let overwritten = Reply::Refused(Rejection::Overwritten);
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
            Outcomes::Nothing => Reply::Refused(Rejection::NotNow),
        };
        turn.effects.push(Effect::Reply { to, reply, steps });
    }
}
