//! Tracks the entries that this replica has proposed, until their clients have a response.

use std::collections::VecDeque;
use std::time::Duration;

use super::stamps;
use crate::cluster::{ClusterCommand, ClusterOutcome};
use crate::event::{CommitTimes, Effect, Reply};
use crate::group::raft_group::RaftGroup;
use crate::group::turn::Turn;
use crate::ids::{GroupId, LogIndex, LogPosition, Term};
use crate::partition::transaction::{Blocker, CutId, TransactionOutcome};
use crate::partition::{Command, Verdict, WriteOutcome};
use crate::rejection::Rejection;
use crate::stamp::Stamp;
use crate::time::Time;

/// How many election timeouts an entry may wait for a majority before its clients get
/// `Reply::Unknown`.
const COMMIT_TIMEOUTS: u32 = 5;

/// The longest that one request waits for locks on a leader. It is shorter than a router's timeout
/// for one attempt, and the router sends the request again. Scaled with the election timeout.
pub const LOCK_WAIT_MAX: Duration = Duration::from_millis(500);

/// A client that waits for the outcome of a command.
#[derive(Debug)]
pub(crate) struct Waiter<R> {
    pub reply: R,
    /// Until when the command may wait for a lock or a hold.
    pub wait_until: Time,
    /// Until when readers may delay the command.
    pub delay_until: Time,
    /// The number of the newest reader when the command was first delayed.
    pub last_reader: Option<u64>,
    /// Whether the command was applied without effect, because it was blocked.
    pub was_blocked: bool,
    pub stamp: Option<Stamp>,
}

impl<R> Waiter<R> {
    pub fn new(reply: R, wait_until: Time, turn: &Turn<'_, R>) -> Self {
        let halfway = turn.now + wait_until.since(turn.now) / 2;
        let wait_until = wait_until.min(turn.now + turn.settings.scaled(LOCK_WAIT_MAX));
        Self {
            reply,
            wait_until,
            delay_until: wait_until.min(halfway),
            last_reader: None,
            was_blocked: false,
            stamp: None,
        }
    }

    pub fn reply_all(
        waiters: impl IntoIterator<Item = Option<Self>>,
        reply: &Reply,
        turn: &mut Turn<'_, R>,
    ) {
        turn.reply_all(waiters.into_iter().flatten().map(|waiter| waiter.reply), reply);
    }
}

/// A command that was blocked when it was applied: its position in the entry, the cause, and its
/// client.
pub(crate) type BlockedProposal<R> = (usize, Blocker, Waiter<R>);

/// A command for a partition or for group 0.
#[derive(Debug)]
pub(crate) enum GroupCommand {
    Partition(Command),
    Cluster(ClusterCommand),
}

impl GroupCommand {
    /// Returns whether the command must be admitted however long the queue is, because it releases
    /// locks or belongs to a hold.
    pub fn bypasses_admission(&self) -> bool {
        matches!(self, Self::Partition(Command::Transaction(step)) if !step.needs_admission())
    }

    /// Returns whether the command removes what writes leave behind. A leader has one of each kind in flight.
    pub fn is_cleanup(&self) -> bool {
        matches!(
            self,
            Self::Partition(
                Command::Expire { .. } | Command::TrimEvents | Command::Truncate { .. }
            )
        )
    }

    /// Returns whether the command is a client write.
    pub fn changes_keys(&self) -> bool {
        matches!(self, Self::Partition(command) if command.changes_keys())
    }
}

/// An entry that this replica proposed.
#[derive(Debug)]
pub(crate) struct Proposal<R> {
    pub index: LogIndex,
    pub term: Term,
    pub replies: Vec<Option<Waiter<R>>>,
    /// When the entry was proposed.
    pub at: Time,
    /// When the entry became durable on this node.
    pub synced: Option<Time>,
    /// Whether the clients have already received `Reply::Unknown`.
    pub is_overdue: bool,
}

/// This replica's unresolved proposals.
#[derive(Debug)]
pub(crate) struct Proposals<R> {
    /// The proposals of the current leadership, in index order.
    current: VecDeque<Proposal<R>>,
    /// The proposals of earlier leaderships. An orphan is resolved when an entry at its index, or
    /// any entry of a later term, is applied. Until then it can still be committed from another
    /// replica's log, even if it was overwritten here.
    orphans: Vec<Proposal<R>>,
    /// Since when there have been orphans, no leader and no message from another replica, as of the
    /// last tick.
    leaderless_since: Option<Time>,
}

