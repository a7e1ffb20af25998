//! Scans the partitions that this node leads, at one read point of the store and under their
//! leases.
//!
//! Sleeping partitions have no lease. Their leadership is confirmed in one batch per shard.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use kvapi::scan::PAGE_BYTES_MAX;
use kvcore::read_gate::ReadTicket;
use kvcore::transaction::serve;
use kvcore::{Event, GroupId, Overload, Rejection};
use placement::PartitionId;
use storage::ReadPoint;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{timeout, timeout_at};

use super::cursors::{
    Cursors, PageResult, PartitionInfo, ReadContext, Unreadable, read_ahead_bytes_max,
};
use super::scan_locks::holders_on_page;
use super::store::LocalStore;
use crate::core_handle::ReplyTo;
use crate::core_handle::groups::LocalReplica;
use crate::rpc::scan::{KeyRange, ScanResult};
use crate::runtime::clock;
use crate::runtime::memory::Purpose;
use crate::runtime::threads::Threads;

/// Maximum attempts of a scan whose partitions change during the read.
const ATTEMPTS_MAX: usize = 8;

/// Maximum concurrent leadership confirmations for partitions without a lease.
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

/// A partition that this node leads.
struct LedPartition<'a> {
    partition: PartitionId,
    replica: &'a LocalReplica,
    /// The lease that covers the read. `None` if the core has confirmed leadership instead.
    ticket: Option<ReadTicket>,
    /// The leader's clock when the request arrived. Keys that have expired by then are omitted.
    clock_ms: u64,
}

