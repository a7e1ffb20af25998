//! What the groups have committed, learnt by watching: the reference that replicas are held to.
//!
//! The first replica that applies an entry defines it; every other must apply the same (I4) and,
//! having applied it, must have the same state (I5). The oracle applies the entries itself as well,
//! so that a snapshot or a restart that changed the state is found at the next look.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use kvcore::cluster::{self, ClusterCommand, ClusterState, CommandId};
use kvcore::configuration::Configuration;
use kvcore::partition::{
    Command, Digest, EntryPayload, PartitionState, Record, RecordMap, Settled, WriteOutcome,
    WriteResult,
};
use kvcore::{GroupId, LogIndex, ReplicaId, Revision, Version, codec};
use protobuf::ProtobufEnum as _;
use raft::eraftpb::{Entry, EntryType};
use xxhash_rust::xxh3::xxh3_64;

use crate::simulation::report::Violation;

/// A write that took effect.
#[derive(Clone, Debug)]
pub struct Effected {
    /// The version it was given.
    pub version: Version,
    /// What it stored; `None` if it made the key absent.
    pub value: Option<Bytes>,
    /// When that was.
    pub at: u64,
    /// What time it was for the partition, in unix milliseconds.
    pub clock_ms: u64,
    /// When the value was first to expire, in unix milliseconds.
    pub ends_first_ms: Option<u64>,
    /// When it expires, after all that changed that.
    pub ends_ms: Option<u64>,
    /// When that was changed last.
    pub ends_since: u64,
}

/// A key that a command changed.
#[derive(Clone, Debug)]
pub struct Changed {
    /// The key.
    pub key: Bytes,
    /// The version that its value was given; none if it is absent now.
    pub stored: Option<Version>,
    /// The partition's version before the command.
    pub after: Version,
    /// The partition's version after it.
    pub through: Version,
}

#[derive(Default)]
struct Group {
    /// The index that the group was born at: what came before is not held to anything.
    born: u64,
    /// Fingerprints of the entries after it.
    entries: Vec<u64>,
    /// When each was applied for the first time, and clients could know of it.
    known_at: Vec<u64>,
    /// Digests of the state after them.
    digests: Vec<Digest>,
    /// Configurations at them, as far as they are known.
    configurations: BTreeMap<u64, Configuration>,
    state: PartitionState,
    rows: RecordMap,
    /// What its commands changed, in order.
    changes: Vec<Changed>,
    cluster: Option<Arc<ClusterState>>,
    /// The states between the commands of the last entry, the one before it first.
    steps: Vec<Arc<ClusterState>>,
    /// The IDs of the commands that were applied.
    commands: BTreeSet<CommandId>,
}

/// The reference.
#[derive(Default)]
pub struct Oracle {
    groups: BTreeMap<GroupId, Group>,
    effected: BTreeMap<Bytes, Vec<Effected>>,
    /// The key, version and place of each stored value.
    values: BTreeMap<Bytes, (Bytes, Version)>,
}

impl Group {
    fn born_at(born: u64) -> Self {
        Self { born, ..Self::default() }
    }

    /// The place of an entry among those that are known; none before the group's birth.
    fn place(&self, index: u64) -> Option<usize> {
        let place = index.checked_sub(self.born + 1)?;
        Some(usize::try_from(place).expect("logs fit memory"))
    }

    fn last(&self) -> u64 {
        self.born + self.entries.len() as u64
    }

    fn apply(&mut self, command: Command) -> WriteOutcome {
        let (after, before) = (self.state.version, self.rows.records.clone());
        let outcome = self.rows.apply(&mut self.state, command);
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
        let changed = changed.map(|(key, stored)| Changed { key, stored, after, through });
        self.changes.extend(changed);
        outcome
    }
}

impl Oracle {
    /// A reference for a cluster founded like this.
    #[must_use]
    pub fn new(founding: &Arc<ClusterState>) -> Self {
        let mut oracle = Self::default();
        for group in founding.groups() {
            let mut known = Group::born_at(1);
            if group == GroupId::CLUSTER {
                known.cluster = Some(Arc::clone(founding));
            }
            oracle.groups.insert(group, known);
        }
        oracle
    }

