//! Quotas for client requests, mainly of memory: the node's total, and each client's share.
//!
//! Only a request that holds no memory waits for memory, in arrival order, so requests cannot deadlock. A request that
//! already holds memory, or has already taken effect, may overdraw the quota by half. Small requests do not wait behind
//! large ones. Requests that are [read ahead](ReadAhead) use only memory that is free.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Instant;

use kvapi::batch::BATCH_BYTES_MAX;
use kvcore::cluster::AccessTokenId;
use tokio::sync::Notify;
use tokio::time::timeout_at;

use super::limits::{ClientLimits, LARGE_ANSWER_BYTES};

/// Whoever has one token uses at most this part of what there is, so that nobody alone keeps the others out.
const PART_OF_TOKEN: usize = 2;
/// One connection uses at most this part.
const PART_OF_CONNECTION: usize = 8;

/// A number of things that may be in use together.
#[derive(Debug)]
pub struct Quota {
    used: AtomicUsize,
    /// Bytes of all [`ReadAhead`]s. They are not in `used`, so that a request of any size is still admitted alone.
    read_ahead: AtomicUsize,
    max: usize,
    /// What is used here is used there as well.
    whole: Option<Arc<Quota>>,
    /// The number of requests in the queue.
    waiting: AtomicUsize,
    /// Held by the request at the head of the queue. The mutex is fair.
    queue: tokio::sync::Mutex<()>,
    released: Notify,
}

/// The rule by which a request is admitted.
#[derive(Clone, Copy, Debug)]
enum Admission {
    /// Within the limit.
    Strict,
    /// As `Head`, if the queue is empty.
    InOrder,
    /// Within the limit, or any size if the quota is almost unused.
    Head,
    /// Up to half above the limit.
    Overdraft,
    /// A little more than an overdraft, so that large requests cannot block small ones.
    Small,
}

impl Admission {
    fn unless_small(self, bytes: usize) -> Self {
        if bytes < LARGE_ANSWER_BYTES { Self::Small } else { self }
    }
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
        Self::within(None, max)
    }

    /// A quota within this one.
    fn part(self: &Arc<Self>, max: usize) -> Arc<Self> {
        Self::within(Some(Arc::clone(self)), max)
    }

    fn within(whole: Option<Arc<Self>>, max: usize) -> Arc<Self> {
        let (used, read_ahead, waiting, queue, released) = Default::default();
        Arc::new(Self { used, read_ahead, max, whole, waiting, queue, released })
    }

    fn add(&self, count: usize, admission: Admission) -> bool {
        if !self.add_here(count, admission) {
            return false;
        }
        let fits_whole = self.whole.as_ref().is_none_or(|whole| whole.add(count, admission));
        if !fits_whole {
            self.subtract_here(count);
        }
        fits_whole
    }

    fn add_here(&self, count: usize, admission: Admission) -> bool {
        let (max, little) = (self.max, self.max / 16);
        let read_ahead = self.read_ahead.load(Ordering::SeqCst);
        let fits = |used: usize| {
            let sum = used.checked_add(count)?;
            let excess = sum.saturating_add(read_ahead).saturating_sub(max);
            let fits = match admission {
                Admission::Strict => excess == 0,
                Admission::InOrder if self.waiting.load(Ordering::SeqCst) > 0 => false,
                Admission::InOrder | Admission::Head => excess == 0 || used <= little,
                Admission::Overdraft => excess <= max / 2 || used <= little,
                Admission::Small => excess <= max / 2 + little,
            };
            fits.then_some(sum)
        };
        self.used.fetch_update(Ordering::SeqCst, Ordering::SeqCst, fits).is_ok()
    }

    fn subtract(&self, count: usize) {
        self.subtract_here(count);
        if let Some(whole) = &self.whole {
            whole.subtract(count);
        }
    }

    fn subtract_here(&self, count: usize) {
        self.used.fetch_sub(count, Ordering::SeqCst);
        self.notify_waiting();
    }

    fn notify_waiting(&self) {
        if self.waiting.load(Ordering::SeqCst) > 0 {
            self.released.notify_waiters();
        }
    }

    /// Whether a request waits for this quota, or for a quota that contains it.
    #[must_use]
    pub fn is_contended(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
            || self.whole.as_ref().is_some_and(|whole| whole.is_contended())
    }

    /// How many are in use.
    #[must_use]
    pub fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed) + self.read_ahead.load(Ordering::Relaxed)
    }

    /// Takes a share; none if it does not fit.
    pub fn take(self: &Arc<Self>, count: usize) -> Option<Share> {
        let mut share = self.empty_share();
        share.grow(count).then_some(share)
    }

    /// A share of nothing, which can grow.
    pub fn empty_share(self: &Arc<Self>) -> Share {
        Share { quota: Arc::clone(self), count: 0 }
    }

    /// An empty [`ReadAhead`].
    pub fn read_ahead(self: &Arc<Self>) -> ReadAhead {
        ReadAhead { quota: Arc::clone(self), bytes: 0 }
    }

    /// Reserves memory if that needs no waiting.
    pub fn try_reserve(self: &Arc<Self>, bytes: usize) -> Option<Share> {
        let mut share = self.empty_share();
        share.try_resize(bytes).then_some(share)
    }

    /// Reserves memory, and waits for it until the deadline. The caller must hold no other large share of this quota.
    pub async fn reserve(self: &Arc<Self>, bytes: usize, deadline: Instant) -> Option<Share> {
        if let Some(share) = self.try_reserve(bytes) {
            return Some(share);
        }
        Box::pin(timeout_at(deadline.into(), self.wait(bytes))).await.ok()
    }

    /// Queues at the smallest quota first, so that a client at its own limit does not block the others.
    async fn wait(self: &Arc<Self>, bytes: usize) -> Share {
        let mut partials = Vec::new();
        let mut next: Option<&Self> = Some(&**self);
        while let Some(quota) = next {
            quota.wait_here(bytes).await;
            partials.push(Partial { quota, bytes });
            next = quota.whole.as_deref();
        }
        // The share owns the bytes from here on.
        for partial in &mut partials {
            partial.bytes = 0;
        }
        Share { quota: Arc::clone(self), count: bytes }
    }

    async fn wait_here(&self, bytes: usize) {
        self.waiting.fetch_add(1, Ordering::SeqCst);
        let _waiting = Waiting(self);
        let _head = self.queue.lock().await;
        loop {
            let released = self.released.notified();
            if self.add_here(bytes, Admission::Head) {
                return;
            }
            released.await;
        }
    }
}

