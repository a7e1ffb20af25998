//! Scans in either direction: over all partitions in key order, or one partition after another.
//!
//! Every leader merges what its own partitions have; the node that was asked merges what the leaders answer. All is
//! asked for in small shares and again where a share is used up, so that a page costs about what is on it.
//!
//! The shares count against the memory pool for scans as they arrive. A listing that does not fit drops what it has, and
//! starts again with one of a few turns for large listings.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use kvapi::scan::ScanOrder;
use kvcore::partition::Record;
use kvcore::{GroupId, Rejection};
use placement::{NodeId, PartitionId, key_tag};
use tokio::time::{sleep, timeout_at};

use super::Router;
use super::merge::{Merge, Next};
use super::route::{ATTEMPT, PAUSE_FIRST, PAUSE_LONGEST, no_leader};
use crate::rpc::error::RequestError;
use crate::rpc::listing::{KeyRange, Listed};
use crate::rpc::messages::{PeerAnswer, PeerRequest};
use crate::runtime::memory::{Permit, Pool, Purpose};
use crate::transport::{CallError, NotSent};

/// Listings that a node puts together at a time; the others wait. Each holds some pages in memory.
pub(super) const LISTINGS_MAX: usize = 32;
/// Listings that may exceed the memory pool at a time.
pub(super) const LARGE_LISTINGS_MAX: usize = 2;
/// A listing may hold this much even if the pool is full.
const SMALL_LISTING_BYTES: usize = 128 << 10;
/// The most that a large listing fetches from several partitions at once, if each returns a value of the maximum size.
const LARGE_FETCH_BYTES_MAX: usize = 16 << 20;
/// Listings that may wait for unavailable partitions at a time.
const WAITING_LISTINGS_MAX: usize = LISTINGS_MAX / 4;
/// Partitions that are asked at a time where the last ones had next to nothing.
const PARTITIONS_AT_ONCE_MAX: usize = 32;

/// The longest that a node is waited for that does not answer: a share of a long listing takes its time.
const PATIENCE_LONGEST: Duration = Duration::from_secs(30);

/// A page of a listing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyPage {
    /// The keys with their records.
    pub records: Vec<(Bytes, Record)>,
    /// Whether there may be more after the last one.
    pub more: bool,
}

/// Partitions that one node answered for.
type Answered = (Vec<PartitionId>, Listed);

/// One attempt to assemble a page.
struct Listing<'a> {
    deadline: Instant,
    /// Whether it has a turn for large listings.
    is_large: bool,
    pool: &'a Pool,
    memory: Mutex<Permit>,
}

impl Listing<'_> {
    /// Counts a share that has arrived, or drops it if it does not fit.
    fn admit(&self, listed: Listed) -> Result<Listed, RequestError> {
        let bytes: usize = listed.records.iter().map(|(key, it)| key.len() + it.len()).sum();
        let mut memory = self.memory.lock().unwrap_or_else(PoisonError::into_inner);
        let total = memory.bytes() + bytes;
        let fits = total <= SMALL_LISTING_BYTES || self.pool.used() + bytes <= self.pool.limit();
        if !fits && !self.is_large {
            return Err(RequestError::Overloaded);
        }
        memory.resize(total);
        Ok(listed)
    }
}

impl Router {
    /// Lists keys with their records. Each partition's part is as new as a linearizable read; there is no snapshot
    /// over partitions.
    ///
    /// # Errors
    /// [`RequestError`]: a partition that does not answer is left out only if it is `skipped`.
    pub async fn list(
        &self,
        range: KeyRange,
        order: ScanOrder,
        skipped: &BTreeSet<PartitionId>,
        deadline: Instant,
    ) -> Result<KeyPage, RequestError> {
        let pool = self.store.core.memory().pool(Purpose::Scans);
        for (turns, is_large) in [(&self.listings, false), (&self.large_listings, true)] {
            let is_contended = is_large || turns.available_permits() == 0;
            let Ok(Ok(_turn)) = timeout_at(deadline.into(), turns.acquire()).await else { break };
            let listing = Listing { deadline, is_large, pool, memory: Mutex::new(pool.charge(0)) };
            match self.list_once(range.clone(), order, skipped, &listing).await {
                Err(RequestError::Overloaded) if Instant::now() < deadline => {}
                // The listing has spent its time in queues, so the timeout says nothing about the leader.
                Err(RequestError::NoLeader { partition })
                    if is_contended && self.first_unavailable(&[partition]).is_none() =>
                {
                    break;
                }
                page => return page,
            }
        }
        Err(RequestError::Overloaded)
    }

