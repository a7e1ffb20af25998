//! Reads the value that an event wrote.
//!
//! The version identifies the value, so any replica that has applied the event can serve it without
//! a quorum.

use std::cmp::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvcore::watch::Item;
use placement::{NodeId, PartitionId};
use tokio::time::sleep;

use super::Shared;
use super::values::Unavailable;
use crate::router::{Consistency, RequestOptions};

const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a slow read checks whether its node or its partition has failed.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

impl Shared {
    /// Returns the value that an event wrote, or `None` if the key has changed since.
    pub(super) async fn read_value(&self, item: &Item) -> Result<Option<Bytes>, Unavailable> {
        loop {
            let (origin, _) = self.origin_of(item.partition)?;
            tokio::select! {
                biased;
                value = Box::pin(self.read_value_at(item, origin)) => return value,
                replaced = self.until_replaced(item.partition, origin) => replaced?,
            }
        }
    }

    async fn read_value_at(&self, item: &Item, node: NodeId) -> Result<Option<Bytes>, Unavailable> {
        let _slot = self.value_reads.acquire(node).await;
        let key = &item.event.key;
        let version = item.event.version;
        let deadline = Instant::now() + READ_TIMEOUT;
        // A node other than the event's source may not have applied the event yet.
        match self.router.read_replica(node, item.partition, key, deadline).await {
            Some(Some(record)) => match record.version.cmp(&version) {
                Ordering::Equal => return Ok(Some(record.value)),
                Ordering::Greater => return Ok(None),
                Ordering::Less => {}
            },
            Some(None) if node == item.source => return Ok(None),
            Some(None) | None => {}
        }
        if self.origin_of(item.partition)?.1 {
            return Err(Unavailable);
        }
        let options = RequestOptions { direct: false, deadline };
        let read = self.router.read(key.clone(), Consistency::Linearizable, options).await;
        let record = read.map_err(|_| Unavailable)?.value;
        Ok(record.filter(|record| record.version == version).map(|record| record.value))
    }

    /// Waits until another node serves the partition. Fails if the partition becomes unavailable.
    async fn until_replaced(
        &self,
        partition: PartitionId,
        node: NodeId,
    ) -> Result<(), Unavailable> {
        loop {
            sleep(CHECK_INTERVAL).await;
            match self.origin_of(partition)? {
                (origin, _) if origin != node => return Ok(()),
                (_, true) => return Err(Unavailable),
                (_, false) => {}
            }
        }
    }

    /// Returns the origin of a partition's feed, and whether the partition is unavailable.
    fn origin_of(&self, partition: PartitionId) -> Result<(NodeId, bool), Unavailable> {
        self.state().feeds.origin(partition).ok_or(Unavailable)
    }
}
