//! Drives a rebuild: reads the local rows, fetches the unreadable ones from other nodes, and writes
//! the new generation. [`kvcore::rebuild`] makes the decisions.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvcore::rebuild::{Merge, Outcome, Overlay, Page, RowKey, RowQuery, Source, SourcePage, Task};
use kvcore::{Event, GroupId};
use metrics::counter;
use storage::snapshot::RebuildWriter;
use storage::{ReadRowsError, chain};
use thiserror::Error;
use tokio::sync::Semaphore;

use super::disk::{Allowance, Claim, DiskClaims};
use super::receive::{ReceiveError, ReceiverParts, reject_full_disk};
use crate::rpc::messages::{PeerRequest, PeerResponse};

/// The most rebuilds that run on a node. Each holds a few pages in memory.
const CONCURRENT_MAX: usize = 2;
/// A page is tried this often, because a compaction or a reconnection can fail a read.
const ATTEMPTS_MAX: u32 = 5;
const RETRY_PAUSE: Duration = Duration::from_millis(200);
const PAGE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Error)]
enum RebuildError {
    #[error(transparent)]
    Local(#[from] ReadRowsError),
    #[error("the replica has changed")]
    Changed,
    #[error("{0} does not respond")]
    SourceSilent(String),
    #[error(transparent)]
    Write(#[from] ReceiveError),
}

/// Runs the rebuilds of a node. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Rebuilds {
    parts: ReceiverParts,
    claims: DiskClaims,
    slots: Arc<Semaphore>,
}

impl Rebuilds {
    pub fn new(parts: ReceiverParts, claims: DiskClaims) -> Self {
        Self { parts, claims, slots: Arc::new(Semaphore::new(CONCURRENT_MAX)) }
    }

    /// Executes a task, and reports its outcome to the core.
    pub async fn run(self, task: Task) {
        let partition = task.partition;
        let generation = task.generation;
        let is_first = task.unreadable.is_empty();

        let slot = self.slots.acquire().await;
        let outcome = self.rebuild(task).await.unwrap_or_else(|error| {
            tracing::debug!(%partition, "cannot rebuild a replica: {}", chain(&error));
            Outcome::Failed
        });
        drop(slot);

        match &outcome {
            Outcome::Rebuilt(rebuilt) if rebuilt.discarded.is_empty() => {
                tracing::info!(%partition, "rebuilt a damaged replica from the readable rows");
            }
            Outcome::Rebuilt(_) => {
                tracing::warn!(%partition, "discarded unreadable rows at an operator's request");
            }
            Outcome::Unreadable(_) if is_first => {
                tracing::warn!(%partition, "no running replica can supply some unreadable rows");
            }
            Outcome::Unreadable(_) | Outcome::Failed => {}
        }

        let group = GroupId::of_partition(partition);
        self.parts.core.deliver(Event::RebuildEnded { group, generation, outcome }).await;
    }

    async fn rebuild(&self, task: Task) -> Result<Outcome, RebuildError> {
        let mut merge = Merge::new(task);
        let mut output = None;
        while let Some(from) = merge.position().cloned() {
            let own = self.own_page(merge.task(), from).await?;
            let mut bytes = own.bytes();
            let mut overlay = merge.overlay(own);
            bytes += self.complete(merge.task(), &mut overlay).await?;

            let rows = merge.add(overlay);
            if !rows.is_empty() {
                output = Some(self.write(output, merge.task(), rows).await?);
            }
            self.parts.core.pacer().pace_transfer(bytes as u64).await;
        }

        let task = merge.task().clone();
        let outcome = merge.finish();
        if let Outcome::Rebuilt(_) = outcome {
            let (writer, _claim) = self.write(output, &task, Vec::new()).await?;
            let finished = self.parts.threads.run(move || writer.finish()).await;
            finished.map_err(ReceiveError::from)?.map_err(ReceiveError::from)?;
        }
        Ok(outcome)
    }

