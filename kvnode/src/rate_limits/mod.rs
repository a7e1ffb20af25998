//! Cluster-wide rate limits on key prefixes.
//!
//! Each node enforces its share of each limit with a token bucket, and counts the demand from its
//! clients. Once a second it reports that demand to group 0's leader, which responds with the
//! node's new shares. While group 0 has no leader, the last shares stay in effect.

mod groups;
mod shares;

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use kvapi::claim::is_marker;
use kvcore::cluster::{ClusterState, RateLimit, RateLimits};
use kvcore::partition::Write;
use kvcore::routing::writes::WriteRequest;
use metrics::{Counter, counter};
use parking_lot::Mutex;
use placement::NodeId;
use thiserror::Error;

use shares::Shares;

pub use groups::Grant;
pub use shares::{Rates, RatesByPrefix};

/// The burst size, as a duration: a bucket holds at most the tokens that it receives in this time.
const BURST: Duration = Duration::from_millis(500);

/// The kind of access to a key. Reads and writes have separate limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    /// Any operation that may change the value.
    Write,
}

impl fmt::Display for Access {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Read => "read",
            Self::Write => "written",
        })
    }
}

/// The error for a request that exceeds a rate limit.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "keys with prefix `{}` can be {access} at most {per_second} times per second",
    String::from_utf8_lossy(prefix)
)]
pub struct LimitExceeded {
    /// The prefix that the limit applies to.
    pub prefix: Bytes,
    pub access: Access,
    /// The cluster-wide limit.
    pub per_second: u64,
}

/// This node's rate limiter. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Limiter {
    table: Arc<ArcSwapOption<Table>>,
    /// Used only on group 0's leader.
    shares: Arc<Mutex<Shares>>,
    rejected: [Counter; 2],
}

#[derive(Debug)]
struct Table {
    limits: RateLimits,
    /// The distinct lengths of the limited prefixes.
    lengths: BTreeSet<usize>,
    buckets: HashMap<Bytes, [Arc<Bucket>; 2]>,
}

/// A token bucket. A request needs only one token to be admitted, and may then overdraw the bucket.
#[derive(Debug)]
struct Bucket {
    /// The cluster-wide limit per second, or `None` if unlimited.
    limit: Option<u64>,
    state: Mutex<BucketState>,
}

#[derive(Debug)]
struct BucketState {
    /// This node's share of the limit.
    per_second: f64,
    tokens: f64,
    /// How many admissions can still be refunded. Refills like `tokens`.
    refunds: f64,
    refilled_at: Instant,
    /// Requests since `counted_from`, whether admitted or rejected.
    requests: u64,
    counted_from: Instant,
    demand_per_second: f64,
}

impl Default for Limiter {
    fn default() -> Self {
        let rejected = |access: &'static str| counter!("ringkv_rate_limited_total", "of" => access);
        let (table, shares) = Default::default();
        Self { table, shares, rejected: [rejected("reads"), rejected("writes")] }
    }
}

impl Limiter {
    /// Admits all of these accesses or none. Only admitted accesses consume tokens.
    pub fn admit<'a>(
        &self,
        accesses: impl Iterator<Item = (&'a [u8], Access)> + Clone,
    ) -> Result<(), LimitExceeded> {
        let table = self.table.load();
        let Some(table) = table.as_deref() else { return Ok(()) };
        let now = Instant::now();
        let buckets = accesses.flat_map(|(key, access)| {
            table
                .buckets_for(key)
                .map(move |(prefix, buckets)| (prefix, access, &buckets[access as usize]))
        });
        let mut exceeded = None;
        for (prefix, access, bucket) in buckets.clone() {
            if let Some(per_second) = bucket.check(now) {
                exceeded = Some(LimitExceeded { prefix: prefix.clone(), access, per_second });
            }
        }
        if let Some(exceeded) = exceeded {
            self.rejected[exceeded.access as usize].increment(1);
            return Err(exceeded);
        }
        buckets.for_each(|(_, _, bucket)| bucket.take(1));
        Ok(())
    }

