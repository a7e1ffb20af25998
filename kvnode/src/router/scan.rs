//! Fetches the parts of a scan from the leaders. [`kvcore::listing`] assembles the page.
//!
//! Responses are charged to the scan pool as they arrive. A scan that does not fit drops its
//! results, and restarts with one of the few permits for large scans.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kvapi::scan::ScanOrder;
use kvcore::listing::{self, KeyPage, KeyRange, Leaders, NodeResult, ScanResult};
use kvcore::partition::RecordError;
use kvcore::routing::{Network, Ticket, candidates};
use kvcore::transaction::driver::LockWait;
use kvcore::{GroupId, Overload, Rejection};
use parking_lot::Mutex;
use placement::{NodeId, PartitionId, key_tag};
use tokio::time::{sleep, sleep_until, timeout_at};

use super::Router;
use super::route::{ATTEMPT_TIMEOUT, BACKOFF, no_leader};
use crate::rpc::error::RequestError;
use crate::rpc::messages::{PeerRequest, PeerResponse};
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
/// Maximum concurrent scans that may wait for unavailable partitions.
const WAITING_SCANS_MAX: usize = SCANS_MAX / 4;

/// Maximum timeout for one node's response. It is long because a share of a large scan can be slow.
const RESPONSE_TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// One attempt to assemble a page.
struct Scan<'a> {
    router: &'a Router,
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

impl Leaders for Scan<'_> {
    type Error = RequestError;

    fn undecodable(error: RecordError) -> RequestError {
        RequestError::Storage { reason: error.to_string() }
    }

    fn partition_of(&self, key: &[u8]) -> Result<PartitionId, RequestError> {
        self.router.partition_of(key)
    }

    fn fetch(
        &self,
        partitions: Vec<PartitionId>,
        range: &KeyRange,
    ) -> impl Future<Output = Result<Vec<NodeResult>, RequestError>> + Send {
        self.router.fetch(partitions, range, self)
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
                    self.ticket.note_waiting();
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
        let _working = self.ticket.working();
        let pool = self.store.core.memory().pool(Purpose::Scans);
        for (permits, is_large) in [(&self.scans, false), (&self.large_scans, true)] {
            let is_contended = is_large || permits.available_permits() == 0;
            let Ok(Ok(_permit)) = timeout_at(halfway_to(deadline).into(), permits.acquire()).await
            else {
                break;
            };
            let scan =
                Scan { router: self, deadline, is_large, pool, memory: Mutex::new(pool.charge(0)) };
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
            ScanOrder::Key => listing::by_key(scan, partitions, range).await,
            ScanOrder::Partition => listing::by_partition(scan, partitions, range).await,
        }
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
                self.ticket.note_election();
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
            self.unresponsive.set(node, true);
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
        let request =
            PeerRequest::ScanRange { partitions: partitions.to_vec(), range: range.clone() };

        match self.call(node, request, deadline).await {
            Ok(PeerResponse::Scanned(result)) => {
                self.unresponsive.set(node, false);
                let Some((partition, is_overdue)) = result.locked else { return Ok(result) };
                return Err(RequestError::Locked { partition, is_overdue });
            }
            Ok(PeerResponse::Rejected(Rejection::Disputed { partition })) => {
                return Err(RequestError::Disputed { partition });
            }
            Ok(PeerResponse::Rejected(Rejection::Closed(closure))) => {
                return Err(RequestError::Closed(closure));
            }
            Ok(PeerResponse::Rejected(Rejection::Overloaded(cause))) => {
                return Err(RequestError::Overloaded(cause));
            }
            Err(CallError::NotSent(NotSent::Overloaded)) => {
                return Err(RequestError::Overloaded(Overload::PeerQueue));
            }
            Err(CallError::Lost | CallError::Deadline) => self.unresponsive.set(node, true),
            Ok(_) | Err(CallError::NotSent(_)) => {}
        }
        Ok(all_unserved(partitions))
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