    /// Group 0 goes on from one node, with this state.
    pub fn refounded(&mut self, state: &Arc<ClusterState>) {
        let cluster = Some(Arc::clone(state));
        let known = Group { cluster, ..Group::born_at(state.revision.get()) };
        self.groups.insert(GroupId::CLUSTER, known);
    }

    /// The index that a group was born at.
    #[must_use]
    pub fn born(&self, group: GroupId) -> LogIndex {
        LogIndex(self.groups.get(&group).map_or(0, |known| known.born))
    }

    /// The last index known to be committed in a group.
    #[must_use]
    pub fn last(&self, group: GroupId) -> u64 {
        self.groups.get(&group).map_or(0, Group::last)
    }

    /// The writes of a key that took effect, by version.
    #[must_use]
    pub fn effected(&self, key: &[u8]) -> &[Effected] {
        self.effected.get(key).map_or(&[], Vec::as_slice)
    }

    /// What changed in a group after one version and up to another.
    #[must_use]
    pub fn changes(&self, group: GroupId, after: Version, through: Version) -> Vec<&Changed> {
        let changes = self.groups.get(&group).map_or(&[][..], |known| &known.changes);
        let first = changes.partition_point(|change| change.through <= after);
        changes[first..].iter().take_while(|change| change.through <= through).collect()
    }

    /// The version under which a value was stored.
    #[must_use]
    pub fn version_of(&self, value: &[u8]) -> Option<Version> {
        self.values.get(value).map(|(_, version)| *version)
    }

    /// The last index that clients could know of before a moment.
    #[must_use]
    pub fn last_before(&self, group: GroupId, moment: u64) -> u64 {
        let Some(known) = self.groups.get(&group) else { return 0 };
        match known.known_at.partition_point(|at| *at < moment) as u64 {
            0 => 0,
            before => known.born + before,
        }
    }

    /// How often a group had gone on from one replica when this one got its place. What went on before does not hear of
    /// the terms since.
    #[must_use]
    pub fn recoveries(&self, group: GroupId, replica: ReplicaId) -> usize {
        let Some(state) = self.cluster() else { return 0 };
        let came_before = |recovery: &&cluster::Recovery| match group.partition() {
            Some(partition) => {
                let survivor = recovery.survivors.get(&partition);
                survivor.is_some_and(|survivor| survivor.member.replica <= replica)
            }
            None => recovery.group0.is_some() && recovery.revision.get() <= replica.get(),
        };
        state.recoveries.iter().filter(came_before).count()
    }

    /// Whether this is the entry that was committed at its place.
    #[must_use]
    pub fn is_committed(&self, group: GroupId, entry: &Entry) -> bool {
        let known = self.groups.get(&group);
        let place = known.and_then(|known| Some((known, known.place(entry.index)?)));
        place.is_some_and(|(known, place)| known.entries.get(place) == Some(&fingerprint(entry)))
    }

    /// Takes note of an entry that a replica applied.
    ///
    /// # Errors
    /// A violation of I3 or I4.
    pub fn applied(&mut self, group: GroupId, entry: &Entry, now: u64) -> Result<(), Violation> {
        let known = self.groups.get_mut(&group).expect("groups are founded");
        let fingerprint = fingerprint(entry);
        let last = known.last();
        if entry.index <= last {
            let first = known.place(entry.index).map(|place| known.entries[place]);
            let first = first.unwrap_or(fingerprint);
            return i4_one_entry_per_place(group, entry, first, fingerprint);
        }
        if entry.index != last + 1 {
            return Err(Violation::new(
                "I4",
                format!("group {group} applied {} before {}", entry.index, last + 1),
            ));
        }
        known.entries.push(fingerprint);
        known.known_at.push(now);
        self.advance(group, entry)
    }