    /// Undoes the admission of one read. Refunds are limited to the same rate as reads, because a
    /// refunded read has still loaded the node.
    pub fn refund_read(&self, key: &[u8]) {
        if let Some(table) = self.table.load().as_deref() {
            table.buckets_for(key).for_each(|(_, it)| it[Access::Read as usize].refund());
        }
    }

    /// Admits the operations of a write. Returns the tokens that can be refunded: those of a group.
    pub fn admit_write(&self, request: &WriteRequest) -> Result<Grant, LimitExceeded> {
        let access =
            |it: &Write| if it.action.changes_key() { Access::Write } else { Access::Read };
        let accesses = request.operations.iter().map(|write| (&write.key[..], access(write)));
        match request.is_group() {
            true => self.admit_group(accesses),
            false => self.admit(accesses).map(|()| Grant::default()),
        }
    }

    /// Like [`Limiter::admit`], for the keys on one page of a scan.
    ///
    /// The scan was already admitted as one read of `prefix`. The limits that cover `prefix` are
    /// therefore only charged for the remaining keys. Limits on longer prefixes can still reject
    /// the page.
    pub fn admit_listed<'a>(
        &self,
        prefix: &[u8],
        keys: impl Iterator<Item = &'a [u8]>,
    ) -> Result<(), LimitExceeded> {
        let table = self.table.load();
        let Some(table) = table.as_deref() else { return Ok(()) };
        let now = Instant::now();
        let mut reads = HashMap::<&Bytes, (u64, &Arc<Bucket>)>::new();
        for key in keys {
            for (limited, buckets) in table.buckets_for(key) {
                reads.entry(limited).or_insert((0, &buckets[Access::Read as usize])).0 += 1;
            }
        }
        for (limited, (count, bucket)) in &mut reads {
            if prefix.starts_with(limited) {
                *count -= 1;
            } else if let Some(per_second) = bucket.check(now) {
                self.rejected[Access::Read as usize].increment(1);
                return Err(LimitExceeded {
                    prefix: (*limited).clone(),
                    access: Access::Read,
                    per_second,
                });
            }
        }
        reads.into_values().for_each(|(count, bucket)| bucket.take(count));
        Ok(())
    }

    /// On group 0's leader, records a node's demand and returns that node's shares. Returns `None`
    /// while a new leader is still collecting the demand of all nodes.
    pub fn assign_shares(
        &self,
        node: NodeId,
        demand: RatesByPrefix,
        state: &ClusterState,
    ) -> Option<RatesByPrefix> {
        self.shares.lock().assign(
            node,
            demand,
            &state.rate_limits,
            state.nodes.len(),
            Instant::now(),
        )
    }

    /// Returns the recent demand on this node and starts a new measurement. Returns `None` if there
    /// are no limits.
    pub fn demand(&self) -> Option<RatesByPrefix> {
        let table = self.table.load_full()?;
        let now = Instant::now();
        let rates = |(prefix, [reads, writes]): (&Bytes, &[Arc<Bucket>; 2])| {
            (prefix.clone(), Rates { reads: reads.demand(now), writes: writes.demand(now) })
        };
        Some(table.buckets.iter().map(rates).collect())
    }

    /// Sets this node's shares of the limits.
    pub fn set_shares(&self, shares: &RatesByPrefix) {
        let Some(table) = self.table.load_full() else { return };
        for (prefix, rates) in shares {
            if let Some([reads, writes]) = table.buckets.get(prefix) {
                reads.set_share(rates.reads);
                writes.set_share(rates.writes);
            }
        }
    }

    /// Installs the cluster's limits. Unchanged limits keep their buckets.
    pub fn set_limits(&self, limits: &RateLimits, nodes: usize) {
        let old = self.table.load_full();
        if old.as_ref().map_or(limits.is_empty(), |old| old.limits == *limits) {
            return;
        }
        let table = Table::new(limits.clone(), nodes, old.as_deref());
        self.table.store((!limits.is_empty()).then(|| Arc::new(table)));
    }
}

