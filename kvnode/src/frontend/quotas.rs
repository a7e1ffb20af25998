//! Quotas for client requests, mainly for memory.
//!
//! Quotas are nested: the node's quota contains one for each token, which contains one for each connection. Usage of a child counts against its parent too.
//!
//! Only a request that holds no memory waits for memory, in arrival order, so requests cannot deadlock. A request that already holds memory, or has already taken effect, may overdraw the quota by half. Small requests do not wait behind large ones. Requests that are [read ahead](ReadAhead) use only memory that is free.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Instant;

use kvapi::batch::BATCH_BYTES_MAX;
use kvcore::cluster::AccessTokenId;
use tokio::sync::Notify;
use tokio::time::timeout_at;

use super::limits::{ClientLimits, LARGE_ANSWER_BYTES};

/// A token gets the node's quota divided by this, so that a single client cannot starve the others.
const PART_OF_TOKEN: usize = 2;
/// A connection gets the node's quota divided by this.
const PART_OF_CONNECTION: usize = 8;

/// A limit on the concurrent use of a resource, such as bytes of memory or slots for watches.
#[derive(Debug)]
pub struct Quota {
    used: AtomicUsize,
    /// Total bytes of all [`ReadAhead`]s. Kept out of `used`, so that a request of any size is still admitted if it is the only one.
    read_ahead: AtomicUsize,
    max: usize,
    /// The enclosing quota, which is also charged for everything used here.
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
    /// Like `Head`, but only if the queue is empty.
    InOrder,
    /// For the head of the queue: within the limit, or any size if the quota is almost unused.
    Head,
    /// Up to 50% above the limit.
    Overdraft,
    /// Slightly more than `Overdraft`, so that large requests cannot block small ones.
    Small,
}

impl Admission {
    fn unless_small(self, bytes: usize) -> Self {
        if bytes < LARGE_ANSWER_BYTES { Self::Small } else { self }
    }
}

/// A reserved part of a [`Quota`]. Released when dropped.
#[derive(Debug)]
#[must_use = "the share is released when it is dropped"]
pub struct Share {
    quota: Arc<Quota>,
    count: usize,
}

impl Quota {
    #[must_use]
    pub fn new(max: usize) -> Arc<Self> {
        Self::within(None, max)
    }

    /// Creates a quota nested in this one.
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

    /// Returns whether a request is waiting for this quota or one of its ancestors.
    #[must_use]
    pub fn is_contended(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
            || self.whole.as_ref().is_some_and(|whole| whole.is_contended())
    }

    /// Returns the amount in use, including read-ahead.
    #[must_use]
    pub fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed) + self.read_ahead.load(Ordering::Relaxed)
    }

    /// Takes a share strictly within the limit. Returns `None` if it does not fit.
    pub fn take(self: &Arc<Self>, count: usize) -> Option<Share> {
        let mut share = self.empty_share();
        share.grow(count).then_some(share)
    }

    /// Returns a share of size zero, to be grown later.
    pub fn empty_share(self: &Arc<Self>) -> Share {
        Share { quota: Arc::clone(self), count: 0 }
    }

    /// Returns an empty [`ReadAhead`].
    pub fn read_ahead(self: &Arc<Self>) -> ReadAhead {
        ReadAhead { quota: Arc::clone(self), bytes: 0 }
    }

    /// Reserves memory if that is possible without waiting.
    pub fn try_reserve(self: &Arc<Self>, bytes: usize) -> Option<Share> {
        let mut share = self.empty_share();
        share.try_resize(bytes).then_some(share)
    }

    /// Reserves memory, waiting until the deadline if necessary. The caller must hold no other large share of this quota.
    pub async fn reserve(self: &Arc<Self>, bytes: usize, deadline: Instant) -> Option<Share> {
        if let Some(share) = self.try_reserve(bytes) {
            return Some(share);
        }
        Box::pin(timeout_at(deadline.into(), self.wait(bytes))).await.ok()
    }

    /// Queues at the innermost quota first, so that a client at its own limit does not block other clients.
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

