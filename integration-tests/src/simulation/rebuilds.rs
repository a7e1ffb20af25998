//! Unreadable ranges, and the driver that rebuilds a replica page by page.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvcore::configuration::Member;
use kvcore::partition::RecordMap;
use kvcore::rebuild::{
    Merge, Outcome, Page, Rebuilt, RowKey, RowQuery, RowRange, Source, SourcePage, Task,
};
use kvcore::{Event, Generation, GroupId, LogIndex};
use placement::PartitionId;

use super::discards::PendingDiscard;
use super::disk::Disk;
use super::world::World;

/// It is small so that a rebuild takes several steps.
const PAGE_ROWS: usize = 2;

/// An unreadable range of one generation, as a damaged block of a table file causes it.
#[derive(Clone, Debug)]
pub struct Hole {
    pub range: RowRange,
    /// The applied index when the file was written.
    pub since: LogIndex,
    /// The rows that were written later, and so are readable.
    pub rewritten: BTreeSet<RowKey>,
    /// The rows in the older files, if the damaged file has only later writes.
    pub older: Option<FlushedRows>,
}

/// A generation's rows as of an applied index.
#[derive(Clone, Debug, Default)]
pub struct FlushedRows {
    pub applied: LogIndex,
    pub rows: BTreeMap<RowKey, Bytes>,
    /// The rows as of the flush before.
    pub below: BTreeMap<RowKey, Bytes>,
    /// The rows that were written after the flush.
    pub written: BTreeSet<RowKey>,
    /// Whether the store has recorded a rewrite since. It then never ignores newer files.
    pub has_recorded_rewrite: bool,
}

impl FlushedRows {
    /// Moves a row to a newer file with its current value, and removes the file that had it. That
    /// uncovers its previous version.
    pub fn rewrite(&mut self, row: &RowKey) {
        self.rows.remove(row);
        self.rows.extend(self.below.get(row).map(|older| (row.clone(), older.clone())));
        self.written.insert(row.clone());
        self.has_recorded_rewrite = true;
    }

    /// Returns whether the flush covers every row that a query needs, unless it was rewritten.
    fn is_recent_enough(&self, query: &RowQuery) -> bool {
        query.unchanged_since.is_some_and(|since| since <= self.applied)
    }
}

impl Hole {
    #[must_use]
    pub fn hides(&self, row: &RowKey) -> bool {
        self.range.contains(row) && !self.rewritten.contains(row)
    }
}

/// A rebuild in progress, with the rows that it has produced.
pub struct Rebuild {
    merge: Merge,
    rows: RecordMap,
}

impl Disk {
    /// Returns a partition's current rows, whether they are readable or not.
    pub(super) fn all_rows(&self, partition: PartitionId) -> BTreeMap<RowKey, Bytes> {
        let RecordMap { records, system } =
            self.visible().current(partition).map(|(_, rows)| rows).unwrap_or_default();
        let records = records.into_iter().map(|(key, row)| (RowKey::new(false, &key), row));
        records.chain(system.into_iter().map(|(key, row)| (RowKey::new(true, &key), row))).collect()
    }

    fn readable_rows(&self, partition: PartitionId, query: &RowQuery) -> Option<SourcePage> {
        let range = &query.range;
        let table = self.visible().replicas.get(&GroupId::of_partition(partition))?;
        let replica = table.record.replica;
        let member = Member { replica, node: table.record.configuration.node_of(replica)? };
        let applied = table.progress.applied.index;

        let mut all = self.all_rows(partition);
        let mut hole = self.hole(partition).filter(|hole| hole.range.to > range.from);
        let older = hole.as_ref().and_then(|hole| hole.older.clone());
        let suffices = |it: &FlushedRows| it.is_recent_enough(query) && !it.has_recorded_rewrite;
        if let Some(older) = older.filter(suffices) {
            all = older.rows;
            hole = None;
        }

        let mut later = all.range(range.from.clone()..).map(|(key, _)| key);
        let mut to = later.nth(PAGE_ROWS).unwrap_or(&range.to).min(&range.to).clone();
        let mut listed: BTreeSet<&RowKey> = all.keys().collect();
        let mut unchanged_since = None;

        match &hole {
            Some(hole) if hole.range.from > range.from => to = to.min(hole.range.from.clone()),
            Some(hole) => {
                to = to.min(hole.range.to.clone());
                listed = hole.rewritten.iter().collect();
                unchanged_since = Some(hole.since);
            }
            None => {}
        }

        let listed = listed.into_iter().filter(|key| range.from <= **key && **key < to);
        let rows = listed.map(|key| (key.clone(), all.get(key).cloned())).collect();
        let source = Source { member, generation: table.record.generation };
        Some(SourcePage { source, applied, page: Page { to, rows, unchanged_since } })
    }
}

