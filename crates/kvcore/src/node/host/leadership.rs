//! Decides which leaderships to transfer to other nodes.

use placement::NodeId;

use super::Host;
use crate::group::{Replica, Turn, successor};
use crate::health::Fitness;
use crate::ids::{GroupId, ReplicaId};
use crate::message::FreeSpace;
use crate::time::Time;

/// The maximum number of concurrent non-urgent leadership transfers per node.
const TRANSFERS_MAX: usize = 16;

impl<R> Host<R> {
    /// Starts the leadership transfers that are due:
    ///
    /// - All leaderships, without a limit, if the node is shutting down or its disk stalls.
    /// - The leadership of a replica that is outside its configuration or has unreadable data.
    /// - All leaderships, a few at a time, if other voters have a better [`Fitness`].
    /// - Any leadership that belongs to a fit primary on another node.
    pub fn tick_leaderships(&mut self, turn: &mut Turn<'_, R>) {
        let transfer_all = self.is_handing_over || turn.is_disk_stalled;
        let is_behind = turn.flow.should_hand_over(turn.now);
        let own = self.fitness(self.node, is_behind);
        let avoids_leading = own.sheds_leaderships() || self.is_leaving(self.node);

        let all: Vec<GroupId>;
        let groups = if transfer_all || avoids_leading {
            all = self.replicas.iter().map(|it| it.raft.group).collect();
            &all
        } else {
            &self.checked
        };

        let mut in_progress = self.transferring.len();
        let in_progress_max = self.shards().share(TRANSFERS_MAX);
        let mut moves = Vec::new();
        for group in groups {
            let Some(replica) = self.replicas.get(*group) else { continue };
            if !replica.raft.is_leader() || !replica.leadership.may_transfer(turn.now) {
                continue;
            }

            // If all disks are slow, leaderships would otherwise move in circles.
            let is_better = |node| {
                self.is_handing_over
                    || !(turn.is_disk_slow && self.peers.has_stalled(node, turn.now))
            };
            let fitness_of = |voter| {
                let node = replica.raft.node_of(voter).filter(|node| is_better(*node))?;
                let fitness = self.peer_fitness(node, turn.now)?;
                let lacks_data = replica.raft.needs_snapshot(voter)
                    || replica.rebuilder.damaged.contains(&voter);
                Some(if lacks_data { Fitness::LastResort } else { fitness })
            };
            let fittest_above = |floor| {
                fittest_successor(replica, |id| fitness_of(id).filter(|it| Some(*it) > floor), turn)
            };

            let outside = !replica.raft.configuration().is_staying_voter(replica.raft.id)
                && !replica.raft.configuration().is_joint();
            if transfer_all
                || replica.raft.is_damaged()
                || (outside && !turn.faults.leader_outside_serves())
            {
                moves.extend(fittest_above(None).map(|to| (*group, to)));
            } else if replica.leadership.is_backing_off(turn.now) {
                continue;
            } else if avoids_leading && in_progress < in_progress_max {
                if let Some(to) = fittest_above(Some(own)) {
                    in_progress += 1;
                    moves.push((*group, to));
                }
            } else if in_progress < in_progress_max
                && let Some(primary) = self.preferred_leader(*group, replica, turn)
            {
                in_progress += 1;
                moves.push((*group, primary));
            }
        }

        for (group, to) in moves {
            if let Some(replica) = self.touch(group) {
                replica.leadership.transfer(&mut replica.raft, to, None, turn);
            }
        }
    }

    /// Aborts the leadership transfers that have timed out. The timeout can be shorter than a tick.
    pub fn abort_overdue_leader_transfers(&mut self, turn: &mut Turn<'_, R>) {
        for group in self.transferring.clone() {
            if let Some(replica) = self.touch(group) {
                replica.leadership.end_overdue_transfer(&mut replica.raft, turn);
            }
        }
    }

    /// Returns the group's primary, if it is not the current leader and can take over immediately.
    fn preferred_leader(
        &self,
        group: GroupId,
        replica: &Replica<R>,
        turn: &Turn<'_, R>,
    ) -> Option<ReplicaId> {
        let primary = self.view.as_ref()?.members(group).first()?;
        let wanted = primary.replica != replica.raft.id
            && replica.leadership.has_led_long_enough(turn.now, turn.settings)
            && replica.raft.configuration().is_staying_voter(primary.replica)
            && can_take_over(replica, primary.replica, turn)
            && !replica.raft.would_overwrite_a_voter(primary.replica)
            && self.peer_fitness(primary.node, turn.now) == Some(Fitness::Fit)
            && !(self.peers.has_stalled(primary.node, turn.now)
                && self.peers.has_stalled(self.node, turn.now));
        wanted.then_some(primary.replica)
    }

    /// Returns `None` if the peer cannot lead, because it is silent or its disk stalls.
    fn peer_fitness(&self, node: NodeId, now: Time) -> Option<Fitness> {
        self.peers.is_healthy(node, now).then(|| self.fitness(node, self.peers.is_behind(node)))
    }

    fn fitness(&self, node: NodeId, is_behind: bool) -> Fitness {
        let Some(view) = &self.view else { return Fitness::Fit };
        let lacks_space = self.peers.free_space.of(node) != FreeSpace::Enough;
        if is_behind || lacks_space || view.maintenance.contains(&node) {
            return Fitness::LastResort;
        }
        self.peers.health.fitness(node).min(if self.is_leaving(node) {
            Fitness::Leaving
        } else {
            Fitness::Fit
        })
    }

    /// Leaders send the snapshots, and the operator may know of a fault that no measurement shows.
    fn is_leaving(&self, node: NodeId) -> bool {
        self.view.as_ref().is_some_and(|view| {
            view.plans.iter().any(|it| it.is_moving() && it.topology.get(node).is_none())
                && view.ring.topology().get(node).is_some()
        })
    }
}

fn can_take_over<R>(leader: &Replica<R>, voter: ReplicaId, turn: &Turn<'_, R>) -> bool {
    let has_log =
        leader.raft.is_caught_up(voter) || leader.leadership.latencies.keeps_up(voter, turn);
    has_log && !leader.raft.needs_snapshot(voter)
}

/// Returns the fittest voter that can take over immediately, or else the voter with the longest log.
/// Voters without a fitness are not eligible.
fn fittest_successor<R>(
    leader: &Replica<R>,
    fitness_of: impl Fn(ReplicaId) -> Option<Fitness>,
    turn: &Turn<'_, R>,
) -> Option<ReplicaId> {
    let ready = |fitness| {
        successor(&leader.raft, |id| {
            fitness_of(id) == Some(fitness) && can_take_over(leader, id, turn)
        })
    };
    let any = |fitness| successor(&leader.raft, |id| fitness_of(id) >= Some(fitness));
    let ready = [Fitness::Fit, Fitness::Leaving, Fitness::Probation, Fitness::Slow]
        .into_iter()
        .find_map(ready);
    ready.or_else(|| any(Fitness::Slow)).or_else(|| any(Fitness::LastResort))
}
