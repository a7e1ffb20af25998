//! Cluster-wide rate limits on key prefixes.
//!
//! Each node enforces its share of each limit with a token bucket, and counts the demand from its clients. Once a second it reports that demand to group 0's leader, which responds with the node's new shares. While group 0 has no leader, the last shares stay in effect.

mod shares;

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use kvcore::cluster::{ClusterState, RateLimit, RateLimits};
use kvcore::partition::{Action, Command, Write};
use metrics::{Counter, counter};
use placement::NodeId;
use thiserror::Error;

use shares::Shares;

pub use shares::{Rates, RatesByPrefix};

/// The burst size, as a duration: a bucket holds at most the tokens that it receives in this time.
const SAVED: Duration = Duration::from_millis(500);

/// The kind of access to a key. Reads and writes have separate limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Use {
    Read,
    /// Any operation that may change the value.
    Write,
}

impl fmt::Display for Use {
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
    "keys with prefix `{}` can be {of} at most {per_second} times per second",
    String::from_utf8_lossy(prefix)
)]
pub struct UsedUp {
    /// The prefix that the limit applies to.
    pub prefix: Bytes,
    pub of: Use,
    /// The cluster-wide limit.
    pub per_second: u64,
}

/// This node's rate limiter. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Limiter {
    table: Arc<ArcSwapOption<Table>>,
    /// Used only on group 0's leader.
    shares: Arc<Mutex<Shares>>,
    refused: [Counter; 2],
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
    level: Mutex<Level>,
}

#[derive(Debug)]
struct Level {
    /// This node's share of the limit.
    per_second: f64,
    left: f64,
    at: Instant,
    /// Requests since `counted_from`, whether admitted or rejected.
    asked: u64,
    counted_from: Instant,
    asked_per_second: f64,
}

impl Default for Limiter {
    fn default() -> Self {
        let refused = |of: &'static str| counter!("ringkv_rate_limited_total", "of" => of);
        let (table, shares) = Default::default();
        Self { table, shares, refused: [refused("reads"), refused("writes")] }
    }
}

impl Limiter {
    /// Admits all of these accesses or none. Only admitted accesses consume tokens.
    pub fn admit<'a>(
        &self,
        uses: impl Iterator<Item = (&'a [u8], Use)> + Clone,
    ) -> Result<(), UsedUp> {
        let table = self.table.load();
        let Some(table) = table.as_deref() else { return Ok(()) };
        let now = Instant::now();
        let buckets = uses.flat_map(|(key, of)| {
            table.of(key).map(move |(prefix, buckets)| (prefix, of, &buckets[of as usize]))
        });
        let mut used_up = None;
        for (prefix, of, bucket) in buckets.clone() {
            if let Some(per_second) = bucket.ask(now) {
                used_up = Some(UsedUp { prefix: prefix.clone(), of, per_second });
            }
        }
        if let Some(used_up) = used_up {
            self.refused[used_up.of as usize].increment(1);
            return Err(used_up);
        }
        buckets.for_each(|(_, _, bucket)| bucket.take(1));
        Ok(())
    }

    /// Like [`Limiter::admit`], for the keys of a command.
    pub fn admit_command(&self, command: &Command) -> Result<(), UsedUp> {
        if self.table.load().is_none() {
            return Ok(());
        }
        let of = |write: &Write| match write.action {
            Action::Read | Action::Check => Use::Read,
            _ => Use::Write,
        };
        match command {
            Command::Batch(writes) | Command::Series(writes) => {
                self.admit(writes.iter().map(|write| (&write.key[..], of(write))))
            }
            other => self.admit(other.key().into_iter().map(|key| (&key[..], Use::Write))),
        }
    }