    async fn list_once(
        &self,
        range: KeyRange,
        order: ScanOrder,
        skipped: &BTreeSet<PartitionId>,
        listing: &Listing<'_>,
    ) -> Result<KeyPage, RequestError> {
        let view = self.view().ok_or(RequestError::NotInitialised)?;
        let all = view.ring.partition_bits().partitions();
        let mut partitions: Vec<PartitionId> = match key_tag(&range.prefix) {
            Some(_) => vec![view.ring.partition_of(&range.prefix)],
            None => all.collect(),
        };
        partitions.retain(|partition| !skipped.contains(partition));
        match order {
            ScanOrder::Key => self.list_by_key(partitions, range, listing).await,
            ScanOrder::Partition => self.list_by_partition(partitions, range, listing).await,
        }
    }

    async fn list_by_key(
        &self,
        partitions: Vec<PartitionId>,
        range: KeyRange,
        listing: &Listing<'_>,
    ) -> Result<KeyPage, RequestError> {
        let mut page = PageInMaking::new(&range);
        let mut merge = Merge::new(range.reverse);
        let mut wanted = Some((partitions, range.start().cloned()));
        loop {
            if let Some((partitions, start)) = wanted.take() {
                let range = page.rest(&range).with_start(start);
                for (partitions, listed) in self.ask(partitions, &range, listing).await? {
                    let last = listed.records.last().map(|(key, _)| key.clone());
                    let rest = listed.more.then(|| (partitions, last.or(range.start().cloned())));
                    merge.add(listed.records, rest);
                }
            }
            if page.is_full() {
                return Ok(page.finish(merge.has_more()));
            }
            match merge.next() {
                Next::Item(key, record) => page.add(key, record)?,
                Next::Missing(partitions, start) => wanted = Some((partitions, start)),
                Next::End => return Ok(page.finish(false)),
            }
        }
    }

    async fn list_by_partition(
        &self,
        mut partitions: Vec<PartitionId>,
        range: KeyRange,
        listing: &Listing<'_>,
    ) -> Result<KeyPage, RequestError> {
        let mut page = PageInMaking::new(&range);
        if range.reverse {
            partitions.reverse();
        }
        let (mut start, mut is_begun) = (range.start().cloned(), false);
        if let Some(start) = &start {
            // The last key says how far the listing is.
            let reached = self.partition_of(start)?;
            partitions.retain(|it| if range.reverse { *it <= reached } else { *it >= reached });
            is_begun = partitions.first() == Some(&reached);
        }
        start = start.filter(|_| is_begun);
        let at_once_max = match listing.is_large && !range.keys_only {
            true => LARGE_FETCH_BYTES_MAX / self.store.value_bytes_max.max(1),
            false => PARTITIONS_AT_ONCE_MAX,
        };
        let mut at_once = 1;
        let mut left = &partitions[..];
        while !left.is_empty() {
            let now = &left[..at_once.min(left.len())];
            let share = page.rest(&range);
            let asked = now.iter().enumerate().map(|(place, partition)| {
                let start = start.clone().filter(|_| place == 0);
                let bytes_max = share.bytes_max / u32::try_from(now.len()).unwrap_or(u32::MAX);
                let range = KeyRange { bytes_max, ..share.clone() }.with_start(start);
                async move { self.list_one(*partition, &range, listing).await }
            });
            for (place, listed) in join_all(asked).await.into_iter().enumerate() {
                let mut listed = listed?;
                let mut reached = start.take();
                loop {
                    reached = listed.records.last().map(|(key, _)| key.clone()).or(reached);
                    for (key, record) in listed.records {
                        if page.is_full() {
                            return Ok(page.finish(true));
                        }
                        page.add(key, record)?;
                    }
                    if page.is_full() {
                        return Ok(page.finish(listed.more || left.len() > place + 1));
                    }
                    if !listed.more {
                        break;
                    }
                    let range = page.rest(&range).with_start(reached.clone());
                    listed = self.list_one(now[place], &range, listing).await?;
                }
            }
            left = &left[now.len()..];
            at_once = (2 * at_once).min(at_once_max.clamp(1, PARTITIONS_AT_ONCE_MAX));
        }
        Ok(page.finish(false))
    }

