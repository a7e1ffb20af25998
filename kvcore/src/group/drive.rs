//! Taking from raft-rs what it wants done, until there is nothing left.

use std::sync::Arc;

use protobuf::Message as _;
use raft::eraftpb::{ConfChangeV2, Entry, EntryType};

use super::change::ChangeContext;
use super::propose::Outcomes;
use super::replica::{Held, Machine, Replica};
use super::rows::{TurnRecords, Unavailable};
use super::turn::Turn;
use crate::cluster::{self, ClusterCommand, ClusterOutcome, ViewChange};
use crate::codec;
use crate::event::Effect;
use crate::ids::{LogIndex, LogPosition, ReplicaId, Revision, SyncId, Term};
use crate::level::Level;
use crate::partition::{self, EntryPayload, WriteOutcome};
use crate::storage::{Store, StoreError, Unreadable, WriteOp};

/// So many changes are written one by one before group 0's state is written as a whole again.
const CHANGES_KEPT_MAX: usize = 64;
/// A group is left to its next turn after this many readies, so that others are served.
const READIES_PER_TURN: usize = 32;

impl<R> Replica<R> {
    /// Carries out what raft-rs wants. Returns whether more is left for the next turn.
    ///
    /// # Errors
    /// The store's error, which stops the node.
    pub fn drive<S: Store>(
        &mut self,
        turn: &mut Turn<'_, R>,
        disk: &S,
    ) -> Result<bool, StoreError> {
        self.stir();
        self.check_memory()?;
        if self.verifier.is_at_boundary() {
            return Ok(true);
        }
        self.apply(turn, disk)?;
        self.advance_applied();
        self.propose_waiting(turn);
        if !self.is_leader() {
            self.refuse_reads(turn);
        }
        self.start_round(turn);
        let mut readies = 0;
        while !self.verifier.is_at_boundary() && self.raw.has_ready() && !self.ended {
            if readies == READIES_PER_TURN {
                return Ok(true);
            }
            readies += 1;
            self.take_ready(turn, disk)?;
            self.start_round(turn);
        }
        self.release_reads(turn);
        self.fetch_wanted(turn);
        self.build_wanted(turn);
        Ok((!self.committed.is_empty() && !self.is_parked()) || self.verifier.is_at_boundary())
    }

    /// Handles one ready, in this order:
    fn take_ready<S: Store>(&mut self, turn: &mut Turn<'_, R>, disk: &S) -> Result<(), StoreError> {
        self.begin_tenure(turn);
        let mut ready = self.raw.ready();
        let role_changed = ready.ss().is_some()
            || ready.hs().is_some_and(|hs| hs.term != self.log().progress.term.get());

        // 1. What must be on disk goes into the turn's batch.
        if !ready.snapshot().is_empty() {
            self.install(&ready.snapshot().clone(), turn);
        }
        self.append(ready.take_entries(), turn);
        if let Some(hard_state) = ready.hs() {
            let progress = &mut self.raw.mut_store().progress;
            let vote_before = (progress.term, progress.vote);
            progress.term = Term(hard_state.term);
            progress.vote = ReplicaId(hard_state.vote);
            progress.commit = progress.commit.max(LogIndex(hard_state.commit));
            if (progress.term, progress.vote) != vote_before {
                self.vote_sync = Some(turn.sync);
            }
            self.progress_dirty = true;
        }

        // 2. Readers may not miss what messages are about to tell others.
        self.gate.note_commit(LogIndex(self.raw.raft.raft_log.committed));

        // 3. A leader's messages may leave at once, all others wait for what they promise. A sole
        // voter leads before its own vote is durable: its first messages wait as well.
        let number = ready.number();
        let must_sync = ready.must_sync();
        let mut at_once = ready.take_messages();
        let mut after_persist = ready.take_persisted_messages();
        if self.vote_sync.is_some() {
            after_persist.append(&mut at_once);
        }
        let committed = ready.take_committed_entries();
        let confirmed = ready.take_read_states();
        self.raw.advance_append_async(ready);
        for message in at_once {
            self.send(message, turn);
        }
        self.hold(number, must_sync, after_persist, turn);

        // 4. What is committed is applied, exactly once, in the same batch as its index.
        self.committed.extend(committed);
        self.apply(turn, disk)?;
        self.advance_applied();

        // 5. Rounds that a quorum has confirmed grant the lease and release reads.
        if role_changed {
            self.role_changed(turn);
        }
        for state in confirmed {
            self.round_confirmed(&state.request_ctx, LogIndex(state.index), turn);
        }
        Ok(())
    }