    /// Like [`Limiter::admit`], for the keys on one page of a scan.
    ///
    /// The scan was already admitted as one read of `prefix`. The limits that cover `prefix` are therefore only charged for the remaining keys. Limits on longer prefixes can still reject the page.
    pub fn admit_listed<'a>(
        &self,
        prefix: &[u8],
        keys: impl Iterator<Item = &'a [u8]>,
    ) -> Result<(), UsedUp> {
        let table = self.table.load();
        let Some(table) = table.as_deref() else { return Ok(()) };
        let (now, mut reads) = (Instant::now(), HashMap::<&Bytes, (u64, &Arc<Bucket>)>::new());
        for key in keys {
            for (limited, buckets) in table.of(key) {
                reads.entry(limited).or_insert((0, &buckets[Use::Read as usize])).0 += 1;
            }
        }
        for (limited, (count, bucket)) in &mut reads {
            if prefix.starts_with(limited) {
                *count -= 1;
            } else if let Some(per_second) = bucket.ask(now) {
                self.refused[Use::Read as usize].increment(1);
                return Err(UsedUp { prefix: (*limited).clone(), of: Use::Read, per_second });
            }
        }
        reads.into_values().for_each(|(count, bucket)| bucket.take(count));
        Ok(())
    }

    /// On group 0's leader, records a node's demand and returns that node's shares. Returns `None` while a new leader is still collecting the demand of all nodes.
    pub fn share_out(
        &self,
        node: NodeId,
        asked: RatesByPrefix,
        state: &ClusterState,
    ) -> Option<RatesByPrefix> {
        lock(&self.shares).of(node, asked, &state.rate_limits, state.nodes.len(), Instant::now())
    }

    /// Returns the recent demand on this node and starts a new measurement. Returns `None` if there are no limits.
    pub fn asked(&self) -> Option<RatesByPrefix> {
        Some(self.table.load().as_deref()?.asked(Instant::now()))
    }

    /// Sets this node's shares of the limits.
    pub fn take_shares(&self, shares: &RatesByPrefix) {
        if let Some(table) = self.table.load().as_deref() {
            table.share(shares);
        }
    }

    /// Installs the cluster's limits. Unchanged limits keep their buckets.
    pub fn take_over(&self, limits: &RateLimits, nodes: usize) {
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
            let buckets = [limit.reads, limit.writes].into_iter().enumerate().map(|(of, limit)| {
                match old.map(|old| &old[of]).filter(|old| old.limit == limit) {
                    Some(same) => Arc::clone(same),
                    None => Arc::new(Bucket::new(limit, nodes)),
                }
            });
            let mut buckets = buckets.collect::<Vec<_>>().into_iter();
            let mut next = || buckets.next().expect("there are two");
            (prefix.clone(), [next(), next()])
        };
        Self {
            lengths: limits.keys().map(Bytes::len).collect(),
            buckets: limits.iter().map(buckets).collect(),
            limits,
        }
    }

    /// Returns the buckets of all limited prefixes of `key`.
    fn of<'a>(
        &'a self,
        key: &'a [u8],
    ) -> impl Iterator<Item = (&'a Bytes, &'a [Arc<Bucket>; 2])> + Clone {
        let prefixes = self.lengths.iter().map_while(|length| key.get(..*length));
        prefixes.filter_map(|prefix| self.buckets.get_key_value(prefix))
    }

    fn asked(&self, now: Instant) -> RatesByPrefix {
        let rates = |(prefix, [reads, writes]): (&Bytes, &[Arc<Bucket>; 2])| {
            (prefix.clone(), Rates { reads: reads.asked(now), writes: writes.asked(now) })
        };
        self.buckets.iter().map(rates).collect()
    }

    fn share(&self, shares: &RatesByPrefix) {
        for (prefix, Rates { reads, writes }) in shares {
            if let Some(buckets) = self.buckets.get(prefix) {
                buckets[0].share(*reads);
                buckets[1].share(*writes);
            }
        }
    }
}

impl Bucket {
    fn new(limit: Option<u64>, nodes: usize) -> Self {
        let (per_second, now) = (limit.unwrap_or(0) as f64 / nodes.max(1) as f64, Instant::now());
        let level = Level {
            per_second,
            left: 1.0,
            at: now,
            asked: 0,
            counted_from: now,
            asked_per_second: 0.0,
        };
        Self { limit, level: Mutex::new(level) }
    }

    /// Counts one request and refills the bucket, without consuming a token. Returns the limit if the bucket is empty.
    fn ask(&self, now: Instant) -> Option<u64> {
        let limit = self.limit?;
        let mut level = lock(&self.level);
        level.asked += 1;
        let passed = now.saturating_duration_since(level.at).as_secs_f64();
        let most = (level.per_second * SAVED.as_secs_f64()).max(1.0);
        level.left = (level.left + passed * level.per_second).min(most);
        level.at = level.at.max(now);
        (limit == 0 || level.left < 1.0).then_some(limit)
    }

    fn take(&self, count: u64) {
        if self.limit.is_some() {
            lock(&self.level).left -= count as f64;
        }
    }

