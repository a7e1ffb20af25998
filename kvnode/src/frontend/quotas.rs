//! Quotas for client requests, mainly for memory.
//!
//! Quotas are nested: the node's quota contains one for each token, which contains one for each
//! connection. Usage of a child counts against its parent too.
//!
//! Only a request that holds no memory waits for memory, in arrival order, so requests cannot
//! deadlock. A request that already holds memory, or has already taken effect, may overdraw the
//! quota by half. Small requests do not wait behind large ones. Requests that are [read
//! ahead](ReadAhead) use only memory that is free.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Instant;

use kvapi::batch::BATCH_BYTES_MAX;
use kvcore::cluster::AccessTokenId;
use tokio::sync::Notify;
use tokio::time::timeout_at;

use super::limits::{ClientLimits, LARGE_RESPONSE_BYTES};

/// A token gets the node's quota divided by this, so that a single client cannot starve the others.
const TOKEN_DIVISOR: usize = 2;
/// A connection gets the node's quota divided by this.
const CONNECTION_DIVISOR: usize = 8;

/// A limit on the concurrent use of a resource, such as bytes of memory or slots for watches.
#[derive(Debug)]
pub struct Quota {
    used: AtomicUsize,
    /// Total bytes of all [`ReadAhead`]s. Kept out of `used`, so that a request of any size is
    /// still admitted if it is the only one.
    read_ahead: AtomicUsize,
    max: usize,
    /// The enclosing quota, which is also charged for everything used here.
    parent: Option<Arc<Quota>>,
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
        if bytes < LARGE_RESPONSE_BYTES { Self::Small } else { self }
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
        Self::with_parent(None, max)
    }

    /// Creates a quota nested in this one.
    fn child(self: &Arc<Self>, max: usize) -> Arc<Self> {
        Self::with_parent(Some(Arc::clone(self)), max)
    }

    fn with_parent(parent: Option<Arc<Self>>, max: usize) -> Arc<Self> {
        let (used, read_ahead, waiting, queue, released) = Default::default();
        Arc::new(Self { used, read_ahead, max, parent, waiting, queue, released })
    }

    fn add(&self, count: usize, admission: Admission) -> bool {
        if !self.add_local(count, admission) {
            return false;
        }
        let fits_parent = self.parent.as_ref().is_none_or(|parent| parent.add(count, admission));
        if !fits_parent {
            self.subtract_local(count);
        }
        fits_parent
    }

    fn add_local(&self, count: usize, admission: Admission) -> bool {
        let (max, slack) = (self.max, self.max / 16);
        let read_ahead = self.read_ahead.load(Ordering::SeqCst);
        let fits = |used: usize| {
            let sum = used.checked_add(count)?;
            let excess = sum.saturating_add(read_ahead).saturating_sub(max);
            let fits = match admission {
                Admission::Strict => excess == 0,
                Admission::InOrder if self.waiting.load(Ordering::SeqCst) > 0 => false,
                Admission::InOrder | Admission::Head => excess == 0 || used <= slack,
                Admission::Overdraft => excess <= max / 2 || used <= slack,
                Admission::Small => excess <= max / 2 + slack,
            };
            fits.then_some(sum)
        };
        self.used.fetch_update(Ordering::SeqCst, Ordering::SeqCst, fits).is_ok()
    }

    fn subtract(&self, count: usize) {
        self.subtract_local(count);
        if let Some(parent) = &self.parent {
            parent.subtract(count);
        }
    }

    fn subtract_local(&self, count: usize) {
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
            || self.parent.as_ref().is_some_and(|parent| parent.is_contended())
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

    /// Reserves memory, waiting until the deadline if necessary. The caller must hold no other
    /// large share of this quota.
    pub async fn reserve(self: &Arc<Self>, bytes: usize, deadline: Instant) -> Option<Share> {
        if let Some(share) = self.try_reserve(bytes) {
            return Some(share);
        }
        Box::pin(timeout_at(deadline.into(), self.wait(bytes))).await.ok()
    }

    /// Queues at the innermost quota first, so that a client at its own limit does not block other
    /// clients.
    async fn wait(self: &Arc<Self>, bytes: usize) -> Share {
        let mut partials = Vec::new();
        let mut next: Option<&Self> = Some(&**self);
        while let Some(quota) = next {
            quota.wait_local(bytes).await;
            partials.push(Partial { quota, bytes });
            next = quota.parent.as_deref();
        }
        // The share owns the bytes from here on.
        for partial in &mut partials {
            partial.bytes = 0;
        }
        Share { quota: Arc::clone(self), count: bytes }
    }

    async fn wait_local(&self, bytes: usize) {
        self.waiting.fetch_add(1, Ordering::SeqCst);
        let _waiting = Waiting(self);
        let _head = self.queue.lock().await;
        loop {
            let released = self.released.notified();
            if self.add_local(bytes, Admission::Head) {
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

/// Bytes reserved in a child quota by a request that still waits for the parent. Released if the
/// wait is canceled.
struct Partial<'a> {
    quota: &'a Quota,
    bytes: usize,
}

impl Drop for Partial<'_> {
    fn drop(&mut self) {
        self.quota.subtract_local(self.bytes);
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

    /// Grows the share by `count`. Returns false, and changes nothing, if that would exceed the
    /// limit.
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

/// The memory of a connection's pipelined requests that have been read but not yet executed.
/// Released when dropped.
#[derive(Debug)]
pub struct ReadAhead {
    quota: Arc<Quota>,
    bytes: usize,
}

impl ReadAhead {
    /// Returns the size to which this reservation may currently grow.
    ///
    /// The limit is 2/3 of what other users leave of 3/4 of the quota. A single connection
    /// therefore gets half of a quota, and the next connection always gets some.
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
        std::iter::successors(Some(&*self.quota), |quota| quota.parent.as_deref())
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
    pub responses: Arc<Quota>,
    /// Long polls in progress.
    pub long_polls: Arc<Quota>,
    /// Open watches.
    pub watchers: Arc<Quota>,
}

impl Quotas {
    fn of_node(limits: &ClientLimits) -> Arc<Self> {
        Arc::new(Self {
            bodies: Quota::new(limits.request_buffer_bytes),
            responses: Quota::new(limits.response_buffer_bytes),
            long_polls: Quota::new(limits.long_polls_max),
            watchers: Quota::new(limits.watchers_max),
        })
    }

    /// Creates child quotas of `1 / divisor` of the node's limits. They always fit at least the
    /// largest request.
    fn child(&self, limits: &ClientLimits, divisor: usize) -> Arc<Self> {
        let bytes = |max: usize| (max / divisor).max(BATCH_BYTES_MAX);
        let slots = |max: usize| (max / divisor).max(1);
        Arc::new(Self {
            bodies: self.bodies.child(bytes(limits.request_buffer_bytes)),
            responses: self.responses.child(bytes(limits.response_buffer_bytes)),
            long_polls: self.long_polls.child(slots(limits.long_polls_max)),
            watchers: self.watchers.child(slots(limits.watchers_max)),
        })
    }

    /// Returns whether anything else holds these quotas, a child of them, or a share.
    fn are_in_use(self: &Arc<Self>) -> bool {
        let quotas = [&self.bodies, &self.responses, &self.long_polls, &self.watchers];
        Arc::strong_count(self) > 1 || quotas.iter().any(|quota| Arc::strong_count(quota) > 1)
    }
}

/// The quotas of one connection. They are children of the quotas of the first token used on the
/// connection.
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
        self.get().map_or(0, |quotas| quotas.responses.used())
    }
}

/// The node's quotas, and the quotas of each token in use.
#[derive(Debug)]
pub struct ClientQuotas {
    limits: ClientLimits,
    node_wide: Arc<Quotas>,
    by_token: Mutex<HashMap<AccessTokenId, Arc<Quotas>>>,
}

impl ClientQuotas {
    #[must_use]
    pub fn new(limits: &ClientLimits) -> Self {
        Self {
            limits: limits.clone(),
            node_wide: Quotas::of_node(limits),
            by_token: Mutex::default(),
        }
    }

    /// Returns the quotas that all clients share.
    #[must_use]
    pub fn node_wide(&self) -> &Arc<Quotas> {
        &self.node_wide
    }

    /// Returns the quotas for a request: the connection's if `token` was the first one used on it,
    /// otherwise the token's.
    pub fn of_request(
        &self,
        connection: &ConnectionQuotas,
        token: Option<AccessTokenId>,
    ) -> Arc<Quotas> {
        let first = || (token, self.of_token(token).child(&self.limits, CONNECTION_DIVISOR));
        let (owner, child) = connection.0.get_or_init(first);
        if *owner == token { Arc::clone(child) } else { self.of_token(token) }
    }

    /// Returns the quotas that all connections with this token share. Without a token, returns the
    /// node's quotas.
    pub fn of_token(&self, token: Option<AccessTokenId>) -> Arc<Quotas> {
        let Some(token) = token else { return Arc::clone(&self.node_wide) };
        let mut by_token = self.by_token.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(existing) = by_token.get(&token) {
            return Arc::clone(existing);
        }
        by_token.retain(|_, quotas| quotas.are_in_use());
        let new = self.node_wide.child(&self.limits, TOKEN_DIVISOR);
        by_token.insert(token, Arc::clone(&new));
        new
    }
}

#[cfg(test)]
mod tests;
