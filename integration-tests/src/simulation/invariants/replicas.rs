//! Invariants of replicas. They are checked after every turn and every start.

use std::time::Duration;

use kvcore::configuration::Configuration;
use kvcore::group::{GroupSummary, Role};
use kvcore::{GroupId, LogIndex, ReplicaId};

use super::oracle::digest_of_cluster;
use crate::simulation::node::ObservedReplica;
use crate::simulation::report::Violation;
use crate::simulation::world::World;

impl World {
    /// Checks that each replica on a starting node is in a state that its group has been in.
    pub fn audit_start(&mut self, number: usize) -> Result<(), Violation> {
        let Some(process) = &self.nodes[number].process else { return Ok(()) };
        for summary in process.core.summaries() {
            self.learn_discard(number, &summary)?;
            self.audit_state(number, &summary)?;
            self.audit_trust(number, &summary)?;
            self.counters.restarts_needing_snapshots += u64::from(summary.needs_snapshot.is_some());
            let process = self.nodes[number].process.as_mut().expect("it runs");
            process.observed.insert(summary.group, seen(&summary));
        }
        Ok(())
    }

    /// Checks everything that a turn may have changed on a node.
    pub fn audit(&mut self, number: usize, installing: &[GroupId]) -> Result<(), Violation> {
        let Some(process) = &self.nodes[number].process else { return Ok(()) };
        let summaries = process.core.summaries();
        for summary in &summaries {
            self.stale_reads_never_understate_their_age(number, summary.group)?;
            self.learn_discard(number, summary)?;
            let before = self.nodes[number]
                .process
                .as_ref()
                .and_then(|process| process.observed.get(&summary.group));
            let before = before.copied().filter(|before| before.replica == summary.replica);
            if before == Some(seen(summary)) {
                continue;
            }

            if before.is_none() {
                self.i10_only_allocated_replicas_are_created(
                    number,
                    summary.group,
                    summary.replica,
                )?;
            }
            self.audit_entries(number, summary, before, installing)?;
            self.note_verdicts(number, summary, before);
            self.note_promise(number, summary, before);
            // I25: a rebuild changes the generation, but not the state at the applied index.
            let data = (summary.applied, summary.generation);
            if before.is_none_or(|before| (before.applied, before.generation) != data) {
                self.audit_state(number, summary)?;
            }
            self.audit_leader(number, summary, before)?;
            i8_a_removed_replica_stops(number, summary)?;

            let process = self.nodes[number].process.as_mut().expect("it runs");
            process.observed.insert(summary.group, seen(summary));
        }

        for summary in &summaries {
            self.audit_trust(number, summary)?;
        }

        let holds = |group: GroupId, seen: &ObservedReplica| {
            summaries
                .iter()
                .any(|summary| summary.group == group && summary.replica == seen.replica)
        };
        let process = self.nodes[number].process.as_mut().expect("it runs");
        let ended: Vec<(GroupId, ObservedReplica)> =
            process.observed.extract_if(.., |group, seen| !holds(*group, seen)).collect();
        for (group, seen) in ended {
            self.i9_only_unneeded_replicas_are_destroyed(number, group, seen.replica)?;
        }

        self.only_group0_raises_the_level(number)?;
        i6_epochs_never_decrease(self, number)
    }

    /// Checks that a replica does not serve data that is known to be wrong or outdated.
    fn audit_trust(&self, number: usize, summary: &GroupSummary) -> Result<(), Violation> {
        self.i25_serving_replicas_have_every_discard(number, summary)?;
        self.i28_an_outvoted_replica_is_closed(number, summary)
    }

    /// Checks that a replica has applied every entry that was visible to clients before its
    /// `complete_at` time.
    fn stale_reads_never_understate_their_age(
        &self,
        number: usize,
        group: GroupId,
    ) -> Result<(), Violation> {
        let node = &self.nodes[number];
        let gate = node.process.as_ref().and_then(|process| process.gates.get(&group));
        let Some((gate, at)) = gate.and_then(|gate| Some((gate, gate.complete_at()?))) else {
            return Ok(());
        };

        // Allow one microsecond for clock rounding.
        let complete_time = node.clock.sim_time(at, 0).saturating_sub(1000);
        let known = self.oracle.last_before(group, complete_time);
        let applied = gate.applied();
        if applied.get() >= known {
            return Ok(());
        }

        let seen =
            format!("n{number}: group {group} is at {applied}, and {known} was known {at:?}");
        Err(Violation::new("stale reads", seen))
    }

