//! Scans the replicas that this node leads, at one read point of the store and under their leases.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::join_all;
use kvapi::scan::{PAGE_BYTES_MAX, PAGE_KEYS_MAX};
use kvcore::Generation;
use kvcore::partition::{ClockOffset, Record, RecordHead};
use kvcore::read_gate::ReadTicket;
use placement::PartitionId;
use storage::{PageRequest, ReadPoint, StorageError};
use tokio::sync::Semaphore;
use tokio::time::timeout_at;

use super::merge::{Merge, Next};
use super::store::LocalStore;
use crate::core_handle::groups::LocalReplica;
use crate::rpc::listing::{KeyRange, Listed};
use crate::rpc::messages::PeerRefusal;
use crate::runtime::clock;
use crate::runtime::threads::Threads;

/// Longer records are read once it is clear that the page has them: there may be thousands of partitions.
const SHORT_RECORD_BYTES: usize = 4 << 10;
/// Records that are read of a partition at the least, since looking for the first one costs the most.
const RECORDS_MIN: usize = 2;
/// A listing whose partitions change under it is begun again this often.
const ATTEMPTS_MAX: usize = 8;

/// Listings that are made at a time; the others wait. Each holds a page in memory, and keeps a disk busy.
const LISTINGS_MAX: usize = 8;
/// How much less of the processor they get than reads and writes of single keys (`nice`): about a tenth where it is busy.
const NICENESS: i32 = 10;

/// Room for listings on this node. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Listings {
    turns: Arc<Semaphore>,
    threads: Threads,
}

impl Listings {
    /// Starts the threads that they are made on.
    ///
    /// # Errors
    /// When the system starts no thread.
    pub fn new() -> std::io::Result<Self> {
        let threads = Threads::spawn("list", LISTINGS_MAX, NICENESS)?;
        Ok(Self { turns: Arc::new(Semaphore::new(LISTINGS_MAX)), threads })
    }
}

/// A partition that is led here.
struct Led {
    partition: PartitionId,
    replica: LocalReplica,
    /// The lease under which it is read; none if the core has confirmed the read.
    ticket: Option<ReadTicket>,
    /// What time its leader's clock showed when the request came. What has expired by then is not shown.
    clock_ms: u64,
}

/// The same as it is when it is read.
struct Part {
    partition: PartitionId,
    generation: Generation,
    clock_ms: u64,
    /// What time it is by its log.
    logged_ms: u64,
    offset: ClockOffset,
}

/// What was found at one point of the store.
enum Found {
    Listed(Listed),
    /// In these partitions something has expired that their logs do not know to be so yet.
    Overdue(BTreeSet<PartitionId>),
    TooLate,
}

impl Led {
    fn part(&self) -> Part {
        let gate = &self.replica.gate;
        // The time before the data: what is read later may have been extended since.
        let logged_ms = gate.applied_clock_ms();
        let (partition, generation, clock_ms) = (self.partition, gate.generation(), self.clock_ms);
        Part { partition, generation, clock_ms, logged_ms, offset: gate.offset() }
    }
}

impl LocalStore {
    /// Lists what these partitions have of a range, as far as they are led here.
    pub async fn list(
        &self,
        partitions: Vec<PartitionId>,
        range: &KeyRange,
        deadline: Instant,
    ) -> Result<Listed, PeerRefusal> {
        let Ok(Ok(_turn)) = timeout_at(deadline.into(), self.listings.turns.acquire()).await else {
            return Err(PeerRefusal::Overloaded);
        };
        let mut elsewhere = Vec::new();
        let mut led = Vec::with_capacity(partitions.len());
        let looked_at = partitions.iter().map(|partition| self.led(*partition, deadline));
        for (partition, found) in partitions.iter().zip(join_all(looked_at).await) {
            match found {
                Ok(found) => led.push(found),
                Err(PeerRefusal::NotLeader { leader, .. }) => elsewhere.push((*partition, leader)),
                Err(_) => elsewhere.push((*partition, None)),
            }
        }
        for _ in 0..ATTEMPTS_MAX {
            let parts: Arc<[Part]> = led.iter().map(Led::part).collect();
            // The leases have to hold when the point is taken. Reading it may take longer than they last.
            let (point, now) = (self.database.read_point(), clock::now());
            let has_lapsed = |led: &&Led| {
                led.ticket.as_ref().is_some_and(|it| !led.replica.gate.still_held(it, now))
            };
            let mut lost: BTreeSet<_> =
                led.iter().filter(has_lapsed).map(|led| led.partition).collect();
            let found = {
                let (parts, range) = (Arc::clone(&parts), range.clone());
                let read = move || read(&point, &parts, &range, deadline);
                let found = self.listings.threads.run(read).await;
                found.map_err(|stopping| PeerRefusal::Storage { reason: stopping.to_string() })?
            };
            if found.as_ref().is_err_and(|(_, error)| error.is_timeout()) {
                return Err(PeerRefusal::Expired);
            }
            let unreadable = found.as_ref().err().map(|(partition, error)| {
                self.failed(*partition, error);
                *partition
            });
            let is_replaced = |(led, part): &(&Led, &Part)| {
                !self.is_current(led.partition, &led.replica, part.generation)
            };
            lost.extend(
                led.iter().zip(parts.iter()).filter(is_replaced).map(|(led, _)| led.partition),
            );
            lost.extend(unreadable);
            if !lost.is_empty() {
                led.retain(|led| !lost.contains(&led.partition));
                elsewhere.extend(lost.into_iter().map(|partition| (partition, None)));
                continue;
            }
            match found {
                Ok(Found::Listed(listed)) => return Ok(Listed { elsewhere, ..listed }),
                Ok(Found::Overdue(overdue)) => {
                    // Once that is in their logs, no later leader shows the values again.
                    let ticks = overdue.iter().map(|partition| self.tick(*partition, deadline));
                    join_all(ticks).await.into_iter().collect::<Result<Vec<()>, _>>()?;
                    let ticked = led.iter_mut().filter(|led| overdue.contains(&led.partition));
                    ticked.for_each(|led| led.clock_ms = 0);
                }
                Ok(Found::TooLate) | Err(_) => return Err(PeerRefusal::Expired),
            }
        }
        Err(PeerRefusal::Overloaded)
    }

