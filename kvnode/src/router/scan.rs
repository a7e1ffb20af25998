//! Scans across partitions in either direction: in key order, or one partition after another.
//!
//! Each leader merges the keys of its own partitions, and the coordinating node merges the leaders'
//! responses. It requests a small share of the page from each leader, and requests more only where
//! a share is exhausted. The cost of a page is therefore roughly proportional to its size.
//!
//! Responses are charged to the scan pool as they arrive. A scan that does not fit drops its
//! results, and restarts with one of the few permits for large scans.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use kvapi::scan::ScanOrder;
use kvcore::partition::Record;
use kvcore::routing::{Network, Ticket, candidates};
use kvcore::transaction::driver::LockWait;
use kvcore::{GroupId, Overload, Rejection};
use parking_lot::Mutex;
use placement::{NodeId, PartitionId, key_tag};
use tokio::time::{sleep, sleep_until, timeout_at};

use super::Router;
use super::merge::{Merge, Next};
use super::route::{ATTEMPT_TIMEOUT, BACKOFF, no_leader};
use crate::admission;
use crate::rpc::error::RequestError;
use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::rpc::scan::{KeyRange, ScanResult};
use crate::runtime::clock::halfway_to;
use crate::runtime::memory::{Permit, Pool, Purpose};
use crate::transport::{CallError, NotSent};

/// Maximum scans that a node coordinates concurrently. Further scans wait, because each holds
/// several pages in memory.
pub(super) const SCANS_MAX: usize = 32;
/// Maximum concurrent scans that may exceed the scan pool.
pub(super) const LARGE_SCANS_MAX: usize = 2;
/// A scan may hold this much even if the pool is full.
const SMALL_SCAN_BYTES: usize = 128 << 10;
/// The most that a large scan fetches from several partitions concurrently, assuming that each
/// returns a value of the maximum size.
const LARGE_FETCH_BYTES_MAX: usize = 16 << 20;
/// Maximum concurrent scans that may wait for unavailable partitions.
const WAITING_SCANS_MAX: usize = SCANS_MAX / 4;
/// Maximum partitions queried concurrently. The concurrency doubles up to this limit while the page
/// is not full.
const CONCURRENCY_MAX: usize = 32;

/// Maximum timeout for one node's response. It is long because a share of a large scan can be slow.
const RESPONSE_TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// A page of a scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyPage {
    pub records: Vec<(Bytes, Record)>,
    /// Whether there may be more keys after the last record.
    pub more: bool,
}

/// One node's result, with the partitions that it covers.
type NodeResult = (Vec<PartitionId>, ScanResult);

/// One attempt to assemble a page.
struct Scan<'a> {
    deadline: Instant,
    /// Whether the scan holds a permit for large scans.
    is_large: bool,
    pool: &'a Pool,
    memory: Mutex<Permit>,
}

impl Scan<'_> {
    /// Charges a node's result to the pool. Fails with `Overloaded` if it does not fit.
    fn admit(&self, result: ScanResult) -> Result<ScanResult, RequestError> {
        let bytes: usize = result.records.iter().map(|(key, it)| key.len() + it.len()).sum();
        let mut memory = self.memory.lock();
        let total = memory.bytes() + bytes;
        let fits = total <= SMALL_SCAN_BYTES || self.pool.used() + bytes <= self.pool.limit();
        if !fits && !self.is_large {
            return Err(RequestError::Overloaded(Overload::Scans));
        }
        memory.resize(total);
        Ok(result)
    }
}

impl Router {
    /// Returns one page of keys with their records. Each partition's part is as fresh as a
    /// linearizable read, but there is no snapshot across partitions.
    ///
    /// # Errors
    /// An unavailable partition fails the scan, unless it is in `skipped`. So does a lock whose home
    /// is unavailable, unless the range ignores stuck locks.
    pub async fn scan(
        &self,
        range: KeyRange,
        order: ScanOrder,
        skipped: &BTreeSet<PartitionId>,
        deadline: Instant,
    ) -> Result<KeyPage, RequestError> {
        let mut wait = LockWait::default();
        loop {
            match self.scan_with_permit(&range, order, skipped, deadline).await {
                // Wait without a permit, because the lock may stay for a long time.
                Err(RequestError::Locked { partition, is_overdue }) => {
                    let retry_at = wait.next_attempt(self, (partition, is_overdue), 0, deadline)?;
                    admission::note_waiting();
                    sleep_until(retry_at.into()).await;
                }
                page => return page,
            }
        }
    }

