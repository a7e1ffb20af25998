//! The harness for scripted tests: a world whose only faults are those that the test injects.

use std::time::Duration;

use std::sync::Arc;

use bytes::Bytes;
use kvcore::cluster::{ClusterCommand, ClusterOutcome, ClusterState, Health, PlanProposal};
use kvcore::faults::Hold;
use kvcore::group::Role;
use kvcore::partition::{Command, Condition, Record, WriteOutcome};
use kvcore::{Event, GroupId, ReplicaId, Reply, Version};
use migration::{Plan, PlanId, Step};
use placement::{Change, NodeId, PartitionId};

use crate::simulation::operator::spec;
use crate::simulation::profile::{MILLIS, SECONDS};
use crate::simulation::world::Requester;
use crate::simulation::{Setup, Violation, World};

pub const PARTITION: PartitionId = PartitionId::new(0);
pub const FOREVER: u64 = u64::MAX;

pub fn group() -> GroupId {
    GroupId::of_partition(PARTITION)
}

fn expect<T>(result: Result<T, Violation>) -> T {
    result.unwrap_or_else(|violation| panic!("{violation}"))
}

pub struct TestCluster {
    pub world: World,
}

impl TestCluster {
    /// Creates a cluster with this many initial nodes and spares, and waits until every group has a
    /// leader.
    pub fn of(initial_nodes: usize, spares: usize) -> Self {
        Self::with(Setup { initial_nodes, spares, ..Setup::scripted(1) })
    }

    /// Like [`TestCluster::of`], with leases enabled.
    pub fn with_leases(initial_nodes: usize, spares: usize) -> Self {
        Self::with(Setup { initial_nodes, spares, has_leases: true, ..Setup::scripted(1) })
    }

    pub fn with(setup: Setup) -> Self {
        let mut cluster = Self { world: World::new(setup) };
        let groups: Vec<GroupId> = cluster.world.initial_state.groups().collect();
        for group in groups {
            cluster
                .wait_until("a leader that serves", |world| serving_leader(world, group).is_some());
        }
        cluster.world.register_spares();
        // Long enough for the primaries to have taken over.
        cluster.run(3 * SECONDS);
        cluster
    }

    pub fn run(&mut self, length: u64) {
        expect(self.world.run_for(length));
    }

    /// Advances time until a condition holds, for at most five seconds.
    pub fn wait_until(&mut self, what: &str, holds: impl FnMut(&World) -> bool) {
        expect(self.world.run_until(what, 5 * SECONDS, holds));
    }

    pub fn wait_within(&mut self, length: u64, what: &str, holds: impl FnMut(&World) -> bool) {
        expect(self.world.run_until(what, length, holds));
    }

    pub fn start(&mut self, node: usize) {
        expect(self.world.start(node));
    }

    pub fn leader(&self) -> usize {
        self.world.leader(group()).expect("the group has a leader")
    }

    /// Returns the followers of the test partition, in node order.
    pub fn followers(&self) -> Vec<usize> {
        let leader = self.leader();
        (0..self.world.nodes.len())
            .filter(|node| *node != leader && self.world.summary(*node, group()).is_some())
            .collect()
    }

    pub fn replica(&self, node: usize) -> ReplicaId {
        self.world.summary(node, group()).expect("it holds a replica").replica
    }

    /// Cuts a node off from all others until the network is healed.
    pub fn isolate(&mut self, node: usize) {
        for other in (0..self.world.nodes.len()).filter(|other| *other != node) {
            self.world.network.cut(node, other, FOREVER);
            self.world.network.cut(other, node, FOREVER);
        }
    }

    pub fn response(&self, request: u64) -> Option<&Reply> {
        self.world.responses.get(&request)
    }

    pub fn await_response(&mut self, request: u64) -> Reply {
        self.wait_until("a response", |world| world.responses.contains_key(&request));
        self.world.responses[&request].clone()
    }

    pub fn submit(&mut self, node: usize, event: impl FnOnce(u64) -> Event<u64>) -> u64 {
        self.world.submit(node, group(), Requester::Script, event)
    }

    /// Submits a put without waiting for the response.
    pub fn put(&mut self, node: usize, key: &str, value: &str) -> u64 {
        self.world.put(node, PARTITION, key, value)
    }

    /// Writes and waits for the acknowledgement.
    pub fn write(&mut self, node: usize, key: &str, value: &str) -> Version {
        let request = self.put(node, key, value);
        match self.await_response(request) {
            Reply::Written(WriteOutcome::Put(version)) => version,
            reply => panic!("not written: {reply:?}"),
        }
    }

    pub fn write_if(&mut self, node: usize, key: &str, value: &str, condition: Condition) -> u64 {
        let command = Command::Put {
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: Bytes::copy_from_slice(value.as_bytes()),
            content_type: None,
            condition,
        };
        self.world.write(node, PARTITION, command)
    }

    pub fn read(&mut self, node: usize) -> u64 {
        self.submit(node, |reply| Event::Read { partition: PARTITION, reply })
    }

    pub fn transfer(&mut self, from: usize, to: usize) -> u64 {
        let to = self.world.nodes[to].id;
        self.submit(from, |reply| Event::TransferLeadership { group: group(), to, reply })
    }

    /// Returns the cluster state that group 0 has committed.
    pub fn cluster_state(&self) -> Arc<ClusterState> {
        self.world.oracle.cluster().cloned().expect("there is a cluster")
    }

    /// Sends a command to group 0's leader without waiting for the response.
    pub fn send_command(&mut self, command: ClusterCommand) -> u64 {
        let leader = self.world.leader(GroupId::CLUSTER).expect("group 0 has a leader");
        let event = |reply| Event::Cluster { command, reply };
        self.world.submit(leader, GroupId::CLUSTER, Requester::Script, event)
    }

