//! The state of the model, and the actions that change it.

use std::fmt;

use kvcore::partition::Command;
use kvcore::partition::transaction::{Lock, TransactionCommand, TransactionId};
use kvcore::transaction::cut::CutCoordinator;
use kvcore::transaction::{Coordinator, Step, StepError};
use placement::PartitionId;

use super::history::{History, Request};
use super::partition::{PARTITIONS, Partition};
use super::readers::{Passes, Reader};
use super::scenarios::FaultBudget;
use super::shared::Shared;

#[derive(Clone, Debug, Hash, PartialEq)]
pub struct State {
    pub partitions: [Shared<Partition>; PARTITIONS],
    /// The commands in flight, sorted by fingerprint.
    pub network: Vec<Shared<Message>>,
    /// `None` once a coordinator has finished or died.
    pub coordinators: Vec<Option<Shared<Run>>>,
    /// The attempt whose coordinator may be told of its wound.
    pub wounded: Option<TransactionId>,
    pub cut: CutProgress,
    /// The number of plain writes that were applied.
    pub written: usize,
    pub reader: Shared<Reader>,
    pub passes: Shared<Passes>,
    pub history: Shared<History>,
    pub remaining: FaultBudget,
}

/// A transaction in progress.
#[derive(Clone, Debug, Hash)]
pub struct Run {
    pub coordinator: Coordinator,
    /// The number of attempts that have begun.
    pub attempts: u8,
}

#[derive(Clone, Debug, Hash, PartialEq)]
pub enum CutProgress {
    /// There is no cut, or it has failed, or its coordinator has died.
    Absent,
    Running {
        coordinator: Shared<CutCoordinator>,
        is_draining: [bool; PARTITIONS],
    },
    Taken,
}

#[derive(Clone, Hash)]
pub struct Message {
    pub partition: PartitionId,
    pub command: Command,
    pub sender: Sender,
}

/// Who waits for the outcome of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Sender {
    Nobody,
    Coordinator(Step),
    Cut,
    /// The recovery of this lock in this partition.
    Recovery(PartitionId, Lock),
    /// The wound of this lock's holder, for a step in this partition.
    Wound(PartitionId, Lock),
    /// The cleanup of this decision by this home.
    Cleanup(PartitionId, TransactionId),
}

#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Applies a command, and gives its sender the outcome.
    Deliver(Shared<Message>),
    /// Like `Deliver`, but a duplicate stays in flight.
    DeliverAndDuplicate(Shared<Message>),
    /// Applies a duplicate ahead of the command whose outcome the sender will get.
    DeliverDuplicate(Shared<Message>),
    /// The sender stops waiting, and the command stays in flight.
    TimeOut(Shared<Message>),
    /// The command is not applied, and its sender learns that.
    Reject(Shared<Message>, StepError),
    /// The deadline of this coordinator's request passes.
    PassDeadline(usize),
    KillCoordinator(usize),
    KillCutCoordinator,
    /// Starts to recover a lock, whether or not it is overdue.
    Recover(PartitionId, Lock),
    /// Starts to wound the holder of a lock that an older step waits for.
    Wound(PartitionId, Lock),
    /// Tells a coordinator that its attempt was aborted.
    ReportWound(TransactionId),
    /// Makes this coordinator renew its locks.
    Renew(usize),
    /// Starts to remove a decision, whether or not it is orphaned.
    CleanUp(PartitionId, TransactionId),
    /// Lists a held partition's writing intents, and starts to recover them.
    Drain(PartitionId),
    /// Advances a partition's clock: its keys expire, its locks become overdue, its hold lapses.
    AdvanceClock(PartitionId),
    RemoveExpired(PartitionId),
    /// Applies the next plain write.
    Write,
    /// Takes the reader's next step.
    Read,
    /// Reads this part of the read-only transaction, in its current pass.
    ReadPart(usize),
    /// Asks the home of the next holder in the second pass.
    QueryHome,
}

impl State {
    #[must_use]
    pub fn partition(&self, id: PartitionId) -> &Shared<Partition> {
        &self.partitions[id.as_usize()]
    }

    pub fn begin(&mut self, request: Request) {
        if !self.history.has_begun(request) {
            self.history.update(|history| history.begin(request));
        }
    }

    pub fn send(&mut self, message: Shared<Message>) {
        let position = self.network.partition_point(|it| it.fingerprint() < message.fingerprint());
        self.network.insert(position, message);
    }

    pub fn remove(&mut self, message: &Shared<Message>) {
        let position = self.network.iter().position(|it| it == message);
        self.network.remove(position.expect("the message is in flight"));
    }

    #[must_use]
    pub fn is_waiting(&self, sender: Sender) -> bool {
        self.network.iter().any(|message| message.sender == sender)
    }

    /// Leaves the commands of a dead sender in flight.
    pub fn detach(&mut self, is_dead: impl Fn(Sender) -> bool) {
        let orphans: Vec<_> = self.network.extract_if(.., |it| is_dead(it.sender)).collect();
        orphans.iter().for_each(|message| self.send(message.detached()));
    }
}

impl Sender {
    #[must_use]
    pub fn message(self, partition: PartitionId, command: Command) -> Shared<Message> {
        Shared::new(Message { partition, command, sender: self })
    }

    /// Returns the number of the sender, if it is a transaction's coordinator.
    #[must_use]
    pub fn coordinator(self) -> Option<usize> {
        let Self::Coordinator(step) = self else { return None };
        Some(step.id.random as usize)
    }
}

impl Message {
    /// Returns the same command without a sender.
    #[must_use]
    pub fn detached(&self) -> Shared<Self> {
        Sender::Nobody.message(self.partition, self.command.clone())
    }

    #[must_use]
    pub fn is_commit(&self) -> bool {
        matches!(self.command, Command::Transaction(TransactionCommand::Commit(_)))
    }
}

/// Leaves out the operations, to keep each step of a counterexample on one line.
impl fmt::Debug for Message {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.command {
            Command::Transaction(TransactionCommand::Prepare(it)) => {
                write!(formatter, "Prepare {}", it.id)?;
            }
            Command::Transaction(TransactionCommand::Commit(it)) => {
                write!(formatter, "Commit {}", it.id)?;
            }
            Command::Transaction(step) => write!(formatter, "{step:?}")?,
            command => write!(formatter, "{command:?}")?,
        }
        let sender = match self.sender {
            Sender::Nobody => "nobody",
            Sender::Coordinator(_) => "its coordinator",
            Sender::Cut => "the cut",
            Sender::Recovery(..) => "a recovery",
            Sender::Wound(..) => "a wound",
            Sender::Cleanup(..) => "a cleanup",
        };
        write!(formatter, " in partition {} for {sender}", self.partition)
    }
}