    async fn scan_with_permit(
        &self,
        range: &KeyRange,
        order: ScanOrder,
        skipped: &BTreeSet<PartitionId>,
        deadline: Instant,
    ) -> Result<KeyPage, RequestError> {
        let _working = admission::working();
        let pool = self.store.core.memory().pool(Purpose::Scans);
        for (permits, is_large) in [(&self.scans, false), (&self.large_scans, true)] {
            let is_contended = is_large || permits.available_permits() == 0;
            let Ok(Ok(_permit)) = timeout_at(halfway_to(deadline).into(), permits.acquire()).await
            else {
                break;
            };
            let scan = Scan { deadline, is_large, pool, memory: Mutex::new(pool.charge(0)) };
            match self.try_scan(range.clone(), order, skipped, &scan).await {
                Err(RequestError::Overloaded(_)) if Instant::now() < deadline => {}
                // The scan spent its time queuing, so the timeout does not imply that the leader is
                // missing.
                Err(RequestError::NoLeader { partition })
                    if is_contended && self.first_unavailable(&[partition]).is_none() =>
                {
                    break;
                }
                page => return page,
            }
        }
        Err(RequestError::Overloaded(Overload::Scans))
    }

    async fn try_scan(
        &self,
        range: KeyRange,
        order: ScanOrder,
        skipped: &BTreeSet<PartitionId>,
        scan: &Scan<'_>,
    ) -> Result<KeyPage, RequestError> {
        let view = self.view().ok_or(RequestError::NotInitialised)?;
        let all = view.ring.partition_bits().partitions();
        let mut partitions: Vec<PartitionId> = match key_tag(&range.prefix) {
            Some(_) => vec![view.ring.partition_of(&range.prefix)],
            None => all.collect(),
        };
        partitions.retain(|partition| !skipped.contains(partition));
        match order {
            ScanOrder::Key => self.scan_by_key(partitions, range, scan).await,
            ScanOrder::Partition => self.scan_by_partition(partitions, range, scan).await,
        }
    }

    async fn scan_by_key(
        &self,
        partitions: Vec<PartitionId>,
        range: KeyRange,
        scan: &Scan<'_>,
    ) -> Result<KeyPage, RequestError> {
        let mut page = PageBuilder::new(&range);
        let mut merge = Merge::new(range.reverse);
        let mut wanted = Some((partitions, range.start().cloned()));
        loop {
            if let Some((partitions, start)) = wanted.take() {
                let range = page.rest(&range).with_start(start);
                for (partitions, result) in self.fetch(partitions, &range, scan).await? {
                    let last = result.records.last().map(|(key, _)| key.clone());
                    let rest = result.more.then(|| (partitions, last.or(range.start().cloned())));
                    merge.add(result.records, rest);
                }
            }
            if page.is_full() {
                return Ok(page.finish(merge.has_more()));
            }
            match merge.next() {
                Next::Item(key, record) => page.add(key, record)?,
                Next::Refill(partitions, start) => wanted = Some((partitions, start)),
                Next::End => return Ok(page.finish(false)),
            }
        }
    }