/// A guard that counts a request in `Quota::waiting` until it leaves the queue.
struct Waiting<'a>(&'a Quota);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Bytes reserved in a child quota by a request that still waits for the parent. Released if the wait is canceled.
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
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns whether another request is waiting for this share's quota.
    #[must_use]
    pub fn is_contended(&self) -> bool {
        self.quota.is_contended()
    }

    /// Grows the share by `count`. Returns false, and changes nothing, if that would exceed the limit.
    pub fn grow(&mut self, count: usize) -> bool {
        self.resize(self.count.saturating_add(count), Admission::Strict)
    }

    /// Resizes the share if that is possible without waiting.
    pub fn try_resize(&mut self, bytes: usize) -> bool {
        self.resize(bytes, Admission::InOrder.unless_small(bytes))
    }

    /// Resizes the share, bypassing the queue and overdrawing the quota by up to half.
    pub fn overdraw_to(&mut self, bytes: usize) -> bool {
        self.resize(bytes, Admission::Overdraft.unless_small(bytes))
    }

    /// Releases everything beyond `count`.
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

/// The memory of a connection's pipelined requests that have been read but not yet executed. Released when dropped.
#[derive(Debug)]
pub struct ReadAhead {
    quota: Arc<Quota>,
    bytes: usize,
}

impl ReadAhead {
    /// Returns the size to which this reservation may currently grow.
    ///
    /// The limit is 2/3 of what other users leave of 3/4 of the quota. A single connection therefore gets half of a quota, and the next connection always gets some.
    #[must_use]
    pub fn limit(&self) -> usize {
        let limit = |quota: &Quota| {
            let others = quota.used().saturating_sub(self.bytes);
            (quota.max / 4 * 3).saturating_sub(others) / 3 * 2
        };
        self.quotas().map(limit).min().unwrap_or(0)
    }

    /// Sets the size, even beyond the limit.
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

/// The quotas of a node, a token or a connection.
#[derive(Debug)]
pub struct Quotas {
    /// Bytes of request bodies in memory.
    pub bodies: Arc<Quota>,
    /// Bytes of values that clients have yet to read.
    pub answers: Arc<Quota>,
    /// Long polls in progress.
    pub waiters: Arc<Quota>,
    /// Open watches.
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

    /// Creates child quotas of `1 / divisor` of the node's limits. They always fit at least the largest request.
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

    /// Returns whether anything else holds these quotas, a child of them, or a share.
    fn are_in_use(self: &Arc<Self>) -> bool {
        let quotas = [&self.bodies, &self.answers, &self.waiters, &self.watchers];
        Arc::strong_count(self) > 1 || quotas.iter().any(|quota| Arc::strong_count(quota) > 1)
    }
}

/// The quotas of one connection. They are children of the quotas of the first token used on the connection.
#[derive(Debug, Default)]
pub struct ConnectionQuotas(OnceLock<(Option<AccessTokenId>, Arc<Quotas>)>);

impl ConnectionQuotas {
    /// Returns the connection's own quotas, if it has any.
    #[must_use]
    pub fn get(&self) -> Option<&Quotas> {
        self.0.get().map(|(_, quotas)| &**quotas)
    }

    /// Returns the response bytes that count against the connection's own quota.
    #[must_use]
    pub fn response_bytes(&self) -> usize {
        self.get().map_or(0, |quotas| quotas.answers.used())
    }
}

/// The node's quotas, and the quotas of each token in use.
#[derive(Debug)]
pub struct ClientQuotas {
    limits: ClientLimits,
    whole: Arc<Quotas>,
    by_token: Mutex<HashMap<AccessTokenId, Arc<Quotas>>>,
}

impl ClientQuotas {
    #[must_use]
    pub fn new(limits: &ClientLimits) -> Self {
        Self { limits: limits.clone(), whole: Quotas::of_node(limits), by_token: Mutex::default() }
    }

    /// Returns the quotas that all clients share.
    #[must_use]
    pub fn whole(&self) -> &Arc<Quotas> {
        &self.whole
    }

    /// Returns the quotas for a request: the connection's if `token` was the first one used on it, otherwise the token's.
    pub fn of_request(
        &self,
        connection: &ConnectionQuotas,
        token: Option<AccessTokenId>,
    ) -> Arc<Quotas> {
        let first = || (token, self.of_token(token).part(&self.limits, PART_OF_CONNECTION));
        let (owner, part) = connection.0.get_or_init(first);
        if *owner == token { Arc::clone(part) } else { self.of_token(token) }
    }

    /// Returns the quotas that all connections with this token share. Without a token, returns the node's quotas.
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
