//! Reserves memory for the values that a transaction reads, before they are fetched.
//!
//! Their size is not known in advance. So a transaction starts with a small limit, and the leaders
//! return no values beyond it. The transaction then waits for more memory, and reads again.

use std::time::Instant;

use super::{CallError, Cluster, admission_deadline};
use crate::partition::Limits;
use crate::transaction::runtime::timeout_at;

/// A transaction may read this much without a permit.
const FREE_BYTES: usize = 64 << 10;
/// The first limit on a node with memory to spare.
const SPARE_BYTES: usize = 1 << 20;

pub(super) struct ReadBudget<C: Cluster> {
    pub bytes: usize,
    permit: Option<C::Permit>,
    admit_until: Instant,
}

impl<C: Cluster> ReadBudget<C> {
    pub fn new(cluster: &C, has_reads: bool, deadline: Instant) -> Self {
        let permit = has_reads.then(|| cluster.spare_memory(SPARE_BYTES)).flatten();
        let bytes = if permit.is_some() { SPARE_BYTES } else { FREE_BYTES };
        Self { bytes, permit, admit_until: admission_deadline(cluster, deadline) }
    }

    pub fn can_grow(&self) -> bool {
        self.bytes < Limits::BATCH_READ_BYTES_MAX
    }

    /// Releases the memory, and returns a future of a larger budget. Drop all values first, because
    /// waiting while holding memory could deadlock.
    pub fn grow<'a>(
        &mut self,
        cluster: &'a C,
        expected_bytes: usize,
    ) -> impl Future<Output = Result<Self, C::Error>> + Send + use<'a, C> {
        self.permit = None;
        let bytes =
            expected_bytes.max(2 * self.bytes).clamp(SPARE_BYTES, Limits::BATCH_READ_BYTES_MAX);
        let admit_until = self.admit_until;
        async move {
            let permit = timeout_at(cluster, admit_until, cluster.reserve_memory(bytes)).await;
            Ok(Self { bytes, permit: Some(permit.ok_or(C::Error::OVERLOADED)?), admit_until })
        }
    }
}
