//! A leader's queue of the commands that wait for a lock or a hold.
//!
//! The queue affects only latency and fairness: every command is checked again when it is applied.
//! Its commands are proposed directly behind the resolve that unblocks them, so a hot key changes
//! hands within one log entry.
//!
//! - Commands that take no locks go first, so they wait for one holder only.
//! - Prepares follow, oldest transaction first. Of those that share a key, only the first is
//!   released, and the others wait for it.
//! - A command on several keys could meet another lock each time. Once it has been blocked twice,
//!   later prepares on any of its keys wait behind it.
//! - A step that replaces a reservation goes ahead of the commands that wait for the reservation.

use std::collections::HashMap;

use super::proposals::Waiter;
use crate::event::Reply;
use crate::group::turn::Turn;
use crate::partition::transaction::{
    Blocker, Prepare, TransactionCommand, TransactionId, TransactionOutcome, lock_hash,
};
use crate::partition::{Command, WriteOutcome};
use crate::rejection::Rejection;

/// A command that was blocked this often reserves its keys.
const STARVING_AFTER: u32 = 2;

/// The commands to propose, in order.
pub(crate) type Released<R> = Vec<(Command, Waiter<R>)>;

/// The blocked commands of one partition. Each keeps its share of the node's write budget.
#[derive(Debug)]
pub(crate) struct LockQueue<R> {
    /// In the order of release.
    entries: Vec<Entry<R>>,
}

#[derive(Debug)]
struct Entry<R> {
    command: Command,
    waiter: Waiter<R>,
    blocker: Blocker,
    /// The hashes of the command's keys, sorted.
    keys: Vec<u64>,
}

impl<R> Default for LockQueue<R> {
    fn default() -> Self {
        Self { entries: Vec::new() }
    }
}

impl<R> LockQueue<R> {
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Handles a new command. Returns it for proposing, unless it is known to be blocked. A resolve
    /// is followed by the commands that it unblocks.
    pub fn admit(
        &mut self,
        command: Command,
        waiter: Waiter<R>,
        turn: &mut Turn<'_, R>,
    ) -> Released<R> {
        if let Command::Transaction(TransactionCommand::Resolve { id, .. }) = command {
            // An abandoned prepare would lock its keys until it is overdue.
            for entry in self.entries.extract_if(.., |it| it.prepared_id() == Some(id)) {
                reject(entry.waiter, entry.blocker, turn);
            }
            let mut released = vec![(command, waiter)];
            released.extend(self.release(|blocker| is_held_by(blocker, id)));
            return released;
        }
        if matches!(&command, Command::Transaction(step) if step.replaces().is_some()) {
            return vec![(command, waiter)];
        }
        let (keys, id) = (hashes(&command), prepare_of(&command).map(|it| it.id));
        let blocks = |entry: &&Entry<R>| {
            let has = |hash: &u64| keys.binary_search(hash).is_ok();
            let Blocker::Lock { holder, key_hash, .. } = entry.blocker else { return false };
            let is_reserved =
                || id.is_some() && entry.prepared_id() < id && entry.reserved().iter().any(has);
            id != Some(holder) && (has(&key_hash) || is_reserved())
        };
        match self.entries.iter().find(blocks).map(|entry| entry.blocker) {
            Some(blocker) => {
                self.push(command, blocker, waiter, turn);
                Vec::new()
            }
            None => vec![(command, waiter)],
        }
    }

    /// Queues a blocked command, or rejects it if it may not wait. Nothing waits for an overdue
    /// lock, which may stay for as long as its home is unavailable.
    pub fn push(
        &mut self,
        command: Command,
        blocker: Blocker,
        waiter: Waiter<R>,
        turn: &mut Turn<'_, R>,
    ) {
        if blocker.is_overdue()
            || prepare_of(&command).is_some_and(|it| !it.may_wait)
            || is_late(&waiter, turn)
            || self.entries.len() >= turn.settings.proposals_per_group_max
        {
            return reject(waiter, blocker, turn);
        }
        let entry = Entry { keys: hashes(&command), command, waiter, blocker };
        let position = self.entries.partition_point(|it| it.prepared_id() <= entry.prepared_id());
        self.entries.insert(position, entry);
    }

