//! Scan cursors, which cache read-ahead rows between the pages of a scan.
//!
//! A page may take only a key or two from each of thousands of partitions, and a seek costs far
//! more than reading the next row. Cached rows are reused only if their partition has applied
//! nothing since, so every page is as fresh as an uncached read.

mod row;

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvapi::scan::{PAGE_BYTES_MAX, PAGE_KEYS_MAX};
use kvcore::listing::{KeyRange, ScanResult};
use kvcore::partition::ClockOffset;
use kvcore::transaction::serve::Holders;
use kvcore::{Generation, LogIndex};
use parking_lot::Mutex;
use placement::PartitionId;
use storage::{Page, PageRequest, ReadPoint, StorageError};

use self::row::{Contents, Listed, ROW_BYTES, Row};
use crate::runtime::memory::{Permit, Pool};
use crate::runtime::threads::map_concurrently;

/// Larger records are read only once they are known to be on the page, because there may be
/// thousands of partitions.
const SHORT_RECORD_BYTES: usize = 4 << 10;
/// Minimum records per read of a partition, since the seek to the first record dominates the cost.
const RECORDS_MIN: usize = 2;
/// A cloud disk serves many reads at a time, so partitions that are not cached are read concurrently.
const SEEK_THREADS_MAX: usize = 32;
/// Starting a thread costs about as much as a seek in the kernel's cache.
const SEEKS_PER_THREAD_MIN: usize = 4;
/// How many cursors are cached, and for how long.
const CURSORS_MAX: usize = 4;
const CURSOR_TTL: Duration = Duration::from_secs(5);

/// Returns the record bytes that a cursor may read ahead across all of its partitions. Row overhead
/// may add the same amount.
pub(super) fn read_ahead_bytes_max(pool: &Pool) -> usize {
    (pool.limit() / 8).min(8 << 20)
}

/// The state of a partition at the time a page is read.
#[derive(Clone, Copy, Debug)]
pub(super) struct PartitionInfo {
    pub partition: PartitionId,
    pub generation: Generation,
    /// The applied index from before the read point was taken.
    pub applied: LogIndex,
    /// The leader's clock when the request arrived. `logged_ms` is the partition's time according
    /// to its log.
    pub clock_ms: u64,
    pub logged_ms: u64,
    pub offset: ClockOffset,
}

/// The result of reading a page at one read point.
pub(super) enum PageResult {
    Page(ScanResult),
    /// These partitions have keys that have expired by the leader's clock, but not yet according to
    /// their logs.
    NeedsTick(BTreeSet<PartitionId>),
    /// The page must wait for these transactions.
    Locked(Holders),
    TimedOut,
}

/// A partition that could not be read, with the error.
pub(super) type Unreadable = (PartitionId, StorageError);

/// The cached cursors of unfinished scans. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct Cursors(Arc<Mutex<VecDeque<CachedCursor>>>);

/// A cursor cached between two pages.
#[derive(Debug)]
struct CachedCursor {
    cursor: Cursor,
    since: Instant,
    memory: Permit,
}

/// The rows of a key range that have been read ahead.
#[derive(Debug)]
pub(super) struct Cursor {
    prefix: Bytes,
    keys_only: bool,
    reverse: bool,
    /// The exclusive bounds, in scan order. `start` moves with each page.
    start: Option<Bytes>,
    end: Option<Bytes>,
    rows: BTreeMap<Bytes, Row>,
    /// One lane per partition, in the order of `ReadContext::parts`.
    lanes: Vec<Lane>,
    /// Memory used by `rows`.
    bytes: usize,
}

/// The read-ahead state of one partition.
#[derive(Debug)]
struct Lane {
    partition: PartitionId,
    /// The generation and applied index at which the rows were read. `None` if they must be read
    /// again.
    read_at: Option<(Generation, LogIndex)>,
    /// The keys of the partition's cached rows, in scan order.
    keys: VecDeque<Bytes>,
    /// Number of records for the next read. It doubles with each read while the partition does not
    /// change.
    records: usize,
}

