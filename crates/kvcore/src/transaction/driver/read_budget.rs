//! Reserves memory for the values that a transaction reads, before they are fetched.
//!
//! Their size is not known in advance. So a transaction starts with a small limit, and the leaders
//! return no values beyond it. The transaction then waits for more memory, and reads again.

use std::sync::Arc;
use std::time::Instant;

use futures_util::future::BoxFuture;

use super::{CallError, Cluster, admission_deadline};
use crate::partition::Limits;
use crate::stamp::Stamp;
use crate::transaction::runtime::timeout_at;

/// A transaction may read this much without a permit.
const FREE_BYTES: usize = 64 << 10;
/// The first limit on a node with memory to spare.
const SPARE_BYTES: usize = 1 << 20;

/// The memory of a client's response, which outlasts the transaction.
pub trait ResponseBuffer: Send + Sync {
    /// Releases what was reserved, and waits for `bytes`. Returns `false` at `until`.
    fn reserve(&self, bytes: usize, until: Instant) -> BoxFuture<'_, bool>;

    /// Raises the reservation toward `bytes` while plenty of memory is free. Returns its new size.
    fn reserve_spare(&self, bytes: usize) -> usize;
}

/// The time and the memory that a request may use.
#[derive(Clone)]
pub struct Allowance {
    pub deadline: Instant,
    /// Where large values are reserved. Without it, they use [`Cluster::reserve_memory`].
    pub response: Option<Arc<dyn ResponseBuffer>>,
    /// Whether the writes are [independent](crate::transaction::Coordinator::allow_partial_effect).
    pub is_pipeline: bool,
    /// The partition that should be the home.
    pub home: Option<placement::PartitionId>,
    /// When the transaction may commit.
    pub stamp: Option<Stamp>,
}

impl From<Instant> for Allowance {
    fn from(deadline: Instant) -> Self {
        Self { deadline, response: None, is_pipeline: false, home: None, stamp: None }
    }
}

pub(super) struct ReadBudget<C: Cluster> {
    pub bytes: usize,
    permit: Option<C::Permit>,
    response: Option<Arc<dyn ResponseBuffer>>,
    admit_until: Instant,
}

impl<C: Cluster> ReadBudget<C> {
    pub fn new(cluster: &C, has_reads: bool, allowance: &Allowance) -> Self {
        let permit = has_reads.then(|| cluster.spare_memory(SPARE_BYTES)).flatten();
        let bytes = if permit.is_some() { SPARE_BYTES } else { FREE_BYTES };
        Self {
            bytes,
            permit,
            response: allowance.response.clone(),
            admit_until: admission_deadline(cluster, allowance.deadline),
        }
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
        let mut grown = Self { bytes, permit: None, response: self.response.clone(), ..*self };
        async move {
            let is_reserved = if let Some(response) = &grown.response {
                response.reserve(bytes, grown.admit_until).await
            } else {
                grown.permit =
                    timeout_at(cluster, grown.admit_until, cluster.reserve_memory(bytes)).await;
                grown.permit.is_some()
            };
            if is_reserved { Ok(grown) } else { Err(C::Error::OVERLOADED) }
        }
    }
}