    fn append(&mut self, entries: Vec<Entry>, turn: &mut Turn<'_, R>) {
        if entries.is_empty() {
            return;
        }
        self.warm(&entries, turn);
        let group = self.group;
        let (beyond, terms_changed) = self.raw.mut_store().append(&entries);
        turn.write(WriteOp::Append { group, entries });
        if let Some(old_last) = beyond {
            let from = self.log().last().next();
            turn.write(WriteOp::DropEntries { group, from, to: old_last.next() });
        }
        self.record_dirty |= terms_changed;
    }

    /// Lets messages leave, or holds them until what came before them is durable.
    fn hold(
        &mut self,
        ready: u64,
        must_sync: bool,
        messages: Vec<raft::eraftpb::Message>,
        turn: &mut Turn<'_, R>,
    ) {
        if must_sync {
            turn.sync_needed = true;
        }
        let sync = if must_sync { Some(turn.sync) } else { self.held.back().map(|held| held.sync) };
        let Some(sync) = sync else {
            self.raw.on_persist_ready(ready);
            for message in messages {
                self.send(message, turn);
            }
            return;
        };
        if turn.faults.send_before_persist() {
            for message in messages {
                self.send(message, turn);
            }
            self.held.push_back(Held { sync, ready, messages: Vec::new() });
        } else {
            self.held.push_back(Held { sync, ready, messages });
        }
    }

    /// A sync is complete: what it covers may be spoken of.
    pub fn synced(&mut self, sync: SyncId, turn: &mut Turn<'_, R>) {
        let mut persisted = None;
        self.vote_sync = self.vote_sync.filter(|vote| *vote > sync);
        while self.held.front().is_some_and(|held| held.sync <= sync) {
            let held = self.held.pop_front().expect("it has a front");
            persisted = Some(held.ready);
            for message in held.messages {
                self.send(message, turn);
            }
        }
        if let Some(ready) = persisted {
            self.raw.on_persist_ready(ready);
            self.proposals.note_synced(LogIndex(self.raw.raft.raft_log.persisted), turn.now);
            self.advance_applied();
        }
    }

    /// Tells raft-rs how much is applied. Of a snapshot it may hear only once that is durable: its
    /// applied index never passes its persisted one.
    fn advance_applied(&mut self) {
        let log = &self.raw.raft.raft_log;
        let applied = self.log().progress.applied.index.get().min(log.persisted);
        if applied > log.applied {
            self.raw.advance_apply_to(applied);
        }
    }

