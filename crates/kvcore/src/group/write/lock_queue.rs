//! A leader's queue of the commands that wait for a lock, a hold or [a reader](super::delays).
//!
//! The queue affects only progress and fairness: every command is checked again when it is applied.
//! Its commands are proposed directly behind the resolve that unblocks them, so a hot key changes
//! hands within one log entry.
//!
//! - Commands that take no locks go first. Prepares follow, oldest transaction first.
//! - A waiting step [wounds](TransactionCommand::wounds) the younger holders of its keys.
//! - A waiting command claims its keys, and younger prepares wait behind it. It could otherwise meet
//!   another lock each time.
//! - A step that replaces locks goes ahead of the commands that wait for them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::delays::Delays;
use super::proposals::Waiter;
use crate::event::Reply;
use crate::group::turn::Turn;
use crate::partition::transaction::{
    Blocker, Holder, Prepare, Priority, TransactionCommand, TransactionId, TransactionOutcome,
    lock_hash,
};
use crate::partition::{Command, WriteOutcome};
use crate::rejection::Rejection;
use crate::time::Time;
use crate::write_delay::WriteDelay;

/// A wait may end this much early, so that one pass over the queue ends many waits.
pub(super) const TIMER_SLACK: Duration = Duration::from_millis(5);

/// The blocked commands of one partition. Each keeps its share of the node's write budget.
#[derive(Debug)]
pub(crate) struct LockQueue<R> {
    /// In the order of release.
    entries: Vec<Entry<R>>,
    /// The holder of each key hash, as far as the queue has seen locks or released prepares since it
    /// was last empty.
    locks: BTreeMap<u64, Holder>,
    delays: Delays,
    deadline: Time,
}

/// What the leader must do after a change of the queue.
#[must_use]
pub(crate) struct Released<R> {
    /// The commands to propose, in order.
    pub commands: Vec<(Command, Waiter<R>)>,
    pub to_wound: BTreeSet<Holder>,
}

#[derive(Debug)]
struct Entry<R> {
    command: Command,
    waiter: Waiter<R>,
    /// The hashes of the keys that the command waits for.
    keys: Vec<u64>,
    /// Whether the command waits for the end of a hold.
    is_held: bool,
    wounded: Vec<TransactionId>,
}

/// The order in which transactions get a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// A command that takes no locks.
    First,
    Priority(Priority),
    /// An attempt from below feature level 16.
    Attempt(TransactionId),
}

impl<R> Default for LockQueue<R> {
    fn default() -> Self {
        let (entries, locks, delays) = Default::default();
        Self { entries, locks, delays, deadline: Time::NEVER }
    }
}