    async fn scan_by_partition(
        &self,
        mut partitions: Vec<PartitionId>,
        range: KeyRange,
        scan: &Scan<'_>,
    ) -> Result<KeyPage, RequestError> {
        let mut page = PageBuilder::new(&range);
        if range.reverse {
            partitions.reverse();
        }

        let mut start = range.start().cloned();
        let mut is_resuming = false;
        if let Some(start) = &start {
            // The previous page's last key identifies the partition to resume in.
            let reached = self.partition_of(start)?;
            partitions.retain(|it| if range.reverse { *it <= reached } else { *it >= reached });
            is_resuming = partitions.first() == Some(&reached);
        }
        start = start.filter(|_| is_resuming);

        let concurrency_max = match scan.is_large && !range.keys_only {
            true => LARGE_FETCH_BYTES_MAX / self.store.value_bytes_max.max(1),
            false => CONCURRENCY_MAX,
        };
        let mut concurrency = 1;
        let mut remaining = &partitions[..];
        while !remaining.is_empty() {
            let batch = &remaining[..concurrency.min(remaining.len())];
            let share = page.rest(&range);
            let attempts = batch.iter().enumerate().map(|(index, partition)| {
                let start = start.clone().filter(|_| index == 0);
                let bytes_max = share.bytes_max / u32::try_from(batch.len()).unwrap_or(u32::MAX);
                let range = KeyRange { bytes_max, ..share.clone() }.with_start(start);
                async move { self.scan_partition(*partition, &range, scan).await }
            });

            for (index, result) in join_all(attempts).await.into_iter().enumerate() {
                let mut result = result?;
                let mut reached = start.take();
                loop {
                    reached = result.records.last().map(|(key, _)| key.clone()).or(reached);
                    for (key, record) in result.records {
                        if page.is_full() {
                            return Ok(page.finish(true));
                        }
                        page.add(key, record)?;
                    }

                    if page.is_full() {
                        return Ok(page.finish(result.more || remaining.len() > index + 1));
                    }
                    if !result.more {
                        break;
                    }
                    let range = page.rest(&range).with_start(reached.clone());
                    result = self.scan_partition(batch[index], &range, scan).await?;
                }
            }

            remaining = &remaining[batch.len()..];
            concurrency = (2 * concurrency).min(concurrency_max.clamp(1, CONCURRENCY_MAX));
        }

        Ok(page.finish(false))
    }

    async fn scan_partition(
        &self,
        partition: PartitionId,
        range: &KeyRange,
        scan: &Scan<'_>,
    ) -> Result<ScanResult, RequestError> {
        let mut results = self.fetch(vec![partition], range, scan).await?;
        Ok(results.pop().map(|(_, result)| result).unwrap_or_default())
    }

    /// Fetches a share of the range from the leaders of these partitions, and retries until every
    /// partition is covered.
    async fn fetch(
        &self,
        mut partitions: Vec<PartitionId>,
        range: &KeyRange,
        scan: &Scan<'_>,
    ) -> Result<Vec<NodeResult>, RequestError> {
        // The permit is needed to keep waiting for an unavailable partition.
        let deadline = scan.deadline;
        let mut permit = None;
        let mut results = Vec::new();
        let mut leader_change_deadline = None;
        let mut attempts: BTreeMap<PartitionId, Vec<NodeId>> = BTreeMap::new();
        let mut backoff = BACKOFF;
        let mut attempt_timeout = self.node.view().scaled(ATTEMPT_TIMEOUT);

        while let Some(first) = partitions.first().copied() {
            let no_leader = || no_leader(GroupId::of_partition(first));
            if Instant::now() >= deadline {
                return Err(no_leader());
            }
            if permit.is_none()
                && let Some(partition) = self.first_unavailable(&partitions)
            {
                permit = Box::pin(self.admit_scan_in_outage(partition, scan)).await?;
            }

            let view = self.view().ok_or(RequestError::NotInitialised)?;
            let mut by_node: BTreeMap<NodeId, Vec<PartitionId>> = BTreeMap::new();
            let mut needs_backoff = false;
            let groups = self.store.groups.load_full();
            for partition in partitions.drain(..) {
                // Fast path: thousands of partitions share a few leaders, so reuse a leader that
                // was already chosen.
                let leader = groups.of_partition(partition).and_then(|group| group.leader);
                if let Some(chosen) =
                    leader.filter(|_| attempts.is_empty()).and_then(|it| by_node.get_mut(&it))
                {
                    chosen.push(partition);
                    continue;
                }

                let group = GroupId::of_partition(partition);
                let choose = |attempts: &[NodeId]| {
                    candidates::choose(self, &view.state, group, None, attempts)
                };
                let untried = choose(attempts.get(&partition).map_or(&[], Vec::as_slice));
                let mut node = untried.filter(|node| {
                    !candidates::should_skip(
                        self,
                        &view.state,
                        group,
                        *node,
                        leader_change_deadline,
                    )
                });
                if node.is_none() {
                    // Every candidate has been tried: an election is in progress, or no node is
                    // reachable.
                    needs_backoff = true;
                    attempts.remove(&partition);
                    node = choose(&[]);
                }
                by_node.entry(node.ok_or_else(no_leader)?).or_default().push(partition);
            }

            if needs_backoff {
                admission::Ticket::current().note_election();
                sleep(backoff.next_delay()).await;
            }

            let share = share_of(range, by_node.len());
            // Sort the partitions, so that each node can match them to its cursor from the previous
            // page.
            by_node.values_mut().for_each(|partitions| partitions.sort_unstable());
            let began = Instant::now();
            let calls = by_node.into_iter().map(async |(node, partitions)| {
                let result = self
                    .fetch_while_leading(node, &partitions, &share, attempt_timeout, deadline)
                    .await;
                (node, partitions, result.and_then(|result| scan.admit(result)))
            });

            for (node, mut served, result) in join_all(calls).await {
                let mut result = result?;
                for (partition, leader) in std::mem::take(&mut result.unserved) {
                    self.note_leader(GroupId::of_partition(partition), leader);
                    attempts.entry(partition).or_default().push(node);
                    partitions.push(partition);
                }
                let unserved: BTreeSet<&PartitionId> = partitions.iter().collect();
                served.retain(|partition| !unserved.contains(partition));
                if !served.is_empty() {
                    self.note_successes(&served);
                    results.push((served, result));
                }
            }

            self.note_failures(&partitions);
            leader_change_deadline
                .get_or_insert_with(|| candidates::leader_change_deadline(self, deadline));
            // Quick rejections do not raise the timeout, or one hung node could use up the deadline.
            if began.elapsed() >= attempt_timeout / 2 {
                attempt_timeout = (attempt_timeout * 2).min(RESPONSE_TIMEOUT_MAX);
            }
        }

        Ok(results)
    }

