//! What a listing has read ahead in its partitions, kept from one page to the next.
//!
//! A page takes a key or two from each of thousands of partitions, and seeking costs far more than reading on. Rows are
//! reused only while their partition has applied nothing since, so every page is as new as if it had been read afresh.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvapi::scan::{PAGE_BYTES_MAX, PAGE_KEYS_MAX};
use kvcore::partition::{ClockOffset, Record, RecordHead};
use kvcore::{Generation, LogIndex};
use placement::PartitionId;
use storage::{PageRequest, ReadPoint, StorageError};

use crate::rpc::listing::{KeyRange, Listed};
use crate::runtime::memory::{Permit, Pool};

/// Longer records are read once it is clear that the page has them: there may be thousands of partitions.
const SHORT_RECORD_BYTES: usize = 4 << 10;
/// Records that are read of a partition at the least, since looking for the first one costs the most.
const RECORDS_MIN: usize = 2;
/// What a row takes beside its key and record, roughly.
const ROW_BYTES: usize = 128;
/// So many cursors are kept, for this long.
const CURSORS_MAX: usize = 4;
const KEPT_FOR: Duration = Duration::from_secs(5);

/// The bytes of records that a cursor reads ahead in all its partitions together. Its rows may take as much again.
pub(super) fn ahead_bytes_max(pool: &Pool) -> usize {
    (pool.limit() / 8).min(8 << 20)
}

/// A partition as it is when a page is read.
#[derive(Clone, Copy, Debug)]
pub(super) struct Part {
    pub partition: PartitionId,
    pub generation: Generation,
    /// What it had applied before the read point was taken.
    pub applied: LogIndex,
    /// What time its leader's clock showed when the request came, and what time it is by its log.
    pub clock_ms: u64,
    pub logged_ms: u64,
    pub offset: ClockOffset,
}

/// What was found at one point of the store.
pub(super) enum Found {
    Listed(Listed),
    /// In these partitions something has expired that their logs do not know to be so yet.
    Overdue(BTreeSet<PartitionId>),
    TooLate,
}

/// A partition that cannot be read.
pub(super) type Unreadable = (PartitionId, StorageError);

/// The cursors of listings that may continue. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct Cursors(Arc<Mutex<VecDeque<Kept>>>);

/// A cursor between two pages.
#[derive(Debug)]
struct Kept {
    cursor: Cursor,
    since: Instant,
    memory: Permit,
}

/// The rows between two keys that have been read so far.
#[derive(Debug)]
pub(super) struct Cursor {
    prefix: Bytes,
    keys_only: bool,
    reverse: bool,
    /// The exclusive bounds, in scan order. `start` moves with each page.
    start: Option<Bytes>,
    end: Option<Bytes>,
    rows: BTreeMap<Bytes, Row>,
    /// In the order of the parts.
    lanes: Vec<Lane>,
    /// The memory that the rows take.
    bytes: usize,
}

#[derive(Debug)]
struct Row {
    lane: usize,
    /// None for an expired record at which a read has stopped.
    head: Option<RecordHead>,
    /// None if it is too long, or only keys are listed.
    record: Option<Bytes>,
    /// Whether its partition has more rows, which have not been read.
    is_horizon: bool,
}

/// How far one partition has been read.
#[derive(Debug)]
struct Lane {
    partition: PartitionId,
    /// The state that its rows are of; none if they have to be read again.
    read_at: Option<(Generation, LogIndex)>,
    /// The keys of its rows, in scan order.
    keys: VecDeque<Bytes>,
    /// Records that the next read takes. It doubles while the partition does not change.
    records: usize,
}

impl Cursors {
    /// The cursor that has come closest to the start of a range, or a new one.
    pub fn take(&self, parts: &[Part], range: &KeyRange) -> Cursor {
        let partitions = || parts.iter().map(|part| part.partition);
        let fits = |cursor: &Cursor| {
            (&cursor.prefix, cursor.keys_only) == (&range.prefix, range.keys_only)
                && (cursor.reverse, cursor.end.as_ref()) == (range.reverse, range.end())
                && scan_order(range.reverse, cursor.start.as_ref(), range.start()).is_le()
                && cursor.lanes.iter().map(|lane| lane.partition).eq(partitions())
        };
        let mut kept = self.lock();
        let fitting = kept.iter().enumerate().filter(|(_, it)| fits(&it.cursor));
        let starts = fitting.map(|(index, it)| (index, it.cursor.start.as_ref()));
        let closest = starts.max_by(|one, other| scan_order(range.reverse, one.1, other.1));
        let closest = closest.map(|(index, _)| index);
        let lane = |partition| Lane { partition, read_at: None, keys: VecDeque::new(), records: 0 };
        closest.and_then(|index| kept.remove(index)).map(|it| it.cursor).unwrap_or_else(|| Cursor {
            prefix: range.prefix.clone(),
            keys_only: range.keys_only,
            reverse: range.reverse,
            start: None,
            end: range.end().cloned(),
            rows: BTreeMap::new(),
            lanes: partitions().map(lane).collect(),
            bytes: 0,
        })
    }

