//! Computes the availability of groups by combining the cluster state with the nodes' reports on
//! their replicas.

use std::collections::{BTreeMap, BTreeSet};

use placement::{Availability, Group, NodeId, PartitionId, Ring, Voter, VoterState, Zone};

use super::links::Links;
use crate::cluster::ClusterState;
use crate::health::Stall;
use crate::ids::{GroupId, ReplicaId};
use crate::report::{NodeReport, RaftReport, RaftRole, Reports};
use crate::settings::BEHIND_BYTES;

/// A voter is behind if it lacks more log entries than this, or any entry that its leader has
/// truncated.
///
/// Reports are not taken at the same instant, and writes in between are not real lag. The bound is
/// chosen to be well above that skew; it is not measured.
const BEHIND_ENTRIES: u64 = 10_000;

/// A node counts as behind in every partition in which it lags, once its total lag exceeds this
/// multiple of the per-partition limit.
const BEHIND_PER_NODE: f64 = 8.0;

/// The fault tolerance of the live replicas before, during and after a plan. Elections are assumed
/// to be complete.
#[derive(Clone, Debug)]
pub struct PlanImpact {
    /// With the current voters.
    pub before: Tolerance,
    /// At any time during the plan, when partitions need a majority of both the old and the new
    /// voters.
    pub during: Availability,
    /// With the new owners, if the nodes that are down stay down.
    pub after: Tolerance,
}

/// The fault tolerance of the least protected partition.
#[derive(Clone, Debug)]
pub struct Tolerance {
    /// What is available, and what another failure would make unavailable.
    pub availability: Availability,
    /// The lowest number of live replicas of any partition.
    pub replicas_min: usize,
    /// The lowest number of zones that any partition's live replicas span.
    pub zones_min: usize,
}

/// The cluster as observed by one node.
pub struct Survey<'a, F> {
    pub state: &'a ClusterState,
    /// The replica reports of all nodes, or only of the observing node.
    pub reports: &'a Reports,
    pub is_live: F,
}

/// A replica's report and the node that sent it.
type Reported<'a> = (NodeId, &'a RaftReport);