impl<R> LockQueue<R> {
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.delays.is_empty()
    }

    pub fn has_commands(&self) -> bool {
        !self.entries.is_empty()
    }

    /// Returns when [`LockQueue::release`] must run, because a command's wait ends.
    pub fn deadline(&self) -> Time {
        self.deadline
    }

    /// Starts, extends or ends a reader's delay. Call [`LockQueue::release`] next.
    pub fn delay(&mut self, delay: WriteDelay) {
        self.delays.set(delay);
    }

    /// Handles a new command. Returns it for proposing, unless it is known to be blocked. A resolve
    /// is followed by the commands that it unblocks.
    pub fn admit(
        &mut self,
        command: Command,
        waiter: Waiter<R>,
        turn: &mut Turn<'_, R>,
    ) -> Released<R> {
        if let Some(id) = ended_by(&command) {
            // An abandoned prepare would lock its keys until it is overdue.
            let is_abandoned = |it: &mut Entry<R>| it.holder().is_some_and(|it| it.id == id);
            for abandoned in self.entries.extract_if(.., is_abandoned) {
                reject(abandoned.waiter, false, turn);
            }
            if prepare_of(&command).is_none() {
                self.locks.retain(|_, holder| holder.id != id);
            }

            let mut released = self.release(turn);
            released.commands.insert(0, (command, waiter));
            return released;
        }

        let mut entry = Entry::new(command, waiter);
        let is_locked = entry.keys.iter().any(|key| self.locks.contains_key(key));
        if matches!(&entry.command, Command::Transaction(step) if step.spans_partitions()) {
            self.insert(entry, turn);
            return self.release(turn);
        }

        // Any other command neither wounds nor waits for claims, so it needs no pass over the queue.
        let mut released = Released { commands: Vec::new(), to_wound: BTreeSet::new() };
        if !is_locked && !entry.is_delayed(&self.delays, turn) {
            released.commands.push((entry.command, entry.waiter));
        } else if entry.may_wait(turn) {
            self.insert(entry, turn);
        } else {
            reject(entry.waiter, false, turn);
        }
        released
    }

    /// Queues a command that was blocked when it was applied. Nothing waits for an overdue lock,
    /// which may stay for as long as its home is unavailable.
    pub fn push(
        &mut self,
        command: Command,
        blocker: Blocker,
        waiter: Waiter<R>,
        turn: &mut Turn<'_, R>,
    ) {
        let entry = Entry { is_held: blocker == Blocker::Hold, ..Entry::new(command, waiter) };
        if blocker.is_overdue() {
            return reject(entry.waiter, true, turn);
        }
        self.insert(entry, turn);
    }

    /// Notes what an applied command shows about the locks. Returns whether [`LockQueue::release`]
    /// may have work.
    pub fn note_applied(&mut self, command: &Command, outcome: &WriteOutcome) -> bool {
        let prepared = prepare_of(command).map(Prepare::holder);
        for id in ended_by(command).into_iter().chain(prepared.map(|it| it.id)) {
            self.locks.retain(|_, holder| holder.id != id);
        }
        if let WriteOutcome::Blocked(Blocker::Lock { holder, key_hash, .. }) = outcome {
            self.locks.insert(*key_hash, *holder);
        } else if let WriteOutcome::Transaction(TransactionOutcome::Prepared { .. }) = outcome {
            self.locks.extend(command.keys().filter_map(|key| Some((lock_hash(key), prepared?))));
        } else if let Command::Transaction(
            TransactionCommand::Cut { .. } | TransactionCommand::Release { .. },
        ) = command
        {
            self.entries.iter_mut().for_each(|entry| entry.is_held = false);
        }
        matches!(command, Command::Transaction(_)) || matches!(outcome, WriteOutcome::Blocked(_))
    }

    /// Releases the commands that nothing blocks anymore, and rejects those that are out of time.
    pub fn release(&mut self, turn: &mut Turn<'_, R>) -> Released<R> {
        let mut released = Released { commands: Vec::new(), to_wound: BTreeSet::new() };
        self.delays.expire(turn.now);
        self.deadline = Time::NEVER;

        // A prepare waits if one of its keys is claimed with a lower rank.
        let mut claims: BTreeMap<u64, Rank> = BTreeMap::new();
        for mut entry in std::mem::take(&mut self.entries) {
            let own = entry.holder();
            let rank = entry.rank();
            let holders = entry.keys.iter().filter_map(|key| self.locks.get(key).copied());
            let holders: Vec<_> = holders.filter(|holder| Some(*holder) != own).collect();

            // A step wounds even if it cannot wait, because it is sent again.
            let claim = entry.wait_for(&holders, &mut released.to_wound);
            let is_claimed = |key| claims.get(key).is_some_and(|claim| *claim < rank);
            if holders.is_empty()
                && !entry.is_held
                && !entry.keys.iter().any(is_claimed)
                && !entry.is_delayed(&self.delays, turn)
            {
                self.locks.extend(entry.keys.iter().filter_map(|key| Some((*key, own?))));
                released.commands.push((entry.command, entry.waiter));
            } else if entry.may_wait(turn) {
                for key in
                    entry.keys.iter().filter(|it| !entry.is_held && !self.locks.contains_key(it))
                {
                    claims.entry(*key).and_modify(|it| *it = claim.min(*it)).or_insert(claim);
                }
                self.deadline = self.deadline.min(entry.deadline(turn));
                self.entries.push(entry);
            } else {
                reject(entry.waiter, false, turn);
            }
        }

        if self.entries.is_empty() {
            self.locks.clear();
        }
        released
    }

    pub fn reject_all(&mut self, reply: &Reply, turn: &mut Turn<'_, R>) {
        let entries = std::mem::take(self).entries;
        turn.reply_all(entries.into_iter().map(|entry| entry.waiter.reply), reply);
    }

    fn insert(&mut self, entry: Entry<R>, turn: &mut Turn<'_, R>) {
        // The queue may be full of commands that wait for this step's transaction.
        let factor = if matches!(entry.command, Command::Transaction(_)) { 2 } else { 1 };
        if self.entries.len() >= factor * turn.settings.proposals_per_group_max {
            return reject(entry.waiter, false, turn);
        }
        let position = self.entries.partition_point(|it| it.rank() <= entry.rank());
        self.deadline = self.deadline.min(entry.deadline(turn));
        self.entries.insert(position, entry);
    }
}

