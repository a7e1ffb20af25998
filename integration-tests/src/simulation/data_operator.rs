//! The operator who looks after the data: it starts scrubs, chooses between replicas that differ, and
//! discards the keys that no replica can read. It keeps working after the faults are healed.

use std::ops::Range;

use kvcore::cluster::ClusterCommand;
use kvcore::decisions::unreadable::{absent_holders, stuck_partitions};
use kvcore::rebuild::Discard;
use kvcore::{Event, GroupId};

use super::profile::{MILLIS, SECONDS};
use super::world::{SimEvent, World};

const INTERVAL: Range<u64> = 200 * MILLIS..2 * SECONDS;

impl World {
    pub(super) fn data_operator_step(&mut self) {
        let wait = self.rng.within(&INTERVAL);
        self.after(wait, SimEvent::DataOperator);

        if self.setup.profile.has_discards() {
            self.discard_unreadable();
        }
        if !self.setup.profile.has_wrong_rows() {
            return;
        }

        for partition in self.initial_state.ring.partition_bits().partitions() {
            if self.rng.chance(500) {
                self.choose_replicas(GroupId::of_partition(partition));
            }
        }
        if let Some((leader, _)) = self.leader_of(GroupId::CLUSTER)
            && !self.are_scrubs_over
            && self.rng.chance(600)
        {
            self.send_command(leader, ClusterCommand::Scrub { at_ms: 0 });
        }
    }

    /// Discards what no replica can read, as `kvctl scrub --discard-unreadable` does.
    pub fn discard_unreadable(&mut self) {
        let Some(state) = self.oracle.cluster().cloned() else { return };
        let reports = self.reports();
        for (partition, (node, raft)) in stuck_partitions(&reports) {
            let absent = absent_holders(&state, &reports, (partition, raft));
            let is_allowed = absent.awaited.is_empty() && absent.lost.is_empty();
            if let Some(node) = self.number_of(node).filter(|_| is_allowed) {
                let discard = Discard { partition, evicted: Vec::new() };
                self.deliver(node, Event::DiscardUnreadable(discard));
            }
        }
    }

    /// Ends a dispute, as `kvctl scrub --repair` does. The operator knows which replicas are wrong. If
    /// all voters are, it keeps the leader's data.
    fn choose_replicas(&mut self, group: GroupId) {
        let Some((leader, summary)) = self.leader_of(group) else { return };
        let is_disputed = !summary.state.disputed().is_empty();
        let Some(difference) = summary.difference.filter(|_| is_disputed) else { return };

        let compared = difference.matching.iter().flatten();
        let compared: Vec<usize> = compared.filter_map(|node| self.number_of(*node)).collect();
        let has_right_voter = !self.wrong_rows.without_right_voter.contains(&group);
        let (replaced, kept): (Vec<usize>, Vec<usize>) = match has_right_voter {
            true => compared.iter().partition(|node| self.is_wrong(**node, group)),
            false => compared.iter().partition(|node| **node != leader),
        };

        let is_source = |node: &usize| {
            let summary = self.summary(*node, group);
            summary.is_some_and(|it| !it.is_damaged && it.configuration.is_voter(it.replica))
        };
        if !kept.iter().any(is_source) {
            return;
        }
        for node in replaced {
            self.counters.replicas_chosen_against += 1;
            self.deliver(node, Event::ReplaceData { group });
        }
    }
}