    async fn own_page(&self, task: &Task, from: RowKey) -> Result<Page, RebuildError> {
        let Some(own) = task.basis.own else { return Ok(Page::unknown(task.basis.index)) };
        let read = self.read_locally(task, RowQuery::starting_at(from)).await?;
        match (read.source, read.applied) == (own, task.basis.index) {
            true => Ok(read.page),
            false => Err(RebuildError::Changed),
        }
    }

    async fn read_locally(&self, task: &Task, query: RowQuery) -> Result<SourcePage, RebuildError> {
        let partition = task.partition;
        let mut attempts = 1;
        loop {
            let database = self.parts.database.clone();
            let query = query.clone();
            let read = self.parts.threads.run(move || database.readable_rows(partition, &query));
            match read.await.map_err(ReceiveError::from)? {
                Ok(read) => return Ok(read),
                Err(ReadRowsError::Engine(_)) if attempts < ATTEMPTS_MAX => attempts += 1,
                Err(error) => return Err(error.into()),
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Queries the sources until the page is complete, or none can add to it. Returns the bytes read.
    async fn complete(&self, task: &Task, overlay: &mut Overlay) -> Result<usize, RebuildError> {
        let mut bytes = 0;
        let mut failure = None;
        while let Some((source, query)) = overlay.next_query() {
            let read = match task.basis.own == Some(source) {
                true => self.read_locally(task, query).await.map(Some),
                false => self.fetch(task, &source, &query).await,
            };
            match read {
                Ok(Some(read)) => {
                    bytes += read.page.bytes();
                    overlay.add(read);
                }
                Ok(None) => {}
                Err(error) => failure = Some(error),
            }
        }
        // A source that has failed may still have the rows.
        failure.filter(|_| !overlay.is_complete()).map_or(Ok(bytes), Err)
    }

    /// Returns `None` if the source has no rows that can be trusted.
    async fn fetch(
        &self,
        task: &Task,
        source: &Source,
        query: &RowQuery,
    ) -> Result<Option<SourcePage>, RebuildError> {
        let node = source.member.node;
        // A source that keeps no record of its rewrites could skip a file with current rows.
        let may_skip_files = self.parts.database.records_rewrites();
        let unchanged_since = query.unchanged_since.filter(|_| may_skip_files);
        let query = RowQuery { range: query.range.clone(), unchanged_since };

        for _ in 0..ATTEMPTS_MAX {
            let request = PeerRequest::ReadRows { partition: task.partition, query: query.clone() };
            let call = self.parts.peers.call_in_bulk(node, request, Instant::now() + PAGE_TIMEOUT);
            if let Ok(PeerResponse::Rows(read)) = call.await {
                let bytes = read.as_ref().map_or(0, |read| read.page.bytes());
                counter!("ringkv_snapshot_received_bytes_total").increment(bytes as u64);
                return Ok(read.map(|read| *read).filter(|read| read.source.member.node == node));
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Err(RebuildError::SourceSilent(self.parts.peers.name_of(node).to_string()))
    }

    /// Writes rows. The first call claims as much disk space as the partition takes now.
    async fn write(
        &self,
        output: Option<(RebuildWriter, Claim)>,
        task: &Task,
        rows: Vec<(RowKey, bytes::Bytes)>,
    ) -> Result<(RebuildWriter, Claim), ReceiveError> {
        let ReceiverParts { node, database, disk, threads, .. } = self.parts.clone();
        let (mut writer, claim) = match output {
            Some(output) => output,
            None => {
                let admit =
                    self.claims.admit(task.partition, u64::MAX, Allowance::Repair, &threads);
                let claim = admit.await?;
                let task = task.clone();
                let writer =
                    threads.run(move || RebuildWriter::begin(&database, &task, node)).await??;
                (writer, claim)
            }
        };

        let add = move || -> Result<RebuildWriter, ReceiveError> {
            reject_full_disk(&disk, Allowance::Repair)?;
            writer.add(&rows)?;
            Ok(writer)
        };
        Ok((threads.run(add).await??, claim))
    }
}