    /// Keeps a cursor for the next page. A single partition is read afresh, so that its page is of one state.
    ///
    /// The kept cursors take at most half of the pool. The oldest are dropped first.
    pub fn keep(&self, cursor: Cursor, pool: &Pool) {
        let bytes = cursor.bytes + cursor.lanes.len() * size_of::<Lane>();
        if cursor.lanes.len() <= 1 || bytes > pool.limit() / 2 {
            return;
        }
        let mut kept = self.lock();
        kept.truncate(CURSORS_MAX - 1);
        kept.push_front(Kept { cursor, since: Instant::now(), memory: pool.charge(bytes) });
        while kept.iter().map(|it| it.memory.bytes()).sum::<usize>() > pool.limit() / 2 {
            kept.pop_back();
        }
    }

    /// Drops the cursors of listings that have not continued.
    pub fn tidy(&self) {
        self.lock().retain(|it| it.since.elapsed() < KEPT_FOR);
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Kept>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What one page is read from.
pub(super) struct Reading<'a> {
    pub point: &'a ReadPoint,
    pub parts: &'a [Part],
    pub range: &'a KeyRange,
    pub pool: &'a Pool,
    pub deadline: Instant,
}

impl Reading<'_> {
    /// Another node asks for no more than these keys and bytes.
    fn limits(&self) -> (usize, usize) {
        let KeyRange { keys_max, bytes_max, .. } = *self.range;
        (keys_max.min(PAGE_KEYS_MAX) as usize, bytes_max.min(PAGE_BYTES_MAX) as usize)
    }
}

impl Cursor {
    /// Whether an earlier page was read with it.
    pub fn is_continued(&self) -> bool {
        self.lanes.iter().any(|lane| lane.read_at.is_some())
    }

    /// Merges what the partitions have of a range.
    pub fn read(&mut self, reading: &Reading<'_>) -> Result<Found, Unreadable> {
        let Reading { point, parts, range, deadline, pool: _ } = *reading;
        let (keys_max, bytes_max) = reading.limits();
        self.skip_through(range.start());
        for (index, part) in parts.iter().enumerate() {
            let lane = &mut self.lanes[index];
            if lane.read_at != Some((part.generation, part.applied)) {
                if Instant::now() >= deadline {
                    return Ok(Found::TooLate);
                }
                for key in lane.keys.drain(..) {
                    self.bytes -= self.rows.remove(&key).map_or(0, |row| row.bytes(&key));
                }
                lane.records = (2 * keys_max / parts.len()).max(RECORDS_MIN).min(keys_max.max(1));
                self.fill(index, range.start().map(|key| &key[..]), reading)?;
            }
        }
        let (mut listed, mut bytes, mut overdue) = (Listed::default(), 0, BTreeSet::new());
        let mut last = range.start().cloned();
        while listed.records.len() < keys_max && bytes < bytes_max {
            let mut horizon = None;
            let mut rows = self.rows.range_mut::<Bytes, _>(beyond(range.reverse, last.as_ref()));
            while let Some((key, row)) = if range.reverse { rows.next_back() } else { rows.next() }
            {
                let part = &parts[row.lane];
                last = Some(key.clone());
                if row.head.is_some_and(|head| !head.is_live(part.clock_ms.max(part.logged_ms))) {
                    // The listing starts over once the log has the time, so the rest is not read.
                    overdue.insert(part.partition);
                    continue;
                }
                if let Some(record) = row.record(key, part, point, range.keys_only)? {
                    bytes += key.len() + record.len();
                    listed.records.push((key.clone(), part.offset.show_encoded(record)));
                }
                horizon = std::mem::take(&mut row.is_horizon).then_some(row.lane);
                if horizon.is_some() || listed.records.len() >= keys_max || bytes >= bytes_max {
                    break;
                }
            }
            let Some(lane) = horizon else { break };
            if Instant::now() >= deadline {
                return Ok(Found::TooLate);
            }
            self.fill(lane, last.as_deref(), reading)?;
        }
        let rest = beyond(range.reverse, last.as_ref());
        listed.more = self.rows.range::<Bytes, _>(rest).next().is_some();
        Ok(if overdue.is_empty() { Found::Listed(listed) } else { Found::Overdue(overdue) })
    }

