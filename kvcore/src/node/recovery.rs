//! Groups that go on from this node alone, because their majority is lost for good and an operator said so.

use std::collections::BTreeSet;
use std::sync::Arc;

use placement::NodeId;

use super::core::Core;
use crate::cluster::{ClusterState, Survivor, refounded};
use crate::configuration::{Configuration, Member};
use crate::event::{Refusal, Reply};
use crate::group::{BIRTH, Birth, Machine, Replica, Turn};
use crate::ids::{GroupId, LogIndex, LogPosition, Term, Version};
use crate::level::Level;
use crate::storage::WriteOp;
use crate::time::Time;

impl<R> Core<R> {
    /// Partitions that the view has go on from a replica here, and that have not yet.
    pub(super) fn recover_partitions(&mut self, view: &ClusterState, turn: &mut Turn<'_, R>) {
        for (group, survivor) in self.reconciler.survivors_here() {
            if survivor.was == Survivor::NOTHING {
                self.restart_empty(view, group, survivor.member, turn);
                continue;
            }
            let replica = self.replicas.get(group);
            let Some(replica) = replica.filter(|it| it.id() == survivor.was) else { continue };
            let boot = replica.alone(survivor.member, view.revision);
            if let Some(mut replica) = self.replicas.remove(group) {
                replica.abandon(turn);
            }
            turn.write(WriteOp::Replica { group, record: boot.record.clone() });
            turn.write(WriteOp::Progress { group, progress: boot.progress });
            turn.sync_needed = true;
            self.begin(boot, Machine::partition(), turn);
        }
    }

    /// Founds a partition again, without keys, unless that was done before.
    fn restart_empty(
        &mut self,
        view: &ClusterState,
        group: GroupId,
        member: Member,
        turn: &mut Turn<'_, R>,
    ) {
        if self.replicas.get(group).is_some_and(|replica| replica.id() < member.replica) {
            self.end_replica(group, turn);
        }
        let configuration =
            Configuration { revision: view.revision, ..Configuration::of_voters(&[member]) };
        // As in a restore: no partition issues a million versions a second, so none of the lost ones is repeated.
        let version =
            Version(turn.clocks.own_ms(turn.now).saturating_mul(1000)).min(Version::RAISED_MAX);
        self.create_replica(group, member.replica, 0, Birth::Restart(version, configuration), turn);
    }

    /// Group 0 goes on from this node alone, with all that is known of it here.
    pub(super) fn recover_group0(
        &mut self,
        gone: &BTreeSet<NodeId>,
        reply: R,
        turn: &mut Turn<'_, R>,
    ) {
        let replica = self.replicas.get(GroupId::CLUSTER);
        // Who has no replica of it hears of no leader, but knows whether its voters live.
        // Voters forget a leader that is silent, learners do not.
        let votes = |replica: &&Replica<R>| replica.configuration().is_voter(replica.id());
        let leader = replica.filter(votes).and_then(Replica::leader);
        let is_led = leader.is_some() || self.has_group0_majority(turn.now);
        let known = replica.and_then(Replica::last_cluster_state);
        let newest = self.view.clone().into_iter().chain(known).max_by_key(|it| it.revision);
        let Some(state) = newest.filter(|it| !is_led && it.level >= Level::SECOND) else {
            turn.reply(reply, Reply::Refused(Refusal::NotNow));
            return;
        };
        let at_ms = turn.clocks.own_ms(turn.now);
        let state =
            Arc::new(refounded(&state, (self.node, self.provenance.incarnation), gone, at_ms));
        let term = Term(replica.map_or(BIRTH.term, Replica::term).get() + 1);
        self.end_replica(GroupId::CLUSTER, turn);
        self.view_in_force(Arc::clone(&state), turn);
        let position = LogPosition { index: LogIndex(state.revision.get()), term };
        let birth = Birth::Founder(position, Configuration::of_voters(&state.group0));
        turn.write(WriteOp::Cluster { state: Arc::clone(&state) });
        self.create_replica(GroupId::CLUSTER, state.group0[0].replica, 0, birth, turn);
        turn.reply(reply, Reply::Done);
    }

    /// Whether so many of group 0's voters are up that it needs no recovery.
    fn has_group0_majority(&self, now: Time) -> bool {
        let Some(view) = &self.view else { return false };
        let is_voteless = |node| self.last_heartbeat(node).is_some_and(|it| it.is_voteless);
        let is_up = |node| (node == self.node || self.is_fit(node, now)) && !is_voteless(node);
        // Voters that the view names may not have their vote yet: who takes part knows better.
        let takes_part = |replica: &&Replica<R>| {
            view.has_place(GroupId::CLUSTER, replica.id())
                && replica.configuration().contains(replica.id())
        };
        let replica = self.replicas.get(GroupId::CLUSTER).filter(takes_part);
        let wanted = Configuration::of_voters(&view.group0);
        replica.map_or(&wanted, Replica::configuration).has_majority(is_up)
    }
}