impl World {
    /// Makes a random range of a replica unreadable, provided that another voter keeps a copy of it.
    pub fn damage_range(&mut self, node: usize, partition: PartitionId) {
        let group = GroupId::of_partition(partition);
        let disk = &self.nodes[node].disk;
        let Some(own) = disk.visible().replicas.get(&group) else { return };

        let rows = disk.all_rows(partition).into_keys();
        let bounds: Vec<RowKey> = rows.chain([RowKey::END]).collect();
        let first = self.rng.index(bounds.len());
        let last = (first + self.rng.index(3)).min(bounds.len() - 1);
        let from = first.checked_sub(1).map_or(RowKey::START, |before| bounds[before].clone());
        let range = RowRange { from, to: bounds[last].clone() };

        let others = || self.nodes.iter().enumerate().filter(|(number, _)| *number != node);
        let is_damaged_elsewhere = others()
            .any(|(_, it)| it.disk.hole(partition).is_some_and(|hole| hole.range.overlaps(&range)));
        let has_copy = others().any(|(_, it)| {
            it.disk.durable().replicas.get(&group).is_some_and(|other| {
                own.record.configuration.is_voter(other.record.replica)
                    && other.progress.applied.index >= own.progress.applied.index
            })
        });

        if has_copy && !is_damaged_elsewhere && self.nodes[node].disk.damage_range(partition, range)
        {
            self.counters.ranges_damaged += 1;
        }
    }

    /// Moves the rows of all readable replicas to files.
    pub(super) fn flush_all(&mut self) {
        for partition in self.initial_state.ring.partition_bits().partitions() {
            for node in self.nodes.iter_mut().filter(|node| !node.disk.is_damaged(partition)) {
                node.disk.flush(partition);
            }
        }
    }

    /// Writes some flushed rows of each of a node's replicas again, as a repair does for the replicas that
    /// share a damaged file.
    pub(super) fn rewrite_rows(&mut self, node: usize) {
        for partition in self.initial_state.ring.partition_bits().partitions() {
            let Some(flushed) = self.nodes[node].disk.flushed(partition) else { continue };
            let rows: Vec<RowKey> = flushed.rows.keys().cloned().collect();
            for row in rows.iter().filter(|_| self.rng.chance(700)) {
                flushed.rewrite(row);
                self.counters.rows_rewritten += 1;
            }
        }
    }

    /// Makes one range unreadable in the flushed files of one node, and in the newer files of the others.
    pub(super) fn damage_files(&mut self, with_old_file: usize) {
        let Some((partition, range)) = self.pick_readable_range() else { return };
        if !self.nodes[with_old_file].disk.damage_flushed_range(partition, range.clone()) {
            return;
        }

        for node in &mut self.nodes {
            self.counters.ranges_damaged +=
                u64::from(node.disk.damage_range(partition, range.clone()));
        }
    }

    pub(super) fn start_rebuild(&mut self, number: usize, task: Task) {
        self.note_rebuild(number, &task);
        let group = GroupId::of_partition(task.partition);
        let generation = task.generation;
        if let Some(process) = &mut self.nodes[number].process {
            let rebuild = Rebuild { merge: Merge::new(task), rows: RecordMap::default() };
            process.rebuilds.insert((group, generation), rebuild);
        }
        self.next_chunk(number, group, generation);
    }