impl<F: Fn(NodeId) -> bool> Survey<'_, F> {
    /// Returns the availability of the partitions.
    pub fn partitions(&self) -> Availability {
        let replica_count = self.state.ring.replication_factor().as_usize();
        let groups = self.partition_groups().into_iter().map(|(_, group)| group);
        let mut availability = Availability::of(groups, replica_count, |node| self.zone_of(node));
        self.add_cuts(&mut availability);
        availability
    }

    /// Returns the fault tolerance before, during and after the change to the `target` ring.
    pub fn plan_impact(&self, target: &Ring) -> PlanImpact {
        let new_zone_of = |node| target.snapshot().topology().get(node).map(|spec| &spec.zone);
        let elected = |group: Group| Group { has_leader: group.has_majority(), ..group };

        let mut before = Vec::new();
        let mut during = Vec::new();
        let mut after = Vec::new();
        for (partition, group) in self.partition_groups() {
            let owner = |node| {
                let state =
                    if self.replicates(node) { VoterState::Current } else { VoterState::Down };
                Voter { node, state }
            };
            let owners: Vec<Voter> = target.owner_ids(partition).map(owner).collect();
            let with_current_state = |owner: &Voter| {
                *group.voters.iter().find(|it| it.node == owner.node).unwrap_or(owner)
            };
            let voters: Vec<Voter> = owners.iter().map(with_current_state).collect();

            let caught_up = |voter: &Voter| match voter.state {
                VoterState::Behind | VoterState::Damaged => {
                    Voter { state: VoterState::Current, ..*voter }
                }
                _ => *voter,
            };
            after.push(Group::of_voters(voters.iter().map(caught_up).collect::<Vec<_>>()));
            during.push(elected(Group { voters, voters_outgoing: group.voters.clone(), ..group }));
            before.push(elected(group));
        }

        let mut before = self.tolerance(before, |node| self.zone_of(node));
        self.add_cuts(&mut before.availability);
        let mut during =
            self.tolerance(during, |node| self.zone_of(node).or(new_zone_of(node))).availability;
        for (node, stopped) in &before.availability.stopped_by_node {
            raise(&mut during.stopped_by_node, *node, *stopped);
        }
        for (zone, stopped) in &before.availability.stopped_by_zone {
            raise(&mut during.stopped_by_zone, zone.clone(), *stopped);
        }

        PlanImpact { before, during, after: self.tolerance(after, new_zone_of) }
    }

    fn tolerance<'z>(
        &self,
        groups: Vec<Group>,
        zone_of: impl Fn(NodeId) -> Option<&'z Zone>,
    ) -> Tolerance {
        let mut replicas_min = usize::MAX;
        let mut zones_min = usize::MAX;
        for group in &groups {
            let live = || group.voters.iter().filter(|voter| voter.state != VoterState::Down);
            let zones: BTreeSet<&Zone> = live().filter_map(|voter| zone_of(voter.node)).collect();
            replicas_min = replicas_min.min(live().count());
            zones_min = zones_min.min(zones.len());
        }
        let replica_count = self.state.ring.replication_factor().as_usize();
        Tolerance {
            availability: Availability::of(groups, replica_count, zone_of),
            replicas_min,
            zones_min,
        }
    }

    /// Accounts for broken links. If two voters cannot reach each other, losing one more node can
    /// stop a partition that still has a live majority.
    fn add_cuts(&self, availability: &mut Availability) {
        let links = Links::of(self.reports);
        let affected = links.affected(self.state);
        let critical = links.critical(&affected);
        for zone in critical.iter().filter_map(|node| self.zone_of(*node)).collect::<BTreeSet<_>>()
        {
            let stopped = links.stopped(&affected, |node| self.zone_of(node) == Some(zone));
            raise(&mut availability.stopped_by_zone, zone.clone(), stopped);
        }
        for node in critical {
            raise(
                &mut availability.stopped_by_node,
                node,
                links.stopped(&affected, |it| it == node),
            );
        }
    }

    /// Returns the availability of group 0.
    pub fn cluster_group(&self) -> Availability {
        let replica_count = self.state.group0.len();
        Availability::of([self.group0()], replica_count, |node| self.zone_of(node))
    }

    /// Returns the groups that have lost their majority, each with its voters that are down.
    pub fn without_majority(&self) -> Vec<(GroupId, Vec<NodeId>)> {
        let groups = self.partition_groups().into_iter();
        let groups = groups.map(|(partition, group)| (GroupId::of_partition(partition), group));
        let stuck = [(GroupId::CLUSTER, self.group0())].into_iter().chain(groups);
        let down = |group: &Group| {
            let voters = group.voters.iter().chain(&group.voters_outgoing);
            voters.map(|it| it.node).filter(|node| !(self.is_live)(*node)).collect()
        };
        stuck.filter(|(_, it)| !it.has_majority()).map(|(id, it)| (id, down(&it))).collect()
    }

    /// Returns the leader of each partition that has a live leader.
    pub fn leaders(&self) -> BTreeMap<PartitionId, NodeId> {
        let led = |(partition, replicas): (PartitionId, Vec<Reported<'_>>)| {
            Some((partition, self.leader(&replicas)?))
        };
        self.replicas().into_iter().filter_map(led).collect()
    }

    /// Returns the live leader that a group's replicas report. If they disagree, the highest term
    /// wins.
    fn leader(&self, replicas: &[Reported<'_>]) -> Option<NodeId> {
        let known = replicas.iter().filter_map(|(_, raft)| Some((raft.term, raft.leader?)));
        known.filter(|(_, leader)| self.replicates(*leader)).max().map(|(_, leader)| leader)
    }

    fn replicas(&self) -> BTreeMap<PartitionId, Vec<Reported<'_>>> {
        let mut reported: BTreeMap<PartitionId, Vec<Reported<'_>>> = BTreeMap::new();
        for (node, report) in self.reports {
            for replica in &report.replicas {
                reported.entry(replica.partition).or_default().push((*node, &replica.raft));
            }
        }
        reported
    }

    fn partition_groups(&self) -> Vec<(PartitionId, Group)> {
        let reported = self.replicas();
        let lag = Lag::of(self.reports, &reported);
        let groups = self.state.ring.partition_bits().partitions().map(|partition| {
            let replicas = reported.get(&partition).map_or(&[][..], Vec::as_slice);
            (partition, self.group(GroupId::of_partition(partition), replicas, &lag))
        });
        groups.collect()
    }

    fn group0(&self) -> Group {
        let reported = self.reports.iter();
        let reported: Vec<Reported<'_>> =
            reported.filter_map(|(node, it)| Some((*node, it.cluster_group.as_ref()?))).collect();
        self.group(GroupId::CLUSTER, &reported, &Lag::default())
    }

    fn stall(&self, node: NodeId) -> Option<Stall> {
        self.reports.get(&node)?.stall()
    }

    fn replicates(&self, node: NodeId) -> bool {
        (self.is_live)(node) && !self.stall(node).is_some_and(Stall::stops_replication)
    }

    /// Returns whether a replica cannot vote without a leader, because its log is in doubt and another
    /// voter is down.
    fn awaits_other_voters(&self, raft: &RaftReport) -> bool {
        let mut voters = raft.voters.iter().chain(&raft.voters_outgoing);
        raft.is_log_in_doubt && !voters.all(|node| self.replicates(*node))
    }

    fn is_full(&self, node: NodeId) -> bool {
        self.reports.get(&node).is_some_and(|report| !report.disk_ok)
    }

    fn zone_of(&self, node: NodeId) -> Option<&Zone> {
        self.state.nodes.get(&node).map(|record| &record.registration.zone)
    }

    /// Returns whether a recovery has continued the partition without this replica. Its term may
    /// still be higher than the survivor's.
    fn is_superseded(&self, group: GroupId, raft: &RaftReport) -> bool {
        let Some(partition) = group.partition() else { return false };
        let replica = ReplicaId(raft.replica);
        self.state.recoveries.iter().any(|recovery| recovery.supersedes(partition, replica))
    }

    /// Describes a group using the newest reported configuration, or else the cluster state.
    fn group(&self, group: GroupId, replicas: &[Reported<'_>], lag: &Lag) -> Group {
        // A replica that was set aside does not reflect the group's state.
        let in_history = || replicas.iter().filter(|(_, raft)| !raft.is_set_aside);
        let commit = in_history().map(|(_, raft)| raft.commit).max().unwrap_or(0);
        let leaders = replicas.iter().filter(|(_, raft)| raft.role == RaftRole::Leader);
        let leader = leaders.max_by_key(|(_, raft)| raft.term);
        let first = leader.map_or(0, |(_, raft)| raft.first);

        let is_behind = |node: NodeId, raft: &RaftReport| {
            let lag_max = if lag.far_behind.contains(&node) { 0 } else { lag.entries_max(leader) };
            // A leader truncates entries that its followers have stored, but may not have applied.
            let needs_snapshot = raft.last.max(raft.applied).saturating_add(1) < first;
            raft.applied.saturating_add(lag_max) < commit || needs_snapshot
        };

        let has_leader = self.leader(replicas).is_some();
        let voter = |node: &NodeId| {
            let own = replicas.iter().find(|(holder, _)| holder == node);
            let state = match own {
                _ if !self.replicates(*node) => VoterState::Down,
                // An empty replica cannot vote, but a leader, if there is one, will send it a
                // snapshot.
                Some((_, raft)) if raft.is_set_aside || (raft.applied == 0 && !has_leader) => {
                    VoterState::Down
                }
                Some((_, raft)) if !has_leader && self.awaits_other_voters(raft) => {
                    VoterState::Down
                }
                Some((_, raft)) if raft.is_damaged => VoterState::Damaged,
                Some((_, raft)) if raft.is_log_in_doubt => VoterState::Behind,
                Some((_, raft)) if is_behind(*node, raft) => VoterState::Behind,
                _ if self.stall(*node).is_some() => VoterState::Behind,
                None if self.reports.contains_key(node) => VoterState::Behind,
                _ if group != GroupId::CLUSTER && self.is_full(*node) => VoterState::Full,
                Some(_) | None => VoterState::Current,
            };
            Voter { node: *node, state }
        };
        let voters = |nodes: &[NodeId]| nodes.iter().map(voter).collect::<Vec<_>>();

        let with_voters = in_history()
            .filter(|(_, raft)| !raft.voters.is_empty() && !self.is_superseded(group, raft));
        let Some((_, newest)) = with_voters.max_by_key(|(_, raft)| (raft.applied, raft.term))
        else {
            let state = self.state;
            let known =
                group.partition().map_or_else(|| state.group0.clone(), |it| state.voters(it));
            let nodes: Vec<NodeId> = known.iter().map(|member| member.node).collect();
            return Group::of_voters(voters(&nodes));
        };

        Group {
            voters: voters(&newest.voters),
            voters_outgoing: voters(&newest.voters_outgoing),
            has_leader,
        }
    }
}