impl Cursors {
    /// Takes the matching cursor that is closest to the start of `range`, or creates a cursor.
    pub fn take(&self, parts: &[PartitionInfo], range: &KeyRange) -> Cursor {
        let partitions = || parts.iter().map(|part| part.partition);
        let fits = |cursor: &Cursor| {
            (&cursor.prefix, cursor.keys_only) == (&range.prefix, range.keys_only)
                && (cursor.reverse, cursor.end.as_ref()) == (range.reverse, range.end())
                && scan_order(range.reverse, cursor.start.as_ref(), range.start()).is_le()
                && cursor.lanes.iter().map(|lane| lane.partition).eq(partitions())
        };
        let mut cached = self.0.lock();
        let fitting = cached.iter().enumerate().filter(|(_, it)| fits(&it.cursor));
        let starts = fitting.map(|(index, it)| (index, it.cursor.start.as_ref()));
        let closest = starts.max_by(|one, other| scan_order(range.reverse, one.1, other.1));
        let closest = closest.map(|(index, _)| index);
        let lane = |partition| Lane { partition, read_at: None, keys: VecDeque::new(), records: 0 };
        closest.and_then(|index| cached.remove(index)).map(|it| it.cursor).unwrap_or_else(|| {
            Cursor {
                prefix: range.prefix.clone(),
                keys_only: range.keys_only,
                reverse: range.reverse,
                start: None,
                end: range.end().cloned(),
                rows: BTreeMap::new(),
                lanes: partitions().map(lane).collect(),
                bytes: 0,
            }
        })
    }

    /// Caches a cursor for the next page. A single-partition scan is never cached, so that each
    /// page reflects one state.
    ///
    /// Cached cursors use at most half of the pool. The oldest are evicted first.
    pub fn cache(&self, cursor: Cursor, pool: &Pool) {
        let bytes = cursor.bytes + cursor.lanes.len() * size_of::<Lane>();
        if cursor.lanes.len() <= 1 || bytes > pool.limit() / 2 {
            return;
        }
        let mut cached = self.0.lock();
        cached.truncate(CURSORS_MAX - 1);
        cached.push_front(CachedCursor {
            cursor,
            since: Instant::now(),
            memory: pool.charge(bytes),
        });
        while cached.iter().map(|it| it.memory.bytes()).sum::<usize>() > pool.limit() / 2 {
            cached.pop_back();
        }
    }

    /// Drops the cursors of abandoned scans.
    pub fn remove_expired(&self) {
        self.0.lock().retain(|it| it.since.elapsed() < CURSOR_TTL);
    }
}

/// The inputs for reading one page.
pub(super) struct ReadContext<'a> {
    pub point: &'a ReadPoint,
    pub parts: &'a [PartitionInfo],
    pub range: &'a KeyRange,
    pub pool: &'a Pool,
    pub deadline: Instant,
}

impl ReadContext<'_> {
    /// Returns the page's key and byte limits, capped at the most that a well-behaved peer
    /// requests.
    fn limits(&self) -> (usize, usize) {
        let KeyRange { keys_max, bytes_max, .. } = *self.range;
        (keys_max.min(PAGE_KEYS_MAX) as usize, bytes_max.min(PAGE_BYTES_MAX) as usize)
    }
}

impl Cursor {
    /// Whether the cursor has served an earlier page.
    pub fn is_continued(&self) -> bool {
        self.lanes.iter().any(|lane| lane.read_at.is_some())
    }

    /// Reads a page by merging the partitions' rows in the range.
    pub fn read(&mut self, context: &ReadContext<'_>) -> Result<PageResult, Unreadable> {
        let ReadContext { parts, range, deadline, .. } = *context;
        let (keys_max, bytes_max) = context.limits();

        self.skip_through(range.start());
        self.refresh(context)?;

        let mut result = ScanResult::default();
        let mut bytes = 0;
        let mut needs_tick = BTreeSet::new();
        let mut last = range.start().cloned();
        while result.records.len() < keys_max && bytes < bytes_max {
            let mut lane_to_refill = None;
            let mut rows = self.rows.range_mut::<Bytes, _>(beyond(range.reverse, last.as_ref()));
            while let Some((key, row)) = if range.reverse { rows.next_back() } else { rows.next() }
            {
                let part = &parts[row.lane];
                last = Some(key.clone());
                if matches!(row.contents, Contents::Unread) && Instant::now() >= deadline {
                    return Ok(PageResult::TimedOut);
                }

                let listed = row.contents.list(key, part, context);
                match listed.map_err(|error| (part.partition, error))? {
                    Listed::Record(record) => {
                        bytes += key.len() + record.len();
                        result.records.push((key.clone(), part.offset.encoded_to_wall(record)));
                    }
                    Listed::Nothing => {}
                    Listed::NeedsTick => {
                        // The scan restarts once the log has the current time, so skip the rest of
                        // this partition.
                        needs_tick.insert(part.partition);
                        continue;
                    }
                }

                lane_to_refill = std::mem::take(&mut row.is_last_fetched).then_some(row.lane);
                if lane_to_refill.is_some()
                    || result.records.len() >= keys_max
                    || bytes >= bytes_max
                {
                    break;
                }
            }

            let Some(lane) = lane_to_refill else { break };
            if Instant::now() >= deadline {
                return Ok(PageResult::TimedOut);
            }
            let page = self.read_lane(lane, last.as_deref(), context)?;
            self.fill(lane, page, context);
        }

        let rest = beyond(range.reverse, last.as_ref());
        result.more = self.rows.range::<Bytes, _>(rest).next().is_some();
        Ok(if needs_tick.is_empty() {
            PageResult::Page(result)
        } else {
            PageResult::NeedsTick(needs_tick)
        })
    }

