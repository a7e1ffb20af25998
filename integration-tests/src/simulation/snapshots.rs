//! Builds snapshots, and transfers them chunk by chunk.

use std::collections::BTreeMap;
use std::ops::Range;

use kvcore::message::{FreeSpace, TransferFailure};
use kvcore::partition::RecordMap;
use kvcore::snapshot::{BuiltSnapshot, SnapshotManifest};
use kvcore::{Event, Generation, GroupId, SnapshotId};
use placement::{NodeId, PartitionId};
use xxhash_rust::xxh3::xxh3_128;

use super::node::IncomingSnapshot;
use super::profile::MILLIS;
use super::world::{SimEvent, World};

/// The number of records per snapshot chunk. It is small so that snapshots have several chunks.
const CHUNK_RECORDS: usize = 1;
/// The time per chunk after the faults are healed.
const QUICK_CHUNK: Range<u64> = MILLIS..5 * MILLIS;
/// The minimum number of chunks in a snapshot. Padding chunks are empty, but still take time.
const CHUNKS_MIN: usize = 8;
/// The number of failed chunk fetches after which a transfer is aborted.
const CHUNK_FAILURES_MAX: u32 = 5;

impl World {
    pub(super) fn estimate_size(&mut self, number: usize, partition: PartitionId) {
        let rows = self.nodes[number].disk.visible().current(partition).map(|(_, rows)| rows);
        let records = rows.iter().flat_map(|rows| &rows.records);
        let stored = records.map(|(key, row)| (key.len() + row.len()) as u64).sum();
        let bytes = self.setup.large.map_or(stored, |large| large.bytes);

        let event = Event::SizeEstimated { group: GroupId::of_partition(partition), bytes };
        let incarnation = self.nodes[number].incarnation;
        self.after(MILLIS, SimEvent::Deliver { node: number, incarnation, event });
    }

    pub(super) fn build_snapshot(&mut self, number: usize, group: GroupId) {
        self.snapshots += 1;
        let id = SnapshotId(self.snapshots);
        let source = self.nodes[number].id;
        let large = self.setup.large;
        self.note_snapshot_built(number, group, id);

        let tables = self.nodes[number].disk.visible();
        let is_damaged = group
            .partition()
            .is_some_and(|partition| self.nodes[number].disk.is_damaged(partition));
        let found = group.partition().and_then(|partition| tables.current(partition));
        let found = found.filter(|_| !is_damaged);
        let table = tables.replicas.get(&group);

        let snapshot = table.zip(found).map(|(table, (_, rows))| {
            let mut content = Vec::new();
            for (key, row) in rows.records.iter().chain(&rows.system) {
                content.extend_from_slice(key);
                content.extend_from_slice(row);
            }
            let chunks_min = large.map_or(CHUNKS_MIN, |large| large.chunks);
            let chunks = rows.len().div_ceil(CHUNK_RECORDS).max(chunks_min);
            let manifest = SnapshotManifest {
                id,
                source,
                configuration: table.record.configuration.clone(),
                state: table.progress.state,
                chunks: u32::try_from(chunks).expect("few records"),
                bytes: large.map_or(content.len() as u64, |large| large.bytes),
                checksum: xxh3_128(&content),
                system_chunks: 0,
                term_ranges: table.record.term_ranges.clone(),
                is_streamed: false,
            };
            (BuiltSnapshot { position: table.progress.applied, manifest }, rows)
        });

        if is_damaged {
            let reason = "checksum mismatch".to_owned();
            self.deliver(number, Event::DataUnreadable { group, generation: None, reason });
        }
        let built = match snapshot {
            Some((built, rows)) => {
                self.nodes[number].disk.snapshot_files.insert(id, rows);
                Some(Box::new(built))
            }
            None => None,
        };

        let delay = self.rng.within(&(MILLIS..20 * MILLIS));
        let incarnation = self.nodes[number].incarnation;
        let event = Event::SnapshotBuilt { group, snapshot: built };
        self.after(delay, SimEvent::Deliver { node: number, incarnation, event });
    }

    pub(super) fn start_transfer(
        &mut self,
        number: usize,
        group: GroupId,
        manifest: SnapshotManifest,
        generation: Generation,
    ) {
        self.note_transfer((self.nodes[number].id, group, generation), manifest.id);
        let node = &mut self.nodes[number];
        let (of, chunks) =
            node.disk.partial.entry((group, generation)).or_insert_with(|| (manifest.clone(), 0));
        assert_eq!(*of, manifest, "a generation is filled from one snapshot");
        let chunks = *chunks;
        self.counters.snapshots_resumed += u64::from(chunks > 0);
        let source = manifest.source;
        if let Some(process) = &mut node.process {
            process.incoming_snapshots.retain(|(of, _), _| *of != group);
            let incoming = IncomingSnapshot { manifest, chunks, failures: 0, since: self.now };
            process.incoming_snapshots.insert((group, generation), incoming);
        }
        self.on_transfer_started(number, source);
        self.next_chunk(number, group, generation);
    }

