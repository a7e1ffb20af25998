//! The oracle: a reference copy of what each group has committed, built by observing the replicas.
//!
//! The first replica to apply an entry defines it. Every other replica must apply the same entry
//! (I4) and reach the same state (I5). The oracle also applies the entries itself, so the next
//! audit detects a snapshot or restart that changed the state.

mod discards;
mod times;
mod verdicts;
mod writes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use kvcore::cluster::{self, ClusterCommand, ClusterState, CommandId};
use kvcore::configuration::Configuration;
use kvcore::partition::{
    Command, Digest, EntryPayload, PartitionState, RangeSet, Record, RecordMap, WriteOutcome,
};
use kvcore::{Faults, GroupId, LogIndex, ReplicaId, Revision, Version, codec};
use placement::{NodeId, PartitionId};
use protobuf::ProtobufEnum as _;
use raft::eraftpb::{Entry, EntryType};
use xxhash_rust::xxh3::xxh3_64;

pub use self::times::{TimeChange, TimeHistory};
pub use self::writes::{AppliedWrite, Expiry};
use super::faulty_rows::FaultyRows;
use super::transactions::{Applied, TransactionOracle};
use crate::simulation::event_log::log;
use crate::simulation::fixtures::transaction_keys;
use crate::simulation::report::Violation;

/// A change that a command made to a key.
#[derive(Clone, Debug)]
pub struct KeyChange {
    pub key: Bytes,
    /// The version of the new value, or `None` if the key was removed.
    pub stored: Option<Version>,
    /// The partition's version before the command.
    pub after: Version,
    /// The partition's version after the command.
    pub through: Version,
}

#[derive(Default)]
struct Group {
    /// The index at which the group was bootstrapped or recovered. Entries up to this index are not
    /// checked.
    initial_index: u64,
    /// The fingerprints of the entries after `initial_index`.
    entries: Vec<u64>,
    /// The time at which each entry was first applied, and so became visible to clients.
    first_applied_at: Vec<u64>,
    /// The digest of the state after each entry.
    digests: Vec<Digest>,
    /// The digests that discards have replaced, with their indexes.
    digests_before_discards: Vec<(u64, Digest)>,
    /// The state after each entry, in runs with wrong rows.
    states: Vec<(PartitionState, RecordMap)>,
    /// The nodes that the verdicts at each index have outvoted.
    outvoted: BTreeMap<LogIndex, Vec<NodeId>>,
    /// The disputed keys, and when they last changed.
    dispute_since: (RangeSet, u64),
    /// The observed configurations, by applied index.
    configurations: BTreeMap<u64, Configuration>,
    state: PartitionState,
    rows: RecordMap,
    times: TimeHistory,
    /// The key changes, in order.
    changes: Vec<KeyChange>,
    cluster: Option<Arc<ClusterState>>,
    /// The state before the last entry, followed by the state after each of its commands.
    steps: Vec<Arc<ClusterState>>,
    /// The IDs of the commands that were applied.
    commands: BTreeSet<CommandId>,
}

/// The reference state of all groups.
pub struct Oracle {
    pub transactions: TransactionOracle,
    faults: Faults,
    /// Whether to keep the state after each entry.
    keeps_states: bool,
    groups: BTreeMap<GroupId, Group>,
    writes: BTreeMap<Bytes, Vec<AppliedWrite>>,
    /// The key and version of each stored value.
    values: BTreeMap<Bytes, (Bytes, Version)>,
}

impl Group {
    fn starting_at(initial_index: u64) -> Self {
        Self { initial_index, ..Self::default() }
    }

    /// Returns the position of a log index in `entries`, or `None` if it is not after
    /// `initial_index`.
    fn position(&self, index: u64) -> Option<usize> {
        let position = index.checked_sub(self.initial_index + 1)?;
        Some(usize::try_from(position).expect("logs fit memory"))
    }

    fn last(&self) -> u64 {
        self.initial_index + self.entries.len() as u64
    }

