//! Prefetches rows from disk for committed entries that wait to be applied.
//!
//! Applying reads only from memory. If a row is missing, the entry is rolled back and the partition
//! parks: it stops applying, but still appends, votes and sends heartbeats. The driver reads the
//! missing row and the rows that later entries will need, and returns them in an event. The rows
//! are kept here, so it does not matter if the store's cache evicts them.
//!
//! A parked partition is not written to, so the rows are current when they arrive. A prefetched
//! row, or its recorded absence, is invalidated when its key is written or a snapshot is installed.
//!
//! Parking costs a turn. While misses are frequent, the driver therefore also warms the cache as
//! entries are appended, so that the read overlaps with replication. Warming is only an
//! optimization.

use std::collections::{HashMap, HashSet, VecDeque};

use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType};

use crate::event::Effect;
use crate::group::raft_group::RaftGroup;
use crate::group::turn::Turn;
use crate::partition::{EntryPayload, Forecast, Need, RowKind, RowRead};
use crate::storage::{FetchedRow, Prefetch, PrefetchTicket, Unreadable};

/// A request stops including further entries once it has this many rows.
const ROWS_AHEAD_MAX: usize = 1024;

/// Each miss on a node enables cache warming for this many of its next entries, up to
/// [`WARM_ENTRIES_MAX`].
const WARM_ENTRIES_PER_MISS: u32 = 32;
const WARM_ENTRIES_MAX: u32 = 1024;
/// The cache is not warmed for an entry that reads more rows than this. The rows might evict each
/// other, and an extra turn costs little by comparison.
const WARM_ROWS_MAX: usize = 64;

/// The prefetched rows of a partition.
#[derive(Debug, Default)]
pub(crate) struct Prefetched {
    records: HashMap<Bytes, Row>,
    system: HashMap<Bytes, Row>,
    /// The last request. It is outstanding while `is_parked` is set.
    request: Option<PrefetchTicket>,
    is_parked: bool,
}

#[derive(Debug)]
struct Row {
    need: Need,
    value: Result<Option<Bytes>, Unreadable>,
}

impl Prefetched {
    /// Returns a row, if the prefetched part of it satisfies `need`.
    pub fn get(
        &self,
        kind: RowKind,
        key: &[u8],
        need: Need,
    ) -> Option<&Result<Option<Bytes>, Unreadable>> {
        let rows = match kind {
            RowKind::Record => &self.records,
            RowKind::System => &self.system,
        };
        rows.get(key).filter(|row| row.need >= need).map(|row| &row.value)
    }

    /// Drops a row because its key was written.
    pub fn invalidate(&mut self, kind: RowKind, key: &[u8]) {
        let rows = self.rows(kind);
        if !rows.is_empty() {
            rows.remove(key);
        }
    }

    /// Drops all rows and abandons the outstanding request.
    pub fn clear(&mut self) {
        if self.request.is_some() {
            *self = Self::default();
        }
    }

    /// Returns whether the partition is waiting for rows.
    pub fn is_parked(&self) -> bool {
        self.is_parked
    }

    /// Parks the partition, and requests the rows of `forecast` and those that the `committed`
    /// entries will need. The first row of `forecast` must be missing.
    pub fn park<R>(
        &mut self,
        raft: &RaftGroup,
        mut forecast: Forecast,
        committed: &VecDeque<Entry>,
        turn: &mut Turn<'_, R>,
    ) {
        let log = raft.log();
        *turn.entries_to_warm =
            (*turn.entries_to_warm + WARM_ENTRIES_PER_MISS).min(WARM_ENTRIES_MAX);
        for entry in committed {
            add_entry(&mut forecast, entry);
            if forecast.rows.len() >= ROWS_AHEAD_MAX {
                break;
            }
        }
        let partition = raft.group.partition().expect("group 0 reads no rows");
        let generation = log.record.generation;
        let applied = log.progress.applied.index;
        let ticket = PrefetchTicket { partition, generation, applied };
        let request = self.request(ticket, forecast.rows, turn.prefetch_bytes);
        turn.effects.push(Effect::Prefetch(request));
    }

    /// Accepts rows from disk and unparks the partition, unless the request is outdated.
    pub fn on_fetched(&mut self, ticket: PrefetchTicket, rows: Vec<FetchedRow>) {
        if !self.is_parked || self.request != Some(ticket) {
            return;
        }
        self.is_parked = false;
        for (RowRead { kind, key, need }, value) in rows {
            if self.get(kind, &key, need).is_none() {
                self.rows(kind).insert(key, Row { need, value });
            }
        }
    }

    fn rows(&mut self, kind: RowKind) -> &mut HashMap<Bytes, Row> {
        match kind {
            RowKind::Record => &mut self.records,
            RowKind::System => &mut self.system,
        }
    }

    fn bytes(&self) -> usize {
        let rows = self.records.values().chain(self.system.values());
        rows.filter_map(|row| row.value.as_ref().ok()?.as_ref()).map(Bytes::len).sum()
    }

    /// Builds a request for the `wanted` rows that are not prefetched yet. The first wanted row is
    /// always missing.
    fn request(&mut self, ticket: PrefetchTicket, wanted: Vec<RowRead>, share: usize) -> Prefetch {
        let is_same_entry = self.request.replace(ticket) == Some(ticket);
        self.is_parked = true;
        if !is_same_entry && (!self.records.is_empty() || !self.system.is_empty()) {
            let keys: HashSet<&Bytes> = wanted.iter().map(|row| &row.key).collect();
            self.records.retain(|key, _| keys.contains(key));
            self.system.retain(|key, _| keys.contains(key));
        }
        // If one entry needs more than the partition's share, each request doubles the bytes held.
        let held = self.bytes();
        let bytes_max = if is_same_entry { share.max(held) } else { share.saturating_sub(held) };
        let mut rows: Vec<RowRead> = Vec::with_capacity(wanted.len());
        let mut positions: HashMap<(RowKind, Bytes), usize> = HashMap::with_capacity(wanted.len());
        for row in wanted.into_iter().filter(|row| self.get(row.kind, &row.key, row.need).is_none())
        {
            match *positions.entry((row.kind, row.key.clone())).or_insert(rows.len()) {
                position if position == rows.len() => rows.push(row),
                position => rows[position].need = rows[position].need.max(row.need),
            }
        }
        Prefetch { ticket, rows, bytes_max }
    }
}

/// Warms the store's cache for entries that are being appended, if the node has had recent misses.
pub(crate) fn warm<R>(raft: &RaftGroup, entries: &[Entry], turn: &mut Turn<'_, R>) {
    let Some(partition) = raft.group.partition() else { return };
    let log = raft.log();
    for entry in entries {
        if *turn.entries_to_warm == 0 {
            return;
        }
        *turn.entries_to_warm -= 1;
        let mut forecast = Forecast::new(&log.progress.state);
        add_entry(&mut forecast, entry);
        if (1..=WARM_ROWS_MAX).contains(&forecast.rows.len()) {
            let generation = log.record.generation;
            let rows = forecast.rows;
            turn.effects.push(Effect::Warm { partition, generation, rows });
        }
    }
}

fn add_entry(forecast: &mut Forecast, entry: &Entry) {
    if entry.get_entry_type() == EntryType::EntryNormal
        && let Ok(payload) = EntryPayload::decode_shared(&entry.data)
    {
        forecast.advance_clock(payload.clock_ms);
        payload.commands.iter().for_each(|command| forecast.add(command));
    }
}
