//! Switches the cluster's read-only mode on and off.
//!
//! The mode is decided by each partition's log, not by the nodes' views. Once a partition has
//! applied the command, no further write takes effect there under any leader. A full read after
//! that therefore misses no write. Transactions that are prepared by then are resolved first.

use std::time::Instant;

use futures_util::stream::{self, StreamExt, TryStreamExt};
use kvcore::Version;
use kvcore::transaction::driver::cleanup;

use super::Router;
use crate::rpc::error::RequestError;

/// Maximum partitions switched concurrently.
const CONCURRENCY_MAX: usize = 256;

impl Router {
    /// Makes all partitions reject client writes for `millis` milliseconds. 0 makes them writable
    /// again. Returns each partition's version at the switch.
    ///
    /// # Errors
    /// After an error, some partitions may have switched.
    pub async fn set_read_only(
        &self,
        millis: u64,
        deadline: Instant,
    ) -> Result<Vec<Version>, RequestError> {
        let view = self.view().ok_or(RequestError::NotInitialised)?;
        let switch = |partition| cleanup::set_read_only(self, partition, millis, deadline);
        let requests = view.ring.partition_bits().partitions().map(switch);
        stream::iter(requests).buffered(CONCURRENCY_MAX).try_collect().await
    }
}
