//! Models a fleet of LRU caches, and its hit ratio when a server joins or leaves. The store itself
//! is not a cache; the model is for users who run one.

use std::collections::{BTreeMap, HashMap};

use super::strategy::Placer;
use crate::ids::NodeId;

/// A cache that evicts the least recently used key.
#[derive(Debug, Clone)]
pub struct Lru {
    capacity: usize,
    clock: u64,
    last_use: HashMap<u64, u64>,
    by_use: BTreeMap<u64, u64>,
}

impl Lru {
    /// Creates an empty cache for `capacity` keys. A cache of capacity 0 never hits.
    pub fn new(capacity: usize) -> Self {
        Self { capacity, clock: 0, last_use: HashMap::new(), by_use: BTreeMap::new() }
    }

    /// Looks up a key and caches it. Returns whether the lookup was a hit.
    pub fn access(&mut self, key: u64) -> bool {
        if self.capacity == 0 {
            return false;
        }
        self.clock += 1;
        let used = self.last_use.insert(key, self.clock);
        if let Some(used) = used {
            self.by_use.remove(&used);
        } else if self.last_use.len() > self.capacity
            && let Some((_, oldest)) = self.by_use.pop_first()
        {
            self.last_use.remove(&oldest);
        }
        self.by_use.insert(self.clock, key);
        used.is_some()
    }
}

/// The cache hits and requests in a time window.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Hits {
    /// Number of requests.
    pub requests: u64,
    /// Number of requests served from a cache.
    pub hits: u64,
}

impl Hits {
    /// Returns the hit ratio, or 0 if there were no requests.
    pub fn ratio(self) -> f64 {
        if self.requests == 0 { 0.0 } else { self.hits as f64 / self.requests as f64 }
    }
}

/// One cache per node, with a placer that routes keys to them. A leaving node's cache is discarded,
/// and a joining node's cache starts empty.
#[derive(Debug, Clone)]
pub struct CacheFleet<'a> {
    placer: &'a Placer,
    caches: BTreeMap<NodeId, Lru>,
    capacity: usize,
}

impl<'a> CacheFleet<'a> {
    /// Creates empty caches of `capacity` keys each.
    pub fn new(placer: &'a Placer, capacity: usize) -> Self {
        let caches = placer.members().iter().map(|id| (*id, Lru::new(capacity))).collect();
        Self { placer, caches, capacity }
    }

    /// Switches to another placer, and discards the caches of the nodes that left.
    pub fn set_placer(&mut self, placer: &'a Placer) {
        self.placer = placer;
        self.caches.retain(|id, _| placer.members().contains(id));
    }

    /// Looks up the key with this hash. Returns whether the lookup was a hit.
    pub fn access(&mut self, hash: u64) -> bool {
        let capacity = self.capacity;
        let cache =
            self.caches.entry(self.placer.owner(hash)).or_insert_with(|| Lru::new(capacity));
        cache.access(hash)
    }

    /// Looks up each key, and counts the requests and hits.
    pub fn access_all(&mut self, hashes: impl Iterator<Item = u64>) -> Hits {
        hashes.fold(Hits::default(), |sum, hash| Hits {
            requests: sum.requests + 1,
            hits: sum.hits + u64::from(self.access(hash)),
        })
    }
}