impl<R> Default for Proposals<R> {
    fn default() -> Self {
        Self { current: VecDeque::new(), orphans: Vec::new(), leaderless_since: None }
    }
}

/// The result of applying an entry.
pub(crate) enum Outcomes {
    /// One outcome per command of a partition.
    Partition(Vec<WriteOutcome>),
    /// One outcome per command of group 0.
    Cluster(Vec<ClusterOutcome>),
    /// A configuration change was applied.
    ConfigurationChanged,
    /// An empty entry, such as a new leader's first entry, or a rejected configuration change.
    Empty,
}

impl Outcomes {
    /// Returns the cut that the entry has taken. A cut that other commands follow is ignored,
    /// because the state after the entry would include them.
    pub fn cut(&self) -> Option<CutId> {
        let Self::Partition(outcomes) = self else { return None };
        let WriteOutcome::Transaction(TransactionOutcome::Cut { id, is_repeat: false }) =
            outcomes.last()?
        else {
            return None;
        };
        Some(*id)
    }

    /// Returns whether the entry starts a scrub.
    pub fn starts_scrub(&self) -> bool {
        matches!(self, Self::Partition(outcomes) if outcomes.first() == Some(&WriteOutcome::Scrub))
    }

    /// Returns the verdicts that the entry records.
    pub fn verdicts(&self) -> impl Iterator<Item = &Verdict> {
        let outcomes = if let Self::Partition(outcomes) = self { &outcomes[..] } else { &[] };
        outcomes.iter().filter_map(|outcome| {
            let WriteOutcome::Compared { verdict, .. } = outcome else { return None };
            verdict.as_deref()
        })
    }

    /// Returns the index through which the entry's last truncation command truncates the log.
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
            Self::ConfigurationChanged | Self::Empty => None,
        }
    }
}

impl<R> Proposals<R> {
    pub fn push(&mut self, proposal: Proposal<R>) {
        self.current.push_back(proposal);
    }

    /// Returns the index of the last proposal, unless one from before `since` is still unresolved.
    pub fn last_if_all_since(&self, since: Time) -> Option<LogIndex> {
        self.current.front().filter(|oldest| oldest.at >= since)?;
        self.current.back().map(|proposal| proposal.index)
    }

    /// Records that the local log is durable up to and including `through`.
    pub fn note_synced(&mut self, through: LogIndex, now: Time) {
        let covered = self.current.iter_mut().rev().skip_while(|it| it.index > through);
        for proposal in covered.take_while(|it| it.synced.is_none()) {
            proposal.synced = Some(now);
        }
    }

    /// Turns all current proposals into orphans when the replica loses its leadership.
    pub fn orphan_all(&mut self) {
        self.orphans.extend(self.current.drain(..));
    }

    /// Records a message from another replica, which shows that an election may still succeed.
    pub fn note_contact(&mut self) {
        self.leaderless_since = None;
    }

    /// Returns whether the oldest proposal has timed out waiting for a majority. Further writes
    /// would only queue up behind it.
    pub fn is_stalled(&self) -> bool {
        self.current.front().is_some_and(|proposal| proposal.is_overdue)
    }

    /// Times out writes that cannot reach a majority, so that they release the node's write budget.
    /// Their entries can still commit, so the outcome is unknown.
    pub fn expire(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        let now = turn.now;
        let timeout = turn.settings.election_timeout;
        self.leaderless_since = (!self.orphans.is_empty() && raft.leader().is_none())
            .then(|| self.leaderless_since.unwrap_or(now));
        if raft.group.partition().is_none() {
            return;
        }
        let is_leaderless = self.leaderless_since.is_some_and(|since| now.since(since) >= timeout);
        let is_late = |since: Time| now.since(since) >= timeout * COMMIT_TIMEOUTS;
        let is_uncommitted = |proposal: &Proposal<R>| proposal.index > raft.committed();
        let late = self.current.iter_mut().take_while(|it| it.synced.is_some_and(is_late));
        for proposal in late.filter(|it| is_uncommitted(it)) {
            proposal.is_overdue = true;
            Waiter::reply_all(proposal.replies.drain(..), &Reply::Unknown, turn);
        }
        // A later term shows that an election is in progress, which slow disks can prolong.
        let is_abandoned = |proposal: &Proposal<R>| is_leaderless && proposal.term == raft.term();
        let is_expired =
            |it: &mut Proposal<R>| is_uncommitted(it) && (is_abandoned(it) || is_late(it.at));
        for proposal in self.orphans.extract_if(.., is_expired) {
            Waiter::reply_all(proposal.replies, &Reply::Unknown, turn);
        }
    }