    pub fn execute(&mut self, command: ClusterCommand) -> ClusterOutcome {
        let request = self.send_command(command);
        match self.await_response(request) {
            Reply::Cluster(outcome) => outcome,
            reply => panic!("not decided: {reply:?}"),
        }
    }

    pub fn id(&self, node: usize) -> NodeId {
        self.world.nodes[node].id
    }

    pub fn join(&self, node: usize) -> Change {
        Change::Join(spec(&self.cluster_state(), self.id(node)))
    }

    pub fn replace(&self, old: usize, new: usize) -> Change {
        Change::Replace { old: self.id(old), new: spec(&self.cluster_state(), self.id(new)) }
    }

    /// Returns the command that applies these changes to the current ring.
    pub fn apply_command(&self, changes: &[Change]) -> ClusterCommand {
        let state = self.cluster_state();
        let plan = state.compute_plan(changes);
        let plan = plan.unwrap_or_else(|rejection| panic!("{rejection}"));
        let mut proposal = PlanProposal::of(&plan, self.world.now / MILLIS);
        if let Some(large) = self.world.setup.large {
            let partitions = state.ring.partition_bits().partitions();
            proposal.snapshot_bytes = partitions.map(|it| (it, large.bytes)).collect();
        }
        ClusterCommand::Apply(Box::new(proposal))
    }

    /// Stages changes, after waiting until the nodes that they evict are marked down.
    pub fn stage_changes(&mut self, changes: &[Change]) {
        let lost: Vec<NodeId> = changes.iter().filter_map(Change::lost).collect();
        self.wait_within(20 * SECONDS, "lost nodes to be down", |world| {
            let state = world.oracle.cluster();
            state.is_some_and(|it| lost.iter().all(|node| it.nodes[node].health == Health::Down))
        });
        let command = ClusterCommand::StageAll(changes.to_vec());
        assert_eq!(self.execute(command), ClusterOutcome::Done);
    }

    /// Stages changes and applies them as a plan.
    pub fn plan(&mut self, changes: &[Change]) -> PlanId {
        self.stage_changes(changes);
        let command = self.apply_command(changes);
        match self.execute(command) {
            ClusterOutcome::Planned(plan) => plan,
            outcome => panic!("not planned: {outcome:?}"),
        }
    }

    /// Sets or releases a hold on plans, on every running node.
    pub fn hold(&mut self, hold: Option<Hold>) {
        for node in 0..self.world.nodes.len() {
            self.world.deliver(node, Event::Hold(hold));
        }
    }

    /// Waits until all moves of the last plan are at `step`.
    pub fn await_step(&mut self, step: Step) {
        self.wait_within(20 * SECONDS, step.name(), |world| {
            let plan = world.oracle.cluster().and_then(|state| state.last_plan());
            plan.is_some_and(|plan| plan.moves.iter().all(|moved| moved.stage.step() == Some(step)))
        });
    }

    /// Waits for a plan to end.
    pub fn await_end(&mut self, plan: PlanId) {
        self.wait_within(30 * SECONDS, "the plan to end", |world| {
            let plan = world.oracle.cluster().and_then(|state| state.plan(plan));
            plan.is_some_and(Plan::is_over)
        });
    }

    pub fn end_grace(&mut self, plan: PlanId) {
        assert_eq!(self.execute(ClusterCommand::EndGrace { plan }), ClusterOutcome::Done);
    }

    /// Returns the voters in the leader's applied configuration.
    pub fn voters(&self) -> Vec<ReplicaId> {
        let summary = self.world.summary(self.leader(), group());
        summary.map(|it| it.configuration.voters).unwrap_or_default()
    }

    /// Returns the record for a key in a node's store.
    pub fn stored(&self, node: usize, key: &str) -> Option<Record> {
        stored(&self.world, node, key)
    }

    /// Returns whether a node would ask its followers to confirm a read.
    pub fn begins_reads(&self, node: usize) -> bool {
        let gate = self.world.nodes[node].process.as_ref().and_then(|it| it.gates.get(&group()));
        gate.is_some_and(|gate| gate.begin_unconfirmed_read().is_some())
    }

    /// Returns whether a node would serve a read under its lease.
    pub fn holds_lease(&self, node: usize) -> bool {
        assert!(self.world.initial_state.settings.read_leases, "the test has not enabled leases");
        let node = &self.world.nodes[node];
        let Some(process) = &node.process else { return false };
        let local = node.clock.local(self.world.now);
        process.gates.get(&group()).is_some_and(|it| it.begin_read(local, Duration::ZERO).is_some())
    }

    /// Heals all faults, then checks liveness and linearizability.
    pub fn heal_and_check(mut self) {
        expect(self.world.heal());
        expect(self.world.check_liveness());
        expect(self.world.i2_every_key_is_linearizable());
    }
}

/// Returns the leader of a group, if it has applied its whole log.
pub fn serving_leader(world: &World, group: GroupId) -> Option<usize> {
    let leader = world.leader(group)?;
    let summary = world.summary(leader, group)?;
    (summary.role == Role::Leader && summary.applied == summary.last).then_some(leader)
}

pub fn stored(world: &World, node: usize, key: &str) -> Option<Record> {
    let (_, rows) = world.nodes[node].disk.visible().current(PARTITION)?;
    rows.records.get(key.as_bytes()).map(|it| Record::decode(it.clone()).expect("it was encoded"))
}

/// The time within which a failover must complete.
pub const FAILOVER_BOUND: u64 = 2 * SECONDS;
/// Long enough for messages and syncs, and far below any timeout.
pub const SHORT_DELAY: u64 = 40 * MILLIS;
