//! Reads several keys atomically for a Redis command.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use kvcore::partition::{Action, Condition, Record, Write, WriteResult};
use kvcore::routing::Policy;
use kvcore::transaction::Outcome;
use kvcore::transaction::driver::{self, Allowance, ResponseBuffer, Values};
use kvcore::{GroupId, Rejection};
use kvredis::Reply;
use kvredis::multi_key::KeysRead;
use placement::{PartitionId, share_tag};

use super::request::Request;
use super::{RequestOptions, Router};
use crate::replica::store::LocalStore;
use crate::rpc::error::RequestError;
use crate::rpc::messages::{PeerRequest, PeerResponse};

#[derive(Clone, Debug)]
struct ReadKeys {
    partition: PartitionId,
    read: KeysRead,
}

impl Request for ReadKeys {
    type Response = Option<Vec<Reply>>;

    fn policy(&self) -> Policy {
        Policy::READ.with_bytes(self.read.size())
    }

    async fn execute(
        self,
        store: &LocalStore,
        deadline: Instant,
    ) -> Result<Self::Response, Rejection> {
        store.read_keys(self.partition, self.read, deadline).await
    }

    fn to_peer(self) -> PeerRequest {
        let Self { partition, read } = self;
        PeerRequest::ReadKeys { partition, read }
    }

    fn from_peer(response: PeerResponse) -> Result<Self::Response, Rejection> {
        match response {
            PeerResponse::Replies(replies) => Ok(replies),
            other => Err(other.into_rejection()),
        }
    }
}

impl Router {
    /// Reads keys atomically. Returns `None` if the values exceed the size limit of a reply, or of a
    /// transaction if the keys have different tags.
    pub(crate) async fn read_keys(
        self: &Arc<Self>,
        read: KeysRead,
        options: RequestOptions,
        response: Option<Arc<dyn ResponseBuffer>>,
    ) -> Result<Option<Vec<Reply>>, RequestError> {
        let key = read.keys.first().ok_or(RequestError::KeyLength { bytes: 0 })?;
        if !read.keys.iter().all(|other| share_tag(key, other)) {
            let allowance = Allowance { response, ..options.deadline.into() };
            return Box::pin(self.read_across_tags(&read, &allowance)).await;
        }
        let partition = self.partition_of(key)?;
        let request = ReadKeys { partition, read };
        Ok(self.route(GroupId::of_partition(partition), request, options).await?.0)
    }

    async fn read_across_tags(
        self: &Arc<Self>,
        read: &KeysRead,
        allowance: &Allowance,
    ) -> Result<Option<Vec<Reply>>, RequestError> {
        let _in_use = self.coordination.conflicts.begin(&self.ticket, read.keys.iter());
        let get = |key: &Bytes| Write {
            key: key.clone(),
            action: Action::Read,
            condition: Condition::Always,
            idempotency_key: None,
        };

        let values = if read.with_values { Values::Needed } else { Values::Optional };
        let reads = read.keys.iter().map(get).collect();
        let results = match driver::read(self, reads, values, allowance).await? {
            Outcome::Committed(results) => results,
            Outcome::ReadLimit => return Ok(None),
            _ => return Err(RequestError::TimedOut),
        };

        let reply = |result| {
            let WriteResult::Read(row) = result else {
                return Err(RequestError::Storage {
                    reason: "a key of the snapshot has no result".into(),
                });
            };
            let record = row.map(Record::decode).transpose();
            let record = record.map_err(|it| RequestError::Storage { reason: it.to_string() })?;
            Ok(read.reply(record.as_ref()))
        };
        results.into_iter().map(reply).collect::<Result<_, _>>().map(Some)
    }
}
