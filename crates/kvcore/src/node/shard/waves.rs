//! Waves: under load, a shard proposes its clients' writes together instead of one by one.
//!
//! A turn, a sync and a frame cost about as much for one write as for fifty. So new writes wait while the
//! shard's last wave is uncommitted, and then form the next wave. [`CommitLatency`] limits the wait.
//!
//! Waiting writes keep their order, and have had no effect.

mod latency;

use placement::PartitionId;

use self::latency::CommitLatency;
use crate::event::Effect;
use crate::group::{GroupCommand, Turn, Waiter};
use crate::ids::{GroupId, LogIndex};
use crate::node::host::Host;
use crate::partition::Command;
use crate::stamp::Stamp;
use crate::time::Time;

/// A smaller wave holds up no writes, so a lone client never waits.
const WRITES_MIN: usize = 2;
/// After a wave of this size has committed, writes wait for as long again. Its clients can then join the next
/// wave. Otherwise they would form two waves that take turns.
const LINGER_WRITES_MIN: usize = 8;
/// More writes would share little more, and would leave the other nodes idle meanwhile.
const WRITES_MAX: usize = 256;
/// A larger command costs much more than its turn.
const COMMAND_BYTES_MAX: usize = 4 << 10;

/// The last wave of a shard, and the writes that wait for it.
pub(in crate::node) struct Waves<R> {
    waiting: Vec<ClientWrite<R>>,
    /// The groups of the writes that this turn has submitted.
    submitted: Vec<GroupId>,
    /// The last wave, until it has committed or stops holding up writes.
    committing: Option<Wave>,
    holds_until: Time,
    latency: CommitLatency,
}

struct Wave {
    proposed_at: Time,
    writes: usize,
    /// The entries that may be uncommitted.
    entries: Vec<(GroupId, LogIndex)>,
}

/// The fields of [`crate::Event::Write`].
pub(in crate::node) struct ClientWrite<R> {
    pub partition: PartitionId,
    pub command: Command,
    pub reply: R,
    pub wait_until: Time,
    pub stamp: Option<Stamp>,
}

/// Returns whether a command may wait for a wave. A step of a transaction never does, because others may
/// wait for its locks.
#[must_use]
pub fn may_wait(command: &Command) -> bool {
    !matches!(command, Command::Transaction(_))
        && command.changes_keys()
        && command.size() <= COMMAND_BYTES_MAX
}

impl<R> Default for Waves<R> {
    fn default() -> Self {
        Self {
            waiting: Vec::new(),
            submitted: Vec::new(),
            committing: None,
            holds_until: Time::ZERO,
            latency: CommitLatency::default(),
        }
    }
}

impl<R> Waves<R> {
    /// Adds a write to the next wave. A write that cannot wait starts that wave.
    pub fn add(&mut self, write: ClientWrite<R>, host: &mut Host<R>, turn: &mut Turn<'_, R>) {
        let may_wait = may_wait(&write.command);
        self.waiting.push(write);
        if !may_wait || self.waiting.len() >= WRITES_MAX {
            self.start(host, turn);
        }
    }

    /// Starts the next wave, unless the last one still holds it up.
    pub fn start_if_due(&mut self, host: &mut Host<R>, turn: &mut Turn<'_, R>) {
        if let Some(wave) = self.committing.take_if(|wave| wave.check_committed(host)) {
            let lingers = wave.writes >= LINGER_WRITES_MIN;
            let end = if lingers { turn.now + turn.now.since(wave.proposed_at) } else { turn.now };
            self.holds_until = self.holds_until.min(end);
        }

        if turn.now >= self.holds_until {
            self.start(host, turn);
        }
    }

    fn start(&mut self, host: &mut Host<R>, turn: &mut Turn<'_, R>) {
        self.committing = None;
        self.holds_until = Time::ZERO;

        for ClientWrite { partition, command, reply, wait_until, stamp } in self.waiting.drain(..) {
            let group = GroupId::of_partition(partition);
            let waiter = Waiter { stamp, ..Waiter::new(reply, wait_until, turn) };
            host.submit(group, GroupCommand::Partition(command), waiter, turn);
            self.submitted.push(group);
        }
    }

    /// Runs after the groups are driven. What the turn has proposed becomes the last wave.
    pub fn end_turn(&mut self, host: &Host<R>, turn: &Turn<'_, R>) {
        let commit_times = |effect: &Effect<R>| {
            if let Effect::Reply { commit_times, .. } = effect { *commit_times } else { None }
        };
        if let Some(times) = turn.effects.iter().rev().find_map(commit_times) {
            self.latency.note(times.committed.since(times.proposed), turn.now);
        }

        if self.submitted.len() >= WRITES_MIN {
            let wave = Wave::new(&self.submitted, host, turn.now);
            self.holds_until = turn.now + self.latency.wait_max(wave.writes);
            self.committing = Some(wave);
        }
        self.submitted.clear();
    }

    /// Returns until when new writes wait at most.
    pub fn holds_until(&self) -> Time {
        self.holds_until
    }

    /// Returns when [`Waves::start_if_due`] must run next.
    pub fn deadline(&self) -> Time {
        if self.waiting.is_empty() { Time::NEVER } else { self.holds_until }
    }

    /// Removes the waiting writes, and returns their reply handles.
    pub fn take_waiting(&mut self) -> impl Iterator<Item = R> {
        self.waiting.drain(..).map(|write| write.reply)
    }
}

impl Wave {
    /// A group that is still busy with an earlier wave may be sick, so its writes do not count.
    fn new<R>(groups: &[GroupId], host: &Host<R>, now: Time) -> Self {
        let entry = |group: &GroupId| {
            let index = host.replicas.get(*group)?.proposer.proposals.last_if_all_since(now)?;
            Some((*group, index))
        };
        let entries: Vec<_> = groups.iter().filter_map(entry).collect();
        Self { proposed_at: now, writes: entries.len(), entries }
    }

    /// Forgets entries that are committed or have lost their leader. Returns whether none is left.
    fn check_committed<R>(&mut self, host: &Host<R>) -> bool {
        let is_committed = |(group, index): &mut (GroupId, LogIndex)| {
            let leader = host.replicas.get(*group).filter(|it| it.raft.is_leader());
            leader.is_none_or(|it| it.raft.committed() >= *index)
        };
        while self.entries.pop_if(is_committed).is_some() {}

        self.entries.is_empty()
    }
}
