//! A replica: its parts, and what takes several of them at once.
//!
//! Each part owns its fields, works on the [`RaftGroup`], and knows nothing of the replica. The files here call the
//! parts in the order of a turn.

mod apply;
mod drive;
mod input;
mod output;
mod report;
mod sleep;
mod tick;

use std::collections::VecDeque;

use placement::NodeId;
use raft::eraftpb::Message;

pub(crate) use self::sleep::Contact;
use super::change::Changes;
use super::deferral::Deferral;
use super::expiry::Expiry;
use super::freshness::Freshness;
use super::leadership::Leadership;
use super::machine::{Machine, StateMachine};
use super::prefix::Prefix;
use super::proposals::Work;
use super::propose::Proposer;
use super::raft_group::{Origin, RaftGroup};
use super::reads::Reads;
use super::retention::EventRetention;
use super::snapshot::{Incoming, Offers, Transfers};
use super::turn::Turn;
use super::verify::Verifier;
use crate::cluster::{ClusterOutcome, ClusterRefusal};
use crate::configuration::{Configuration, Member};
use crate::event::{Alarm, Effect, Reply};
use crate::ids::{LogIndex, ReplicaId, Revision, SyncId};
use crate::level::Level;
use crate::read_gate::ReadGate;
use crate::snapshot::BuiltSnapshot;
use crate::storage::{BootReplica, Progress, ReplicaRecord};
use crate::time::Time;

/// One replica of a group.
pub(crate) struct Replica<R> {
    pub raft: RaftGroup,
    pub machine: StateMachine,
    pub leadership: Leadership<R>,
    pub offers: Offers,
    pub transfers: Transfers,
    pub incoming: Incoming,
    pub proposer: Proposer<R>,
    pub reads: Reads<R>,
    pub freshness: Freshness,
    pub expiry: Expiry,
    pub retention: EventRetention,
    pub changes: Changes,
    pub verifier: Verifier,
    pub prefix: Prefix,
    /// What the host has last counted of [`RaftGroup::backlog_bytes`].
    pub counted_backlog: u64,
    /// The leader that the shell was last told of, if it was told.
    pub reported_leader: Option<Option<NodeId>>,
    deferral: Deferral,
    held: VecDeque<Held>,
    /// The last sync for which the group has asked to be driven.
    awaited_sync: SyncId,
    /// The sync that makes the last change of term or vote durable, until it is complete.
    vote_sync: Option<SyncId>,
    /// Something happened since the node looked after it last.
    is_stirred: bool,
    /// Whether the last heartbeat was one that raft-rs did not see.
    is_resting: bool,
    /// For how many ticks this leader's log has ended at this index, and no reader has asked for a longer lease.
    quiet: (usize, LogIndex),
    /// No move waits for what the learners of this leader have.
    learners_at_leisure: bool,
    /// Since the start, a leader's entries have followed those that are here: none is forgotten.
    is_log_proven: bool,
    /// The replica applied its own removal.
    ended: bool,
}

/// Messages and a ready that wait for a sync.
#[derive(Debug)]
struct Held {
    sync: SyncId,
    ready: u64,
    messages: Vec<Message>,
}

impl<R> Replica<R> {
    /// A replica from what is on disk.
    pub fn boot(boot: BootReplica, machine: Machine, gate: ReadGate, origin: &Origin<'_>) -> Self {
        let (rank, now) = (boot.record.rank, origin.now);
        let last = boot.tail.last().map_or(LogIndex(0), |entry| LogIndex(entry.index));
        let mut replica = Self {
            incoming: Incoming::new(boot.generation_max.max(boot.record.generation)),
            raft: RaftGroup::new(boot, gate, origin),
            machine: StateMachine::new(machine),
            leadership: Leadership::new(now, rank, origin.settings),
            offers: Offers::default(),
            transfers: Transfers::default(),
            proposer: Proposer::default(),
            reads: Reads::default(),
            freshness: Freshness::new(now),
            expiry: Expiry::default(),
            retention: EventRetention::default(),
            changes: Changes::default(),
            verifier: Verifier::default(),
            prefix: Prefix::default(),
            counted_backlog: 0,
            reported_leader: None,
            deferral: Deferral::new(last),
            held: VecDeque::new(),
            awaited_sync: SyncId(0),
            vote_sync: None,
            is_stirred: true,
            is_resting: false,
            quiet: (0, LogIndex(0)),
            learners_at_leisure: false,
            is_log_proven: false,
            ended: false,
        };
        replica.leadership.pin_election_timeout(&mut replica.raft, origin.settings);
        replica
    }

