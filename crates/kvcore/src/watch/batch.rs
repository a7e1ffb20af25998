//! Batches of events, and resume tokens, in a form that watchers' queues can share.

use std::ops::Range;
use std::sync::Arc;

use placement::{NodeId, PartitionId};

use super::freshness::Freshness;
use super::token::Position;
use super::{Pool, Scope};
use crate::Time;
use crate::log_summary::Anchor;
use crate::partition::KeyEvent;

/// Allocation overhead of a batch, a token or a key.
const OVERHEAD_BYTES: usize = 64;

/// An event for one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    pub partition: PartitionId,
    pub event: KeyEvent,
    /// A log entry at least as new as the event.
    pub anchor: Option<Anchor>,
    /// A node that has applied the change.
    pub source: NodeId,
}

/// The events of one response, ordered by partition and version.
#[derive(Debug)]
pub struct Batch<P: Pool> {
    pub(super) items: Box<[Item]>,
    pub(super) created_at: Time,
    _charge: P::Permit,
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
pub(super) struct Token<P: Pool> {
    pub progress: Arc<Progress>,
    pub(super) created_at: Time,
    _charge: P::Permit,
}

impl Item {
    /// Returns the memory of the item and its key.
    pub(super) fn bytes(&self) -> usize {
        size_of::<Self>() + OVERHEAD_BYTES + self.event.key.len()
    }
}

impl<P: Pool> Batch<P> {
    /// Creates a batch. Each partition's events must be in version order.
    pub fn new(mut items: Vec<Item>, queues: &P, now: Time) -> Arc<Self> {
        items.sort_by_key(|item| item.partition);
        let charge = queues.charge(OVERHEAD_BYTES + items.iter().map(Item::bytes).sum::<usize>());
        Arc::new(Self { items: items.into(), created_at: now, _charge: charge })
    }

    /// Returns the index range of the items in a scope.
    pub(super) fn range(&self, scope: Scope) -> Range<usize> {
        let before = |end: u32| self.items.partition_point(|item| item.partition.get() < end);
        before(scope.first)..before(scope.first + scope.count)
    }
}

impl<P: Pool> Token<P> {
    pub fn new(position: &Position, freshness: Freshness, queues: &P, now: Time) -> Arc<Self> {
        let token = position.encode();
        let lists = size_of_val(&freshness.behind[..]) + size_of_val(&freshness.unavailable[..]);
        let charge = queues.charge(OVERHEAD_BYTES + token.len() + lists);
        let progress = Arc::new(Progress { token, freshness });
        Arc::new(Self { progress, created_at: now, _charge: charge })
    }
}