    pub(super) fn next_chunk(&mut self, number: usize, group: GroupId, generation: Generation) {
        // Slow transfers are a fault too, and are healed with the others so that large partitions
        // transfer in time.
        let pace = if self.is_healing { QUICK_CHUNK } else { self.setup.profile.chunk.clone() };
        let delay = self.rng.within(&pace);
        let incarnation = self.nodes[number].incarnation;
        self.after(delay, SimEvent::Chunk { node: number, incarnation, group, generation });
    }

    /// Returns whether the transfer of a large partition is paused, or waits for an earlier one.
    fn must_wait(&self, number: usize, group: GroupId, generation: Generation) -> bool {
        let process = self.nodes[number].process.as_ref().filter(|_| self.setup.large.is_some());
        let Some(running) = process.map(|process| &process.incoming_snapshots) else {
            return false;
        };

        let first = running.iter().min_by_key(|(_, incoming)| incoming.since);
        let is_first = first.is_some_and(|(key, _)| *key == (group, generation));
        let is_paused =
            self.oracle.cluster().is_some_and(|it| it.settings.transfer.bytes_per_second == 0);
        running.contains_key(&(group, generation)) && (is_paused || !is_first)
    }

    /// Returns the machine of a node, if a request from another machine would get a response.
    pub(super) fn reachable(&self, from: usize, node: NodeId) -> Option<usize> {
        self.address_of(from, node).filter(|to| {
            self.nodes[*to].is_running()
                && !self.network.is_cut(from, *to, self.now)
                && !self.network.is_cut(*to, from, self.now)
        })
    }

    /// Fetches the next chunk of a snapshot, if its source is reachable.
    pub(super) fn chunk(&mut self, number: usize, group: GroupId, generation: Generation) {
        if self.continue_rebuild(number, (group, generation)) {
            return;
        }
        if self.must_wait(number, group, generation) {
            self.next_chunk(number, group, generation);
            return;
        }

        let Some(process) = &mut self.nodes[number].process else { return };
        let Some(mut incoming) = process.incoming_snapshots.remove(&(group, generation)) else {
            return;
        };
        let has_space = process.free_space == FreeSpace::Enough;

        let partition = group.partition().expect("group 0 carries its state in the message");
        let reachable = self.reachable(number, incoming.manifest.source);
        let file = reachable.and_then(|source| {
            self.nodes[source].disk.snapshot_files.get(&incoming.manifest.id).cloned()
        });

        let event = match (reachable, file) {
            _ if !has_space => Some(Err(TransferFailure::DiskFull)),
            (Some(source), Some(file)) => {
                let bytes = bytes_until(&incoming, incoming.chunks + 1);
                let to = self.nodes[number].id;
                self.deliver(source, Event::SnapshotChunkSent { group, to });
                self.deliver(number, Event::SnapshotChunkReceived { group, generation, bytes });

                let skip = incoming.chunks as usize * CHUNK_RECORDS;
                let RecordMap { records, system } = file;
                let system_skip = skip.saturating_sub(records.len());
                let records: BTreeMap<_, _> =
                    records.into_iter().skip(skip).take(CHUNK_RECORDS).collect();
                let system =
                    system.into_iter().skip(system_skip).take(CHUNK_RECORDS - records.len());
                let rows = RecordMap { system: system.collect(), records };
                self.nodes[number].disk.ingest(partition, generation, &rows);

                incoming.chunks += 1;
                self.counters.chunks_fetched += 1;
                let partial = &mut self.nodes[number].disk.partial;
                if let Some((_, chunks)) = partial.get_mut(&(group, generation)) {
                    *chunks = incoming.chunks;
                }
                (incoming.chunks >= incoming.manifest.chunks).then_some(Ok(()))
            }
            (Some(_), None) => Some(Err(TransferFailure::SnapshotMissing)),
            (None, _) => {
                incoming.failures += 1;
                (incoming.failures == CHUNK_FAILURES_MAX).then_some(Err(TransferFailure::Stalled))
            }
        };

        match event {
            Some(outcome) => {
                self.counters.snapshots_broken_off += u64::from(outcome.is_err());
                if outcome.is_ok() {
                    // The generation is complete, but no replica record refers to it yet.
                    self.nodes[number].disk.partial.remove(&(group, generation));
                }
                self.deliver(number, Event::SnapshotReceived { group, generation, outcome });
            }
            None => {
                if let Some(process) = &mut self.nodes[number].process {
                    process.incoming_snapshots.insert((group, generation), incoming);
                }
                self.next_chunk(number, group, generation);
            }
        }
    }
}

/// Returns the size of a snapshot's first `chunks` chunks, assuming that all chunks have the same
/// size.
fn bytes_until(incoming: &IncomingSnapshot, chunks: u32) -> u64 {
    incoming.manifest.bytes * u64::from(chunks) / u64::from(incoming.manifest.chunks.max(1))
}
