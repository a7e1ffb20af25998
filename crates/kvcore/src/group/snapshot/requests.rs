//! A damaged follower's request for a snapshot, on the follower and on its leader.

use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_INDEX, ProgressState};

use crate::group::raft_group::RaftGroup;
use crate::ids::{LogIndex, ReplicaId};

impl RaftGroup {
    /// Requests a snapshot of the whole local log from the leader. Called repeatedly until it arrives.
    pub fn request_snapshot(&mut self) {
        if !self.is_leader() {
            // raft-rs rejects the request while there is no leader or a snapshot is pending.
            let _ = self.raw.request_snapshot();
        }
    }

    /// Returns the index that the requested snapshot must include, or 0 without a request.
    pub fn requested_snapshot(&self) -> LogIndex {
        LogIndex(self.raw.raft.pending_request_snapshot)
    }

    /// Makes this follower accept entries again.
    pub fn withdraw_snapshot_request(&mut self) {
        self.raw.raft.pending_request_snapshot = INVALID_INDEX;
    }

    /// Returns whether a message offers a snapshot that is older than the requested one. raft-rs would
    /// install it, and so drop entries that this follower has acknowledged.
    pub fn is_older_than_requested(&self, message: &Message) -> bool {
        let droppable = self.committed()..self.requested_snapshot();
        message.get_msg_type() == MessageType::MsgSnapshot
            && droppable.contains(&LogIndex(message.get_snapshot().get_metadata().index))
    }

    /// Makes this leader probe a follower that seems to need a snapshot, if the follower's log ends at
    /// `last` and so may reach the local log. After a lost acknowledgement of a snapshot, raft-rs would
    /// only send another snapshot, which a damaged leader cannot build.
    pub fn probe_if_reachable(&mut self, follower: ReplicaId, last: LogIndex) {
        let truncated = self.log().record.truncated.index;
        if !self.is_leader() || !self.is_cut_off(follower) || last < truncated {
            return;
        }

        if let Some(progress) = self.raw.raft.mut_prs().get_mut(follower.get())
            && progress.state != ProgressState::Snapshot
        {
            progress.become_probe();
            progress.next_idx = truncated.next().get();
        }
    }

    /// Treats a follower as lacking the snapshot that is being sent to it. A damaged follower may
    /// have the whole log, and its transfer would then look complete before it has begun. Lowering
    /// the match index is safe, because a snapshot holds only committed entries.
    pub fn note_snapshot_sent(&mut self, offer: &Message) {
        let index = offer.get_snapshot().get_metadata().index;
        if let Some(progress) = self.raw.raft.mut_prs().get_mut(offer.to) {
            progress.matched = progress.matched.min(index.saturating_sub(1));
            if progress.pending_request_snapshot != INVALID_INDEX {
                self.repairs_sent.insert(ReplicaId(offer.to), LogIndex(index));
            }
        }
    }

    /// Returns whether a repaired follower lacks entries that this leader keeps for another voter. As
    /// the leader, it would overwrite that voter with its copy before the two have been compared.
    pub fn would_overwrite_a_voter(&self, follower: ReplicaId) -> bool {
        let Some(log_start) = self.repairs_sent.get(&follower) else { return false };
        self.configuration().voters.iter().any(|voter| {
            let progress = self.raw.raft.prs().get(voter.get());
            progress.is_some_and(|it| it.matched < log_start.get()) && !self.is_cut_off(*voter)
        })
    }

    /// Ends a follower's request for a snapshot once it acknowledges the requested index. raft-rs
    /// would send another snapshot. A follower that still needs one repeats its request.
    pub fn end_snapshot_request(&mut self, follower: ReplicaId, acknowledged: LogIndex) {
        if let Some(progress) = self.raw.raft.mut_prs().get_mut(follower.get())
            && progress.pending_request_snapshot <= acknowledged.get()
        {
            progress.pending_request_snapshot = INVALID_INDEX;
        }
    }

    /// Ends a request that this leader cannot serve, after the follower has responded to a heartbeat.
    /// A follower with a request repeats the request instead.
    pub fn note_request_withdrawn(&mut self, follower: ReplicaId) {
        let servable = match self.is_damaged() {
            true => INVALID_INDEX,
            false => self.log().progress.applied.index.get(),
        };
        if let Some(progress) = self.raw.raft.mut_prs().get_mut(follower.get())
            && progress.pending_request_snapshot > servable
            && progress.state != ProgressState::Snapshot
        {
            progress.pending_request_snapshot = INVALID_INDEX;
        }
    }
}
