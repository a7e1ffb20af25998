//! Restricts the votes of a replica whose log may have lost acknowledged entries.
//!
//! Such a replica could help to elect a voter that lacks committed entries, or vote twice in a term.
//! A leader ends the doubt, because it knows what was committed. Without a leader, the replica waits
//! until it has seen every other voter campaign: one of them has each committed entry.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};

use crate::group::raft_group::RaftGroup;
use crate::ids::{LogIndex, ReplicaId, Term};

/// What a replica in doubt has learned since its node started.
#[derive(Debug, Default)]
pub(crate) struct LogDoubt {
    campaigns: BTreeMap<ReplicaId, Campaign>,
    /// The term of a leader whose message has shown that no entry is missing that it counts on.
    vouched_in: Option<Term>,
}

#[derive(Clone, Copy, Debug)]
struct Campaign {
    term: Term,
    /// The end of the candidate's log, in the order in which Raft compares logs.
    last: (Term, LogIndex),
}

impl LogDoubt {
    /// Returns whether a message may reach raft-rs, and records the campaign that it announces.
    pub fn admits(&mut self, raft: &RaftGroup, message: &Message) -> bool {
        if !raft.is_log_in_doubt() {
            return true;
        }

        let term = Term(message.term);
        let log = &raft.raw.raft.raft_log;
        let own = Campaign { term, last: (Term(log.last_term()), LogIndex(log.last_index())) };
        let sender = Campaign { term, last: (Term(message.log_term), LogIndex(message.index)) };

        match message.get_msg_type() {
            MessageType::MsgRequestPreVote => {
                if raft.configuration().is_voter(ReplicaId(message.from)) {
                    self.campaigns.insert(ReplicaId(message.from), sender);
                }
                self.all_voters(raft, |other| other.last <= sender.last)
            }
            MessageType::MsgRequestPreVoteResponse if !message.reject => {
                self.all_voters(raft, |other| other.last <= own.last)
            }
            MessageType::MsgRequestVote => self.may_win(raft, sender),
            MessageType::MsgRequestVoteResponse if !message.reject => self.may_win(raft, own),
            MessageType::MsgTimeoutNow => false,
            _ => true,
        }
    }

    /// A voter asks for pre-votes in the term after its own. No vote for it in that term can be lost.
    fn may_win(&self, raft: &RaftGroup, candidate: Campaign) -> bool {
        self.all_voters(raft, |other| other.last <= candidate.last && other.term <= candidate.term)
    }

    /// Returns whether every other voter has campaigned, and meets a condition.
    fn all_voters(&self, raft: &RaftGroup, condition: impl Fn(&Campaign) -> bool) -> bool {
        let configuration = raft.configuration();
        let voters = configuration.voters.iter().chain(&configuration.voters_outgoing);
        let mut others = voters.filter(|voter| **voter != raft.id);
        others.all(|voter| self.campaigns.get(voter).is_some_and(&condition))
    }

    /// Records that the leader has sent a heartbeat within the local log, or an append that matches it.
    pub fn note_vouched(&mut self, raft: &RaftGroup) {
        self.vouched_in = Some(raft.term());
    }

    /// Ends the doubt once the log has a committed entry of the current leader, and so all earlier
    /// committed entries. Call it only while the whole log is durable.
    pub fn resolve(&mut self, raft: &mut RaftGroup) {
        let log = &raft.raw.raft.raft_log;
        let is_resolved = (raft.is_leader() || self.vouched_in == Some(raft.term()))
            && log.match_term(log.committed, raft.term().get());

        if is_resolved {
            raft.raw.mut_store().record.is_log_in_doubt = false;
            raft.record_dirty = true;
            self.campaigns.clear();
        }
    }
}