    fn audit_entries(
        &mut self,
        number: usize,
        summary: &GroupSummary,
        before: Option<ObservedReplica>,
        installing: &[GroupId],
    ) -> Result<(), Violation> {
        let group = summary.group;
        let truncated = LogIndex(summary.first.get() - 1);
        let applied_before = before.map_or(truncated, |before| before.applied);

        // A damaged replica may install a snapshot at the index that it has already applied.
        let disk = &self.nodes[number].disk;
        let was_damaged = group.partition().is_some_and(|partition| disk.was_damaged(partition))
            || before.is_some_and(|before| before.needs_snapshot);
        let is_ahead = truncated > applied_before || was_damaged && truncated == applied_before;
        let installed = installing.contains(&group) && is_ahead;

        let applied_before = applied_before.max(self.oracle.initial_index(group));
        for index in applied_before.get() + 1..=summary.applied.get() {
            let by_snapshot = installed && index <= truncated.get();
            if by_snapshot && index <= self.oracle.last(group) {
                continue;
            }

            let Some(entry) = self.nodes[number].disk.entry(group, index).cloned() else {
                let seen = format!("n{number} applied {index} of group {group}, not in its log");
                return Err(Violation::new("I4", seen));
            };
            if entry.get_entry_type() != raft::eraftpb::EntryType::EntryNormal
                && index > self.oracle.last(group)
            {
                self.counters.configuration_changes += 1;
            }

            let is_new = index > self.oracle.last(group);
            self.oracle.applied(group, &entry, self.now)?;
            if is_new && group == GroupId::CLUSTER {
                let steps = self.oracle.cluster_steps();
                self.the_floor_comes_first(&entry, &steps)?;
                for pair in steps.windows(2) {
                    self.audit_level(&pair[1])?;
                    self.audit_plans(&pair[0], &pair[1])?;
                }
            }
        }

        let process = self.nodes[number].process.as_ref();
        let is_rebuilt =
            process.is_some_and(|it| it.rebuilt.contains(&(group, summary.generation)));
        i10_only_snapshots_change_the_generation(number, summary, before, installed || is_rebuilt)?;
        if installed {
            self.counters.snapshots_installed += 1;
        } else if before.is_some_and(|before| before.first < summary.first) {
            self.counters.truncations += 1;
        }
        Ok(())
    }

    /// Compares a replica's state with the oracle.
    fn audit_state(&mut self, number: usize, summary: &GroupSummary) -> Result<(), Violation> {
        let node_name = format!("n{number}");
        let group = summary.group;
        let applied = summary.applied.get();
        let tables = self.nodes[number].disk.visible();
        let stored = tables.replicas.get(&group).map(|it| it.progress.applied.index);
        if stored != Some(summary.applied) {
            let seen = format!("{node_name}: group {group} applied {applied}, stored {stored:?}");
            return Err(Violation::new("I5", seen));
        }
        self.i18_the_gate_covers_all_locks(number, group)?;
        let digest = match group.partition() {
            Some(partition) => tables.digest(partition),
            None => tables.cluster.as_ref().map(|state| digest_of_cluster(state)),
        };
        // A discard's rows are checked once it is durable.
        let is_exempt =
            self.update_taint(number, group) || self.pending_discard(number, summary).is_some();
        if let Some(digest) = digest.filter(|_| applied > 0 && !is_exempt) {
            self.oracle.check_digest(group, applied, digest, &node_name)?;
        }
        if applied > 0 {
            let configuration = &summary.configuration;
            let known = self.oracle.configuration(group).cloned();
            if self.oracle.check_configuration(group, applied, configuration, &node_name)? {
                self.audit_configuration(summary, known.as_ref())?;
            }
        }
        Ok(())
    }

    fn audit_leader(
        &mut self,
        number: usize,
        summary: &GroupSummary,
        before: Option<ObservedReplica>,
    ) -> Result<(), Violation> {
        if summary.role != Role::Leader {
            return Ok(());
        }

        let group = summary.group;
        if summary.configuration.is_joint() {
            self.on_joint_leader(number, summary);
        }

        let term = (group, self.oracle.recoveries(group, summary.replica), summary.term);
        let holder = *self.terms.entry(term).or_insert(summary.replica);
        i8_one_leader_per_term(summary, holder)?;
        if self.leaders.insert(group, summary.replica) != Some(summary.replica) {
            self.counters.leader_changes += 1;
        }

        let Some(before) = before else { return Ok(()) };
        if before.role == Role::Leader
            && before.term == summary.term
            && before.commit < summary.commit
        {
            self.i8_a_quorum_of_voters_has_it_durably(number, summary)?;
        }
        if is_outside(summary) {
            self.counters.leaders_outside += u64::from(!before.outside);
            self.i8_no_lease_outside(number, summary)?;
        }
        Ok(())
    }

    /// I8: an entry that a leader commits is durable on a quorum of voters. Learners and replaced
    /// replicas do not count, and a wiped replica counts only for the entries that it had.
    fn i8_a_quorum_of_voters_has_it_durably(
        &self,
        number: usize,
        summary: &GroupSummary,
    ) -> Result<(), Violation> {
        let group = summary.group;
        let index = summary.commit.get();
        let Some(entry) = self.nodes[number].disk.entry(group, index) else { return Ok(()) };
        if entry.get_entry_type() != raft::eraftpb::EntryType::EntryNormal {
            // A configuration change may have been committed by the quorum of the previous
            // configuration.
            return Ok(());
        }

        let term = entry.term;
        // A disk can be wiped while its acknowledgement is on the way.
        let has_it = |replica: ReplicaId| {
            let mut disks = self.nodes.iter().map(|node| &node.disk).chain(&self.wiped_disks);
            disks.any(|disk| disk.durable().holds(group, replica, index, term))
        };
        let quorum = |voters: &[ReplicaId]| {
            let holders = voters.iter().filter(|replica| has_it(**replica)).count();
            voters.is_empty() || 2 * holders > voters.len()
        };
        let Configuration { voters, voters_outgoing, .. } = &summary.configuration;
        if quorum(voters) && quorum(voters_outgoing) {
            return Ok(());
        }

        // If this turn applied a configuration change, earlier entries were committed under the
        // previous configuration.
        if summary.applied.get() > 0 && self.applied_configuration_change(number, summary) {
            return Ok(());
        }

        let seen = format!(
            "n{number} committed {index} of group {group} in term {term} without a quorum of \
             {voters:?} and {voters_outgoing:?}: {}",
            self.dump_state()
        );
        Err(Violation::new("I8", seen))
    }

