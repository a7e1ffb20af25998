//! Sends an atomic read of several keys to the leader of their partition.

use std::time::Instant;

use kvcore::{GroupId, Rejection};
use kvredis::Reply;
use kvredis::multi_key::KeysRead;
use placement::PartitionId;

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
    const IS_READ: bool = true;

    fn bytes(&self) -> usize {
        self.read.size()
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
    /// Reads keys with the same tag atomically. Returns `None` if the values exceed the reply size
    /// limit.
    pub(crate) async fn read_keys(
        &self,
        read: KeysRead,
        options: RequestOptions,
    ) -> Result<Option<Vec<Reply>>, RequestError> {
        let key = read.keys.first().ok_or(RequestError::KeyLength { bytes: 0 })?;
        let partition = self.partition_of(key)?;
        let request = ReadKeys { partition, read };
        Ok(self.route(GroupId::of_partition(partition), request, options).await?.0)
    }
}