    /// Splits a series into its writes, which must have the same effect when applied one by one. A series
    /// that the partition rejects stays whole.
    fn split_series(&self, command: Command, faults: Faults) -> Vec<Command> {
        let Command::Series(writes) = &command else { return vec![command] };

        let mut trial = Self { state: self.state, rows: self.rows.clone(), ..Self::default() };
        match trial.apply(command.clone(), faults) {
            WriteOutcome::Series(_) => writes.iter().cloned().map(Command::Write).collect(),
            _ => vec![command],
        }
    }

    fn apply(&mut self, command: Command, faults: Faults) -> WriteOutcome {
        let after = self.state.version;
        let before = self.rows.records.clone();
        let mut rows = FaultyRows { rows: &mut self.rows, faults };
        let Ok(outcome) = kvcore::partition::apply(&mut self.state, &mut rows, command);
        let through = self.state.version;

        let version = |record: &Bytes| {
            Record::decode(record.clone()).expect("it was encoded when it was stored").version
        };
        let now = &self.rows.records;
        let stored = now.iter().filter(|(key, record)| {
            let earlier = before.get(*key);
            earlier != Some(record) && earlier.map(version) != Some(version(record))
        });
        let stored = stored.map(|(key, record)| (key.clone(), Some(version(record))));
        let removed = before.keys().filter(|key| !now.contains_key(*key));
        let changed = stored.chain(removed.map(|key| (key.clone(), None)));
        let changed = changed.map(|(key, stored)| KeyChange { key, stored, after, through });
        self.changes.extend(changed);
        outcome
    }
}

impl Oracle {
    /// Creates an oracle for a cluster that bootstraps with this state.
    #[must_use]
    pub fn new(initial_state: &Arc<ClusterState>, faults: Faults, keeps_states: bool) -> Self {
        let transactions = TransactionOracle::new(transaction_keys(initial_state));
        let (groups, writes, values) = Default::default();
        // The reference shares the faults of transactions, so that their consequences show. It
        // keeps its idempotency records, so that a replica without them differs from it.
        let faults = Faults { writes_forgotten: false, ..faults };
        let mut oracle = Self { transactions, faults, keeps_states, groups, writes, values };
        for group in initial_state.groups() {
            let mut known = Group::starting_at(1);
            if group == GroupId::CLUSTER {
                known.cluster = Some(Arc::clone(initial_state));
            }
            oracle.groups.insert(group, known);
        }
        oracle
    }

    /// Resets group 0 to `state` after it was recovered from a single node.
    pub fn group0_recovered(&mut self, state: &Arc<ClusterState>) {
        let cluster = Some(Arc::clone(state));
        let known = Group { cluster, ..Group::starting_at(state.revision.get()) };
        self.groups.insert(GroupId::CLUSTER, known);
    }

    /// Returns the index at which a group was bootstrapped or recovered.
    #[must_use]
    pub fn initial_index(&self, group: GroupId) -> LogIndex {
        LogIndex(self.groups.get(&group).map_or(0, |known| known.initial_index))
    }

    /// Returns the last index of a group that is known to be committed.
    #[must_use]
    pub fn last(&self, group: GroupId) -> u64 {
        self.groups.get(&group).map_or(0, Group::last)
    }

    /// Returns the writes to a key that took effect, in version order.
    #[must_use]
    pub fn writes(&self, key: &[u8]) -> &[AppliedWrite] {
        self.writes.get(key).map_or(&[], Vec::as_slice)
    }

    /// Returns a group's key changes after version `after`, up to and including `through`.
    #[must_use]
    pub fn changes(&self, group: GroupId, after: Version, through: Version) -> Vec<&KeyChange> {
        let changes = self.groups.get(&group).map_or(&[][..], |known| &known.changes);
        let first = changes.partition_point(|change| change.through <= after);
        changes[first..].iter().take_while(|change| change.through <= through).collect()
    }