/// Counts a request until it leaves a queue.
struct Waiting<'a>(&'a Quota);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Bytes of one quota, held by a request that still waits for the quota that contains it.
struct Partial<'a> {
    quota: &'a Quota,
    bytes: usize,
}

impl Drop for Partial<'_> {
    fn drop(&mut self) {
        self.quota.subtract_here(self.bytes);
    }
}

impl Share {
    /// Its size.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    /// Whether another request waits for its quota.
    #[must_use]
    pub fn is_contended(&self) -> bool {
        self.quota.is_contended()
    }

    /// Makes the share larger; false, and unchanged, if that does not fit.
    pub fn grow(&mut self, count: usize) -> bool {
        self.resize(self.count.saturating_add(count), Admission::Strict)
    }

    /// Changes its size if that needs no waiting.
    pub fn try_resize(&mut self, bytes: usize) -> bool {
        self.resize(bytes, Admission::InOrder.unless_small(bytes))
    }

    /// Changes its size, ahead of the queue and up to half above the limit.
    pub fn overdraw_to(&mut self, bytes: usize) -> bool {
        self.resize(bytes, Admission::Overdraft.unless_small(bytes))
    }

    /// Releases what it holds beyond this size.
    pub fn shrink_to(&mut self, count: usize) {
        if count < self.count {
            self.quota.subtract(self.count - count);
            self.count = count;
        }
    }

    fn resize(&mut self, count: usize, admission: Admission) -> bool {
        self.shrink_to(count);
        let fits = count == self.count || self.quota.add(count - self.count, admission);
        if fits {
            self.count = count;
        }
        fits
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

/// The memory of a connection's pipelined requests that wait for their turn. Released when dropped.
#[derive(Debug)]
pub struct ReadAhead {
    quota: Arc<Quota>,
    bytes: usize,
}

impl ReadAhead {
    /// The size to which it may grow now. A quarter of each quota stays free, and so does a third of what the others
    /// leave of the rest. A single connection therefore gets half of a quota, and the next one always gets some.
    #[must_use]
    pub fn limit(&self) -> usize {
        let limit = |quota: &Quota| {
            let others = quota.used().saturating_sub(self.bytes);
            (quota.max / 4 * 3).saturating_sub(others) / 3 * 2
        };
        self.quotas().map(limit).min().unwrap_or(0)
    }

    /// Changes its size, even beyond the limit.
    pub fn resize(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        for quota in self.quotas() {
            if bytes > before {
                quota.read_ahead.fetch_add(bytes - before, Ordering::SeqCst);
            } else if bytes < before {
                quota.read_ahead.fetch_sub(before - bytes, Ordering::SeqCst);
                quota.notify_waiting();
            }
        }
    }

    fn quotas(&self) -> impl Iterator<Item = &Quota> {
        std::iter::successors(Some(&*self.quota), |quota| quota.whole.as_deref())
    }
}

impl Drop for ReadAhead {
    fn drop(&mut self) {
        self.resize(0);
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

impl ConnectionQuotas {
    /// The connection's own quotas, if it has any.
    #[must_use]
    pub fn get(&self) -> Option<&Quotas> {
        self.0.get().map(|(_, quotas)| &**quotas)
    }

    /// The bytes of responses that count against the connection's own quota.
    #[must_use]
    pub fn response_bytes(&self) -> usize {
        self.get().map_or(0, |quotas| quotas.answers.used())
    }
}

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

    /// The quotas of all connections with this token, or without any.
    pub fn of_token(&self, token: Option<AccessTokenId>) -> Arc<Quotas> {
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
mod tests;