    /// Responds to the proposals that are decided by the entry applied at `index` and `term`.
    /// Returns the blocked commands instead of responding to them.
    pub fn resolve(
        &mut self,
        group: GroupId,
        index: LogIndex,
        term: Term,
        outcomes: &Outcomes,
        turn: &mut Turn<'_, R>,
    ) -> Vec<BlockedProposal<R>> {
        let position = LogPosition { index, term };
        let mut blocked = Vec::new();
        while self.current.front().is_some_and(|proposal| proposal.index <= index) {
            let proposal = self.current.pop_front().expect("the queue is not empty");
            blocked.extend(respond(proposal, group, position, outcomes, turn));
        }
        if self.orphans.is_empty() {
            return blocked;
        }
        // Terms never decrease along a log, so no entry of an earlier term can commit after this
        // entry.
        let (resolved, orphans) = std::mem::take(&mut self.orphans)
            .into_iter()
            .partition(|it| it.index <= index || it.term < term);
        self.orphans = orphans;
        let resolved: Vec<Proposal<R>> = resolved;
        for proposal in resolved {
            blocked.extend(respond(proposal, group, position, outcomes, turn));
        }
        blocked
    }

    /// Responds with `Reply::Unknown` to the proposals up to `index`. A snapshot has replaced those
    /// entries, so this replica cannot learn their outcomes.
    pub fn abandon_through(&mut self, index: LogIndex, turn: &mut Turn<'_, R>) {
        self.orphan_all();
        let (compacted, orphans) =
            std::mem::take(&mut self.orphans).into_iter().partition(|it| it.index <= index);
        self.orphans = orphans;
        let compacted: Vec<Proposal<R>> = compacted;
        for proposal in compacted {
            Waiter::reply_all(proposal.replies, &Reply::Unknown, turn);
        }
    }

    /// Responds with `Reply::Unknown` to all proposals, because the replica is stopping.
    pub fn abandon(&mut self, turn: &mut Turn<'_, R>) {
        self.orphan_all();
        for proposal in std::mem::take(&mut self.orphans) {
            Waiter::reply_all(proposal.replies, &Reply::Unknown, turn);
        }
    }
}

fn respond<R>(
    proposal: Proposal<R>,
    group: GroupId,
    LogPosition { index, term }: LogPosition,
    outcomes: &Outcomes,
    turn: &mut Turn<'_, R>,
) -> Vec<BlockedProposal<R>> {
    let mut blocked = Vec::new();
    if proposal.term != term || proposal.index != index {
        Waiter::reply_all(proposal.replies, &Reply::Rejected(Rejection::Overwritten), turn);
        return blocked;
    }

    let synced = proposal.synced.unwrap_or(turn.now);
    let commit_times = Some(CommitTimes { proposed: proposal.at, synced, committed: turn.now });
    for (position, waiter) in proposal.replies.into_iter().enumerate() {
        let Some(waiter) = waiter else { continue };
        if let Outcomes::Partition(outcomes) = outcomes
            && let Some(WriteOutcome::Blocked(blocker)) = outcomes.get(position)
        {
            blocked.push((position, *blocker, waiter));
            continue;
        }

        let reply = match outcomes {
            Outcomes::Partition(outcomes) => match outcomes.get(position).zip(group.partition()) {
                Some((WriteOutcome::Disputed, partition)) => {
                    Reply::Rejected(Rejection::Disputed { partition })
                }
                Some((WriteOutcome::Closed(closure), _)) => {
                    Reply::Rejected(Rejection::Closed(*closure))
                }
                Some((outcome, _)) => match waiter.stamp.filter(|_| stamps::was_late(outcome)) {
                    Some(stamp) => stamps::rejection(stamp, turn),
                    None => Reply::Written(outcome.clone()),
                },
                None => Reply::Unknown,
            },
            Outcomes::Cluster(outcomes) => outcomes
                .get(position)
                .map_or(Reply::Unknown, |outcome| Reply::Cluster(outcome.clone())),
            Outcomes::ConfigurationChanged => Reply::Done,
            Outcomes::Empty => Reply::Rejected(Rejection::NotNow),
        };
        turn.effects.push(Effect::Reply { to: waiter.reply, reply, commit_times });
    }
    blocked
}