    /// A partition that may be read here, under its lease or because the core has confirmed it.
    async fn led(&self, partition: PartitionId, deadline: Instant) -> Result<Led, PeerRefusal> {
        let no_replica = || PeerRefusal::NoReplica { epoch: self.view.epoch() };
        let replica = self.replica(partition).ok_or_else(no_replica)?;
        let now = clock::now();
        let ticket = self.arrive(&replica.gate, partition);
        if ticket.is_none() {
            self.confirm(partition, deadline).await?;
        }
        let clock_ms = replica.gate.clock_ms(now);
        Ok(Led { partition, replica, ticket, clock_ms })
    }
}

/// Merges what partitions have of a range at one point of the store.
fn read(
    point: &ReadPoint,
    parts: &[Part],
    range: &KeyRange,
    deadline: Instant,
) -> Result<Found, (PartitionId, StorageError)> {
    // Another node asks for no more than this.
    let keys_max = range.keys_max.min(PAGE_KEYS_MAX) as usize;
    let bytes_max = range.bytes_max.min(PAGE_BYTES_MAX) as usize;
    let records_max = match parts.len() {
        0 | 1 => keys_max,
        parts => (2 * keys_max / parts).max(RECORDS_MIN),
    };
    let record_bytes_max = match (range.keys_only, parts.len()) {
        (true, _) => 0,
        (false, 1) => usize::MAX,
        (false, _) => SHORT_RECORD_BYTES,
    };
    let mut overdue = BTreeSet::new();
    let mut merge = Merge::default();
    let mut fill = |merge: &mut Merge<usize, _>,
                    place: usize,
                    after: Option<Bytes>|
     -> Result<(), (PartitionId, StorageError)> {
        let part: &Part = &parts[place];
        let request = PageRequest {
            prefix: &range.prefix,
            after: after.as_deref(),
            records_max,
            bytes_max,
            record_bytes_max,
            clock_ms: part.logged_ms,
            deadline,
        };
        let page = point.page(part.partition, part.generation, request);
        let page = page.map_err(|error| (part.partition, error))?;
        let mut items = Vec::with_capacity(page.records.len());
        for it in page.records {
            if !it.head.is_live(part.clock_ms) {
                // The listing starts over once the log has the time, so the rest is not read.
                overdue.insert(part.partition);
                return Ok(());
            }
            items.push((it.key, (place, it.head, it.record)));
        }
        merge.add(items, page.more.then_some((place, page.last.or(after))));
        Ok(())
    };
    for place in 0..parts.len() {
        if Instant::now() >= deadline {
            return Ok(Found::TooLate);
        }
        fill(&mut merge, place, range.after.clone())?;
    }
    let mut listed = Listed::default();
    let mut bytes = 0;
    while listed.records.len() < keys_max && bytes < bytes_max {
        match merge.next() {
            Next::Item(key, (place, head, record)) => {
                let part = &parts[place];
                let record = match record {
                    _ if range.keys_only => Some(without_value(head)),
                    Some(record) => Some(record),
                    None => point
                        .get(part.partition, part.generation, &key)
                        .map_err(|error| (part.partition, error))?,
                };
                let record = record.expect("it is there at this point of the store");
                bytes += key.len() + record.len();
                listed.records.push((key, part.offset.show_encoded(record)));
            }
            Next::Missing(place, after) => fill(&mut merge, place, after)?,
            Next::End => break,
        }
        if Instant::now() >= deadline {
            return Ok(Found::TooLate);
        }
    }
    listed.more = merge.has_more();
    Ok(if overdue.is_empty() { Found::Listed(listed) } else { Found::Overdue(overdue) })
}

fn without_value(RecordHead { version, expires_at_ms }: RecordHead) -> Bytes {
    Record { version, expires_at_ms, content_type: None, value: Bytes::new() }.encode()
}
