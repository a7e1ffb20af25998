//! Making a cluster read-only, and writable again.
//!
//! The partitions' logs decide it, not the nodes' views: once a partition has said so, no write takes effect there that
//! has not before, whoever leads. So whoever reads everything then misses nothing.

use std::time::Instant;

use futures_util::stream::{self, StreamExt, TryStreamExt};
use kvcore::partition::{Command, WriteOutcome};
use kvcore::{GroupId, Version};

use super::request::Write;
use super::{RequestOptions, Router};
use crate::rpc::error::RequestError;

/// Partitions that are asked at a time.
const ASKED_AT_ONCE: usize = 256;

impl Router {
    /// Has all partitions take no writes of clients for so many milliseconds; with 0 they take them again. Returns the
    /// version of each since when that holds.
    ///
    /// # Errors
    /// [`RequestError`]; some of the partitions may have done it.
    pub async fn set_read_only(
        &self,
        millis: u64,
        deadline: Instant,
    ) -> Result<Vec<Version>, RequestError> {
        let view = self.view().ok_or(RequestError::NotInitialised)?;
        let options = RequestOptions { direct: false, deadline };
        let asked = view.ring.partition_bits().partitions().map(async |partition| {
            let command = Command::SetReadOnly { millis };
            let group = GroupId::of_partition(partition);
            let (written, _) = self.route(group, Write { partition, command }, options).await?;
            match written.outcome {
                WriteOutcome::ReadOnlySet(version) => Ok(version),
                _ => Err(RequestError::OutcomeUnknown),
            }
        });
        stream::iter(asked).buffered(ASKED_AT_ONCE).try_collect().await
    }
}
