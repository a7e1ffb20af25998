//! Rows from the disk for entries that wait to be applied.
//!
//! Applying reads memory only. When a row is not there, the entry is undone and the partition parks: it applies
//! nothing, but appends, votes and sends heartbeats as ever. The shell reads that row, and those that the entries
//! after it will need, and returns them in an event. They are kept here, so the store's cache may evict them.
//!
//! A parked partition is not written to, so rows are current when they arrive. A row that is kept here, or its
//! absence, is void once its key is written or a snapshot is installed.
//!
//! Parking costs a turn. So while misses are frequent, the shell also warms the cache for entries as they are
//! appended, and the read overlaps with replication. Nothing depends on that.

use std::collections::{HashMap, HashSet, VecDeque};

use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType};

use super::raft_group::RaftGroup;
use super::turn::Turn;
use crate::event::Effect;
use crate::partition::{EntryPayload, Forecast, Need, RowKind, RowRead};
use crate::storage::{FetchedRow, Prefetch, PrefetchTicket, Unreadable};

/// No further entry is looked at once so many rows are to be read.
const ROWS_AHEAD_MAX: usize = 1024;

/// Each miss on a node has the cache warmed for so many of its next entries, up to [`WARM_ENTRIES_MAX`].
const WARM_ENTRIES_PER_MISS: u32 = 32;
const WARM_ENTRIES_MAX: u32 = 1024;
/// An entry that reads more rows is not warmed for: they might evict each other, and one turn is little beside them.
const WARM_ROWS_MAX: usize = 64;

/// The rows that were read for a partition.
#[derive(Debug, Default)]
pub(crate) struct Prefetched {
    records: HashMap<Bytes, Row>,
    system: HashMap<Bytes, Row>,
    /// The last request, and whether it is still unanswered.
    request: Option<PrefetchTicket>,
    is_parked: bool,
}

#[derive(Debug)]
struct Row {
    need: Need,
    value: Result<Option<Bytes>, Unreadable>,
}

impl Prefetched {
    /// A row, if enough of it was read.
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

    /// Forgets a row that was written.
    pub fn void(&mut self, kind: RowKind, key: &[u8]) {
        let rows = self.rows(kind);
        if !rows.is_empty() {
            rows.remove(key);
        }
    }

    /// Forgets all rows, and the request that is on its way.
    pub fn clear(&mut self) {
        if self.request.is_some() {
            *self = Self::default();
        }
    }

    /// Whether the partition waits for rows.
    pub fn is_parked(&self) -> bool {
        self.is_parked
    }

    /// Requests a missing row, and those that the `committed` entries will need.
    pub fn park<R>(
        &mut self,
        raft: &RaftGroup,
        missing: RowRead,
        committed: &VecDeque<Entry>,
        turn: &mut Turn<'_, R>,
    ) {
        let log = raft.log();
        let mut forecast = Forecast::new(&log.progress.state);
        forecast.rows.push(missing);
        *turn.warm_entries = (*turn.warm_entries + WARM_ENTRIES_PER_MISS).min(WARM_ENTRIES_MAX);
        for entry in committed {
            add_entry(&mut forecast, entry);
            if forecast.rows.len() >= ROWS_AHEAD_MAX {
                break;
            }
        }
        let partition = raft.group.partition().expect("group 0 reads no rows");
        let (generation, applied) = (log.record.generation, log.progress.applied.index);
        let ticket = PrefetchTicket { partition, generation, applied };
        let request = self.request(ticket, forecast.rows, turn.prefetch_bytes);
        turn.effects.push(Effect::Prefetch(request));
    }

    /// Takes rows from the disk, unless the replica has moved on since it asked for them.
    pub fn arrived(&mut self, ticket: PrefetchTicket, rows: Vec<FetchedRow>) {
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

    /// Makes the request for those of the `wanted` rows that are not here. The first one is not.
    fn request(&mut self, ticket: PrefetchTicket, wanted: Vec<RowRead>, share: usize) -> Prefetch {
        let is_same_entry = self.request.replace(ticket) == Some(ticket);
        self.is_parked = true;
        if !is_same_entry && (!self.records.is_empty() || !self.system.is_empty()) {
            let keys: HashSet<&Bytes> = wanted.iter().map(|row| &row.key).collect();
            self.records.retain(|key, _| keys.contains(key));
            self.system.retain(|key, _| keys.contains(key));
        }
        // An entry that needs more than the partition's share gets twice as much each time.
        let held = self.bytes();
        let bytes_max = if is_same_entry { share.max(held) } else { share.saturating_sub(held) };
        let mut rows: Vec<RowRead> = Vec::with_capacity(wanted.len());
        let mut places: HashMap<(RowKind, Bytes), usize> = HashMap::with_capacity(wanted.len());
        for row in wanted.into_iter().filter(|row| self.get(row.kind, &row.key, row.need).is_none())
        {
            match *places.entry((row.kind, row.key.clone())).or_insert(rows.len()) {
                place if place == rows.len() => rows.push(row),
                place => rows[place].need = rows[place].need.max(row.need),
            }
        }
        Prefetch { ticket, rows, bytes_max }
    }
}

/// Has the cache warmed for entries that are being appended, if the node has had misses lately.
pub(super) fn warm<R>(raft: &RaftGroup, entries: &[Entry], turn: &mut Turn<'_, R>) {
    let Some(partition) = raft.group.partition() else { return };
    let log = raft.log();
    for entry in entries {
        if *turn.warm_entries == 0 {
            return;
        }
        *turn.warm_entries -= 1;
        let mut forecast = Forecast::new(&log.progress.state);
        add_entry(&mut forecast, entry);
        if (1..=WARM_ROWS_MAX).contains(&forecast.rows.len()) {
            let (generation, rows) = (log.record.generation, forecast.rows);
            turn.effects.push(Effect::Warm { partition, generation, rows });
        }
    }
}

fn add_entry(forecast: &mut Forecast, entry: &Entry) {
    if entry.get_entry_type() == EntryType::EntryNormal
        && let Ok(payload) = EntryPayload::decode_shared(&entry.data)
    {
        payload.commands.iter().for_each(|command| forecast.add(command));
    }
}
