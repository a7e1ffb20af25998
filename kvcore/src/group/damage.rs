//! A replica whose data cannot be read: it applies and serves nothing, gives its leadership away, and takes a
//! snapshot in place of all that it has. Its log and its votes are in other files, and are good.

use raft::eraftpb::{Message, MessageType};

use super::replica::Replica;
use super::turn::Turn;
use crate::event::{Alarm, Effect};
use crate::ids::LogIndex;
use crate::storage::StoreError;

/// Whether a replica's data can be read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Condition {
    /// As far as is known.
    #[default]
    Sound,
    /// A part of it cannot, or it is not to be relied on.
    Damaged,
    /// The log lacks entries that this node had confirmed, up to this one. It must not vote any more.
    Forgetful(LogIndex),
}

impl<R> Replica<R> {
    /// Whether the data cannot be read, and another leader is wanted.
    pub fn is_damaged(&self) -> bool {
        self.condition == Condition::Damaged
    }

    /// Whether a leader counts on entries that are not here.
    pub(super) fn is_counted_on(&self, message: &Message) -> bool {
        let raft = &self.raw.raft;
        message.get_msg_type() == MessageType::MsgHeartbeat
            && message.term >= raft.term
            && message.commit > raft.raft_log.last_index()
    }

    /// Notes whether a leader counts on entries that are not here any more. Once its log is proven, a replica does not
    /// believe that of anybody: it can only have forgotten something before it started.
    pub(super) fn has_forgotten(&mut self, message: &Message) -> bool {
        let has_forgotten = self.is_counted_on(message);
        if has_forgotten {
            self.condition = Condition::Forgetful(LogIndex(message.commit));
        }
        has_forgotten
    }

    /// Fails if the log was found to have forgotten entries.
    pub(super) fn check_memory(&self) -> Result<(), StoreError> {
        let Condition::Forgetful(confirmed) = self.condition else { return Ok(()) };
        let last = self.raw.raft.raft_log.last_index();
        let whose = match self.group.partition() {
            Some(partition) => format!("partition {partition}"),
            None => "the cluster state".to_owned(),
        };
        let reason = format!(
            "the log of {whose} ends at {last}, but this node had acknowledged entries up to \
             {confirmed}. The data directory is an old copy, or the disk has lost writes. Keep it, \
             start the node with a new, empty data directory, then replace the old node with \
             `kvctl replace`"
        );
        Err(StoreError { what: StoreError::FORGOTTEN, reason })
    }

    /// Something of this replica's data could not be read.
    pub fn data_unreadable(&mut self, reason: String, turn: &mut Turn<'_, R>) {
        turn.effects.push(Effect::Alarm(Alarm::UnreadableData { group: self.group, reason }));
        self.replace_data(turn);
    }

    /// This replica's data is to be replaced by another's. A sole voter goes on with what it has, since nobody has the
    /// data but it.
    pub fn replace_data(&mut self, turn: &mut Turn<'_, R>) {
        if self.configuration().voters.iter().any(|voter| *voter != self.id) {
            self.stop_serving(turn);
        }
    }

    /// A committed entry cannot be applied without what could not be read.
    pub(super) fn cannot_apply(&mut self, reason: String, turn: &mut Turn<'_, R>) {
        turn.effects.push(Effect::Alarm(Alarm::UnreadableData { group: self.group, reason }));
        self.stop_serving(turn);
    }

    fn stop_serving(&mut self, turn: &mut Turn<'_, R>) {
        self.condition = Condition::Damaged;
        self.gate.close();
        self.refuse_waiting(turn);
        self.refuse_reads(turn);
    }

    /// Asks the leader for a snapshot, again and again until one is being taken.
    pub fn tick_damage(&mut self) {
        if self.is_damaged() && !self.is_leader() {
            // It is refused while there is no leader, or while one is on its way.
            let _ = self.raw.request_snapshot();
        }
    }

    /// A snapshot took the place of all data.
    pub(super) fn data_replaced(&mut self, turn: &mut Turn<'_, R>) {
        if self.is_damaged() {
            self.condition = Condition::Sound;
            turn.effects.push(Effect::DataReplaced { group: self.group });
        }
    }
}