    /// Returns the version under which a value was stored.
    #[must_use]
    pub fn version_of(&self, value: &[u8]) -> Option<Version> {
        self.values.get(value).map(|(_, version)| *version)
    }

    /// Returns the last index that was visible to clients before `time`.
    #[must_use]
    pub fn last_before(&self, group: GroupId, time: u64) -> u64 {
        let Some(known) = self.groups.get(&group) else { return 0 };
        match known.first_applied_at.partition_point(|at| *at < time) as u64 {
            0 => 0,
            before => known.initial_index + before,
        }
    }

    /// Returns the number of recoveries of the group before this replica was allocated. Terms are
    /// comparable only between replicas with the same count, because a recovery cuts off the
    /// earlier replicas.
    #[must_use]
    pub fn recoveries(&self, group: GroupId, replica: ReplicaId) -> usize {
        let Some(state) = self.cluster() else { return 0 };
        let is_earlier = |recovery: &&cluster::Recovery| match group.partition() {
            Some(partition) => {
                let survivor = recovery.survivors.get(&partition);
                survivor.is_some_and(|survivor| survivor.member.replica <= replica)
            }
            None => recovery.group0.is_some() && recovery.revision.get() <= replica.get(),
        };
        state.recoveries.iter().filter(is_earlier).count()
    }

    /// Returns whether this entry is the one committed at its index.
    #[must_use]
    pub fn is_committed(&self, group: GroupId, entry: &Entry) -> bool {
        let known = self.groups.get(&group);
        let position = known.and_then(|known| Some((known, known.position(entry.index)?)));
        position.is_some_and(|(known, position)| {
            known.entries.get(position) == Some(&fingerprint(entry))
        })
    }

    /// Records an entry that a replica applied.
    ///
    /// # Errors
    /// A violation of I3 or I4.
    pub fn applied(&mut self, group: GroupId, entry: &Entry, now: u64) -> Result<(), Violation> {
        let known = self.groups.get_mut(&group).expect("the oracle tracks every group");
        let fingerprint = fingerprint(entry);
        let last = known.last();
        if entry.index <= last {
            let first = known.position(entry.index).map(|position| known.entries[position]);
            let first = first.unwrap_or(fingerprint);
            return i4_one_entry_per_index(group, entry, first, fingerprint);
        }
        if entry.index != last + 1 {
            return Err(Violation::new(
                "I4",
                format!("group {group} applied {} before {}", entry.index, last + 1),
            ));
        }
        known.entries.push(fingerprint);
        known.first_applied_at.push(now);
        self.advance(group, entry, now)
    }

    fn advance(&mut self, group: GroupId, entry: &Entry, now: u64) -> Result<(), Violation> {
        let normal = entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty();
        let malformed = |error: codec::DecodeError| Violation::new("codec", error.to_string());
        let known = self.groups.get_mut(&group).expect("the oracle tracks every group");
        if let Some(state) = &mut known.cluster {
            known.steps.clear();
            if normal {
                let commands: Vec<ClusterCommand> =
                    codec::decode(&entry.data).map_err(malformed)?;
                known.steps = vec![Arc::clone(state)];
                for command in commands {
                    log(now, format_args!("group 0 applies {}: {command:?}", entry.index));
                    let duplicate = command.id().filter(|id| !known.commands.insert(*id));
                    let next = Arc::make_mut(state);
                    let _ = cluster::apply(next, Revision(entry.index), command);
                    if let Some(id) = duplicate.filter(|_| known.steps.last() != Some(&*state)) {
                        return Err(Violation::new("orders", format!("{id:?} was applied twice")));
                    }
                    known.steps.push(Arc::clone(state));
                }
            }

            let digest = digest_of_cluster(state);
            known.digests.push(digest);
            return Ok(());
        }

        if normal {
            let payload = EntryPayload::decode(&entry.data).map_err(malformed)?;
            log(now, format_args!("group {group} applies {}: {payload:?}", entry.index));
            let known = self.groups.get_mut(&group).expect("the oracle tracks every group");
            let before = known.state;
            known.state.apply_entry_time(payload.entry_time());
            known.times.record(&before, &known.state, now);

            let expiries = self.writes.values_mut().filter_map(|it| it.last_mut()?.expiry.as_mut());
            for expiry in expiries.filter(|it| it.group == group && it.reached_at.is_none()) {
                expiry.reached_at = (known.state.clock_ms >= expiry.at_ms).then_some(now);
            }

            let partition = group.partition().expect("group 0 has a cluster state");
            self.transactions.note_time(partition, known.state.clock_ms, now);
            for command in payload.commands {
                for part in self.groups[&group].split_series(command, self.faults) {
                    self.apply_command(partition, part, now)?;
                }
            }
        }

        let known = self.groups.get_mut(&group).expect("the oracle tracks every group");
        known.digests.push(known.rows.digest(&known.state));
        if self.keeps_states {
            known.states.push((known.state, known.rows.clone()));
        }
        Ok(())
    }