    async fn list_one(
        &self,
        partition: PartitionId,
        range: &KeyRange,
        listing: &Listing<'_>,
    ) -> Result<Listed, RequestError> {
        let mut answers = self.ask(vec![partition], range, listing).await?;
        Ok(answers.pop().map(|(_, listed)| listed).unwrap_or_default())
    }

    /// Asks the leaders of these partitions for their shares of a range, until each partition has been answered for.
    async fn ask(
        &self,
        mut partitions: Vec<PartitionId>,
        range: &KeyRange,
        listing: &Listing<'_>,
    ) -> Result<Vec<Answered>, RequestError> {
        // The permit lets the listing wait for an unavailable partition.
        let (deadline, mut permit) = (listing.deadline, None);
        let mut answers = Vec::new();
        let mut asked: BTreeMap<PartitionId, Vec<NodeId>> = BTreeMap::new();
        let (mut pause, mut patience) = (PAUSE_FIRST, self.node.view().scaled(ATTEMPT));
        while let Some(first) = partitions.first().copied() {
            let no_leader = || no_leader(GroupId::of_partition(first));
            if Instant::now() >= deadline {
                return Err(no_leader());
            }
            if permit.is_none()
                && let Some(partition) = self.first_unavailable(&partitions)
            {
                permit = Box::pin(self.admit_listing_in_outage(partition, listing)).await?;
            }
            let view = self.view().ok_or(RequestError::NotInitialised)?;
            let mut by_node: BTreeMap<NodeId, Vec<PartitionId>> = BTreeMap::new();
            let mut in_vain = false;
            let groups = self.store.groups.load_full();
            for partition in partitions.drain(..) {
                // Thousands of partitions have a few leaders, and one that was chosen before is good again.
                let leader = groups.of_partition(partition).and_then(|group| group.leader);
                if let Some(chosen) =
                    leader.filter(|_| asked.is_empty()).and_then(|it| by_node.get_mut(&it))
                {
                    chosen.push(partition);
                    continue;
                }
                let choose = |asked: &[NodeId]| {
                    self.choose(&view, GroupId::of_partition(partition), None, asked)
                };
                let node = choose(asked.get(&partition).map_or(&[], Vec::as_slice)).or_else(|| {
                    // Everybody was asked: an election is under way, or nobody can be reached.
                    in_vain = true;
                    asked.remove(&partition);
                    choose(&[])
                });
                by_node.entry(node.ok_or_else(no_leader)?).or_default().push(partition);
            }
            if in_vain {
                sleep(pause).await;
                pause = (pause * 2).min(PAUSE_LONGEST);
            }
            let share = share_of(range, by_node.len());
            // In order, so that a node recognises the partitions of the page before.
            by_node.values_mut().for_each(|partitions| partitions.sort_unstable());
            let give_up = deadline.min(Instant::now() + patience);
            patience = (patience * 2).min(PATIENCE_LONGEST);
            let calls = by_node.into_iter().map(async |(node, partitions)| {
                let listed = self.ask_node(node, &partitions, &share, give_up).await;
                (node, partitions, listed.and_then(|listed| listing.admit(listed)))
            });
            for (node, mut served, listed) in join_all(calls).await {
                let mut listed = listed?;
                for (partition, leader) in std::mem::take(&mut listed.elsewhere) {
                    self.note_leader(GroupId::of_partition(partition), leader);
                    asked.entry(partition).or_default().push(node);
                    partitions.push(partition);
                }
                let unserved: BTreeSet<&PartitionId> = partitions.iter().collect();
                served.retain(|partition| !unserved.contains(partition));
                if !served.is_empty() {
                    self.note_successes(&served);
                    answers.push((served, listed));
                }
            }
            self.note_failures(&partitions);
        }
        Ok(answers)
    }