/// The limits on follower lag.
#[derive(Default)]
struct Lag {
    /// For each leader's node, the number of entries that a follower may lack in one partition.
    entries_max: BTreeMap<NodeId, u64>,
    /// The nodes whose lag is tolerable per partition, but not in total.
    far_behind: BTreeSet<NodeId>,
}

impl Lag {
    fn of(reports: &Reports, replicas: &BTreeMap<PartitionId, Vec<Reported<'_>>>) -> Self {
        let entries_max = reports.iter().map(|(node, it)| (*node, entries_max(it))).collect();
        let mut lag = Self { entries_max, far_behind: BTreeSet::new() };
        let mut sums: BTreeMap<NodeId, f64> = BTreeMap::new();
        for replicas in replicas.values() {
            let leaders = replicas.iter().filter(|(_, raft)| raft.role == RaftRole::Leader);
            let leader = leaders.max_by_key(|(_, raft)| raft.term);
            let commit = leader.map_or(0, |(_, raft)| raft.commit);
            for (node, raft) in replicas.iter().filter(|(_, raft)| raft.role == RaftRole::Follower)
            {
                let share =
                    commit.saturating_sub(raft.applied) as f64 / lag.entries_max(leader) as f64;
                *sums.entry(*node).or_default() += share.min(1.0);
            }
        }
        sums.retain(|_, sum| *sum > BEHIND_PER_NODE);
        lag.far_behind = sums.into_keys().collect();
        lag
    }