    /// Forgets the rows that the listing has passed.
    fn skip_through(&mut self, start: Option<&Bytes>) {
        let reverse = self.reverse;
        loop {
            let first = if reverse { self.rows.last_entry() } else { self.rows.first_entry() };
            let passed = first.filter(|it| scan_order(reverse, Some(it.key()), start).is_le());
            let Some(first) = passed else { break };
            let (key, row) = first.remove_entry();
            self.bytes -= row.bytes(&key);
            let lane = &mut self.lanes[row.lane];
            lane.keys.pop_front();
            lane.read_at = lane.read_at.filter(|_| !row.is_horizon);
        }
        self.start = start.cloned();
    }

    /// Reads the next rows of a partition.
    fn fill(
        &mut self,
        index: usize,
        start: Option<&[u8]>,
        reading: &Reading<'_>,
    ) -> Result<(), Unreadable> {
        let (lane, part, lanes) =
            (&mut self.lanes[index], &reading.parts[index], reading.parts.len());
        let ahead_bytes = ahead_bytes_max(reading.pool);
        let (record_bytes_max, bytes_max) = match (self.keys_only, lanes) {
            (true, _) => (0, (ahead_bytes / lanes).max(1)),
            (false, 1) => (usize::MAX, reading.limits().1),
            (false, _) => (SHORT_RECORD_BYTES, (ahead_bytes / lanes).max(1)),
        };
        let end = self.end.as_deref();
        let (after, before) = if self.reverse { (end, start) } else { (start, end) };
        let request = PageRequest {
            prefix: &self.prefix,
            after,
            before,
            reverse: self.reverse,
            records_max: lane.records,
            bytes_max,
            record_bytes_max,
            clock_ms: part.logged_ms,
            deadline: reading.deadline,
        };
        let page = reading.point.page(part.partition, part.generation, request);
        let page = page.map_err(|error| (part.partition, error))?;
        let blank = || Row { lane: index, head: None, record: None, is_horizon: false };
        for found in page.records {
            lane.keys.push_back(found.key.clone());
            let row = Row { head: Some(found.head), record: found.record, ..blank() };
            self.bytes += row.bytes(&found.key);
            self.rows.insert(found.key, row);
        }
        if let Some(last) = page.last.filter(|_| page.more) {
            if lane.keys.back() != Some(&last) {
                lane.keys.push_back(last.clone());
            }
            if !self.rows.contains_key(&last) {
                self.bytes += blank().bytes(&last);
            }
            self.rows.entry(last).or_insert_with(blank).is_horizon = true;
        }
        lane.read_at = Some((part.generation, part.applied));
        lane.records =
            (2 * lane.records).min(ahead_bytes / ROW_BYTES / lanes).min(reading.limits().0).max(1);
        Ok(())
    }
}

impl Row {
    fn bytes(&self, key: &[u8]) -> usize {
        ROW_BYTES + key.len() + self.record.as_ref().map_or(0, Bytes::len)
    }

    /// What the page shows of it; nothing if it has expired, or was deleted just now.
    fn record(
        &self,
        key: &[u8],
        part: &Part,
        point: &ReadPoint,
        keys_only: bool,
    ) -> Result<Option<Bytes>, Unreadable> {
        let Some(RecordHead { version, expires_at_ms }) = self.head else { return Ok(None) };
        match &self.record {
            _ if keys_only => {
                let record =
                    Record { version, expires_at_ms, content_type: None, value: Bytes::new() };
                Ok(Some(record.encode()))
            }
            Some(record) => Ok(Some(record.clone())),
            None => {
                point.get(part.partition, part.generation, key).map_err(|it| (part.partition, it))
            }
        }
    }
}

/// Compares two positions of a scan. `None` is its beginning, in either direction.
fn scan_order(reverse: bool, one: Option<&Bytes>, other: Option<&Bytes>) -> Ordering {
    if reverse { one.map(Reverse).cmp(&other.map(Reverse)) } else { one.cmp(&other) }
}

/// The keys that a scan reaches after a position.
fn beyond(reverse: bool, position: Option<&Bytes>) -> (Bound<Bytes>, Bound<Bytes>) {
    let start = position.cloned().map_or(Bound::Unbounded, Bound::Excluded);
    if reverse { (Bound::Unbounded, start) } else { (start, Bound::Unbounded) }
}