    /// Lets only a few listings keep their turns while they wait for an unavailable partition, and no large ones.
    async fn admit_listing_in_outage(
        &self,
        partition: PartitionId,
        listing: &Listing<'_>,
    ) -> Result<Option<Permit>, RequestError> {
        if listing.is_large {
            return self.require_leader(partition, listing.deadline).await.map(|()| None);
        }
        let bytes = self.outages.waiting.limit() / WAITING_LISTINGS_MAX;
        self.admit_in_outage(partition, bytes, listing.deadline).await
    }

    /// Asks one node. If it does not answer, somebody else has to be asked for all of its partitions.
    async fn ask_node(
        &self,
        node: NodeId,
        partitions: &[PartitionId],
        range: &KeyRange,
        deadline: Instant,
    ) -> Result<Listed, RequestError> {
        let (partitions, range) = (partitions.to_vec(), range.clone());
        let elsewhere = partitions.iter().map(|partition| (*partition, None)).collect();
        let answer = if node == self.node.id() {
            Ok(self.store.list(partitions, &range, deadline).await)
        } else {
            let request = match range.to_forward() {
                Some(range) => PeerRequest::List { partitions, range },
                None => PeerRequest::ListRange { partitions, range },
            };
            self.peers.call(node, request, deadline).await.map(|answer| match answer {
                PeerAnswer::Listed(listed) => Ok(listed),
                other => Err(other.into_refusal()),
            })
        };
        match answer {
            Ok(Ok(listed)) => {
                self.silent.remove(node);
                return Ok(listed);
            }
            Ok(Err(Rejection::Overloaded)) | Err(CallError::NotSent(NotSent::Overloaded)) => {
                return Err(RequestError::Overloaded);
            }
            Err(CallError::Lost | CallError::Deadline) => self.silent.add(node),
            Ok(Err(_)) | Err(CallError::NotSent(_)) => {}
        }
        Ok(Listed { elsewhere, ..Listed::default() })
    }
}

/// What each of so many nodes is asked for: somewhat more than its part, since some have more than others.
fn share_of(range: &KeyRange, nodes: usize) -> KeyRange {
    /// Where the parts are this small, a second question costs more than these.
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

/// A page that is being filled.
#[derive(Debug)]
struct PageInMaking {
    records: Vec<(Bytes, Record)>,
    keys_left: u32,
    bytes_left: u32,
    /// A record had no room any more.
    is_cut: bool,
}

impl PageInMaking {
    fn new(range: &KeyRange) -> Self {
        let (keys_left, bytes_left) = (range.keys_max, range.bytes_max);
        Self { records: Vec::new(), keys_left, bytes_left, is_cut: false }
    }

    fn is_full(&self) -> bool {
        self.keys_left == 0 || self.bytes_left == 0 || self.is_cut
    }

    /// What is still wanted of a range.
    fn rest(&self, range: &KeyRange) -> KeyRange {
        KeyRange { keys_max: self.keys_left, bytes_max: self.bytes_left, ..range.clone() }
    }

    /// Adds a record. One that has no room any more ends the page; a first one is never too long.
    fn add(&mut self, key: Bytes, record: Bytes) -> Result<(), RequestError> {
        let bytes = u32::try_from(key.len() + record.len()).unwrap_or(u32::MAX);
        if bytes > self.bytes_left && !self.records.is_empty() {
            self.is_cut = true;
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
        KeyPage { records: self.records, more: more || self.is_cut }
    }
}

#[cfg(test)]
mod tests {
    use kvcore::Version;

    use super::*;

    #[test]
    fn a_last_record_without_room_is_on_the_next_page() {
        let range = KeyRange { keys_max: 10, bytes_max: 1000, ..KeyRange::default() };
        let record = |bytes| {
            let value = vec![7; bytes].into();
            let version = Version(1);
            Record { version, expires_at_ms: None, content_type: None, value }.encode()
        };
        let mut page = PageInMaking::new(&range);
        page.add("a".into(), record(900)).unwrap();
        assert!(!page.is_full());
        page.add("b".into(), record(900)).unwrap();
        assert!(page.is_full());
        let page = page.finish(false);
        assert_eq!((page.records.len(), page.more), (1, true));

        let mut page = PageInMaking::new(&range);
        page.add("long".into(), record(5000)).unwrap();
        let page = page.finish(false);
        assert_eq!((page.records.len(), page.more), (1, false));
    }
}