    /// What is on disk of the replica once it is alone in its group, as this member. The log stays as it is: all of it
    /// will be committed, and the changes of configuration in it are passed over.
    pub fn alone(&self, member: Member, revision: Revision) -> BootReplica {
        let log = self.raft.log();
        let configuration = Configuration {
            changed_at: log.last(),
            revision,
            ..Configuration::of_voters(&[member])
        };
        BootReplica {
            group: self.raft.group,
            record: ReplicaRecord {
                replica: member.replica,
                configuration,
                is_set_aside: false,
                ..log.record.clone()
            },
            progress: Progress { vote: ReplicaId(0), ..log.progress },
            tail: log.unapplied(),
            generation_max: self.incoming.generation_max(),
        }
    }

    /// A snapshot is built, or could not be.
    pub fn snapshot_built(&mut self, built: Option<BuiltSnapshot>, turn: &mut Turn<'_, R>) {
        let wanted = self.transfers.files_wanted(turn.now, turn.settings.copy_keep);
        self.offers.built(&mut self.raft, built, &wanted, turn);
    }

    /// Whether a turn has something to do for the group.
    pub fn wants_turn(&self) -> bool {
        self.proposer.has_waiting() || self.raft.raw.has_ready()
    }

    /// Whether the replica applied its own removal.
    pub fn has_ended(&self) -> bool {
        self.ended
    }

    /// Takes a command; it is proposed when the turn drives the group.
    pub fn submit(&mut self, work: Work, reply: Option<R>, turn: &mut Turn<'_, R>) {
        if let Work::Cluster(command) = &work
            && command.since()
                > self.machine.cluster_state().map_or(Level::INITIAL, |state| state.level)
            && self.raft.is_leader()
            && self.raft.may_serve(turn)
        {
            // Followers may run a program that could not read it.
            let refusal = ClusterRefusal::LevelTooLow { needed: command.since() };
            turn.reply_all(reply, &Reply::Cluster(ClusterOutcome::Refused(refusal)));
            return;
        }
        self.proposer.submit(&self.raft, work, reply, turn);
    }

    /// The replica ends: whoever waits is answered.
    pub fn abandon(&mut self, turn: &mut Turn<'_, R>) {
        self.proposer.refuse_waiting(&self.raft, turn);
        self.reads.abandon(&self.raft, turn);
        self.proposer.proposals.abandon(turn);
        self.incoming.abandon(&self.raft, turn);
        self.offers.drop_all(&mut self.raft, turn);
        self.raft.gate.set_lease(Time::ZERO);
    }

    /// Something of this replica's data could not be read.
    pub fn data_unreadable(&mut self, reason: String, turn: &mut Turn<'_, R>) {
        turn.effects.push(Effect::Alarm(Alarm::UnreadableData { group: self.raft.group, reason }));
        self.replace_data(turn);
    }

    /// This replica's data is to be replaced by another's. A sole voter goes on with what it has, since nobody has the
    /// data but it.
    pub fn replace_data(&mut self, turn: &mut Turn<'_, R>) {
        if self.raft.configuration().voters.iter().any(|voter| *voter != self.raft.id) {
            self.stop_serving(turn);
        }
    }

    /// A committed entry cannot be applied without what could not be read.
    pub fn cannot_apply(&mut self, reason: String, turn: &mut Turn<'_, R>) {
        turn.effects.push(Effect::Alarm(Alarm::UnreadableData { group: self.raft.group, reason }));
        self.stop_serving(turn);
    }

    fn stop_serving(&mut self, turn: &mut Turn<'_, R>) {
        self.raft.mark_damaged();
        self.proposer.refuse_waiting(&self.raft, turn);
        self.reads.refuse(&self.raft, turn);
    }
}