    fn applied_configuration_change(&self, number: usize, summary: &GroupSummary) -> bool {
        let Some(process) = &self.nodes[number].process else { return false };
        let before = process.observed.get(&summary.group).map_or(LogIndex(0), |seen| seen.applied);
        let before = before.max(self.oracle.initial_index(summary.group)).get();
        (before + 1..=summary.applied.get()).any(|index| {
            self.nodes[number].disk.entry(summary.group, index).is_some_and(|entry| {
                entry.get_entry_type() != raft::eraftpb::EntryType::EntryNormal
            })
        })
    }

    /// I8: a leader outside its configuration holds no lease, and begins no read.
    fn i8_no_lease_outside(&self, number: usize, summary: &GroupSummary) -> Result<(), Violation> {
        let node = &self.nodes[number];
        let Some(process) = &node.process else { return Ok(()) };
        let Some(gate) = process.gates.get(&summary.group) else { return Ok(()) };
        let ticket = gate.begin_read(node.clock.local(self.now), Duration::ZERO);
        if ticket.is_none() && gate.begin_unconfirmed_read().is_none() {
            return Ok(());
        }
        let seen = format!("n{number} serves reads of group {} from outside", summary.group);
        Err(Violation::new("I8", seen))
    }

    /// Returns whether a node leads a group without being a voter in its applied configuration.
    pub fn leads_from_outside(&self, number: usize, group: GroupId) -> bool {
        let process = self.nodes[number].process.as_ref();
        process.and_then(|process| process.observed.get(&group)).is_some_and(|seen| seen.outside)
    }
}

fn seen(summary: &GroupSummary) -> ObservedReplica {
    ObservedReplica {
        replica: summary.replica,
        applied: summary.applied,
        commit: summary.commit,
        first: summary.first,
        term: summary.term,
        role: summary.role,
        outside: is_outside(summary),
        generation: summary.generation,
        needs_snapshot: summary.needs_snapshot.is_some(),
    }
}

/// I8: a replica stops once it has applied its own removal.
fn i8_a_removed_replica_stops(number: usize, summary: &GroupSummary) -> Result<(), Violation> {
    if summary.applied.get() == 0 || summary.configuration.contains(summary.replica) {
        return Ok(());
    }
    let seen = format!("n{number} keeps running after its removal: {summary:?}");
    Err(Violation::new("I8", seen))
}

/// I10: a replica's generation changes only when it installs a snapshot.
fn i10_only_snapshots_change_the_generation(
    number: usize,
    summary: &GroupSummary,
    before: Option<ObservedReplica>,
    installed: bool,
) -> Result<(), Violation> {
    if installed || before.is_none_or(|before| before.generation == summary.generation) {
        return Ok(());
    }
    let seen = format!("n{number} changed its generation without a snapshot: {summary:?}");
    Err(Violation::new("I10", seen))
}

fn is_outside(summary: &GroupSummary) -> bool {
    summary.role == Role::Leader && !summary.configuration.is_voter(summary.replica)
}

/// At most one replica leads a group in a term.
fn i8_one_leader_per_term(summary: &GroupSummary, holder: ReplicaId) -> Result<(), Violation> {
    if holder == summary.replica {
        return Ok(());
    }
    let seen = format!(
        "replicas {holder} and {} both led group {} in term {}",
        summary.replica, summary.group, summary.term
    );
    Err(Violation::new("I8", seen))
}

/// I6: a node's epoch never decreases, and matches an epoch that group 0 committed.
fn i6_epochs_never_decrease(world: &mut World, number: usize) -> Result<(), Violation> {
    let Some(process) = &mut world.nodes[number].process else { return Ok(()) };
    let Some(view) = process.core.view() else { return Ok(()) };
    let epoch = view.epoch();
    let checksum = view.ring.checksum();
    let before = std::mem::replace(&mut process.epoch, epoch.get());

    let history = world.oracle.cluster().map_or(&[][..], |state| &state.epochs);
    let is_known = history.iter().any(|line| line.epoch == epoch && line.checksum == checksum);
    if is_known && before <= epoch.get() {
        return Ok(());
    }

    let revision = view.revision;
    let seen = format!("n{number} has epoch {epoch} at revision {revision} after {before}");
    Err(Violation::new("I6", seen))
}
