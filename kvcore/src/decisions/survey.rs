//! Which replicas live, and hence what can be served: the cluster state held against what nodes report.

use std::collections::{BTreeMap, BTreeSet};

use placement::{Availability, Group, NodeId, PartitionId, Voter, VoterState, Zone};

use super::links::Links;
use crate::cluster::ClusterState;
use crate::ids::GroupId;
use crate::report::{NodeReport, Part, RaftReport, Reports};
use crate::settings::BEHIND_BYTES;

/// A voter is behind when it lacks more log entries than this, or any that its leader does not have any more.
/// Reports are not of one moment, and what is written in between is no lag: the bound is chosen to be well above
/// that, not measured.
const BEHIND_ENTRIES: u64 = 10_000;

/// The cluster as one node sees it.
pub struct Survey<'a, F> {
    /// The cluster state.
    pub state: &'a ClusterState,
    /// What nodes say of their replicas: those of all, or of the asking node alone.
    pub reports: &'a Reports,
    /// Whether a node lives.
    pub is_live: F,
}

/// A replica and the node that reports it.
type Reported<'a> = (NodeId, &'a RaftReport);

impl<F: Fn(NodeId) -> bool> Survey<'_, F> {
    /// What of the partitions can be served.
    pub fn partitions(&self) -> Availability {
        let copies = self.state.ring.replication_factor().as_usize();
        let groups = self.partition_groups().into_iter().map(|(_, group)| group);
        let mut availability = Availability::of(groups, copies, |node| self.zone_of(node));
        self.add_cuts(&mut availability);
        availability
    }

    /// Where two voters cannot reach each other, the loss of one more node can stop a partition that keeps its majority.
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

    /// Whether the group that replicates the cluster state can decide.
    pub fn cluster_group(&self) -> Availability {
        let copies = self.state.group0.len();
        Availability::of([self.group0()], copies, |node| self.zone_of(node))
    }

    /// The groups that have lost their majority, each with those of its voters that are down.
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

    /// The partitions that have a live leader, with it.
    pub fn leaders(&self) -> BTreeMap<PartitionId, NodeId> {
        let led = |(partition, replicas): (PartitionId, Vec<Reported<'_>>)| {
            Some((partition, self.leader(&replicas)?))
        };
        self.replicas().into_iter().filter_map(led).collect()
    }

    /// The leader that a group's replicas name, the newest if they differ.
    fn leader(&self, replicas: &[Reported<'_>]) -> Option<NodeId> {
        let known = replicas.iter().filter_map(|(_, raft)| Some((raft.term, raft.leader?)));
        known.filter(|(_, leader)| (self.is_live)(*leader)).max().map(|(_, leader)| leader)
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
        let lag_max = self.reports.iter().map(|(node, it)| (*node, entries_max(it))).collect();
        let groups = self.state.ring.partition_bits().partitions().map(|partition| {
            let replicas = reported.get(&partition).map_or(&[][..], Vec::as_slice);
            (partition, self.group(GroupId::of_partition(partition), replicas, &lag_max))
        });
        groups.collect()
    }

    fn group0(&self) -> Group {
        let reported = self.reports.iter();
        let reported: Vec<Reported<'_>> =
            reported.filter_map(|(node, it)| Some((*node, it.cluster_group.as_ref()?))).collect();
        self.group(GroupId::CLUSTER, &reported, &BTreeMap::new())
    }

    fn is_full(&self, node: NodeId) -> bool {
        self.reports.get(&node).is_some_and(|report| !report.disk_ok)
    }

    fn zone_of(&self, node: NodeId) -> Option<&Zone> {
        self.state.nodes.get(&node).map(|record| &record.registration.zone)
    }

    /// A group by the newest configuration that is reported, else by the cluster state. `lag_max` has the entries that
    /// the followers of each node may lack.
    fn group(
        &self,
        group: GroupId,
        replicas: &[Reported<'_>],
        lag_max: &BTreeMap<NodeId, u64>,
    ) -> Group {
        // What was set aside tells nothing of the group.
        let followed = || replicas.iter().filter(|(_, raft)| !raft.is_set_aside);
        let commit = followed().map(|(_, raft)| raft.commit).max().unwrap_or(0);
        let leaders = replicas.iter().filter(|(_, raft)| raft.part == Part::Leader);
        let leader = leaders.max_by_key(|(_, raft)| raft.term);
        let first = leader.map_or(0, |(_, raft)| raft.first);
        let lag_max = leader.and_then(|(node, _)| lag_max.get(node)).unwrap_or(&BEHIND_ENTRIES);
        let is_behind =
            |raft: &RaftReport| raft.applied + lag_max < commit || raft.applied + 1 < first;
        let has_leader = self.leader(replicas).is_some();
        let voter = |node: &NodeId| {
            let own = replicas.iter().find(|(holder, _)| holder == node);
            let state = match own {
                _ if !(self.is_live)(*node) => VoterState::Down,
                // An empty replica has no vote, but a leader that is there fills it.
                Some((_, raft)) if raft.is_set_aside || (raft.applied == 0 && !has_leader) => {
                    VoterState::Down
                }
                Some((_, raft)) if is_behind(raft) => VoterState::Behind,
                None if self.reports.contains_key(node) => VoterState::Behind,
                _ if group != GroupId::CLUSTER && self.is_full(*node) => VoterState::Full,
                Some(_) | None => VoterState::Current,
            };
            Voter { node: *node, state }
        };
        let voters = |nodes: &[NodeId]| nodes.iter().map(voter).collect::<Vec<_>>();
        let with_voters = followed().filter(|(_, raft)| !raft.voters.is_empty());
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

fn raise<K: Ord>(counts: &mut BTreeMap<K, u32>, key: K, count: u32) {
    if count > counts.get(&key).copied().unwrap_or(0) {
        counts.insert(key, count);
    }
}

/// How many entries a follower of this node may lack.
fn entries_max(report: &NodeReport) -> u64 {
    let logs = report.replicas.iter().map(|it| (it.raft.last + 1).saturating_sub(it.raft.first));
    let entry_bytes = report.log_bytes / logs.sum::<u64>().max(1);
    (BEHIND_BYTES / entry_bytes.max(1)).clamp(1, BEHIND_ENTRIES)
}
