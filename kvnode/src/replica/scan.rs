//! Scans the partitions that this node leads, at one read point of the store.
//!
//! Their leaderships are confirmed together, in a round that wakes no sleeping partition.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use kvapi::scan::PAGE_BYTES_MAX;
use kvcore::listing::{KeyRange, ScanResult};
use kvcore::transaction::serve::{self, Store};
use kvcore::{Overload, Rejection, Time};
use placement::PartitionId;
use storage::ReadPoint;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{timeout, timeout_at};

use super::cursors::{
    Cursors, PageResult, PartitionInfo, ReadContext, Unreadable, read_ahead_bytes_max,
};
use super::scan_locks::holders_on_page;
use super::scan_scope::{LedPartition, Scope, led_replica};
use super::store::LocalStore;
use crate::core_handle::groups::{Groups, LocalReplica};
use crate::runtime::clock;
use crate::runtime::memory::Purpose;
use crate::runtime::threads::Threads;

/// Maximum attempts of a scan whose partitions change during the read.
const ATTEMPTS_MAX: usize = 8;

/// Maximum concurrent leadership confirmations in the core.
const CONFIRMATIONS_MAX: usize = 256;

/// Maximum concurrent scans. Further scans wait, because each holds a page in memory and keeps the
/// disk busy.
const SCANS_MAX: usize = 8;

/// The permits, threads and cursors for scans on this node. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Scans {
    permits: Arc<Semaphore>,
    threads: Threads,
    cursors: Cursors,
}

impl Scans {
    /// Starts the scan threads.
    pub fn new() -> std::io::Result<Self> {
        let threads = Threads::spawn("list", SCANS_MAX)?;
        Ok(Self {
            permits: Arc::new(Semaphore::new(SCANS_MAX)),
            threads,
            cursors: Cursors::default(),
        })
    }

    /// Frees the read-ahead rows of abandoned scans.
    pub fn remove_expired_cursors(&self) {
        self.cursors.remove_expired();
    }
}

/// The state from which one attempt reads its page.
struct PageSource {
    parts: Arc<[PartitionInfo]>,
    point: Arc<ReadPoint>,
    /// The read point of the scan's first attempt.
    arrival: Arc<ReadPoint>,
    /// The partitions that may have locks at `point`.
    locked: Vec<PartitionInfo>,
}

struct PageRead {
    found: Result<PageResult, Unreadable>,
    /// Whether the page continues an earlier page.
    is_continued: bool,
}

impl LocalStore {
    /// Scans a key range in the given partitions. Partitions that this node does not lead are
    /// returned as `unserved`.
    pub async fn scan(
        &self,
        partitions: Vec<PartitionId>,
        range: &KeyRange,
        deadline: Instant,
    ) -> Result<ScanResult, Rejection> {
        let groups = self.groups.load_full();
        let mut scope = self.confirm_scope(&groups, partitions, deadline).await;

        let wait_until = serve::lock_deadline(self, deadline);
        let mut arrival = None;
        for _ in 0..ATTEMPTS_MAX {
            if scope.led.is_empty() {
                return Ok(ScanResult { unserved: scope.unserved, ..ScanResult::default() });
            }

            let closure = scope.led.iter().find_map(|led| led.replica.gate.closure());
            if let Some(closure) = closure.filter(|_| !range.bypasses_closure) {
                return Err(Rejection::Closed(closure));
            }

            // A key that is missing from a disputed range could have any name.
            if let Some(led) = scope.led.iter().find(|led| !led.replica.gate.disputed().is_empty())
            {
                return Err(Rejection::Disputed { partition: led.partition });
            }

            let parts: Arc<[PartitionInfo]> = scope.led.iter().map(LedPartition::part).collect();
            let (point, locked) = self.read_point_with_locks(&scope.led, &parts);
            let arrival = Arc::clone(arrival.get_or_insert_with(|| Arc::clone(&point)));
            // The leases must hold when the read point is taken. The read itself may outlast them.
            let mut lost = scope.expired_leases(clock::now());

            // Hold the permit only for the read, not while waiting for a partition without a
            // majority.
            let permit = self.scan_permit(range, parts.len(), deadline).await?;
            let source = PageSource { parts: Arc::clone(&parts), point, arrival, locked };
            let PageRead { found, is_continued } =
                self.read_scan_page(source, range, deadline).await?;

            if let Err((partition, error)) = &found {
                if error.is_timeout() {
                    return Err(Rejection::DeadlineExceeded);
                }
                let part = parts.iter().find(|part| part.partition == *partition);
                self.read_failed(*partition, part.map(|part| part.generation), error);
                lost.insert(*partition);
            }

            lost.extend(scope.replaced_since(&parts, &self.groups.load_full()));
            if !lost.is_empty() {
                scope.exclude(lost);
                continue;
            }

            match found {
                Ok(PageResult::Page(page)) => {
                    if is_continued {
                        self.pace_page(&page, deadline).await;
                    }
                    return Ok(ScanResult { unserved: scope.unserved, ..page });
                }
                Ok(PageResult::NeedsTick(partitions)) => {
                    drop(permit);
                    self.commit_ticks(&mut scope, &partitions, deadline).await?;
                }
                Ok(PageResult::Locked(holders)) => {
                    drop(permit);
                    match serve::wait_for_holders(self, holders, wait_until).await {
                        Ok(()) => {}
                        Err((partition, Rejection::Locked { is_overdue })) => {
                            let locked = Some((partition, is_overdue));
                            return Ok(ScanResult { locked, ..ScanResult::default() });
                        }
                        Err((_, rejection)) => return Err(rejection),
                    }
                }
                Ok(PageResult::TimedOut) | Err(_) => return Err(Rejection::DeadlineExceeded),
            }
        }

        Err(Rejection::Overloaded(Overload::ReplicaChanged))
    }