    fn apply_command(
        &mut self,
        partition: PartitionId,
        command: Command,
        now: u64,
    ) -> Result<(), Violation> {
        let group = GroupId::of_partition(partition);
        let key = command.key().cloned();
        let known = self.groups.get_mut(&group).expect("the oracle tracks every group");
        let tracked = self.transactions.tracks(&command).then(|| command.clone());
        let is_expiry = matches!(command, Command::Expire { .. });
        let changes = known.changes.len();
        let disputed = known.state.disputed();
        let disputed_key = command.keys().find(|key| disputed.contains(key)).cloned();
        let outcome = known.apply(command, self.faults);

        if let WriteOutcome::Compared { verdict: Some(verdict), .. } = &outcome {
            known.note_verdict(verdict, now);
        }
        if let Some(key) = disputed_key.filter(|_| known.changes.len() > changes) {
            return Err(Violation::new("I28", format!("{key:?} is disputed, and was written")));
        }

        if !is_expiry && known.changes.len() > changes {
            self.transactions.note_write(partition);
        }

        let applied = Applied { partition, state: &known.state, rows: &known.rows, now };
        match (tracked, key) {
            (Some(command), _) => self.transactions.note_command(&command, &outcome, applied),
            (None, Some(key)) => self.record_write(key, group, outcome),
            (None, None) => Ok(()),
        }
    }

    /// I5: compares a replica's digest at an applied index with the reference.
    pub fn check_digest(
        &self,
        group: GroupId,
        applied: u64,
        digest: Digest,
        node_name: &str,
    ) -> Result<(), Violation> {
        let known = &self.groups[&group];
        let Some(position) = known.position(applied) else { return Ok(()) };
        if known.digests_before_discards.contains(&(applied, digest)) {
            return Ok(());
        }
        let expected = known.digests.get(position).copied();
        i5_one_digest_per_index(group, applied, digest, expected, node_name)
    }

    /// I5: compares a replica's configuration at an applied index with that of the other replicas.
    /// Returns whether it is newer than every configuration observed so far.
    pub fn check_configuration(
        &mut self,
        group: GroupId,
        applied: u64,
        configuration: &Configuration,
        node_name: &str,
    ) -> Result<bool, Violation> {
        let known = self.groups.get_mut(&group).expect("the oracle tracks every group");
        let newest = known.configurations.last_key_value();
        let is_new = newest.is_none_or(|(index, newest)| {
            *index < applied && newest.conf_change_index < configuration.conf_change_index
        });

        let mut sorted = configuration.clone();
        for ids in [
            &mut sorted.voters,
            &mut sorted.learners,
            &mut sorted.voters_outgoing,
            &mut sorted.learners_next,
        ] {
            ids.sort_unstable();
        }

        let first = known.configurations.entry(applied).or_insert_with(|| sorted.clone());
        if *first == sorted {
            return Ok(is_new);
        }
        if sorted.revision > first.revision && sorted.voters.len() == 1 {
            // A recovery made this replica the sole voter, between two entries.
            return Ok(false);
        }
        // A recovery takes effect at the end of the survivor's log, which it may not have applied yet.
        let is_recovered = first.voters.len() == 1 && first.conf_change_index.get() >= applied;
        if is_recovered && first.revision > sorted.revision {
            // The recovered replica was seen at this index before the others were.
            return Ok(false);
        }

        Err(Violation::new(
            "I5",
            format!(
                "{node_name}: configuration of group {group} at {applied}: {sorted:?}, not {first:?}"
            ),
        ))
    }

