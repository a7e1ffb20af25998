//! Rejects writes beyond a storage quota, on the node that has received them.
//!
//! A retry of a write that was executed is let through, so that it gets its stored result. A rejected write
//! never reaches the log, so its rejection is not stored.

use std::time::Instant;

use kvcore::partition::{Command, RecordLocation, Write};
use kvcore::routing::Policy;
use kvcore::transaction::Transaction;
use kvcore::{GroupId, Rejection};
use placement::PartitionId;

use super::request::Request;
use super::{RequestOptions, Router};
use crate::replica::store::LocalStore;
use crate::rpc::error::RequestError;
use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::storage_quotas::QuotaExceeded;

#[derive(Clone, Debug)]
struct FindRecord {
    partition: PartitionId,
    location: RecordLocation,
}

impl Request for FindRecord {
    type Response = bool;

    fn policy(&self) -> Policy {
        Policy::READ
    }

    async fn execute(self, store: &LocalStore, deadline: Instant) -> Result<bool, Rejection> {
        store.has_idempotency_record(self.partition, &self.location, deadline).await
    }

    fn to_peer(self) -> PeerRequest {
        let Self { partition, location } = self;
        PeerRequest::FindRecord { partition, location }
    }

    fn from_peer(response: PeerResponse) -> Result<bool, Rejection> {
        match response {
            PeerResponse::RecordFound(is_found) => Ok(is_found),
            other => Err(other.into_rejection()),
        }
    }
}

impl Router {
    /// Fails if a client's command could add data beyond a quota.
    pub(crate) async fn check_quotas(
        &self,
        command: &Command,
        options: RequestOptions,
    ) -> Result<(), RequestError> {
        if let Command::Write(_) | Command::Series(_) = command {
            for write in command.writes() {
                let Some(exceeded) = self.exceeded_by(write) else { continue };
                let partition = self.partition_of(&write.key)?;
                let record = RecordLocation::of_write(write).map(|location| (partition, location));
                self.reject_unless_replay(exceeded, record, options).await?;
            }
            return Ok(());
        }

        let Some(exceeded) =
            command.additions().find_map(|(key, _)| self.store.quotas.check(key).err())
        else {
            return Ok(());
        };
        let record = match command.writes().first() {
            Some(Write { key, idempotency_key: Some(idempotency_key), .. }) => Some((
                self.partition_of(key)?,
                RecordLocation::of_batch(key, idempotency_key.clone()),
            )),
            _ => None,
        };
        self.reject_unless_replay(exceeded, record, options).await
    }

    /// Like [`Router::check_quotas`], for a transaction.
    pub(crate) async fn check_transaction_quotas(
        &self,
        transaction: &Transaction,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let Some(exceeded) = transaction.writes.iter().find_map(|write| self.exceeded_by(write))
        else {
            return Ok(());
        };

        let view = self.view().ok_or(RequestError::NotInitialised)?;
        let record = transaction.record_location(|key| view.ring.partition_of(key));
        self.reject_unless_replay(exceeded, record, RequestOptions { direct: false, deadline })
            .await
    }

    fn exceeded_by(&self, write: &Write) -> Option<QuotaExceeded> {
        write.can_add_data().then(|| self.store.quotas.check(&write.key).err())?
    }

    async fn reject_unless_replay(
        &self,
        exceeded: QuotaExceeded,
        record: Option<(PartitionId, RecordLocation)>,
        options: RequestOptions,
    ) -> Result<(), RequestError> {
        if let Some((partition, location)) = record {
            let request = FindRecord { partition, location };
            let (is_replay, _) =
                self.route(GroupId::of_partition(partition), request, options).await?;
            if is_replay {
                return Ok(());
            }
        }
        Err(RequestError::QuotaExceeded(Box::new(exceeded.counted())))
    }
}