    /// Applies what is committed as far as this turn takes it; the rest waits for the next one.
    fn apply<S: Store>(&mut self, turn: &mut Turn<'_, R>, disk: &S) -> Result<(), StoreError> {
        while !self.verifier.is_at_boundary()
            && !self.has_its_share(turn)
            && !self.is_parked()
            && let Some(entry) = self.committed.pop_front()
        {
            if self.is_damaged() {
                // What is missing comes with a snapshot.
                self.committed.clear();
                break;
            }
            let position = LogPosition { index: LogIndex(entry.index), term: Term(entry.term) };
            let applied = self.log().progress.applied;
            assert_eq!(
                position.index,
                applied.index.next(),
                "entries are applied one after another"
            );
            assert!(position.term >= applied.term, "terms never go down along a log");
            assert!(position.index <= self.committed(), "only what is committed is applied");
            let outcomes = match entry.get_entry_type() {
                EntryType::EntryNormal if entry.data.is_empty() => Outcomes::Nothing,
                EntryType::EntryNormal => match self.apply_commands(&entry, turn, disk)? {
                    Ok(outcomes) => outcomes,
                    Err(Unavailable::NotInMemory(row)) => {
                        self.committed.push_front(entry);
                        self.park(row, turn);
                        break;
                    }
                    Err(Unavailable::Unreadable(Unreadable { reason })) => {
                        self.cannot_apply(reason, turn);
                        continue;
                    }
                },
                EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                    self.apply_change(&entry, turn)?
                }
            };
            self.note_tenure(&entry);
            let progress = &mut self.raw.mut_store().progress;
            progress.applied = position;
            progress.commit = progress.commit.max(position.index);
            self.progress_dirty = true;
            self.proposals.resolve(position.index, position.term, &outcomes, turn);
            self.truncate_if_decided(&outcomes, turn);
            if !self.configuration().contains(self.id) {
                self.ended = !turn.faults.removed_replica_votes();
                self.committed.clear();
                break;
            }
            // A digest is of the state at one index: what follows waits for the next batch.
            self.note_comparisons(position.index, &outcomes);
        }
        if let Machine::Partition { written } = &mut self.machine
            && self.committed.is_empty()
        {
            written.prefetched.clear();
        }
        Ok(())
    }

    /// Whether the turn writes as much as it may, and something of this group.
    fn has_its_share(&self, turn: &Turn<'_, R>) -> bool {
        let Machine::Partition { written } = &self.machine else { return false };
        turn.record_bytes >= turn.settings.turn_bytes_max && !written.is_empty()
    }

    /// Applies the commands of an entry: all of them, or none if data that they need is not at hand.
    fn apply_commands<S: Store>(
        &mut self,
        entry: &Entry,
        turn: &mut Turn<'_, R>,
        disk: &S,
    ) -> Result<Result<Outcomes, Unavailable>, StoreError> {
        let generation = self.log().record.generation;
        match &mut self.machine {
            Machine::Cluster(state) => {
                let commands: Vec<ClusterCommand> =
                    codec::decode(&entry.data).map_err(|error| undecodable(entry, &error))?;
                let Some(current) = state else {
                    return Err(StoreError {
                        what: "applying a command of group 0",
                        reason: "there is no cluster state to apply it to".into(),
                    });
                };
                let next = Arc::make_mut(current);
                let (from, to, level) = (next.revision, Revision(entry.index), next.level);
                let outcomes =
                    commands.into_iter().map(|command| cluster::apply(next, to, command)).collect();
                if next.revision > from {
                    let change = ViewChange { from, to, commands: entry.data.clone() };
                    turn.view_changes.push(change.clone());
                    // All of it is written rarely: that of a large cluster takes a megabyte.
                    self.changes_kept += 1;
                    if next.level != level
                        || level < Level::THIRD
                        || self.changes_kept >= CHANGES_KEPT_MAX
                    {
                        self.changes_kept = 0;
                        turn.write(WriteOp::Cluster { state: Arc::clone(current) });
                    } else {
                        turn.write(WriteOp::ClusterChange { change });
                    }
                }
                Ok(Ok(Outcomes::Cluster(outcomes)))
            }
            Machine::Partition { written } => {
                let payload = EntryPayload::decode_shared(&entry.data)
                    .map_err(|error| undecodable(entry, &error))?;
                let partition = self.group.partition().expect("group 0 has the other machine");
                let record_bytes = turn.record_bytes;
                let mut records = TurnRecords { partition, generation, disk, written, turn };
                let mut state = self.raw.store().progress.state;
                state.advance_clock(payload.clock_ms);
                let mut outcomes = Vec::with_capacity(payload.commands.len());
                for command in payload.commands {
                    match partition::apply(&mut state, &mut records, command) {
                        Ok(outcome) => outcomes.push(outcome),
                        Err(unavailable) => {
                            written.undo_entry();
                            turn.record_bytes = record_bytes;
                            return Ok(Err(unavailable));
                        }
                    }
                }
                let first_due_ms = written.end_entry();
                self.raw.mut_store().progress.state = state;
                if outcomes.contains(&WriteOutcome::Expired) {
                    self.expiry.removed(state.clock_ms);
                }
                if outcomes.contains(&WriteOutcome::EventsForgotten) {
                    self.forgetting_events = None;
                }
                first_due_ms.inspect(|at_ms| self.expiry.note(*at_ms));
                Ok(Ok(Outcomes::Partition(outcomes)))
            }
        }
    }

    fn apply_change(
        &mut self,
        entry: &Entry,
        turn: &mut Turn<'_, R>,
    ) -> Result<Outcomes, StoreError> {
        if LogIndex(entry.index) <= self.configuration().changed_at {
            // It was meant for a group that has lost its majority since.
            return Ok(Outcomes::Changed);
        }
        let mut change = ConfChangeV2::default();
        change.merge_from_bytes(&entry.data).map_err(|error| undecodable(entry, &error))?;
        let context = if change.context.is_empty() {
            ChangeContext::default()
        } else {
            codec::decode(&change.context).map_err(|error| undecodable(entry, &error))?
        };
        // No leader proposes what does not fit the configuration before it, but a node may be faulty. All replicas come
        // to the same conclusion.
        let Ok(conf_state) = self.raw.apply_conf_change(&change) else {
            return Ok(Outcomes::Nothing);
        };
        let learners = self.configuration().learners.clone();
        self.configuration_changed(&conf_state, &context, LogIndex(entry.index));
        // What a learner could wait for, a quorum may need from a voter.
        let configuration = self.configuration();
        let promoted = learners.iter().filter(|it| !configuration.learners.contains(it));
        for node in promoted.filter_map(|replica| configuration.node_of(*replica)) {
            turn.learner_mail.release_group(node, self.group, turn.effects);
        }
        Ok(Outcomes::Changed)
    }

    fn truncate_if_decided(&mut self, outcomes: &Outcomes, turn: &mut Turn<'_, R>) {
        let through = match outcomes {
            Outcomes::Partition(outcomes) => {
                outcomes.iter().rev().find_map(|outcome| match outcome {
                    WriteOutcome::Truncate(through) => Some(*through),
                    WriteOutcome::Put(_)
                    | WriteOutcome::Deleted(_)
                    | WriteOutcome::ConditionFailed(_)
                    | WriteOutcome::Verify
                    | WriteOutcome::Scrub
                    | WriteOutcome::Compared { .. }
                    | WriteOutcome::Settled { .. }
                    | WriteOutcome::NotTaken(_)
                    | WriteOutcome::Expired
                    | WriteOutcome::Ticked
                    | WriteOutcome::EventsKept { .. }
                    | WriteOutcome::EventsForgotten
                    | WriteOutcome::Series(_)
                    | WriteOutcome::Restored(_)
                    | WriteOutcome::ReadOnly { .. }
                    | WriteOutcome::ReadOnlySet(_) => None,
                })
            }
            Outcomes::Cluster(outcomes) => {
                outcomes.iter().rev().find_map(|outcome| match outcome {
                    ClusterOutcome::Truncate(through) => Some(*through),
                    ClusterOutcome::Done
                    | ClusterOutcome::Refused(_)
                    | ClusterOutcome::Planned(_) => None,
                })
            }
            Outcomes::Changed | Outcomes::Nothing => None,
        };
        if let Some(through) = through {
            self.truncate_log(through, turn);
        }
    }

    /// Ends the group's part of the turn: the last ops of the batch, and what readers see once it
    /// is written.
    pub fn end_turn(&mut self, turn: &mut Turn<'_, R>) {
        let group = self.group;
        if self.record_dirty {
            turn.write(WriteOp::Replica { group, record: self.log().record.clone() });
            self.record_dirty = false;
        }
        if self.progress_dirty {
            turn.write(WriteOp::Progress { group, progress: self.log().progress });
            self.progress_dirty = false;
        }
        let generation = self.log().record.generation;
        if let Machine::Partition { written } = &mut self.machine
            && let Some(partition) = group.partition()
        {
            turn.batch.ops.extend(written.take(partition, generation));
        }
        self.ask_for_digest(turn);
        self.show_clock(turn);
        let cache = turn.settings.log_cache_bytes as u64;
        self.raw.mut_store().trim(cache);
    }

    /// Tells readers what the batch just written made visible.
    pub fn show_applied(&mut self) {
        if self.is_damaged() || self.is_set_aside() {
            // Readers take a replica that has applied nothing for one that is not there.
            self.gate.close();
            return;
        }
        let log = self.log();
        self.gate.note_applied(log.progress.applied.index, log.record.generation);
        self.gate.note_applied_clock(log.progress.state.clock_ms);
        self.show_complete();
    }

    fn fetch_wanted(&mut self, turn: &mut Turn<'_, R>) {
        for wanted in self.log().take_wanted_entries() {
            let low = wanted.low;
            let waiting = self.fetching.entry(low).or_default();
            if waiting.is_empty() {
                turn.effects.push(Effect::FetchEntries {
                    group: self.group,
                    low,
                    high: wanted.high,
                    bytes_max: wanted.bytes_max,
                });
            }
            if waiting.len() < FETCH_WAITERS_MAX {
                waiting.push(wanted);
            }
        }
    }

    /// Entries came from disk: raft-rs asks for them again and finds them.
    pub fn fetched(&mut self, low: LogIndex, entries: Vec<Entry>) {
        let Some(waiting) = self.fetching.remove(&low) else { return };
        if entries.is_empty() {
            return;
        }
        self.raw.mut_store().lend(low, entries);
        for wanted in waiting {
            self.raw.on_entries_fetched(wanted.context);
        }
        self.raw.mut_store().end_loan();
    }
}

/// Followers that may wait for entries from one place; more than a group has.
const FETCH_WAITERS_MAX: usize = 16;

fn undecodable(entry: &Entry, error: &dyn std::fmt::Display) -> StoreError {
    StoreError {
        what: "applying a committed entry",
        reason: format!("entry {} of term {}: {error}", entry.index, entry.term),
    }
}