    /// Finds the partitions that this node leads, and begins a read in each.
    async fn confirm_scope<'a>(
        &self,
        groups: &'a Groups,
        partitions: Vec<PartitionId>,
        deadline: Instant,
    ) -> Scope<'a> {
        let now = clock::now();
        let mut scope = Scope { led: Vec::with_capacity(partitions.len()), unserved: Vec::new() };
        let mut in_round = Vec::new();
        let mut in_core = Vec::new();

        for partition in partitions {
            let replica = match led_replica(groups, partition) {
                Ok(replica) => replica,
                Err(unserved) => {
                    scope.unserved.push(unserved);
                    continue;
                }
            };

            // Do not renew leases early, because that would keep all partitions awake.
            let gate = &*replica.gate;
            if let Some(ticket) = gate.begin_read(now, Duration::ZERO) {
                scope.add(partition, replica, ticket, now);
            } else if let Some(read) = gate.begin_unconfirmed_read() {
                in_round.push((partition, replica, serve::join_round(self, gate, partition, read)));
            } else {
                in_core.push((partition, replica));
            }
        }

        for (partition, replica, confirmed) in in_round {
            match timeout_at(deadline.into(), confirmed).await {
                Ok(Some(ticket)) => scope.add(partition, replica, ticket, now),
                Ok(None) | Err(_) => in_core.push((partition, replica)),
            }
        }

        self.confirm_each_in_core(&mut scope, in_core, now, deadline).await;
        // A cursor continues only for the same partitions in the same order.
        scope.led.sort_by_key(|led| led.partition);
        scope
    }

    async fn confirm_each_in_core<'a>(
        &self,
        scope: &mut Scope<'a>,
        replicas: Vec<(PartitionId, &'a LocalReplica)>,
        arrival: Time,
        deadline: Instant,
    ) {
        let partitions: Vec<_> = replicas.iter().map(|(partition, _)| *partition).collect();
        // Limit the concurrency, so that the core can process writes in between.
        let results: Vec<_> = stream::iter(partitions)
            .map(|partition| serve::begin_read_in_core(self, partition, deadline))
            .buffered(CONFIRMATIONS_MAX)
            .collect()
            .await;

        for ((partition, replica), result) in replicas.into_iter().zip(results) {
            match result {
                Ok(ticket) => scope.add(partition, replica, ticket, arrival),
                Err(Rejection::NotLeader { leader, .. }) => {
                    scope.unserved.push((partition, leader))
                }
                Err(_) => scope.unserved.push((partition, None)),
            }
        }
    }

    /// Reads a page on a scan thread.
    async fn read_scan_page(
        &self,
        source: PageSource,
        range: &KeyRange,
        deadline: Instant,
    ) -> Result<PageRead, Rejection> {
        let PageSource { parts, point, arrival, locked } = source;
        let first = parts.first().expect("a page is read from at least one partition").partition;

        let range = range.clone();
        let cursors = self.scans.cursors.clone();
        let pool = self.core.memory().pool(Purpose::Scans).clone();
        let read = move || {
            let context =
                ReadContext { point: &point, parts: &parts, range: &range, pool: &pool, deadline };
            read(&cursors, &context, &arrival, &locked)
        };

        let page = self.unless_reads_hang(first, self.scans.threads.run(read)).await?;
        page.map_err(|stopping| Rejection::Storage { reason: stopping.to_string() })
    }

    /// Paces a long scan as background work.
    async fn pace_page(&self, page: &ScanResult, deadline: Instant) {
        let bytes: usize = page.records.iter().map(|(key, record)| key.len() + record.len()).sum();

        // The page is ready, so pacing must not make it miss the deadline.
        let delay_max = deadline.saturating_duration_since(Instant::now()) / 2;
        let _ = timeout(delay_max, self.core.pacer().pace(bytes as u64)).await;
    }

    /// Commits the current time, so that no later leader can return the expired values. From then
    /// on, the scan uses the time in these partitions' logs.
    async fn commit_ticks(
        &self,
        scope: &mut Scope<'_>,
        partitions: &BTreeSet<PartitionId>,
        deadline: Instant,
    ) -> Result<(), Rejection> {
        let ticks = partitions.iter().map(|partition| self.commit_tick(*partition, deadline));
        for committed in join_all(ticks).await {
            committed?;
        }

        for led in scope.led.iter_mut().filter(|led| partitions.contains(&led.partition)) {
            led.clock_ms = 0;
        }
        Ok(())
    }

    /// Takes a read point. Also returns the partitions that may have locks at that point.
    fn read_point_with_locks(
        &self,
        led: &[LedPartition<'_>],
        parts: &[PartitionInfo],
    ) -> (Arc<ReadPoint>, Vec<PartitionInfo>) {
        let gates = || led.iter().map(|led| led.replica.gate.locks());
        let probes: Vec<_> = gates().map(|gate| gate.probe()).collect();
        let point = Arc::new(self.database.read_point());
        let masks = gates().zip(probes).map(|(gate, probe)| gate.mask_since(probe));
        let locked = parts.iter().zip(masks).filter(|(_, mask)| !mask.is_empty());
        (point, locked.map(|(part, _)| *part).filter(|_| !self.faults.locks_ignored()).collect())
    }

    /// Waits for permission to read a page. A page that may be large takes several permits.
    async fn scan_permit(
        &self,
        range: &KeyRange,
        partitions: usize,
        deadline: Instant,
    ) -> Result<SemaphorePermit<'_>, Rejection> {
        let pool = self.core.memory().pool(Purpose::Scans);
        let page_bytes = range.bytes_max.min(PAGE_BYTES_MAX) as usize;
        let last_value_bytes = if range.keys_only { 0 } else { self.value_bytes_max };
        let read_ahead_bytes = if partitions > 1 { 2 * read_ahead_bytes_max(pool) } else { 0 };
        let permits = self.permits_for(page_bytes + last_value_bytes + read_ahead_bytes, SCANS_MAX);
        let permit = timeout_at(deadline.into(), self.scans.permits.acquire_many(permits)).await;
        permit.ok().and_then(Result::ok).ok_or(Rejection::Overloaded(Overload::Scans))
    }
}

/// Reads a page, and caches the cursor if there may be more.
fn read(
    cursors: &Cursors,
    context: &ReadContext<'_>,
    arrival: &ReadPoint,
    locked: &[PartitionInfo],
) -> PageRead {
    let mut cursor = cursors.take(context.parts, context.range);
    let is_continued = cursor.is_continued();
    let found = cursor.read(context);
    if matches!(found, Ok(PageResult::Page(ScanResult { more: true, .. }))) {
        cursors.cache(cursor, context.pool);
    }

    let found = found.and_then(|found| {
        let PageResult::Page(page) = &found else { return Ok(found) };
        let holders = holders_on_page(context, page, arrival, locked)?;
        Ok(if holders.is_empty() { found } else { PageResult::Locked(holders) })
    });
    PageRead { found, is_continued }
}