    /// Admits a scan of an unavailable partition. Only a few scans may keep their permits while
    /// they wait, and no large scan may.
    async fn admit_scan_in_outage(
        &self,
        partition: PartitionId,
        scan: &Scan<'_>,
    ) -> Result<Option<Permit>, RequestError> {
        if scan.is_large {
            return self.require_leader(partition, scan.deadline).await.map(|()| None);
        }
        let bytes = self.outages.waiting.limit() / WAITING_SCANS_MAX;
        self.admit_in_outage(partition, bytes, scan.deadline).await
    }

    /// Like [`Router::fetch_from`], but the node must confirm a leadership within each `timeout`. A new
    /// attempt would only repeat the reads of a slow disk.
    async fn fetch_while_leading(
        &self,
        node: NodeId,
        partitions: &[PartitionId],
        range: &KeyRange,
        timeout: Duration,
        deadline: Instant,
    ) -> Result<ScanResult, RequestError> {
        let mut fetch = pin!(self.fetch_from(node, partitions, range, deadline));
        let mut is_confirmed = false;

        loop {
            let until = Instant::now() + timeout;
            let confirm = async {
                sleep(timeout / 2).await;
                let confirmed =
                    timeout_at(until.into(), self.leads(node, partitions[0], timeout)).await;
                sleep_until(until.into()).await;
                confirmed.unwrap_or(false)
            };

            is_confirmed = tokio::select! {
                biased;
                result = &mut fetch => {
                    let is_unserved = result.as_ref().is_ok_and(|result| result.unserved.len() == partitions.len());
                    let was_too_slow = is_confirmed && is_unserved && Instant::now() + timeout / 2 >= deadline;
                    return if was_too_slow { Err(RequestError::TimedOut) } else { result };
                }
                is_confirmed = confirm => is_confirmed,
            };
            if !is_confirmed {
                break;
            }
        }

        if node != self.node.id() {
            self.unresponsive.add(node);
        }
        Ok(all_unserved(partitions))
    }

    /// Scans partitions on one node. If the node does not respond, all of them are returned as
    /// `unserved`.
    async fn fetch_from(
        &self,
        node: NodeId,
        partitions: &[PartitionId],
        range: &KeyRange,
        deadline: Instant,
    ) -> Result<ScanResult, RequestError> {
        let unserved = all_unserved(partitions);
        let partitions = partitions.to_vec();
        let range = range.clone();
        let response = if node == self.node.id() {
            Ok(self.store.scan(partitions, &range, deadline).await)
        } else {
            let request = match range.to_forward() {
                Some(range) => PeerRequest::Scan { partitions, range },
                None => PeerRequest::ScanRange { partitions, range },
            };
            self.peers.call(node, request, deadline).await.map(|response| match response {
                PeerResponse::Scanned(result) => Ok(result),
                other => Err(other.into_rejection()),
            })
        };

        match response {
            Ok(Ok(result)) => {
                self.unresponsive.remove(node);
                let Some((partition, is_overdue)) = result.locked else { return Ok(result) };
                return Err(RequestError::Locked { partition, is_overdue });
            }
            Ok(Err(Rejection::Overloaded(cause))) => return Err(RequestError::Overloaded(cause)),
            Err(CallError::NotSent(NotSent::Overloaded)) => {
                return Err(RequestError::Overloaded(Overload::PeerQueue));
            }
            Err(CallError::Lost | CallError::Deadline) => self.unresponsive.add(node),
            Ok(Err(_)) | Err(CallError::NotSent(_)) => {}
        }
        Ok(unserved)
    }
}

