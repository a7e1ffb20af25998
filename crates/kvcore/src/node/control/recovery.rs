//! Disaster recovery of group 0, after an operator declared its majority permanently lost.

use std::collections::BTreeSet;
use std::sync::Arc;

use placement::NodeId;

use super::Control;
use crate::cluster::recover_cluster_state;
use crate::configuration::Configuration;
use crate::event::Reply;
use crate::group::{BOOTSTRAP_POSITION, Replica, ReplicaInit, Turn};
use crate::ids::{GroupId, LogIndex, LogPosition, Term};
use crate::rejection::Rejection;
use crate::storage::WriteOp;
use crate::time::Time;

impl<R> Control<R> {
    /// Restarts group 0 with this node as its only voter, from the newest cluster state that this
    /// node has.
    pub fn recover_group0(
        &mut self,
        lost_nodes: &BTreeSet<NodeId>,
        reply: R,
        turn: &mut Turn<'_, R>,
    ) {
        let replica = self.group0();
        // Only a voter's known leader is evidence: voters forget a silent leader, but learners do
        // not. A node without a replica knows no leader, but can see whether the voters are alive.
        let votes = |replica: &&Replica<R>| replica.raft.configuration().is_voter(replica.raft.id);
        let leader = replica.filter(votes).and_then(|it| it.raft.leader());
        let has_leader = leader.is_some() || self.has_group0_majority(turn.now);

        let known = replica.and_then(|it| it.machine.cluster_state_at_log_end(&it.raft));
        let newest = self.host.view.clone().into_iter().chain(known).max_by_key(|it| it.revision);
        let Some(state) = newest.filter(|_| !has_leader) else {
            turn.reply(reply, Reply::Rejected(Rejection::NotNow));
            return;
        };

        let at_ms = turn.clocks.wall_ms(turn.now);
        let state = Arc::new(recover_cluster_state(
            &state,
            (self.host.node, self.identity.incarnation),
            lost_nodes,
            at_ms,
        ));
        let term = Term(replica.map_or(BOOTSTRAP_POSITION.term, |it| it.raft.term()).get() + 1);

        self.host.remove_replica(GroupId::CLUSTER, turn);
        self.install_view(Arc::clone(&state), turn);
        let position = LogPosition { index: LogIndex(state.revision.get()), term };
        let init = ReplicaInit::Bootstrap(position, Configuration::of_voters(&state.group0));
        turn.write(WriteOp::Cluster { state: Arc::clone(&state) });
        self.host.create_replica(GroupId::CLUSTER, state.group0[0].replica, 0, init, turn);

        turn.reply(reply, Reply::Done);
    }

    /// Whether a majority of group 0's voters is up, so that no recovery is needed.
    fn has_group0_majority(&self, now: Time) -> bool {
        let Some(view) = &self.host.view else { return false };
        let is_voteless =
            |node| self.host.peers.last_heartbeat(node).is_some_and(|it| it.is_voteless);
        let is_up = |node| {
            (node == self.host.node || self.host.peers.is_healthy(node, now)) && !is_voteless(node)
        };
        // The voters in the view may not be promoted yet, so a member of the group prefers its own
        // configuration.
        let is_member = |replica: &&Replica<R>| {
            view.may_be_member(GroupId::CLUSTER, replica.raft.id)
                && replica.raft.configuration().contains(replica.raft.id)
        };
        let replica = self.group0().filter(is_member);
        let wanted = Configuration::of_voters(&view.group0);
        replica.map_or(&wanted, |it| it.raft.configuration()).has_majority(is_up)
    }
}
