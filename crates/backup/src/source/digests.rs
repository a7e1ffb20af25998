//! Computes the digest of a whole cluster.

use backup_format::ContentDigest;
use futures_util::future::try_join_all;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use kvapi::client::Contents;
use kvapi::contents::{ContentsParams, PartitionHead};
use placement::PartitionId;

use super::Source;
use super::failures::{more_informative, partition_error, read_failure};
use crate::Error;

/// Number of snapshot requests that are sent concurrently.
const CONCURRENT_SNAPSHOTS: usize = 64;
/// Number of partitions that each node hashes at a time.
const DIGESTS_PER_NODE: usize = 2;

impl Source {
    /// Returns the count and digest of a partition's records that do not expire before
    /// `alive_at_ms`.
    async fn digest(
        self,
        partition: PartitionId,
        alive_at_ms: u64,
    ) -> Result<(PartitionHead, ContentDigest), Error> {
        let params = ContentsParams { digest: true, alive_at_ms, ..self.params(partition) };
        let received = self.read(params, || (), |(), _| Ok(())).await?;
        Ok((received.head, received.digest))
    }

    /// Returns the combined digest of all partitions, like [`Source::digest`], and the latest of their clocks.
    pub(crate) async fn total_digest(
        &self,
        alive_at_ms: u64,
        progress: &(dyn Fn(usize) + Sync),
    ) -> Result<(ContentDigest, u64), Error> {
        let partitions = self.partitions().await?;
        let digests = stream::iter(partitions).map(|it| self.clone().digest(it, alive_at_ms));
        let mut digests = digests.buffer_unordered(DIGESTS_PER_NODE * self.nodes());
        let mut total = ContentDigest::default();
        let mut clock_ms = 0;
        let mut done = 0;
        while let Some((head, digest)) = digests.try_next().await? {
            total.merge(&digest);
            clock_ms = clock_ms.max(head.clock_ms);
            done += 1;
            progress(done);
        }
        Ok((total, clock_ms))
    }

    /// Takes snapshots of all partitions, and collects what `keep` makes of them. Each snapshot has a connection.
    /// [`Source::finish`] returns the count and digest of their records, regardless of later writes. Records that expire
    /// before `alive_at_ms` are excluded.
    pub(crate) async fn snapshots<T>(
        &self,
        alive_at_ms: u64,
        keep: fn(Contents) -> T,
    ) -> Result<Vec<T>, Error> {
        self.snapshots_of(self.partitions().await?, alive_at_ms, keep).await
    }

    /// Like [`Source::snapshots`], for these partitions and in their order.
    pub(crate) async fn snapshots_of<T>(
        &self,
        partitions: Vec<PartitionId>,
        alive_at_ms: u64,
        keep: fn(Contents) -> T,
    ) -> Result<Vec<T>, Error> {
        let taken = partitions.into_iter().map(|partition| async move {
            let params = ContentsParams { digest: true, alive_at_ms, ..self.params(partition) };
            let mut last = None;
            for address in self.addresses(partition) {
                match self.open(&address, &params).await {
                    Ok(contents) => return Ok(keep(contents)),
                    Err(error) => last = Some(more_informative(last, error)),
                }
            }
            let error = read_failure(last);
            Err(partition_error(partition, error))
        });
        stream::iter(taken).buffered(CONCURRENT_SNAPSHOTS).try_collect().await
    }

    /// Returns the combined count and digest of the records in the snapshots.
    pub(crate) async fn finish(&self, snapshots: Vec<Contents>) -> Result<ContentDigest, Error> {
        let read = snapshots.into_iter().map(async |contents| {
            let received = self.read_all(contents, true, (), &|(), _| Ok(())).await??;
            Ok::<_, Error>(received.digest)
        });
        // Read all responses concurrently, because the nodes decide the order in which they serve
        // the snapshots.
        let digests = try_join_all(read).await?;
        Ok(digests.iter().fold(ContentDigest::default(), |mut all, digest| {
            all.merge(digest);
            all
        }))
    }
}