    /// Drops the rows that the scan has passed.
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
            lane.read_at = lane.read_at.filter(|_| !row.is_last_fetched);
        }
        self.start = start.cloned();
    }

    /// Reads the first rows of the partitions that are new or have changed.
    fn refresh(&mut self, context: &ReadContext<'_>) -> Result<(), Unreadable> {
        let start = context.range.start().map(|key| &key[..]);
        let (keys_max, _) = context.limits();
        let records = (2 * keys_max / context.parts.len()).max(RECORDS_MIN).min(keys_max.max(1));

        let mut cached = context.point.cached_pages();
        let mut uncached = Vec::new();
        for (index, part) in context.parts.iter().enumerate() {
            let lane = &mut self.lanes[index];
            if lane.read_at == Some((part.generation, part.applied)) {
                continue;
            }

            for key in lane.keys.drain(..) {
                self.bytes -= self.rows.remove(&key).map_or(0, |row| row.bytes(&key));
            }
            lane.records = records;

            let request = self.request(index, start, context);
            match cached.page(part.partition, part.generation, request) {
                Some(page) => self.fill(index, page, context),
                None => uncached.push(index),
            }
        }
        drop(cached);

        let threads = (uncached.len() / SEEKS_PER_THREAD_MIN).min(SEEK_THREADS_MAX);
        let read = |&index: &usize| (index, self.read_lane(index, start, context));
        for (index, page) in map_concurrently(&uncached, threads, read) {
            self.fill(index, page?, context);
        }
        Ok(())
    }

    /// Reads the next rows of a partition. May wait for the disk.
    fn read_lane(
        &self,
        index: usize,
        start: Option<&[u8]>,
        context: &ReadContext<'_>,
    ) -> Result<Page, Unreadable> {
        let PartitionInfo { partition, generation, .. } = context.parts[index];
        let page = context.point.page(partition, generation, self.request(index, start, context));
        page.map_err(|error| (partition, error))
    }

    fn request<'a>(
        &'a self,
        index: usize,
        start: Option<&'a [u8]>,
        context: &ReadContext<'_>,
    ) -> PageRequest<'a> {
        let lane = &self.lanes[index];
        let part = &context.parts[index];
        let lanes = context.parts.len();
        let read_ahead_bytes = read_ahead_bytes_max(context.pool);
        let (record_bytes_max, bytes_max) = match (self.keys_only, lanes) {
            (true, _) => (0, (read_ahead_bytes / lanes).max(1)),
            (false, 1) => (usize::MAX, context.limits().1),
            (false, _) => (SHORT_RECORD_BYTES, (read_ahead_bytes / lanes).max(1)),
        };

        let end = self.end.as_deref();
        let (after, before) = if self.reverse { (end, start) } else { (start, end) };
        PageRequest {
            prefix: &self.prefix,
            after,
            before,
            reverse: self.reverse,
            records_max: lane.records,
            bytes_max,
            record_bytes_max,
            clock_ms: part.logged_ms,
            deadline: context.deadline,
        }
    }

    /// Adds the next rows of a partition.
    fn fill(&mut self, index: usize, page: Page, context: &ReadContext<'_>) {
        let lane = &mut self.lanes[index];
        let part = &context.parts[index];

        let blank = || Row { lane: index, contents: Contents::Expired, is_last_fetched: false };
        for found in page.records {
            lane.keys.push_back(found.key.clone());
            let row = Row { contents: Contents::of(&found), ..blank() };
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
            self.rows.entry(last).or_insert_with(blank).is_last_fetched = true;
        }

        lane.read_at = Some((part.generation, part.applied));
        lane.records = (2 * lane.records)
            .min(read_ahead_bytes_max(context.pool) / ROW_BYTES / context.parts.len())
            .min(context.limits().0)
            .max(1);
    }
}

/// Compares two positions in scan order. `None` is the beginning of the scan, in either direction.
fn scan_order(reverse: bool, one: Option<&Bytes>, other: Option<&Bytes>) -> Ordering {
    if reverse { one.map(Reverse).cmp(&other.map(Reverse)) } else { one.cmp(&other) }
}

/// Returns the range of keys after `position` in scan order.
fn beyond(reverse: bool, position: Option<&Bytes>) -> (Bound<Bytes>, Bound<Bytes>) {
    let start = position.cloned().map_or(Bound::Unbounded, Bound::Excluded);
    if reverse { (Bound::Unbounded, start) } else { (start, Bound::Unbounded) }
}