impl Table {
    fn new(limits: RateLimits, nodes: usize, old: Option<&Self>) -> Self {
        let buckets = |(prefix, limit): (&Bytes, &RateLimit)| {
            let old = old.and_then(|old| old.buckets.get(prefix));
            let bucket = |access: Access, limit: Option<u64>| {
                let same = old.map(|old| &old[access as usize]).filter(|old| old.limit == limit);
                same.map_or_else(|| Arc::new(Bucket::new(limit, nodes)), Arc::clone)
            };
            (
                prefix.clone(),
                [bucket(Access::Read, limit.reads), bucket(Access::Write, limit.writes)],
            )
        };
        Self {
            lengths: limits.keys().map(Bytes::len).collect(),
            buckets: limits.iter().map(buckets).collect(),
            limits,
        }
    }

    /// Returns the buckets of all limited prefixes of `key`. No limit applies to the markers of restores
    /// and mirrors.
    fn buckets_for<'a>(
        &'a self,
        key: &'a [u8],
    ) -> impl Iterator<Item = (&'a Bytes, &'a [Arc<Bucket>; 2])> + Clone {
        let prefixes = self.lengths.iter().map_while(|length| key.get(..*length));
        prefixes.filter_map(|prefix| self.buckets.get_key_value(prefix)).filter(|_| !is_marker(key))
    }
}

impl Bucket {
    fn new(limit: Option<u64>, nodes: usize) -> Self {
        let per_second = limit.unwrap_or(0) as f64 / nodes.max(1) as f64;
        let now = Instant::now();
        let state = BucketState {
            per_second,
            tokens: 1.0,
            refunds: 1.0,
            refilled_at: now,
            requests: 0,
            counted_from: now,
            demand_per_second: 0.0,
        };
        Self { limit, state: Mutex::new(state) }
    }

    /// Counts one request and refills the bucket, without consuming a token. Returns the limit if
    /// the bucket is empty.
    fn check(&self, now: Instant) -> Option<u64> {
        let limit = self.limit?;
        let mut state = self.state.lock();
        state.requests += 1;
        state.refill(now);
        (limit == 0 || state.tokens < 1.0).then_some(limit)
    }

    fn take(&self, count: u64) {
        if self.limit.is_some() {
            self.state.lock().tokens -= count as f64;
        }
    }

    fn refund(&self) {
        let mut state = self.state.lock();
        if state.refunds >= 1.0 {
            state.refunds -= 1.0;
            state.tokens += 1.0;
            state.requests = state.requests.saturating_sub(1);
        }
    }

    /// Returns the recent demand in thousandths of a request per second, and starts a new
    /// measurement.
    fn demand(&self, now: Instant) -> u64 {
        let mut state = self.state.lock();
        let span = now.saturating_duration_since(state.counted_from).as_secs_f64().max(0.001);
        // An exponential moving average, because a single second may not be typical.
        state.demand_per_second = (state.demand_per_second + state.requests as f64 / span) / 2.0;
        (state.requests, state.counted_from) = (0, now);
        (state.demand_per_second * 1000.0) as u64
    }

    fn set_share(&self, thousandths: u64) {
        self.state.lock().per_second = thousandths as f64 / 1000.0;
    }
}