    /// Returns the recent demand in thousandths of a request per second, and starts a new measurement.
    fn asked(&self, now: Instant) -> u64 {
        let mut level = lock(&self.level);
        let span = now.saturating_duration_since(level.counted_from).as_secs_f64().max(0.001);
        // An exponential moving average, because a single second may not be typical.
        level.asked_per_second = (level.asked_per_second + level.asked as f64 / span) / 2.0;
        (level.asked, level.counted_from) = (0, now);
        (level.asked_per_second * 1000.0) as u64
    }

    fn share(&self, thousandths: u64) {
        lock(&self.level).per_second = thousandths as f64 / 1000.0;
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limiter(limits: &[(&'static str, Option<u64>, Option<u64>)]) -> Limiter {
        let limit = |(prefix, reads, writes): &(&'static str, _, _)| {
            (Bytes::from(*prefix), RateLimit { reads: *reads, writes: *writes })
        };
        let limiter = Limiter::default();
        limiter.take_over(&limits.iter().map(limit).collect(), 1);
        limiter
    }

    fn admit(limiter: &Limiter, key: &str, of: Use) -> bool {
        limiter.admit([(key.as_bytes(), of)].into_iter()).is_ok()
    }

    #[test]
    fn a_limit_holds_for_the_keys_with_its_prefix_and_what_it_names() {
        let limiter = limiter(&[("a/", Some(0), None), ("a/b", None, Some(1))]);
        for _ in 0..10 {
            assert!(!admit(&limiter, "a/x", Use::Read));
            assert!(admit(&limiter, "a/x", Use::Write));
            assert!(admit(&limiter, "a", Use::Read) && admit(&limiter, "b/", Use::Read));
        }
        assert!(admit(&limiter, "a/b1", Use::Write));
        assert!(!admit(&limiter, "a/b2", Use::Write));
    }

    #[test]
    fn what_belongs_together_passes_together_or_counts_for_nothing() {
        let limiter = limiter(&[("a/", None, Some(1)), ("b/", None, Some(0))]);
        let both = [(&b"a/1"[..], Use::Write), (&b"b/1"[..], Use::Write)];
        let refused = limiter.admit(both.into_iter()).unwrap_err();
        assert_eq!((&refused.prefix[..], refused.of), (&b"b/"[..], Use::Write));
        assert!(admit(&limiter, "a/1", Use::Write));
    }

    #[test]
    fn keys_on_a_page_count_for_their_own_limits_too() {
        let limiter = limiter(&[("a/", Some(10), None), ("a/none/", Some(0), None)]);
        let list = |prefix: &str, keys: &[&str]| {
            limiter.admit([(prefix.as_bytes(), Use::Read)].into_iter())?;
            limiter.admit_listed(prefix.as_bytes(), keys.iter().map(|key| key.as_bytes()))
        };
        assert_eq!(list("", &["a/none/1", "b"]).unwrap_err().prefix, "a/none/");
        assert_eq!(list("a/n", &["a/none/1"]).unwrap_err().prefix, "a/none/");
        assert!(list("", &["b", "c"]).is_ok());
    }

    #[test]
    fn a_page_may_have_more_keys_than_there_is_and_the_next_one_waits() {
        let limiter = limiter(&[("a/", Some(10), None)]);
        let list = |keys: &[&str]| {
            limiter.admit_listed(b"", keys.iter().map(|key| key.as_bytes())).map_err(|it| it.prefix)
        };
        assert_eq!(list(&["a/1", "a/2", "a/3", "a/4", "a/5", "a/6"]), Ok(()));
        assert_eq!(list(&["b"]), Ok(()));
        assert_eq!(list(&["a/1"]), Err("a/".into()));
        assert!(!admit(&limiter, "a/1", Use::Read));
    }

    #[test]
    fn a_bucket_gives_what_flows_into_it() {
        let bucket = Bucket::new(Some(100), 1);
        let start = lock(&bucket.level).at;
        let mut given = 0;
        for milli in 0..10_000 {
            if bucket.ask(start + Duration::from_millis(milli)).is_none() {
                bucket.take(1);
                given += 1;
            }
        }
        assert!((1000..=1002).contains(&given), "{given}");
        assert_eq!(bucket.asked(start + Duration::from_secs(10)), 500_000);
        // After a long pause, the burst is half a second's worth of tokens.
        let later = start + Duration::from_secs(100);
        let saved = (0..1000).take_while(|_| {
            bucket.ask(later).is_none() && {
                bucket.take(1);
                true
            }
        });
        assert_eq!(saved.count(), 50);
    }
}