impl<R> Entry<R> {
    fn new(command: Command, waiter: Waiter<R>) -> Self {
        // Only `apply` can tell whether a read must wait for a lock.
        let accesses =
            command.accesses().filter(|(_, is_exclusive)| *is_exclusive || waiter.was_blocked);
        let keys = accesses.map(|(key, _)| lock_hash(key)).collect();
        Self { command, waiter, keys, is_held: false, wounded: Vec::new() }
    }

    /// Returns the attempt for which the command takes locks.
    fn holder(&self) -> Option<Holder> {
        prepare_of(&self.command).map(Prepare::holder)
    }

    fn rank(&self) -> Rank {
        self.holder().map_or(Rank::First, Rank::of)
    }

    fn is_delayed(&mut self, delays: &Delays, turn: &Turn<'_, R>) -> bool {
        // A reservation is delayed in place of the writes that will replace it.
        prepare_of(&self.command).map_or_else(|| self.command.changes_keys(), Prepare::may_wait)
            && delays.applies(&self.command, &self.keys, &mut self.waiter, turn)
    }

    fn may_wait(&self, turn: &Turn<'_, R>) -> bool {
        prepare_of(&self.command).is_none_or(Prepare::may_wait)
            && turn.now + TIMER_SLACK <= self.waiter.wait_until
    }

    fn deadline(&self, turn: &Turn<'_, R>) -> Time {
        let Waiter { wait_until, delay_until, last_reader, .. } = self.waiter;
        let is_delayed = last_reader.is_some() && turn.now + TIMER_SLACK <= delay_until;
        if is_delayed { delay_until } else { wait_until }
    }

    /// Wounds the holders that the command must not wait for. Returns the rank of its claims.
    fn wait_for(&mut self, holders: &[Holder], to_wound: &mut BTreeSet<Holder>) -> Rank {
        if let Command::Transaction(step) = &self.command
            && let Some(priority) = step.wounding_priority()
        {
            for holder in holders.iter().filter(|holder| step.wounds(**holder)) {
                if !self.wounded.contains(&holder.id) {
                    self.wounded.push(holder.id);
                    to_wound.insert(*holder);
                }
            }
            return Rank::Priority(priority);
        }
        // A prepare behind this command waits for the same holders, so it must be younger than them.
        holders.iter().copied().map(Rank::of).fold(self.rank(), Rank::max)
    }
}

impl Rank {
    fn of(holder: Holder) -> Self {
        holder.priority.map_or(Self::Attempt(holder.id), Self::Priority)
    }
}

fn prepare_of(command: &Command) -> Option<&Prepare> {
    let Command::Transaction(TransactionCommand::Prepare(prepare)) = command else { return None };
    Some(prepare)
}

/// Returns the attempt whose locks a command releases.
fn ended_by(command: &Command) -> Option<TransactionId> {
    let Command::Transaction(step) = command else { return None };
    if let TransactionCommand::Resolve { id, .. } = step { Some(*id) } else { step.replaces() }
}

fn reject<R>(waiter: Waiter<R>, is_overdue: bool, turn: &mut Turn<'_, R>) {
    turn.reply(waiter.reply, Reply::Rejected(Rejection::Locked { is_overdue }));
}
