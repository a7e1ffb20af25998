//! Computes which Raft groups the live nodes can serve, and which groups the loss of one more node
//! or zone would stop.
//!
//! This module counts voter majorities and does not use the ring. The caller supplies the voters,
//! from the groups' configurations if they are known, and otherwise from the ring's owners.

use std::collections::BTreeMap;

use crate::ids::{NodeId, Zone};

/// The health of a voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VoterState {
    /// Alive and caught up.
    Current,
    /// Alive, but far behind on the log. It protects against a loss only after it has caught up.
    Behind,
    /// Alive, but its disk has no free space for new values.
    Full,
    /// Alive and voting, but its data is unreadable until a snapshot has replaced it.
    Damaged,
    /// Not responding.
    Down,
}

/// A voter of a Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Voter {
    /// The node that hosts the voter.
    pub node: NodeId,
    /// The voter's health.
    pub state: VoterState,
}

/// The current state of a Raft group.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Group {
    /// The voters. In a joint configuration, the incoming voters.
    pub voters: Vec<Voter>,
    /// The outgoing voters of a joint configuration, which also need a majority.
    pub voters_outgoing: Vec<Voter>,
    /// Whether the group has a leader.
    pub has_leader: bool,
}

impl Group {
    /// Creates a group that has a leader if a majority of its voters is alive.
    pub fn of_voters(voters: Vec<Voter>) -> Self {
        let group = Self { voters, voters_outgoing: Vec::new(), has_leader: false };
        Self { has_leader: group.has_majority(), ..group }
    }

    /// Returns whether a majority of the voters is alive, including voters that are behind.
    pub fn has_majority(&self) -> bool {
        self.is_majority(|voter| voter.state != VoterState::Down)
    }

    fn is_majority(&self, counts: impl Fn(&Voter) -> bool) -> bool {
        let has_quorum =
            |half: &[Voter]| half.iter().filter(|voter| counts(voter)).count() > half.len() / 2;
        has_quorum(&self.voters)
            && (self.voters_outgoing.is_empty() || has_quorum(&self.voters_outgoing))
    }

    /// A voter that is behind may need a snapshot, which a damaged one cannot send.
    fn is_unreadable(&self) -> bool {
        let has =
            |state| self.voters.iter().chain(&self.voters_outgoing).any(|it| it.state == state);
        has(VoterState::Damaged) && !has(VoterState::Current) && !has(VoterState::Full)
    }

    /// Returns whether the group can serve only reads, for lack of disk space.
    fn is_read_only(&self) -> bool {
        !self.is_majority(|voter| !matches!(voter.state, VoterState::Down | VoterState::Full))
    }

    /// Returns whether the group immediately has a working majority after losing the voters in
    /// `is_lost`, so that it can keep serving what it serves now.
    fn survives(&self, is_lost: impl Fn(NodeId) -> bool) -> bool {
        let is_read_only = self.is_read_only();
        self.is_majority(|voter| {
            let is_usable = voter.state == VoterState::Current
                || (is_read_only && voter.state == VoterState::Full);
            is_usable && !is_lost(voter.node)
        })
    }

    fn live_nodes(&self) -> impl Iterator<Item = NodeId> {
        let voters = self.voters.iter().chain(&self.voters_outgoing);
        voters.filter(|voter| voter.state != VoterState::Down).map(|voter| voter.node)
    }
}

/// The current availability of a set of groups, and the impact of one more loss.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Availability {
    /// Number of groups.
    pub groups: u32,
    /// Groups that are unavailable because they have no majority or no leader.
    pub without_leader: u32,
    /// Groups without a leader that have a majority, and so will elect a leader automatically.
    pub electing: u32,
    /// Groups that count as without a leader because every live voter is damaged or behind. They have a majority.
    pub unreadable: u32,
    /// Groups that have a leader but reject new values, because too many voters have full disks.
    pub read_only: u32,
    /// Groups with fewer live, caught-up voters than the replication factor.
    pub under_replicated: u32,
    /// For each live node, the number of groups in which it is behind or damaged. Zero counts are omitted.
    pub behind_by_node: BTreeMap<NodeId, u32>,
    /// For each live node, the number of groups in which it is damaged. Zero counts are omitted.
    pub damaged_by_node: BTreeMap<NodeId, u32>,
    /// For each node, the number of groups that its loss would stop. Zero counts are omitted.
    pub stopped_by_node: BTreeMap<NodeId, u32>,
    /// For each zone, the number of groups that its loss would stop. Zero counts are omitted.
    pub stopped_by_zone: BTreeMap<Zone, u32>,
}

impl Availability {
    /// Computes the availability of `groups`, each of which should have `replicas` voters. If
    /// `zone_of` returns `None`, the node is not affected by the loss of any zone.
    pub fn of<'a>(
        groups: impl IntoIterator<Item = Group>,
        replicas: usize,
        zone_of: impl Fn(NodeId) -> Option<&'a Zone>,
    ) -> Self {
        let mut all = Self::default();
        for group in groups {
            all.groups += 1;
            let has_majority = group.has_majority();
            let is_caught_up =
                |it: &&Voter| matches!(it.state, VoterState::Current | VoterState::Full);
            let current = group.voters.iter().filter(is_caught_up).count();
            all.under_replicated += u32::from(current < replicas);
            let is_behind =
                |it: &&Voter| matches!(it.state, VoterState::Behind | VoterState::Damaged);
            for voter in group.voters.iter().filter(is_behind) {
                *all.behind_by_node.entry(voter.node).or_default() += 1;
            }

            for voter in group.voters.iter().filter(|it| it.state == VoterState::Damaged) {
                *all.damaged_by_node.entry(voter.node).or_default() += 1;
            }

            if has_majority && group.is_unreadable() {
                all.without_leader += 1;
                all.unreadable += 1;
                continue;
            }
            if !(has_majority && group.has_leader) {
                all.without_leader += 1;
                all.electing += u32::from(has_majority);
                continue;
            }
            all.read_only += u32::from(group.is_read_only());

            let mut nodes: Vec<NodeId> = group.live_nodes().collect();
            nodes.sort_unstable();
            nodes.dedup();
            let mut zones: Vec<&Zone> = nodes.iter().filter_map(|node| zone_of(*node)).collect();
            zones.sort_unstable();
            zones.dedup();

            for node in nodes {
                if !group.survives(|lost| lost == node) {
                    *all.stopped_by_node.entry(node).or_default() += 1;
                }
            }
            for zone in zones {
                if !group.survives(|lost| zone_of(lost) == Some(zone)) {
                    *all.stopped_by_zone.entry(zone.clone()).or_default() += 1;
                }
            }
        }
        all
    }

    /// Returns the number of groups that have lost their majority.
    pub fn without_majority(&self) -> u32 {
        self.without_leader - self.electing - self.unreadable
    }

    /// Returns the number of groups that have a leader and a majority.
    pub fn with_leader(&self) -> u32 {
        self.groups - self.without_leader
    }
}

#[cfg(test)]
mod tests;
