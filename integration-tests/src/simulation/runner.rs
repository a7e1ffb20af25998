//! A complete run: injects the profile's faults, heals them, and checks that the cluster serves
//! again.

use kvcore::message::FreeSpace;
use kvcore::partition::{Command, Condition};
use kvcore::{Event, GroupId, Reply};

use super::fixtures::registration;
use super::node::SimNode;
use super::profile::{MILLIS, SECONDS, Setup};
use super::report::{Outcome, Violation, describe};
use super::world::{Requester, SimEvent, World};

/// The time within which every group must serve after the faults are healed.
const SERVE_TIMEOUT: u64 = 30 * SECONDS;

/// The additional time within which every plan must end. It is long because a node that flapped
/// must stay healthy for longer before it counts as up.
const PLANS_TIMEOUT: u64 = 90 * SECONDS;
const POLL_INTERVAL: u64 = 50 * MILLIS;

/// Runs a setup to completion.
#[must_use]
pub fn run(setup: Setup) -> Outcome {
    let mut world = World::new(setup);
    let violation = world.run_and_check().err();
    Outcome { counters: world.counters, trace: world.trace(), simulated: world.now, violation }
}

impl World {
    /// Runs the profile, heals its faults, and checks liveness and linearizability.
    pub fn run_and_check(&mut self) -> Result<(), Violation> {
        self.run_for(self.setup.profile.length)?;
        self.heal()?;
        self.check_liveness()?;
        self.i2_every_key_is_linearizable()
    }

    /// Heals all faults: restarts and resumes nodes, repairs links and disks, and stops the
    /// clients, the nemesis and the operator.
    pub fn heal(&mut self) -> Result<(), Violation> {
        self.is_healing = true;
        self.network.heal();
        self.network.is_reliable = true;
        self.network.late_timeout_now = None;
        self.network.trigger = None;
        for number in 0..self.nodes.len() {
            let node = &mut self.nodes[number];
            node.stalled_until = 0;
            node.down_until = 0;
            node.slowness = Default::default();
            let incarnation = node.incarnation;
            self.at(self.now, SimEvent::Resume { node: number, incarnation, one_by_one: false });
            self.at(self.now, SimEvent::Start { node: number });
            self.deliver(number, Event::Hold(None));
            self.deliver(number, Event::FreeSpace(FreeSpace::Enough));
            self.deliver(number, Event::StorePressure(kvcore::flow::Pressure::default()));
        }
        // Let faults that are already scheduled fire, then heal the links that they cut.
        self.run_for(3 * SECONDS)?;
        self.network.heal();
        self.lost_nodes_return();
        for number in 0..self.nodes.len() {
            self.at(self.now, SimEvent::Start { node: number });
        }
        self.await_delayed_requests()
    }

    /// Checks liveness: every group elects a leader and accepts a write, and its replicas converge.
    pub fn check_liveness(&mut self) -> Result<(), Violation> {
        let until = self.now + SERVE_TIMEOUT;
        let groups: Vec<GroupId> = self.initial_state.groups().collect();
        for group in &groups {
            self.await_write(*group, until)?;
        }
        self.i12_every_plan_ends()?;
        self.i28_wrong_replicas_are_repaired()?;
        self.i20_transactions_leave_nothing_behind()?;
        let until = self.now + SERVE_TIMEOUT;
        for group in &groups {
            self.await_write(*group, until)?;
        }
        self.run_until("convergence of all replicas", until.saturating_sub(self.now), |world| {
            groups.iter().all(|group| world.has_converged(*group))
        })?;
        self.run_until("readiness of all members", SERVE_TIMEOUT, Self::are_members_ready)?;
        self.old_data_is_kept()?;
        let outstanding = self.pending_requests.values().next();
        if let Some(pending) = outstanding {
            let details = format!("{pending:?} got no reply; {}", self.dump_state());
            return Err(Violation::new("replies", details));
        }
        Ok(())
    }

    /// I12: every plan ends, every group reaches its desired configuration, and no orphaned replica
    /// remains.
    fn i12_every_plan_ends(&mut self) -> Result<(), Violation> {
        let until = self.now + PLANS_TIMEOUT;
        loop {
            let Some(open) = self.pending_work() else { return Ok(()) };
            if self.now >= until {
                let details = format!("{open}; {}", self.dump_state());
                return Err(Violation::new("I12", details));
            }
            self.finish_plans();
            self.run_for(10 * POLL_INTERVAL)?;
        }
    }

