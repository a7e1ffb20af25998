//! Publishes a replica's role to its read gate, for reads that are [confirmed](crate::quorum) outside
//! the core.

use crate::group::raft_group::RaftGroup;
use crate::group::turn::Turn;
use crate::quorum::LeaderConfirmation;

impl RaftGroup {
    /// Must run in every turn that changes the term or the configuration. That is before the turn's
    /// messages are sent, so no vote is ahead of the gate.
    pub fn publish_role<R>(&self, turn: &Turn<'_, R>) {
        // A replica in doubt may have forgotten a vote.
        if self.is_damaged() || self.is_set_aside() || self.is_log_in_doubt() {
            self.gate.note_not_leading();
            self.gate.note_confirmation(None);
            return;
        }

        let term = self.term();
        let leader = self.leader().filter(|leader| *leader != self.id);
        let confirmation =
            leader.map(|leader| LeaderConfirmation { replica: self.id, leader, term });
        self.gate.note_confirmation(confirmation);

        if self.is_established_leader() && self.may_serve(turn) && !self.cannot_judge_expiry(turn) {
            self.gate.note_commit(self.committed());
            self.gate.note_leading(self.id, term, self.configuration());
        } else {
            self.gate.note_not_leading();
        }
    }
}