    /// Processes the next page of the rebuild into a generation. Returns `false` if there is none.
    pub(super) fn continue_rebuild(&mut self, number: usize, key: (GroupId, Generation)) -> bool {
        let process = self.nodes[number].process.as_mut();
        let Some(mut rebuild) = process.and_then(|it| it.rebuilds.remove(&key)) else {
            return false;
        };
        let (group, generation) = key;

        let outcome = match rebuild.merge.position().cloned() {
            None => self.finish_rebuild(number, rebuild),
            Some(from) => match self.add_page(number, &mut rebuild, from) {
                None => Outcome::Failed,
                Some(()) => {
                    let process = self.nodes[number].process.as_mut().expect("it runs the rebuild");
                    process.rebuilds.insert(key, rebuild);
                    self.next_chunk(number, group, generation);
                    return true;
                }
            },
        };
        self.deliver(number, Event::RebuildEnded { group, generation, outcome });
        true
    }

    /// Returns `None` if the page needs a source that is unreachable.
    fn add_page(&mut self, number: usize, rebuild: &mut Rebuild, from: RowKey) -> Option<()> {
        let Task { partition, basis, .. } = rebuild.merge.task().clone();
        let own = match basis.own {
            Some(_) => {
                self.nodes[number].disk.readable_rows(partition, &RowQuery::starting_at(from))?.page
            }
            None => Page::unknown(basis.index),
        };

        let mut overlay = rebuild.merge.overlay(own);
        let mut has_silent_source = false;
        while let Some((source, query)) = overlay.next_query() {
            let reached = match basis.own == Some(source) {
                true => Some(number),
                false => self.reachable(number, source.member.node),
            };
            has_silent_source |= reached.is_none();
            let Some(disk) = reached.map(|source| &self.nodes[source].disk) else { continue };
            let Some(page) = disk.readable_rows(partition, &query) else { continue };

            let is_older = page.applied < basis.index;
            let is_damaged =
                disk.hole(partition).is_some_and(|it| it.range.contains(&query.range.from));
            let older = disk.hole(partition).and_then(|hole| hole.older).filter(|_| is_damaged);
            let is_outdated =
                |it: FlushedRows| it.is_recent_enough(&query) && it.has_recorded_rewrite;
            self.counters.older_files_outdated += u64::from(older.is_some_and(is_outdated));
            if overlay.add(page) && overlay.is_complete() {
                self.counters.pages_from_older_replicas += u64::from(is_older);
                self.counters.pages_from_older_files += u64::from(is_damaged);
            }
        }
        if has_silent_source && !overlay.is_complete() {
            return None;
        }

        for (key, row) in rebuild.merge.add(overlay) {
            let RecordMap { records, system } = &mut rebuild.rows;
            let rows = if key.is_system() { system } else { records };
            rows.insert(Bytes::copy_from_slice(key.key()), row);
        }
        Some(())
    }

    fn finish_rebuild(&mut self, number: usize, Rebuild { merge, rows }: Rebuild) -> Outcome {
        let Task { partition, generation, .. } = *merge.task();
        let outcome = merge.finish();
        if let Outcome::Rebuilt(rebuilt) = &outcome {
            self.counters.rebuilds += 1;
            let node = &mut self.nodes[number];
            node.disk.ingest(partition, generation, &rows);
            let process = node.process.as_mut().expect("it runs the rebuild");
            let group = GroupId::of_partition(partition);
            process.rebuilt.insert((group, generation));

            if !rebuilt.discarded.is_empty() {
                let pending = PendingDiscard { generation, rebuilt: Rebuilt::clone(rebuilt), rows };
                self.pending_discards.insert((number, group), pending);
                self.disrupt_repair(number);
            }
        }
        outcome
    }
}
