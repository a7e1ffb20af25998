//! Quotas for client requests, mainly for memory.
//!
//! Quotas are nested: the node's quota contains one for each token, which contains one for each
//! connection. Usage of a child counts against its parent too.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use kvapi::batch::BATCH_BYTES_MAX;
use kvcore::cluster::AccessTokenId;
use parking_lot::Mutex;

use super::limits::ClientLimits;
use crate::runtime::memory::Pool;

/// The divisors of the node's quotas for one kind of client.
#[derive(Clone, Copy, Debug)]
pub struct Divisors {
    /// For request bodies, long polls and watches.
    requests: usize,
    responses: usize,
}

impl Divisors {
    /// A single client must not starve the others.
    const TOKEN: Self = Self { requests: 2, responses: 2 };
    pub const CONNECTION: Self = Self { requests: 8, responses: 8 };
    /// One HTTP/2 connection replaces a client's whole pool. Only its responses can all wait for memory.
    pub const HTTP2_CONNECTION: Self = Self { requests: 2, responses: 4 };
}

/// The quotas of a node, a token or a connection.
#[derive(Debug)]
pub struct Quotas {
    /// Bytes of request bodies in memory.
    pub bodies: Pool,
    /// Bytes of values that clients have yet to read.
    pub responses: Pool,
    /// Long polls in progress.
    pub long_polls: Pool,
    /// Open watches.
    pub watchers: Pool,
}

impl Quotas {
    /// Creates child quotas with a part of the node's limits. They always fit at least the largest
    /// request.
    fn child(&self, limits: &ClientLimits, divisors: Divisors) -> Arc<Self> {
        let request_bytes = limits.request_buffer_bytes / divisors.requests;
        let response_bytes = limits.response_buffer_bytes / divisors.responses;
        let slots = |max: usize| (max / divisors.requests).max(1);

        Arc::new(Self {
            bodies: self.bodies.child(request_bytes.max(BATCH_BYTES_MAX)),
            responses: self.responses.child(response_bytes.max(BATCH_BYTES_MAX)),
            long_polls: self.long_polls.child(slots(limits.long_polls_max)),
            watchers: self.watchers.child(slots(limits.watchers_max)),
        })
    }

    /// Returns whether anything else holds these quotas, a child of them, or a permit.
    fn are_in_use(self: &Arc<Self>) -> bool {
        let quotas = [&self.bodies, &self.responses, &self.long_polls, &self.watchers];
        Arc::strong_count(self) > 1 || quotas.into_iter().any(Pool::is_shared)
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
        let node_wide = Arc::new(Quotas {
            bodies: Pool::new(limits.request_buffer_bytes),
            responses: Pool::new(limits.response_buffer_bytes),
            long_polls: Pool::new(limits.long_polls_max),
            watchers: Pool::new(limits.watchers_max),
        });
        Self { limits: limits.clone(), node_wide, by_token: Mutex::default() }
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
        divisors: Divisors,
        token: Option<AccessTokenId>,
    ) -> Arc<Quotas> {
        let first = || (token, self.of_token(token).child(&self.limits, divisors));
        let (owner, child) = connection.0.get_or_init(first);
        if *owner == token { Arc::clone(child) } else { self.of_token(token) }
    }

    /// Returns the quotas that all connections with this token share. Without a token, returns the
    /// node's quotas.
    pub fn of_token(&self, token: Option<AccessTokenId>) -> Arc<Quotas> {
        let Some(token) = token else { return Arc::clone(&self.node_wide) };
        let mut by_token = self.by_token.lock();
        if let Some(existing) = by_token.get(&token) {
            return Arc::clone(existing);
        }
        by_token.retain(|_, quotas| quotas.are_in_use());
        let new = self.node_wide.child(&self.limits, Divisors::TOKEN);
        by_token.insert(token, Arc::clone(&new));
        new
    }
}

#[cfg(test)]
mod tests;
