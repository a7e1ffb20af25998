//! Rejects writes beyond a storage quota, on the node that has received them.
//!
//! A retry of a write that was executed is let through, so that it gets its stored result. A rejected write
//! never reaches the log, so its rejection is not stored.

use kvcore::GroupId;
use kvcore::partition::Write;
use kvcore::routing::Policy;
use kvcore::routing::writes::{Mode, WriteRequest};

use super::request::{Request, unpack};
use super::{RequestOptions, Router};
use crate::rpc::error::RequestError;
use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::storage_quotas::QuotaExceeded;

impl Router {
    /// Fails if a client's write could add data beyond a quota.
    pub(super) async fn check_quotas(
        &self,
        request: &WriteRequest,
        options: RequestOptions,
    ) -> Result<(), RequestError> {
        for operation in &request.operations {
            let Some(exceeded) = self.exceeded_by(operation) else { continue };
            if !self.is_replay(request, operation, options).await? {
                return Err(RequestError::QuotaExceeded(Box::new(exceeded.counted())));
            }

            // Atomic operations share their idempotency record.
            if request.mode != Mode::Independent {
                break;
            }
        }
        Ok(())
    }

    fn exceeded_by(&self, write: &Write) -> Option<QuotaExceeded> {
        write.can_add_data().then(|| self.store.quotas.check(&write.key).err())?
    }

    async fn is_replay(
        &self,
        request: &WriteRequest,
        operation: &Write,
        options: RequestOptions,
    ) -> Result<bool, RequestError> {
        let view = self.view().ok_or(RequestError::NotInitialised)?;
        let level = view.state.level;
        let record = request.record_location(operation, level, |key| view.ring.partition_of(key));
        let Some((partition, location)) = record else { return Ok(false) };

        let message = PeerRequest::FindRecord { partition, location };
        let find = Request::new(message, Policy::READ, unpack!(PeerResponse::RecordFound));
        let (is_found, _) = self.route(GroupId::of_partition(partition), find, options).await?;
        Ok(is_found)
    }
}
