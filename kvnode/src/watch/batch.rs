//! Batches of events, and resume tokens, in a form that watchers' queues can share.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use kvcore::log_summary::Anchor;
use kvcore::partition::KeyEvent;
use placement::{NodeId, PartitionId};

use super::Scope;
use super::freshness::Freshness;
use super::token::Position;
use crate::runtime::memory::{Permit, Pool};

/// Allocation overhead of a batch, a token or a key.
const OVERHEAD_BYTES: usize = 64;

/// An event for one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    pub partition: PartitionId,
    pub event: KeyEvent,
    /// A log entry at least as new as the event. Since feature level 8.
    pub anchor: Option<Anchor>,
    /// A node that has applied the change.
    pub source: NodeId,
}

/// The events of one response, ordered by partition and version.
#[derive(Debug)]
pub(super) struct Batch {
    pub items: Box<[Item]>,
    pub created_at: Instant,
    _charge: Permit,
}

/// The contents of a `progress` event.
#[derive(Debug, PartialEq, Eq)]
pub struct Progress {
    /// The token to resume after everything sent so far.
    pub token: String,
    /// The stream's freshness as of the token.
    pub freshness: Freshness,
}

/// A queued `progress` event.
#[derive(Debug)]
pub(super) struct Token {
    pub progress: Arc<Progress>,
    pub created_at: Instant,
    _charge: Permit,
}

impl Batch {
    /// Creates a batch. Each partition's events must be in version order.
    pub fn new(mut items: Vec<Item>, queues: &Pool) -> Arc<Self> {
        items.sort_by_key(|item| item.partition);
        let bytes = |item: &Item| size_of::<Item>() + OVERHEAD_BYTES + item.event.key.len();
        let charge = queues.charge(OVERHEAD_BYTES + items.iter().map(bytes).sum::<usize>());
        Arc::new(Self { items: items.into(), created_at: Instant::now(), _charge: charge })
    }

    /// Returns the index range of the items in a scope.
    pub fn range(&self, scope: Scope) -> Range<usize> {
        let before = |end: u32| self.items.partition_point(|item| item.partition.get() < end);
        before(scope.first)..before(scope.first + scope.count)
    }
}

impl Token {
    pub fn new(position: &Position, freshness: Freshness, queues: &Pool) -> Arc<Self> {
        let token = position.encode();
        let lists = size_of_val(&freshness.behind[..]) + size_of_val(&freshness.unavailable[..]);
        let charge = queues.charge(OVERHEAD_BYTES + token.len() + lists);
        let progress = Arc::new(Progress { token, freshness });
        Arc::new(Self { progress, created_at: Instant::now(), _charge: charge })
    }
}
