//! Reads the changes of many partitions, with one request at a time for each node.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use backup_format::{ContentDigest, Item, StreamElement};
use bytes::{Buf, Bytes, BytesMut};
use futures_util::{StreamExt, TryStreamExt, stream};
use kvapi::changes::{ChangesHead, ChangesRequest, ChangesStatus, PARTITIONS_MAX};
use kvapi::client::Download;
use kvapi::{ClientError, ProblemCode};
use placement::PartitionId;

use super::failures::{TRUNCATED, is_permanent};
use super::{ReadError, Source};
use crate::Error;

/// Number of nodes that are read at a time.
const NODES_MAX: usize = 32;
const HEAD_BYTES_MAX: usize = 64 << 10;
/// An endpoint may be a load balancer, behind which only some nodes have a replica.
const ENDPOINT_ATTEMPTS: usize = 32;

/// The partitions that could not be read, each with the reason.
pub(crate) type Failures = BTreeMap<u32, String>;

/// A node's response.
pub(crate) struct ChangeStream {
    body: Download,
    rest: Bytes,
    /// The digest of the current partition's items so far. `None` after its trailer.
    digest: Option<ContentDigest>,
}

struct Pending {
    cursor: Option<String>,
    addresses: VecDeque<Arc<str>>,
    has_failed_before: bool,
    reason: Option<String>,
}

impl Source {
    /// Returns a source whose reads of changes only check their cursors.
    pub(crate) fn without_records(&self) -> Self {
        Self { is_status_only: true, ..self.clone() }
    }

    /// Calls `consume` for each partition that a node can serve, and again if the response breaks. A partition in
    /// `failed_before` gets only one replica's response, so that it does not delay the others for long.
    pub(crate) async fn read_changes(
        &self,
        cursors: impl Iterator<Item = (u32, Option<String>)>,
        failed_before: &Failures,
        consume: impl AsyncFn(ChangesHead, &mut ChangeStream) -> Result<(), ReadError>,
    ) -> Result<Failures, Error> {
        let pending = cursors.map(|(partition, cursor)| {
            let mut addresses = self.addresses(PartitionId::new(partition));
            let has_failed_before = failed_before.contains_key(&partition);
            if has_failed_before {
                let first = rand::random_range(0..self.replicas().min(addresses.len()));
                addresses.swap(0, first);
            }

            let endpoints = self.client.endpoints().iter().cycle().take(ENDPOINT_ATTEMPTS);
            addresses.extend(endpoints.map(|it| Arc::clone(it.authority())));
            (
                partition,
                Pending { cursor, addresses: addresses.into(), has_failed_before, reason: None },
            )
        });
        let pending = RefCell::new(pending.collect::<BTreeMap<_, _>>());

        loop {
            let mut by_node: BTreeMap<Arc<str>, Vec<u32>> = BTreeMap::new();
            for (partition, read) in pending.borrow_mut().iter_mut() {
                if let Some(address) = read.addresses.pop_front() {
                    by_node.entry(address).or_default().push(*partition);
                }
            }
            if by_node.is_empty() {
                let reason =
                    |it: Pending| it.reason.unwrap_or_else(|| "no node has a replica".to_owned());
                return Ok(pending
                    .into_inner()
                    .into_iter()
                    .map(|(partition, it)| (partition, reason(it)))
                    .collect());
            }

            let read = async |(address, partitions): (Arc<str>, Vec<u32>)| match self
                .read_node(&address, &partitions, &pending, &consume)
                .await
            {
                Err(ReadError::Partition(error)) => {
                    for (partition, read) in pending.borrow_mut().iter_mut() {
                        read.addresses.retain(|other| *other != address);
                        if read.reason.is_none() && partitions.contains(partition) {
                            read.reason = Some(error.message.clone());
                        }
                    }
                    Ok(())
                }
                read => read.map_err(Error::from),
            };
            stream::iter(by_node).map(read).buffer_unordered(NODES_MAX).try_collect::<()>().await?;
        }
    }

