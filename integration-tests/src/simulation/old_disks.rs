//! Runs that start from the disks of a cluster below the floor, after all its nodes have stopped.
//!
//! No running node is ever at such a level. The disks hold what an older release left: logs whose
//! replicas have applied different prefixes, and a replicated level that only group 0 may raise.

mod logs;

use std::sync::Arc;

use bytes::Bytes;
use kvcore::cluster::{ClusterCommand, ClusterState, is_repair};
use kvcore::storage::{Store as _, WriteBatch, WriteOp};
use kvcore::{Generation, GroupId, Level, Revision, codec};
use placement::{NodeId, PartitionId};
use raft::eraftpb::Entry;

use self::logs::{ClusterLog, OLD_TERM, PartitionLog, Prefix};
use super::profile::Setup;
use super::report::Violation;
use super::rng::Rng;
use super::world::World;

/// What had happened to a cluster below the floor before it stopped.
#[derive(Clone, Copy, Debug, Default)]
pub struct OldDisks {
    /// Whether a spare was joining.
    pub has_plan: bool,
    pub loss: Loss,
}

/// The nodes that do not start again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Loss {
    #[default]
    None,
    /// One member is dead.
    Member,
    /// One member is dead, and its repair is in the part of the log that no replica has applied.
    MemberInRepair,
    /// A majority of group 0 is dead.
    Majority,
}

impl OldDisks {
    /// Draws the past of a seed's cluster. Plans and repairs need spares.
    #[must_use]
    pub fn of_seed(seed: u64, has_spares: bool) -> Self {
        if !has_spares {
            return Self::default();
        }

        let mut rng = rng(seed, 0);
        let losses = [Loss::None, Loss::Member, Loss::MemberInRepair, Loss::Majority];
        Self { has_plan: rng.chance(500), loss: losses[rng.index(losses.len())] }
    }
}

/// Returns all levels below the floor.
pub fn old_levels() -> impl Iterator<Item = Level> {
    (1..Level::FLOOR.get()).filter_map(|number| Level::try_from(number).ok())
}

/// Draws a level below the floor.
pub(super) fn draw_level(seed: u64) -> Level {
    let levels: Vec<Level> = old_levels().collect();
    levels[rng(seed, 1).index(levels.len())]
}

/// Old disks have their own random numbers, so that they do not change a seed's faults.
fn rng(seed: u64, stream: u64) -> Rng {
    Rng::new(seed ^ (0x01d5 << 40) ^ (stream << 56))
}

/// What the old logs contain, and must still be there at the end of a run.
#[derive(Debug)]
pub struct OldData {
    /// The cluster state after group 0's whole log.
    pub state: Arc<ClusterState>,
    /// The keys, each of which is also its value.
    pub keys: Vec<(PartitionId, Bytes)>,
    /// The first revision at or above the floor.
    pub raised_at: Option<Revision>,
}

impl World {
    /// Fills the disks and the oracle, if the run starts below the floor.
    pub(super) fn write_old_disks(&mut self) -> Result<(), Violation> {
        if self.setup.level >= Level::FLOOR {
            return Ok(());
        }
        let mut rng = rng(self.setup.seed, 2);

        let dead = draw_dead_nodes(&self.setup, &self.initial_state, &mut rng);
        for node in self.nodes.iter_mut().filter(|node| dead.contains(&node.id)) {
            node.lost = true;
        }

        let cluster_log = ClusterLog::new(&self.setup, &self.initial_state, &dead, &mut rng);
        self.write_old_cluster_log(&cluster_log, &dead, &mut rng)?;

        let mut keys = Vec::new();
        for partition in self.initial_state.ring.partition_bits().partitions() {
            let log = PartitionLog::new(&self.initial_state, partition);
            self.write_old_partition_log(partition, &log, &dead, &mut rng)?;
            keys.extend(log.keys.into_iter().map(|key| (partition, key)));
        }

        let state = Arc::clone(cluster_log.last_state());
        self.counters.old_starts += 1;
        self.counters.old_plans += state.plans.len() as u64;
        self.counters.old_repairs +=
            u64::from(state.plans.iter().any(|plan| is_repair(&plan.changes)));
        self.counters.old_dead_members += dead.len() as u64;
        self.old_data = Some(OldData { state, keys, raised_at: None });
        Ok(())
    }

    fn write_old_cluster_log(
        &mut self,
        cluster_log: &ClusterLog,
        dead: &[NodeId],
        rng: &mut Rng,
    ) -> Result<(), Violation> {
        let ClusterLog { log, states } = cluster_log;
        for (entry, pair) in log.applied_entries().iter().zip(states.windows(2)) {
            self.oracle.applied(GroupId::CLUSTER, entry, 0)?;
            self.audit_plans(&pair[0], &pair[1])?;
        }

        let members = self.initial_state.group0.clone();
        let prefixes = log.draw_prefixes(&members, dead, rng);
        for number in 0..self.nodes.len() {
            let id = self.nodes[number].id;
            let prefix = prefixes.iter().find(|prefix| prefix.member.node == id);
            let applied = prefix.map_or_else(|| log.draw_applied(rng), |prefix| prefix.applied);
            let state = &states[applied];

            let mut ops = vec![WriteOp::View { state: Arc::clone(state) }];
            if let Some(prefix) = prefix {
                ops.extend(log.replica(GroupId::CLUSTER, &members, prefix, Default::default()));
                ops.push(WriteOp::Cluster { state: Arc::clone(state) });
            }
            self.write_durably(number, ops);
        }
        Ok(())
    }