    /// Returns the commands that an applied command has unblocked.
    pub fn note_applied(&mut self, command: &Command, outcome: &WriteOutcome) -> Released<R> {
        let Command::Transaction(step) = command else { return Vec::new() };
        if let Some(reservation) = step.replaces() {
            let failed = prepare_of(command).filter(|_| !is_prepared(outcome)).map(|it| it.id);
            let has_ended =
                |it| is_held_by(it, reservation) || failed.is_some_and(|id| is_held_by(it, id));
            return self.release(has_ended);
        }
        match step {
            TransactionCommand::Resolve { id, .. } => self.release(|it| is_held_by(it, *id)),
            TransactionCommand::Prepare(prepare) if !is_prepared(outcome) => {
                self.release(|it| is_held_by(it, prepare.id))
            }
            TransactionCommand::Cut { .. } | TransactionCommand::Release { .. } => {
                self.release(|it| it == Blocker::Hold)
            }
            TransactionCommand::Prepare(_)
            | TransactionCommand::Commit(_)
            | TransactionCommand::Abort { .. }
            | TransactionCommand::Forget { .. }
            | TransactionCommand::Hold { .. } => Vec::new(),
        }
    }

    /// Rejects the commands that cannot wait for another tick.
    pub fn expire(&mut self, turn: &mut Turn<'_, R>) {
        if self.entries.is_empty() {
            self.entries.shrink_to_fit();
            return;
        }
        let late: Vec<_> = self.entries.extract_if(.., |it| is_late(&it.waiter, turn)).collect();
        late.into_iter().for_each(|entry| reject(entry.waiter, entry.blocker, turn));
    }

    pub fn reject_all(&mut self, reply: &Reply, turn: &mut Turn<'_, R>) {
        turn.reply_all(self.entries.drain(..).map(|entry| entry.waiter.reply), reply);
    }

    /// Removes and returns the commands whose blocker has ended, except for prepares that would
    /// only be blocked again.
    fn release(&mut self, has_ended: impl Fn(Blocker) -> bool) -> Released<R> {
        if !self.entries.iter().any(|entry| has_ended(entry.blocker)) {
            return Vec::new();
        }
        // What a prepare on each key would have to wait for.
        let mut taken: HashMap<u64, Blocker> = HashMap::new();
        for entry in self.entries.iter().filter(|entry| !has_ended(entry.blocker)) {
            if let Blocker::Lock { key_hash, .. } = entry.blocker {
                taken.insert(key_hash, entry.blocker);
            }
        }
        let mut released = Vec::new();
        for mut entry in std::mem::take(&mut self.entries) {
            let id = entry.prepared_id();
            if has_ended(entry.blocker) {
                let blocker = id.and_then(|id| {
                    let mut blockers = entry.keys.iter().filter_map(|key| taken.get(key).copied());
                    blockers.find(|it| !is_held_by(*it, id))
                });
                let Some(blocker) = blocker else {
                    if let Some(holder) = id {
                        let lock = |key_hash| Blocker::Lock { holder, key_hash, is_overdue: false };
                        taken.extend(entry.keys.iter().map(|key| (*key, lock(*key))));
                    }
                    released.push((entry.command, entry.waiter));
                    continue;
                };
                entry.blocker = blocker;
            }
            for key in entry.reserved() {
                taken.entry(*key).or_insert(entry.blocker);
            }
            self.entries.push(entry);
        }
        released
    }
}

impl<R> Entry<R> {
    /// Returns the transaction if the command is a prepare. This is also the order of release.
    fn prepared_id(&self) -> Option<TransactionId> {
        prepare_of(&self.command).map(|prepare| prepare.id)
    }

    /// Returns the keys that later prepares must not lock.
    fn reserved(&self) -> &[u64] {
        if self.waiter.times_blocked >= STARVING_AFTER { &self.keys } else { &[] }
    }
}

fn prepare_of(command: &Command) -> Option<&Prepare> {
    let Command::Transaction(TransactionCommand::Prepare(prepare)) = command else { return None };
    Some(prepare)
}

fn is_prepared(outcome: &WriteOutcome) -> bool {
    matches!(outcome, WriteOutcome::Transaction(TransactionOutcome::Prepared { .. }))
}

fn is_held_by(blocker: Blocker, id: TransactionId) -> bool {
    matches!(blocker, Blocker::Lock { holder, .. } if holder == id)
}

fn hashes(command: &Command) -> Vec<u64> {
    let mut hashes: Vec<u64> = command.keys().map(|key| lock_hash(key)).collect();
    hashes.sort_unstable();
    hashes.dedup();
    hashes
}

fn is_late<R>(waiter: &Waiter<R>, turn: &Turn<'_, R>) -> bool {
    turn.now + turn.settings.raft_tick() > waiter.wait_until
}

fn reject<R>(waiter: Waiter<R>, blocker: Blocker, turn: &mut Turn<'_, R>) {
    let is_overdue = blocker.is_overdue();
    turn.reply(waiter.reply, Reply::Rejected(Rejection::Locked { is_overdue }));
}
