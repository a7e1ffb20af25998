//! Quotas for client requests, mainly of memory: the node's total, and each client's share.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use kvapi::batch::BATCH_BYTES_MAX;
use kvcore::cluster::AccessTokenId;

use super::limits::ClientLimits;

/// Whoever has one token uses at most this part of what there is, so that nobody alone keeps the others out.
const PART_OF_TOKEN: usize = 2;
/// One connection uses at most this part.
const PART_OF_CONNECTION: usize = 8;

/// A number of things that may be in use together. Nobody waits for one: who gets none is told so.
#[derive(Debug)]
pub struct Quota {
    used: AtomicUsize,
    max: usize,
    /// What is used here is used there as well.
    whole: Option<Arc<Quota>>,
}

/// A part of a [`Quota`], given back when dropped.
#[derive(Debug)]
#[must_use = "the share is given back when it is dropped"]
pub struct Share {
    quota: Arc<Quota>,
    count: usize,
}

impl Quota {
    /// A quota of this many.
    #[must_use]
    pub fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { used: AtomicUsize::new(0), max, whole: None })
    }

    /// A quota within this one.
    fn part(self: &Arc<Self>, max: usize) -> Arc<Self> {
        Arc::new(Self { used: AtomicUsize::new(0), max, whole: Some(Arc::clone(self)) })
    }

    fn add(&self, count: usize) -> bool {
        let fits = |used: usize| used.checked_add(count).filter(|sum| *sum <= self.max);
        if self.used.fetch_update(Ordering::Relaxed, Ordering::Relaxed, fits).is_err() {
            return false;
        }
        let fits_whole = self.whole.as_ref().is_none_or(|whole| whole.add(count));
        if !fits_whole {
            self.used.fetch_sub(count, Ordering::Relaxed);
        }
        fits_whole
    }

    fn subtract(&self, count: usize) {
        self.used.fetch_sub(count, Ordering::Relaxed);
        if let Some(whole) = &self.whole {
            whole.subtract(count);
        }
    }

    /// How many are in use.
    #[must_use]
    pub fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// Takes a share; none if it does not fit.
    pub fn take(self: &Arc<Self>, count: usize) -> Option<Share> {
        let mut share = Share { quota: Arc::clone(self), count: 0 };
        share.grow(count).then_some(share)
    }
}

impl Share {
    /// Makes the share larger; false, and unchanged, if that does not fit.
    pub fn grow(&mut self, count: usize) -> bool {
        let grown = self.quota.add(count);
        if grown {
            self.count += count;
        }
        grown
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.quota.subtract(self.count);
    }
}

/// What there is, for all clients or for some.
#[derive(Debug)]
pub struct Quotas {
    /// Bytes of request bodies in memory.
    pub bodies: Arc<Quota>,
    /// Bytes of values that wait for their clients to take them.
    pub answers: Arc<Quota>,
    /// Long polls under way.
    pub waiters: Arc<Quota>,
    /// Watches under way.
    pub watchers: Arc<Quota>,
}

impl Quotas {
    fn of_node(limits: &ClientLimits) -> Arc<Self> {
        Arc::new(Self {
            bodies: Quota::new(limits.bodies_bytes_max),
            answers: Quota::new(limits.answers_bytes_max),
            waiters: Quota::new(limits.waiters_max),
            watchers: Quota::new(limits.watchers_max),
        })
    }

    /// One part in so many of what the node has; always enough for the longest request.
    fn part(&self, limits: &ClientLimits, parts: usize) -> Arc<Self> {
        let bytes = |max: usize| (max / parts).max(BATCH_BYTES_MAX);
        let places = |max: usize| (max / parts).max(1);
        Arc::new(Self {
            bodies: self.bodies.part(bytes(limits.bodies_bytes_max)),
            answers: self.answers.part(bytes(limits.answers_bytes_max)),
            waiters: self.waiters.part(places(limits.waiters_max)),
            watchers: self.watchers.part(places(limits.watchers_max)),
        })
    }

    /// Whether somebody has a part of them, or a share.
    fn are_in_use(self: &Arc<Self>) -> bool {
        let quotas = [&self.bodies, &self.answers, &self.waiters, &self.watchers];
        Arc::strong_count(self) > 1 || quotas.iter().any(|quota| Arc::strong_count(quota) > 1)
    }
}