fn all_unserved(partitions: &[PartitionId]) -> ScanResult {
    let unserved = partitions.iter().map(|partition| (*partition, None)).collect();
    ScanResult { unserved, ..ScanResult::default() }
}

/// Returns the range to request from each of `nodes` nodes: 1.5 times an even share, because keys
/// are unevenly distributed.
fn share_of(range: &KeyRange, nodes: usize) -> KeyRange {
    /// Minimum shares. Below these sizes, a second request costs more than the extra keys.
    const KEYS_MIN: u32 = 16;
    const BYTES_MIN: u32 = 64 << 10;
    if nodes <= 1 {
        return range.clone();
    }
    let nodes = u32::try_from(nodes).unwrap_or(u32::MAX);
    let part = |whole: u32, least: u32| (whole / nodes + whole / nodes / 2).max(least).min(whole);
    KeyRange {
        keys_max: part(range.keys_max, KEYS_MIN),
        bytes_max: part(range.bytes_max, BYTES_MIN),
        ..range.clone()
    }
}

/// A page under construction.
#[derive(Debug)]
struct PageBuilder {
    records: Vec<(Bytes, Record)>,
    keys_left: u32,
    bytes_left: u32,
    /// Whether a record did not fit.
    is_truncated: bool,
}

impl PageBuilder {
    fn new(range: &KeyRange) -> Self {
        let keys_left = range.keys_max;
        let bytes_left = range.bytes_max;
        Self { records: Vec::new(), keys_left, bytes_left, is_truncated: false }
    }

    fn is_full(&self) -> bool {
        self.keys_left == 0 || self.bytes_left == 0 || self.is_truncated
    }

    /// Returns `range` with its limits reduced to the page's remaining capacity.
    fn rest(&self, range: &KeyRange) -> KeyRange {
        KeyRange { keys_max: self.keys_left, bytes_max: self.bytes_left, ..range.clone() }
    }

    /// Adds a record. A record that does not fit ends the page, except that the first record is
    /// always added.
    fn add(&mut self, key: Bytes, record: Bytes) -> Result<(), RequestError> {
        let bytes = u32::try_from(key.len() + record.len()).unwrap_or(u32::MAX);
        if bytes > self.bytes_left && !self.records.is_empty() {
            self.is_truncated = true;
            return Ok(());
        }
        let record = Record::decode(record)
            .map_err(|error| RequestError::Storage { reason: error.to_string() })?;
        self.records.push((key, record));
        self.keys_left -= 1;
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        Ok(())
    }

    fn finish(self, more: bool) -> KeyPage {
        KeyPage { records: self.records, more: more || self.is_truncated }
    }
}

#[cfg(test)]
mod tests {
    use kvcore::Version;

    use super::*;

    #[test]
    fn a_record_that_does_not_fit_is_left_for_the_next_page() {
        let range = KeyRange { keys_max: 10, bytes_max: 1000, ..KeyRange::default() };
        let record = |bytes| {
            let value = vec![7; bytes].into();
            let version = Version(1);
            Record { version, expires_at_ms: None, content_type: None, value }.encode()
        };
        let mut page = PageBuilder::new(&range);
        page.add("a".into(), record(900)).unwrap();
        assert!(!page.is_full());
        page.add("b".into(), record(900)).unwrap();
        assert!(page.is_full());
        let page = page.finish(false);
        assert_eq!((page.records.len(), page.more), (1, true));

        let mut page = PageBuilder::new(&range);
        page.add("long".into(), record(5000)).unwrap();
        let page = page.finish(false);
        assert_eq!((page.records.len(), page.more), (1, false));
    }
}
