//! Remembers which expiry times of a round came from a TTL.
//!
//! The workspace needs absolute times, which it takes from the node's clock. The partition must still
//! receive the TTL, so that no wall clock decides when the key expires.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvcore::partition::{Lifetime, Record, Write};

/// The TTLs that the commands of a round have set, by key and by the resulting expiry time. A TTL that
/// was rolled back or overwritten matches no record.
#[derive(Default)]
pub(super) struct Ttls(BTreeMap<(Bytes, u64), u64>);

impl Ttls {
    /// Records a write that was applied at `now_ms`.
    pub fn note(&mut self, write: &Write, now_ms: u64) {
        if let Some(Lifetime::Millis(ttl_ms)) = write.action.lifetime() {
            self.0.insert((write.key.clone(), now_ms.saturating_add(ttl_ms)), ttl_ms);
        }
    }

    /// Returns the lifetime with which the key's record must be stored.
    pub fn lifetime(&self, key: &Bytes, record: &Record) -> Lifetime {
        let Some(at_ms) = record.expires_at_ms else { return Lifetime::Unlimited };
        let ttl_ms = self.0.get(&(key.clone(), at_ms));
        ttl_ms.map_or(Lifetime::Until(at_ms), |ttl_ms| Lifetime::Millis(*ttl_ms))
    }
}