impl LedPartition<'_> {
    fn part(&self) -> PartitionInfo {
        let gate = &self.replica.gate;
        // Read the clock before the data. Otherwise a key whose TTL is extended in between could
        // look expired.
        let logged_ms = gate.applied_clock_ms();
        let partition = self.partition;
        let generation = gate.generation();
        let clock_ms = self.clock_ms;
        PartitionInfo {
            partition,
            generation,
            applied: gate.applied(),
            clock_ms,
            logged_ms,
            offset: gate.offset(),
        }
    }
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
        let mut unserved = Vec::new();
        let mut led = Vec::with_capacity(partitions.len());
        let groups = self.groups.load_full();
        let now = clock::now();
        let mut sleeping_shards = BTreeSet::new();
        for partition in partitions {
            let group = groups.of_partition(partition);
            let replica = group.filter(|it| it.is_leader).and_then(|it| it.replica.as_ref());
            let Some(replica) = replica.filter(|it| it.gate.applied().get() > 0) else {
                unserved.push((partition, group.and_then(|it| it.leader)));
                continue;
            };

            // Do not renew leases early, because that would keep all partitions awake.
            let ticket = replica.gate.begin_read(now, Duration::ZERO);
            if ticket.is_none() && replica.gate.is_asleep() {
                sleeping_shards.insert(self.core.shards().of(GroupId::of_partition(partition)));
            }
            led.push(LedPartition { partition, replica, ticket, clock_ms: 0 });
        }

        let request = |shard| {
            let (reply, receiver) = ReplyTo::task(None);
            self.core.request(Event::ConfirmSleeping { shard, reply });
            receiver
        };
        for receiver in sleeping_shards.into_iter().map(request).collect::<Vec<_>>() {
            self.wait_for_reply(receiver, deadline)
                .await
                .map_err(|_| Rejection::DeadlineExceeded)?;
        }

        let is_unconfirmed = |led: &&LedPartition<'_>| {
            led.ticket.is_none() && led.replica.gate.complete_at().is_none_or(|at| at < now)
        };
        let unconfirmed: Vec<_> =
            led.iter().filter(is_unconfirmed).map(|it| it.partition).collect();
        // Limit the concurrency, so that the core can process writes in between.
        let confirmed = stream::iter(unconfirmed)
            .map(|partition| async move {
                (partition, self.confirm_leadership(partition, deadline).await)
            })
            .buffer_unordered(CONFIRMATIONS_MAX);
        for (partition, confirmed) in confirmed.collect::<Vec<_>>().await {
            match confirmed {
                Ok(()) => {}
                Err(Rejection::NotLeader { leader, .. }) => unserved.push((partition, leader)),
                Err(_) => unserved.push((partition, None)),
            }
        }

        let not_led: BTreeSet<PartitionId> = unserved.iter().map(|(it, _)| *it).collect();
        led.retain(|led| !not_led.contains(&led.partition));
        led.iter_mut().for_each(|led| led.clock_ms = led.replica.gate.clock_ms(now));

        let wait_until = serve::lock_deadline(self, deadline);
        let mut arrival = None;
        for _ in 0..ATTEMPTS_MAX {
            let Some(first) = led.first().map(|it| it.partition) else {
                return Ok(ScanResult { unserved, ..ScanResult::default() });
            };
            let parts: Arc<[PartitionInfo]> = led.iter().map(LedPartition::part).collect();
            let (point, locked) = self.read_point_with_locks(&led, &parts);
            let arrival = Arc::clone(arrival.get_or_insert_with(|| Arc::clone(&point)));

            // The leases must hold when the read point is taken. The read itself may outlast them.
            let now = clock::now();
            let has_lapsed = |led: &&LedPartition<'_>| {
                led.ticket
                    .as_ref()
                    .is_some_and(|it| !led.replica.gate.is_lease_still_valid(it, now))
            };
            let mut lost: BTreeSet<_> =
                led.iter().filter(has_lapsed).map(|led| led.partition).collect();

            // Hold the permit only for the read, not while waiting for a partition without a
            // majority.
            let permit = self.scan_permit(range, parts.len(), deadline).await?;
            let (found, is_continued) = {
                let parts = Arc::clone(&parts);
                let range = range.clone();
                let cursors = self.scans.cursors.clone();
                let pool = self.core.memory().pool(Purpose::Scans).clone();
                let read = move || {
                    let context = ReadContext {
                        point: &point,
                        parts: &parts,
                        range: &range,
                        pool: &pool,
                        deadline,
                    };
                    read(&cursors, &context, &arrival, &locked)
                };
                let found = self.unless_reads_hang(first, self.scans.threads.run(read)).await?;
                found.map_err(|stopping| Rejection::Storage { reason: stopping.to_string() })?
            };

            if found.as_ref().is_err_and(|(_, error)| error.is_timeout()) {
                return Err(Rejection::DeadlineExceeded);
            }
            if let Err((partition, error)) = &found {
                self.read_failed(*partition, error);
                lost.insert(*partition);
            }

            let current = self.groups.load_full();
            let is_replaced = |(led, part): &(&LedPartition<'_>, &PartitionInfo)| {
                let gate = &led.replica.gate;
                let now = current.of_partition(led.partition).and_then(|it| it.replica.as_ref());
                !now.is_some_and(|now| Arc::ptr_eq(&now.gate, gate))
                    || gate.applied().get() == 0
                    || gate.generation() != part.generation
            };
            lost.extend(
                led.iter().zip(parts.iter()).filter(is_replaced).map(|(led, _)| led.partition),
            );
            if !lost.is_empty() {
                led.retain(|led| !lost.contains(&led.partition));
                unserved.extend(lost.into_iter().map(|partition| (partition, None)));
                continue;
            }

            match found {
                Ok(PageResult::Page(result)) => {
                    if is_continued {
                        let bytes = result.records.iter().map(|(key, it)| key.len() + it.len());
                        let paced = self.core.pacer().pace(bytes.sum::<usize>() as u64);
                        // The page is ready, so pacing must not make it miss the deadline.
                        let _ =
                            timeout(deadline.saturating_duration_since(Instant::now()) / 2, paced)
                                .await;
                    }
                    return Ok(ScanResult { unserved, ..result });
                }
                Ok(PageResult::NeedsTick(needs_tick)) => {
                    drop(permit);
                    // Commit the current time, so that no later leader can return the expired
                    // values.
                    let ticks =
                        needs_tick.iter().map(|partition| self.commit_tick(*partition, deadline));
                    join_all(ticks).await.into_iter().collect::<Result<Vec<()>, _>>()?;
                    let ticked = led.iter_mut().filter(|led| needs_tick.contains(&led.partition));
                    ticked.for_each(|led| led.clock_ms = 0);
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

/// Reads a page, and caches the cursor if there may be more. Also returns whether the page
/// continues an earlier page.
fn read(
    cursors: &Cursors,
    context: &ReadContext<'_>,
    arrival: &ReadPoint,
    locked: &[PartitionInfo],
) -> (Result<PageResult, Unreadable>, bool) {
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
    (found, is_continued)
}