    /// Describes the first unfinished membership task, if there is one.
    fn pending_work(&self) -> Option<String> {
        let state = self.oracle.cluster()?;
        let open: Vec<String> =
            state.plans.iter().filter(|plan| !plan.is_over()).map(describe).collect();
        if !open.is_empty() {
            let health: Vec<_> = state.nodes.iter().map(|(id, it)| (*id, it.health)).collect();
            return Some(format!("{open:?}, group 0 {:?}, health {health:?}", state.group0));
        }
        let lost_member =
            |node: &&SimNode| node.lost && state.ring.topology().get(node.id).is_some();
        if let Some(node) = self.nodes.iter().find(lost_member) {
            return Some(format!("{} is lost and a member", node.id));
        }
        for group in state.groups() {
            let desired = state.desired(group);
            let Some(current) = self.oracle.configuration(group) else { continue };
            let mut voters: Vec<_> = desired.voters.iter().map(|it| it.replica).collect();
            voters.sort_unstable();
            let mut current_voters = current.voters.clone();
            current_voters.sort_unstable();
            if current.is_joint()
                || current_voters != voters
                || current.learners.len() != desired.learners.len()
            {
                return Some(format!("group {group} has {current:?}, desired is {desired:?}"));
            }
        }
        for (number, node) in self.nodes.iter().enumerate() {
            let is_evicted = state.departed.get(&node.id).is_some_and(|it| it.is_evicted);
            let replicas = node.disk.visible().replicas.iter();
            let orphan = replicas
                .map(|(group, table)| (*group, table.record.replica))
                .find(|(group, replica)| !state.may_be_member(*group, *replica));
            if let Some((group, replica)) = orphan.filter(|_| !is_evicted && !node.lost) {
                return Some(format!("n{number} still holds replica {replica} of group {group}"));
            }
        }
        None
    }

    fn await_write(&mut self, group: GroupId, until: u64) -> Result<(), Violation> {
        loop {
            if self.now >= until {
                let details = format!("group {group} accepts no write: {}", self.dump_state());
                return Err(Violation::new("liveness", details));
            }
            self.finish_plans();
            let Some(leader) = self.leader(group) else {
                self.run_for(POLL_INTERVAL)?;
                continue;
            };
            let request = match group.partition() {
                Some(partition) => {
                    self.put(leader, partition, &format!("end of {group}"), "reached")
                }
                None => self.register_again(leader),
            };
            let sent_at = self.now;
            while !self.responses.contains_key(&request) && self.now < sent_at + 2 * SECONDS {
                self.run_for(MILLIS)?;
            }
            let response = self.responses.get(&request);
            if matches!(response, Some(Reply::Written(_) | Reply::Cluster(_))) {
                return Ok(());
            }
            self.run_for(POLL_INTERVAL)?;
        }
    }

    fn register_again(&mut self, leader: usize) -> u64 {
        let registration = registration(leader, self.nodes[leader].id, &self.setup);
        let command = kvcore::cluster::ClusterCommand::Register(registration);
        self.submit(leader, GroupId::CLUSTER, Requester::Script, |reply| Event::Cluster {
            command,
            reply,
        })
    }

    /// Submits a put to a node. Returns the request ID, which is the key of the reply in
    /// `responses`.
    pub fn put(
        &mut self,
        node: usize,
        partition: placement::PartitionId,
        key: &str,
        value: &str,
    ) -> u64 {
        let command = Command::Put {
            key: bytes::Bytes::copy_from_slice(key.as_bytes()),
            value: bytes::Bytes::copy_from_slice(value.as_bytes()),
            content_type: None,
            condition: Condition::Always,
        };
        self.write(node, partition, command)
    }

    /// Submits a write to a node. Returns the request ID, which is the key of the reply in
    /// `responses`.
    pub fn write(
        &mut self,
        node: usize,
        partition: placement::PartitionId,
        command: Command,
    ) -> u64 {
        let group = GroupId::of_partition(partition);
        self.submit(node, group, Requester::Script, |reply| Event::write(partition, command, reply))
    }

    /// Returns whether all members of a group have applied the leader's whole log.
    fn has_converged(&self, group: GroupId) -> bool {
        let Some((_, leader)) = self.leader_of(group) else { return false };
        if leader.configuration.is_joint() || leader.applied != leader.last {
            return false;
        }
        leader.configuration.members.iter().all(|member| {
            let node = self.nodes.iter().position(|node| node.id == member.node);
            let summary = node.and_then(|node| self.summary(node, group));
            summary.is_some_and(|it| {
                it.replica == member.replica
                    && it.applied == leader.applied
                    && it.state == leader.state
                    // I25: every row has a readable copy, so no replica stays damaged.
                    && !it.is_damaged
            })
        })
    }
}