    fn write_old_partition_log(
        &mut self,
        partition: PartitionId,
        partition_log: &PartitionLog,
        dead: &[NodeId],
        rng: &mut Rng,
    ) -> Result<(), Violation> {
        let PartitionLog { log, states, .. } = partition_log;
        let group = GroupId::of_partition(partition);
        for entry in log.applied_entries() {
            self.oracle.applied(group, entry, 0)?;
        }

        let members = self.initial_state.members(group).to_vec();
        for prefix in log.draw_prefixes(&members, dead, rng) {
            let Prefix { member, applied, .. } = prefix;
            let (state, rows) = &states[applied];
            let number = self.number_of(member.node).expect("owners are initial nodes");
            self.write_durably(number, log.replica(group, &members, &prefix, *state));
            self.nodes[number].disk.ingest(partition, Generation(1), rows);
        }
        Ok(())
    }

    fn write_durably(&mut self, number: usize, ops: Vec<WriteOp>) {
        let disk = &mut self.nodes[number].disk;
        disk.write(WriteBatch { ops }).expect("a simulated disk accepts every batch");
        disk.synced(disk.written());
    }

    /// Checks that the first new command that changes group 0's state raises the level, after the whole
    /// old log. `steps` are the states before the entry and after each of its commands.
    pub(super) fn the_floor_comes_first(
        &mut self,
        entry: &Entry,
        steps: &[Arc<ClusterState>],
    ) -> Result<(), Violation> {
        let Some(old) = &mut self.old_data else { return Ok(()) };
        if entry.term <= OLD_TERM.get() || old.raised_at.is_some() || steps.is_empty() {
            return Ok(());
        }

        let commands: Vec<ClusterCommand> = codec::decode(&entry.data).expect("it was applied");
        for (command, [before, after]) in commands.iter().zip(steps.array_windows()) {
            let is_allowed = matches!(
                command,
                ClusterCommand::RaiseLevel { .. } | ClusterCommand::Truncate { .. }
            );
            if !is_allowed {
                let details = format!("group 0 applies {command:?} at level {}", before.level);
                return Err(Violation::new("floor", details));
            }
            if *before != old.state {
                let details = format!("the old log ends at {before:?}, not at {:?}", old.state);
                return Err(Violation::new("floor", details));
            }

            if after.level >= Level::FLOOR {
                old.raised_at = Some(after.revision);
                self.counters.floors_raised += 1;
                break;
            }
        }
        Ok(())
    }

    /// Checks that a recovery of group 0 leaves no level below the floor.
    pub(super) fn a_recovery_raises_the_level(
        &mut self,
        state: &ClusterState,
    ) -> Result<(), Violation> {
        if state.level < Level::FLOOR {
            let details = format!("group 0 is recovered at level {}", state.level);
            return Err(Violation::new("floor", details));
        }

        if let Some(old) = self.old_data.as_mut().filter(|old| old.raised_at.is_none()) {
            old.raised_at = Some(state.revision);
            self.counters.floors_raised_by_recoveries += 1;
        }
        Ok(())
    }

    /// Checks that a node's view is at the floor exactly from the revision at which group 0 raised it.
    pub(super) fn only_group0_raises_the_level(&self, number: usize) -> Result<(), Violation> {
        let Some(old) = &self.old_data else { return Ok(()) };
        let Some(view) = self.view_of(number) else { return Ok(()) };

        let is_raised = old.raised_at.is_some_and(|revision| view.revision >= revision);
        if is_raised == (view.level >= Level::FLOOR) {
            return Ok(());
        }
        let details = format!("n{number} has level {} at revision {}", view.level, view.revision);
        Err(Violation::new("floor", details))
    }

    /// Checks that the level has reached the floor, and that the old keys, tokens, limits and plans are
    /// kept. I5 extends that from the oracle to every replica.
    pub(super) fn old_data_is_kept(&self) -> Result<(), Violation> {
        let (Some(old), Some(state)) = (&self.old_data, self.oracle.cluster()) else {
            return Ok(());
        };

        for (partition, key) in &old.keys {
            let record = self.oracle.current(GroupId::of_partition(*partition), key);
            if record.is_none_or(|record| record.value != *key) {
                return Err(Violation::new("floor", format!("the old key {key:?} is lost")));
            }
        }

        let is_kept = state.level >= Level::FLOOR
            && state.access_tokens == old.state.access_tokens
            && state.rate_limits == old.state.rate_limits
            && state.next_plan >= old.state.next_plan;
        if is_kept {
            return Ok(());
        }
        Err(Violation::new("floor", format!("{state:?} does not continue {:?}", old.state)))
    }
}

fn draw_dead_nodes(setup: &Setup, state: &ClusterState, rng: &mut Rng) -> Vec<NodeId> {
    match setup.old_disks.loss {
        Loss::None => Vec::new(),
        Loss::Member | Loss::MemberInRepair => {
            let members = state.ring.nodes();
            vec![members[rng.index(members.len())].id]
        }
        Loss::Majority => {
            let mut voters: Vec<NodeId> = state.group0.iter().map(|voter| voter.node).collect();
            let first = rng.index(voters.len());
            voters.rotate_left(first);
            voters.truncate(state.group0.len() / 2 + 1);
            voters
        }
    }
}
