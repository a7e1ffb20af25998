//! Reads a part of a value on its leader, so that a large value does not cross the network.

use std::time::Instant;

use bytes::Bytes;
use kvcore::partition::Record;
use kvcore::routing::Policy;
use kvcore::{GroupId, Rejection};
use kvredis::Reply;
use kvredis::operation::PartialRead;
use placement::PartitionId;

use super::request::Request;
use super::{Consistency, RequestOptions, Router, Served};
use crate::replica::sizes::check_key;
use crate::replica::store::LocalStore;
use crate::rpc::error::RequestError;
use crate::rpc::excerpt::{Excerpt, Wanted};
use crate::rpc::messages::{PeerRequest, PeerResponse};

/// A value of up to this size is read whole, because followers can serve that for a hot key.
const SMALL_VALUE_BYTES_MAX: usize = 16 << 10;

#[derive(Clone, Debug)]
struct ReadPart {
    partition: PartitionId,
    key: Bytes,
    read: PartialRead,
}

impl Request for ReadPart {
    type Response = Reply;

    fn policy(&self) -> Policy {
        Policy::READ.with_bytes(self.read.size())
    }

    async fn execute(self, store: &LocalStore, deadline: Instant) -> Result<Reply, Rejection> {
        store.read_part(self.partition, &self.key, &self.read, deadline).await
    }

    fn to_peer(self) -> PeerRequest {
        let Self { partition, key, read } = self;
        PeerRequest::ReadPart { partition, key, read }
    }

    fn from_peer(response: PeerResponse) -> Result<Reply, Rejection> {
        match response {
            PeerResponse::Part(reply) => Ok(reply),
            other => Err(other.into_rejection()),
        }
    }
}

#[derive(Clone, Debug)]
struct ReadExcerpt {
    partition: PartitionId,
    key: Bytes,
    wanted: Wanted,
}

impl Request for ReadExcerpt {
    type Response = Option<Excerpt<Bytes>>;

    fn policy(&self) -> Policy {
        Policy::READ
    }

    async fn execute(
        self,
        store: &LocalStore,
        deadline: Instant,
    ) -> Result<Self::Response, Rejection> {
        store.read_excerpt(self.partition, &self.key, self.wanted, deadline).await
    }

    fn to_peer(self) -> PeerRequest {
        let Self { partition, key, wanted } = self;
        PeerRequest::ReadExcerpt { partition, key, wanted }
    }

    fn from_peer(response: PeerResponse) -> Result<Self::Response, Rejection> {
        match response {
            PeerResponse::Excerpt(excerpt) => Ok(excerpt),
            other => Err(other.into_rejection()),
        }
    }
}

impl Router {
    /// Performs a linearizable read. The result has either the wanted bytes or the whole value.
    pub(crate) async fn read_excerpt(
        &self,
        key: Bytes,
        wanted: Wanted,
        options: RequestOptions,
    ) -> Result<Served<Option<Excerpt>>, RequestError> {
        check_key(&key)?;
        let partition = self.partition_of(&key)?;

        if self.is_cheap_to_read(partition, &key) {
            let served = self.read(key, Consistency::Linearizable, options).await?;
            return Ok(served.into_excerpt());
        }

        let request = ReadExcerpt { partition, key, wanted };
        let (encoded, node) =
            Box::pin(self.route(GroupId::of_partition(partition), request, options)).await?;

        let decode = |Excerpt { record, length }| {
            Record::decode(record).map(|record| Excerpt { record, length })
        };
        let excerpt = encoded.map(decode).transpose();
        let excerpt =
            excerpt.map_err(|error| RequestError::Storage { reason: error.to_string() })?;
        Ok(self.served(excerpt, partition, node, None))
    }

    /// Performs a linearizable read, and returns its Redis reply.
    pub(crate) async fn read_part(
        &self,
        key: Bytes,
        read: PartialRead,
        options: RequestOptions,
    ) -> Result<Reply, RequestError> {
        check_key(&key)?;
        let partition = self.partition_of(&key)?;

        if self.is_cheap_to_read(partition, &key) {
            let record = self.read(key, Consistency::Linearizable, options).await?.value;
            return Ok(read.reply(record.as_ref(), self.clock_ms()));
        }

        let request = ReadPart { partition, key, read };
        let (reply, _) =
            Box::pin(self.route(GroupId::of_partition(partition), request, options)).await?;
        Ok(reply)
    }

    /// Returns whether this node leads the partition, or its replica shows that the value is small.
    fn is_cheap_to_read(&self, partition: PartitionId, key: &[u8]) -> bool {
        if self.leads_locally(partition) {
            return true;
        }

        let Some(replica) = self.store.replica(partition) else { return false };
        let bytes =
            self.store.database.record_bytes(partition, replica.gate.generation(), key, false);
        matches!(bytes, Ok(Some(..=SMALL_VALUE_BYTES_MAX)))
    }

    pub(crate) fn leads_locally(&self, partition: PartitionId) -> bool {
        self.store.groups.load().of_partition(partition).is_some_and(|group| group.is_leader)
    }
}

impl Served<Option<Record>> {
    pub(crate) fn into_excerpt(self) -> Served<Option<Excerpt>> {
        let Self { value, partition, served_by, epoch, staleness_ms } = self;
        Served { value: value.map(Excerpt::whole), partition, served_by, epoch, staleness_ms }
    }
}