    fn advance(&mut self, group: GroupId, entry: &Entry) -> Result<(), Violation> {
        let normal = entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty();
        let malformed = |error: codec::DecodeError| Violation::new("codec", error.to_string());
        let known = self.groups.get_mut(&group).expect("groups are founded");
        if let Some(state) = &mut known.cluster {
            known.steps.clear();
            if normal {
                let commands: Vec<ClusterCommand> =
                    codec::decode(&entry.data).map_err(malformed)?;
                known.steps = vec![Arc::clone(state)];
                for command in commands {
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
            let known = self.groups.get_mut(&group).expect("groups are founded");
            known.state.take_stamp(payload.stamp());
            for command in payload.commands.into_iter().flat_map(one_by_one) {
                let key = command.key().cloned();
                let known = self.groups.get_mut(&group).expect("groups are founded");
                let outcome = known.apply(command);
                if let Some(key) = key {
                    self.note(key, group, outcome)?;
                }
            }
        }
        let known = self.groups.get_mut(&group).expect("groups are founded");
        known.digests.push(known.rows.digest(&known.state));
        Ok(())
    }

    fn note(&mut self, key: Bytes, group: GroupId, outcome: WriteOutcome) -> Result<(), Violation> {
        let is_once = matches!(outcome, WriteOutcome::Settled { .. });
        let at = self.groups[&group].known_at.last().copied().unwrap_or(0);
        let (version, stored) = match outcome {
            WriteOutcome::Put(version)
            | WriteOutcome::Settled {
                settled: Settled::One(WriteResult::Put(version)),
                is_repeat: false,
            } => (version, true),
            WriteOutcome::Deleted(version) => (version, false),
            WriteOutcome::Settled { settled: Settled::One(WriteResult::Touched(_)), .. } => {
                let ends_ms = self.current(group, &key).and_then(|record| record.expires_at_ms);
                let effected = self.effected.get_mut(&key).and_then(|all| all.last_mut());
                let effected = effected.expect("what is touched was written");
                if effected.ends_ms != ends_ms {
                    (effected.ends_ms, effected.ends_since) = (ends_ms, at);
                }
                return Ok(());
            }
            WriteOutcome::ConditionFailed(_)
            | WriteOutcome::Truncate(_)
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
            | WriteOutcome::ReadOnlySet(_) => return Ok(()),
        };
        let clock_ms = self.groups[&group].state.clock_ms;
        let (value, ends_ms) = if stored {
            let record = self.groups[&group].rows.records[&key].clone();
            let record = Record::decode(record)
                .map_err(|error| Violation::new("codec", error.to_string()))?;
            let place = (key.clone(), version);
            let before = self.values.insert(record.value.clone(), place);
            if let Some((_, first)) = before.filter(|(other, _)| is_once && *other == key) {
                let seen = format!("{:?} took effect as {first} and as {version}", record.value);
                return Err(Violation::new("once", seen));
            }
            (Some(record.value), record.expires_at_ms)
        } else {
            (None, None)
        };
        let effected = self.effected.entry(key.clone()).or_default();
        i3_versions_increase(&key, effected.last().map(|last| last.version), version)?;
        effected.push(Effected {
            version,
            value,
            at,
            clock_ms,
            ends_first_ms: ends_ms,
            ends_ms,
            ends_since: at,
        });
        Ok(())
    }

    /// Holds a replica's state at an applied index to the reference.
    ///
    /// # Errors
    /// A violation of I5.
    pub fn check_digest(
        &self,
        group: GroupId,
        applied: u64,
        digest: Digest,
        who: &str,
    ) -> Result<(), Violation> {
        let known = &self.groups[&group];
        let Some(place) = known.place(applied) else { return Ok(()) };
        let expected = known.digests.get(place).copied();
        i5_one_digest_per_index(group, applied, digest, expected, who)
    }

    /// Holds a replica's configuration at an applied index to that of the others. Returns whether
    /// it is the first one there, beyond all others that are known.
    ///
    /// # Errors
    /// A violation of I5.
    pub fn check_configuration(
        &mut self,
        group: GroupId,
        applied: u64,
        configuration: &Configuration,
        who: &str,
    ) -> Result<bool, Violation> {
        let known = self.groups.get_mut(&group).expect("groups are founded");
        let newest = known.configurations.last_key_value();
        let is_news = newest.is_none_or(|(index, newest)| {
            *index < applied && newest.changed_at < configuration.changed_at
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
            return Ok(is_news);
        }
        if sorted.revision > first.revision && sorted.voters.len() == 1 {
            // It is left alone, and was told so between two entries.
            return Ok(false);
        }
        Err(Violation::new(
            "I5",
            format!(
                "{who}: configuration of group {group} at {applied}: {sorted:?}, not {first:?}"
            ),
        ))
    }

    /// The last committed configuration of a group that any replica has applied.
    #[must_use]
    pub fn configuration(&self, group: GroupId) -> Option<&Configuration> {
        let known = self.groups.get(&group)?;
        known.configurations.last_key_value().map(|(_, last)| last)
    }

    /// The cluster states that the last entry of group 0 led through, the one before it first.
    #[must_use]
    pub fn cluster_steps(&self) -> Vec<Arc<ClusterState>> {
        self.groups.get(&GroupId::CLUSTER).map_or(Vec::new(), |known| known.steps.clone())
    }

    /// The cluster state after everything committed.
    #[must_use]
    pub fn cluster(&self) -> Option<&Arc<ClusterState>> {
        self.groups.get(&GroupId::CLUSTER)?.cluster.as_ref()
    }

    /// The value and version that a key has after everything committed.
    #[must_use]
    pub fn current(&self, group: GroupId, key: &[u8]) -> Option<Record> {
        let record = self.groups.get(&group)?.rows.records.get(key)?;
        Record::decode(record.clone()).ok()
    }
}

/// I3: a version never decreases or repeats.
fn i3_versions_increase(
    key: &[u8],
    last: Option<Version>,
    version: Version,
) -> Result<(), Violation> {
    if last.is_none_or(|last| last < version) {
        return Ok(());
    }
    Err(Violation::new("I3", format!("key {key:?}: version {version} after {last:?}")))
}

/// I4: at one (group, index) every replica has the same entry.
fn i4_one_entry_per_place(
    group: GroupId,
    entry: &Entry,
    first: u64,
    fingerprint: u64,
) -> Result<(), Violation> {
    if first == fingerprint {
        return Ok(());
    }
    let seen = format!(
        "group {group}, index {}: an entry of term {} that is not the one applied elsewhere",
        entry.index, entry.term
    );
    Err(Violation::new("I4", seen))
}

/// I5: at one applied index every replica has the same digest.
fn i5_one_digest_per_index(
    group: GroupId,
    applied: u64,
    digest: Digest,
    expected: Option<Digest>,
    who: &str,
) -> Result<(), Violation> {
    match expected {
        Some(expected) if expected == digest => Ok(()),
        Some(expected) => Err(Violation::new(
            "I5",
            format!("{who}: digest of group {group} at {applied} is {digest}, not {expected}"),
        )),
        None => Err(Violation::new(
            "I5",
            format!("{who}: group {group} is at {applied}, which nobody applied"),
        )),
    }
}

/// Digest of group 0's state.
#[must_use]
pub fn digest_of_cluster(state: &ClusterState) -> Digest {
    Digest(xxhash_rust::xxh3::xxh3_128(&codec::encode(state)))
}

/// A series does what its writes would do one by one.
fn one_by_one(command: Command) -> Vec<Command> {
    match command {
        Command::Series(writes) => writes.into_iter().map(Command::Write).collect(),
        other => vec![other],
    }
}

fn fingerprint(entry: &Entry) -> u64 {
    let kind = u64::try_from(entry.get_entry_type().value()).expect("kinds are small");
    let mut bytes = [entry.term.to_le_bytes(), kind.to_le_bytes()].concat();
    bytes.extend_from_slice(&entry.data);
    bytes.extend_from_slice(&entry.context);
    xxh3_64(&bytes)
}