impl BucketState {
    fn refill(&mut self, now: Instant) {
        let elapsed = now.saturating_duration_since(self.refilled_at).as_secs_f64();
        let capacity = (self.per_second * BURST.as_secs_f64()).max(1.0);
        let refill = elapsed * self.per_second;
        self.tokens = (self.tokens + refill).min(capacity);
        self.refunds = (self.refunds + refill).min(capacity);
        self.refilled_at = self.refilled_at.max(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limiter(limits: &[(&'static str, Option<u64>, Option<u64>)]) -> Limiter {
        let limit = |(prefix, reads, writes): &(&'static str, _, _)| {
            (Bytes::from(*prefix), RateLimit { reads: *reads, writes: *writes })
        };
        let limiter = Limiter::default();
        limiter.set_limits(&limits.iter().map(limit).collect(), 1);
        limiter
    }

    fn admit(limiter: &Limiter, key: &str, access: Access) -> bool {
        limiter.admit([(key.as_bytes(), access)].into_iter()).is_ok()
    }

    #[test]
    fn a_limit_applies_only_to_its_prefix_and_kind_of_access() {
        let limiter = limiter(&[("a/", Some(0), None), ("a/b", None, Some(1))]);
        for _ in 0..10 {
            assert!(!admit(&limiter, "a/x", Access::Read));
            assert!(admit(&limiter, "a/x", Access::Write));
            assert!(admit(&limiter, "a", Access::Read) && admit(&limiter, "b/", Access::Read));
        }
        assert!(admit(&limiter, "a/b1", Access::Write));
        assert!(!admit(&limiter, "a/b2", Access::Write));
    }

    #[test]
    fn a_refunded_read_can_be_repeated() {
        let limiter = limiter(&[("a/", Some(1), None)]);
        assert!(admit(&limiter, "a/x", Access::Read));
        limiter.refund_read(b"a/x");
        assert!(admit(&limiter, "a/x", Access::Read) && !admit(&limiter, "a/x", Access::Read));
    }

    #[test]
    fn refunds_at_most_double_the_admitted_reads() {
        let bucket = Bucket::new(Some(10), 1);
        let start = Instant::now();
        let mut admitted = 0;
        for millisecond in 0..10_000 {
            if bucket.check(start + Duration::from_millis(millisecond)).is_none() {
                bucket.take(1);
                bucket.refund();
                admitted += 1;
            }
        }
        assert!((195..=205).contains(&admitted), "{admitted}");
    }

    #[test]
    fn a_rejected_multi_key_request_consumes_no_tokens() {
        let limiter = limiter(&[("a/", None, Some(1)), ("b/", None, Some(0))]);
        let both = [(&b"a/1"[..], Access::Write), (&b"b/1"[..], Access::Write)];
        let rejected = limiter.admit(both.into_iter()).unwrap_err();
        assert_eq!((&rejected.prefix[..], rejected.access), (&b"b/"[..], Access::Write));
        assert!(admit(&limiter, "a/1", Access::Write));
    }

    #[test]
    fn keys_on_a_page_count_against_their_own_limits() {
        let limiter = limiter(&[("a/", Some(10), None), ("a/none/", Some(0), None)]);
        let list = |prefix: &str, keys: &[&str]| {
            limiter.admit([(prefix.as_bytes(), Access::Read)].into_iter())?;
            limiter.admit_listed(prefix.as_bytes(), keys.iter().map(|key| key.as_bytes()))
        };
        assert_eq!(list("", &["a/none/1", "b"]).unwrap_err().prefix, "a/none/");
        assert_eq!(list("a/n", &["a/none/1"]).unwrap_err().prefix, "a/none/");
        assert!(list("", &["b", "c"]).is_ok());
    }

    #[test]
    fn a_page_may_overdraw_a_bucket_and_the_next_page_is_rejected() {
        let limiter = limiter(&[("a/", Some(10), None)]);
        let list = |keys: &[&str]| {
            limiter.admit_listed(b"", keys.iter().map(|key| key.as_bytes())).map_err(|it| it.prefix)
        };
        assert_eq!(list(&["a/1", "a/2", "a/3", "a/4", "a/5", "a/6"]), Ok(()));
        assert_eq!(list(&["b"]), Ok(()));
        assert_eq!(list(&["a/1"]), Err("a/".into()));
        assert!(!admit(&limiter, "a/1", Access::Read));
    }

    #[test]
    fn a_bucket_admits_requests_at_its_refill_rate() {
        let bucket = Bucket::new(Some(100), 1);
        let start = bucket.state.lock().refilled_at;
        let mut admitted = 0;
        for milli in 0..10_000 {
            if bucket.check(start + Duration::from_millis(milli)).is_none() {
                bucket.take(1);
                admitted += 1;
            }
        }
        assert!((1000..=1002).contains(&admitted), "{admitted}");
        assert_eq!(bucket.demand(start + Duration::from_secs(10)), 500_000);
        // After a long pause, the burst is half a second's worth of tokens.
        let later = start + Duration::from_secs(100);
        let burst = (0..1000).take_while(|_| {
            bucket.check(later).is_none() && {
                bucket.take(1);
                true
            }
        });
        assert_eq!(burst.count(), 50);
    }
}