/// The part of one connection. It is taken from that of the token which comes first on it.
#[derive(Debug, Default)]
pub struct ConnectionQuotas(OnceLock<(Option<AccessTokenId>, Arc<Quotas>)>);

/// What there is, and who uses which part.
#[derive(Debug)]
pub struct ClientQuotas {
    limits: ClientLimits,
    whole: Arc<Quotas>,
    by_token: Mutex<HashMap<AccessTokenId, Arc<Quotas>>>,
}

impl ClientQuotas {
    /// What a node with these limits has.
    #[must_use]
    pub fn new(limits: &ClientLimits) -> Self {
        Self { limits: limits.clone(), whole: Quotas::of_node(limits), by_token: Mutex::default() }
    }

    /// All that there is.
    #[must_use]
    pub fn whole(&self) -> &Arc<Quotas> {
        &self.whole
    }

    /// What there is for a request with this token, if it has one, on this connection.
    pub fn of_request(
        &self,
        connection: &ConnectionQuotas,
        token: Option<AccessTokenId>,
    ) -> Arc<Quotas> {
        let first = || (token, self.of_token(token).part(&self.limits, PART_OF_CONNECTION));
        let (owner, part) = connection.0.get_or_init(first);
        if *owner == token { Arc::clone(part) } else { self.of_token(token) }
    }

    fn of_token(&self, token: Option<AccessTokenId>) -> Arc<Quotas> {
        let Some(token) = token else { return Arc::clone(&self.whole) };
        let mut by_token = self.by_token.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = by_token.get(&token) {
            return Arc::clone(known);
        }
        by_token.retain(|_, quotas| quotas.are_in_use());
        let new = self.whole.part(&self.limits, PART_OF_TOKEN);
        by_token.insert(token, Arc::clone(&new));
        new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BATCHES: usize = 20;

    fn quotas() -> ClientQuotas {
        let bodies_bytes_max = BATCH_BYTES_MAX * BATCHES;
        ClientQuotas::new(&ClientLimits { bodies_bytes_max, ..ClientLimits::default() })
    }

    fn use_up(quotas: &Arc<Quotas>) -> Vec<Share> {
        std::iter::from_fn(|| quotas.bodies.take(BATCH_BYTES_MAX / 2)).collect()
    }

    #[test]
    fn one_connection_cannot_use_up_what_is_there_for_all() {
        let quotas = quotas();
        let (one, other) = (ConnectionQuotas::default(), ConnectionQuotas::default());
        let (one, other) = (quotas.of_request(&one, None), quotas.of_request(&other, None));
        // An eighth of twenty is two and a half.
        let mut shares = use_up(&one);
        assert_eq!(shares.len(), 5);
        let rest = quotas.whole().bodies.take(BATCH_BYTES_MAX * (BATCHES - 3));
        assert!(other.bodies.take(BATCH_BYTES_MAX).is_none(), "there is no room for it at all");
        assert_eq!(other.bodies.used(), 0);
        drop(rest);
        shares.clear();
        assert_eq!((one.bodies.used(), quotas.whole().bodies.used()), (0, 0));
    }

    #[test]
    fn one_token_cannot_use_up_what_is_there_for_all_however_many_connections_it_has() {
        let quotas = quotas();
        let (greedy, other) = (Some(AccessTokenId(1)), Some(AccessTokenId(2)));
        let connections: Vec<ConnectionQuotas> = (0..BATCHES).map(|_| Default::default()).collect();
        let of_all = connections.iter().map(|it| quotas.of_request(it, greedy));
        let mut shares: Vec<Share> = of_all.flat_map(|it| use_up(&it)).collect();
        assert_eq!(shares.len(), BATCHES, "half of all");
        let shared = quotas.of_request(&connections[0], other);
        shares.extend(use_up(&shared));
        assert_eq!(shares.len(), 2 * BATCHES, "what is left is there for the other");
        assert_eq!(quotas.by_token.lock().unwrap().len(), 2);
        drop((shares, shared, connections));
        quotas.of_request(&ConnectionQuotas::default(), Some(AccessTokenId(3)));
        assert_eq!(quotas.by_token.lock().unwrap().len(), 1, "nobody uses the others");
    }
}