    /// Returns the latest configuration of a group that any replica has applied.
    #[must_use]
    pub fn configuration(&self, group: GroupId) -> Option<&Configuration> {
        let known = self.groups.get(&group)?;
        known.configurations.last_key_value().map(|(_, last)| last)
    }

    /// Returns whether a replica was a voter in any configuration that has been applied.
    #[must_use]
    pub fn has_voted(&self, group: GroupId, replica: ReplicaId) -> bool {
        let known = self.groups.get(&group);
        known.is_some_and(|known| known.configurations.values().any(|it| it.is_voter(replica)))
    }

    /// Returns the cluster state before group 0's last entry, followed by the state after each of
    /// its commands.
    #[must_use]
    pub fn cluster_steps(&self) -> Vec<Arc<ClusterState>> {
        self.groups.get(&GroupId::CLUSTER).map_or(Vec::new(), |known| known.steps.clone())
    }

    /// Returns the cluster state after all committed entries.
    #[must_use]
    pub fn cluster(&self) -> Option<&Arc<ClusterState>> {
        self.groups.get(&GroupId::CLUSTER)?.cluster.as_ref()
    }

    /// Returns a group's metadata after all committed entries.
    #[must_use]
    pub fn state(&self, group: GroupId) -> &PartitionState {
        &self.groups[&group].state
    }

    /// Returns a key's record after all committed entries.
    #[must_use]
    pub fn current(&self, group: GroupId, key: &[u8]) -> Option<Record> {
        let record = self.groups.get(&group)?.rows.records.get(key)?;
        Record::decode(record.clone()).ok()
    }
}

/// I4: at one (group, index) every replica has the same entry.
fn i4_one_entry_per_index(
    group: GroupId,
    entry: &Entry,
    first: u64,
    fingerprint: u64,
) -> Result<(), Violation> {
    if first == fingerprint {
        return Ok(());
    }
    let details = format!(
        "group {group}, index {}: an entry of term {} that is not the one applied elsewhere",
        entry.index, entry.term
    );
    Err(Violation::new("I4", details))
}

/// I5: at one applied index every replica has the same digest.
fn i5_one_digest_per_index(
    group: GroupId,
    applied: u64,
    digest: Digest,
    expected: Option<Digest>,
    node_name: &str,
) -> Result<(), Violation> {
    match expected {
        Some(expected) if expected == digest => Ok(()),
        Some(expected) => Err(Violation::new(
            "I5",
            format!(
                "{node_name}: digest of group {group} at {applied} is {digest}, not {expected}"
            ),
        )),
        None => Err(Violation::new(
            "I5",
            format!("{node_name}: group {group} is at {applied}, which nobody applied"),
        )),
    }
}

/// Returns the digest of group 0's state.
#[must_use]
pub fn digest_of_cluster(state: &ClusterState) -> Digest {
    Digest(xxhash_rust::xxh3::xxh3_128(&codec::encode(state)))
}

fn fingerprint(entry: &Entry) -> u64 {
    let kind = u64::try_from(entry.get_entry_type().value()).expect("kinds are small");
    let mut bytes = [entry.term.to_le_bytes(), kind.to_le_bytes()].concat();
    bytes.extend_from_slice(&entry.data);
    bytes.extend_from_slice(&entry.context);
    xxh3_64(&bytes)
}