    async fn read_node(
        &self,
        address: &Arc<str>,
        partitions: &[u32],
        pending: &RefCell<BTreeMap<u32, Pending>>,
        consume: &impl AsyncFn(ChangesHead, &mut ChangeStream) -> Result<(), ReadError>,
    ) -> Result<(), ReadError> {
        for batch in partitions.chunks(PARTITIONS_MAX) {
            let mut request = ChangesRequest::new(
                self.read_at.cut(),
                batch.iter().map(|it| (*it, pending.borrow()[it].cursor.clone())),
            );
            request.status_only = self.is_status_only;

            let body = self
                .client
                .changes(address, &request)
                .await
                .map_err(|it| self.classify(address, it))?;

            let mut stream = ChangeStream { body, rest: Bytes::new(), digest: None };
            for partition in batch {
                let head = stream.head(*partition).await?;
                if head.cursor.is_some() {
                    consume(head, &mut stream).await?;
                    pending.borrow_mut().remove(partition);
                } else if head.status != ChangesStatus::NoReplica
                    && let Some(it) = pending.borrow_mut().get_mut(partition)
                {
                    it.addresses.retain(|other| other != address && !it.has_failed_before);
                    it.reason = head.reason;
                }
            }
        }
        Ok(())
    }

    fn classify(&self, address: &Arc<str>, error: ClientError) -> ReadError {
        if let ClientError::Unreachable { .. } = error {
            self.unreachable().insert(Arc::clone(address), Instant::now());
        }
        match error.problem().map(|it| it.code) {
            Some(ProblemCode::Forbidden) => {
                Error::from(error).with_hint("this needs a token that can read all keys").into()
            }
            _ if is_permanent(&error) => ReadError::Any(error.into()),
            _ => ReadError::Partition(error.into()),
        }
    }
}

impl ChangeStream {
    /// Returns the next item of the current partition, or `None` once all of its items have been verified.
    pub async fn next(&mut self) -> Result<Option<Item>, ReadError> {
        while let Some(digest) = &mut self.digest {
            match StreamElement::take(&mut self.rest) {
                Ok(None) => self.fill().await?,
                Ok(Some(StreamElement::Item(item))) => {
                    digest.add(item.as_bytes());
                    return Ok(Some(item));
                }
                Ok(Some(StreamElement::End(end))) if end == *digest => self.digest = None,
                Ok(Some(StreamElement::End(_))) | Err(_) => {
                    return Err(broken("checksum mismatch in the received records"));
                }
            }
        }
        Ok(None)
    }

    async fn head(&mut self, partition: u32) -> Result<ChangesHead, ReadError> {
        while self.next().await?.is_some() {}
        while !self.rest.contains(&b'\n') && self.rest.len() < HEAD_BYTES_MAX {
            self.fill().await?;
        }
        let line = self.rest.split_inclusive(|it| *it == b'\n').next().unwrap_or_default();
        let head =
            serde_json::from_slice::<ChangesHead>(line).ok().filter(|it| it.partition == partition);
        self.rest.advance(line.len());
        self.digest = Some(ContentDigest::default());
        head.ok_or_else(|| broken("the response has an invalid header line"))
    }

    async fn fill(&mut self) -> Result<(), ReadError> {
        let piece = self
            .body
            .next()
            .await
            .map_err(|it| ReadError::Partition(it.into()))?
            .ok_or_else(|| broken(TRUNCATED))?;
        // The buffer is reused, so that a long value is not copied again for each piece.
        let mut joined = BytesMut::from(std::mem::take(&mut self.rest));
        joined.extend_from_slice(&piece);
        self.rest = joined.freeze();
        Ok(())
    }
}

fn broken(reason: &str) -> ReadError {
    ReadError::Partition(Error::other(reason))
}
