//! Switches the cluster's read-only mode on and off.
//!
//! The mode is decided by each partition's log, not by the nodes' views. Once a partition has
//! applied the command, no further write takes effect there under any leader. A full read after
//! that therefore misses no write. Transactions that are prepared by then are resolved first.

use std::time::Instant;

use futures_util::stream::{self, StreamExt, TryStreamExt};
use kvcore::partition::{Command, WriteOutcome};
use kvcore::{GroupId, Version};

use super::request::Write;
use super::{RequestOptions, Router};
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
        let options = RequestOptions { direct: false, deadline };
        let requests = view.ring.partition_bits().partitions().map(async |partition| {
            let command = Command::SetReadOnly { millis };
            let group = GroupId::of_partition(partition);
            loop {
                let request = Write { partition, command: command.clone() };
                match self.route(group, request, options).await?.0.outcome {
                    WriteOutcome::ReadOnlySet(version) => return Ok(version),
                    WriteOutcome::ReadOnlyPending => self.drain(partition, deadline).await?,
                    _ => return Err(RequestError::OutcomeUnknown),
                }
            }
        });
        stream::iter(requests).buffered(CONCURRENCY_MAX).try_collect().await
    }
}