    fn entries_max(&self, leader: Option<&Reported<'_>>) -> u64 {
        leader.and_then(|(node, _)| self.entries_max.get(node)).copied().unwrap_or(BEHIND_ENTRIES)
    }
}

/// Fills in the leaders that partitions have elected since `reports` were collected. A leadership
/// transfer leaves a partition leaderless for a few milliseconds, which is not an outage.
pub fn add_later_leaders(reports: &mut Reports, later: &Reports) {
    for (node, report) in reports {
        let replicas = later.get(node).into_iter().flat_map(|later| &later.replicas);
        let later: BTreeMap<_, _> = replicas.map(|it| (it.partition, &it.raft)).collect();
        for replica in report.replicas.iter_mut().filter(|it| it.raft.leader.is_none()) {
            if let Some(raft) = later.get(&replica.partition).filter(|it| it.leader.is_some()) {
                replica.raft = (*raft).clone();
            }
        }
    }
}

fn raise<K: Ord>(counts: &mut BTreeMap<K, u32>, key: K, count: u32) {
    if count > counts.get(&key).copied().unwrap_or(0) {
        counts.insert(key, count);
    }
}

/// Returns how many entries a follower may lack when this node leads, based on the node's mean
/// entry size.
fn entries_max(report: &NodeReport) -> u64 {
    let logs = report.replicas.iter().map(|it| (it.raft.last + 1).saturating_sub(it.raft.first));
    let entry_bytes = report.log_bytes / logs.sum::<u64>().max(1);
    (BEHIND_BYTES / entry_bytes.max(1)).clamp(1, BEHIND_ENTRIES)
}
