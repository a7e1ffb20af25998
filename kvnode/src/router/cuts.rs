//! Takes the cuts of backups, and renews and releases them on all nodes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::stream::{self, StreamExt, TryStreamExt};
use kvapi::cuts::CutRequest;
use kvcore::Overload;
use kvcore::partition::transaction::CutId;
use kvcore::transaction::cut::{HOLD_TIMEOUT, HOLD_TIMEOUT_PER_REPLICA};
use kvcore::transaction::driver::{self, cleanup};
use metrics::{counter, gauge};
use placement::PartitionId;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout_at};

use super::Router;
use crate::rpc::error::RequestError;
use crate::rpc::messages::PeerRequest;
use crate::rpc::transactions::CutRetention;

/// Maximum concurrent status requests.
const CONCURRENCY_MAX: usize = 1024;
/// Maximum attempts for one request.
const ATTEMPTS_MAX: u32 = 3;
/// After a hold, a node lets writes run for this many times as long before it starts the next.
const PAUSE_FACTOR: u32 = 2;
/// The longest random pause after a failed attempt, so that two backups stop replacing each other's
/// holds.
const JITTER_MAX: Duration = Duration::from_millis(500);

/// A cut that was taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TakenCut {
    pub id: CutId,
    /// The time from the first hold to the last cut.
    pub hold: Duration,
}

impl Router {
    /// Takes a cut of all partitions. Returns `None` if the request is conditional and no partition
    /// needs a cut.
    pub async fn take_cut(
        self: &Arc<Self>,
        request: CutRequest,
        deadline: Instant,
    ) -> Result<Option<TakenCut>, RequestError> {
        let router = Arc::clone(self);
        let (client, taken) = oneshot::channel();
        // In a task of its own, the cut ends its holds even if the client disconnects.
        tokio::spawn(async move {
            let Ok(_cutting) = timeout_at(deadline.into(), router.cutting.lock()).await else {
                return drop(client.send(Err(RequestError::Overloaded(Overload::Backups))));
            };
            let taken = router.cut_with_retries(request, deadline).await;
            let cut = taken.as_ref().ok().copied().flatten();
            let is_abandoned = client.send(taken).is_err();
            let Some(TakenCut { id, hold }) = cut else { return };
            if is_abandoned {
                router.retain_cut(id, CutRetention::Release).await;
            }
            sleep(hold * PAUSE_FACTOR).await;
        });
        taken.await.unwrap_or(Err(RequestError::ShuttingDown))
    }

    async fn cut_with_retries(
        &self,
        request: CutRequest,
        deadline: Instant,
    ) -> Result<Option<TakenCut>, RequestError> {
        let view = self.view().ok_or(RequestError::NotInitialised)?;
        let partitions: Vec<_> = view.ring.partition_bits().partitions().collect();
        let replicas: usize = view.state.replicas.iter().map(Vec::len).sum();
        let per_node = replicas / view.state.ring.topology().len().max(1);
        let mut timeout = self.node.view().scaled(HOLD_TIMEOUT)
            + HOLD_TIMEOUT_PER_REPLICA * u32::try_from(per_node).unwrap_or(u32::MAX);

        let mut attempts = 0;
        loop {
            // Hold nothing until every partition is awake and has a leader.
            if !self.needs_cut(&partitions, deadline).await?
                && request.if_needed
                && !request.instant
            {
                return Ok(None);
            }

            let id = CutId(rand::random());
            let began = Instant::now();
            let cut = driver::take_cut(self, id, &partitions, (timeout, request.instant), deadline);
            let cut = cut.await.map_err(|(partition, error)| match error {
                Some(error @ (RequestError::NoLeader { .. } | RequestError::DiskFull)) => error,
                Some(_) | None => RequestError::CutFailed { partition },
            });

            let hold = began.elapsed();
            let outcome = if cut.is_ok() { "taken" } else { "failed" };
            counter!("ringkv_backup_cuts_total", "outcome" => outcome).increment(1);
            gauge!("ringkv_backup_hold_seconds").set(hold.as_secs_f64());

            let Err(error) = cut else {
                tracing::info!(cut = %id, is_instant = request.instant, ?hold, "took a cut for a backup");
                return Ok(Some(TakenCut { id, hold }));
            };
            tracing::warn!(cut = %id, ?hold, "cannot take a cut for a backup: {error}");
            self.retain_cut(id, CutRetention::Release).await;

            let pause = hold * PAUSE_FACTOR + JITTER_MAX.mul_f64(rand::random());
            attempts += 1;
            timeout *= 2;
            if attempts == ATTEMPTS_MAX
                || matches!(error, RequestError::DiskFull)
                || Instant::now() + pause + hold >= deadline
            {
                return Err(error);
            }
            sleep(pause).await;
        }
    }

    /// Asks every partition's leader whether a backup needs a cut.
    async fn needs_cut(
        &self,
        partitions: &[PartitionId],
        deadline: Instant,
    ) -> Result<bool, RequestError> {
        let deadline = deadline
            .min(cleanup::deadline(self) + HOLD_TIMEOUT_PER_REPLICA * partitions.len() as u32);
        let status =
            async |partition| self.transaction_status(partition, false, (0, deadline)).await;
        let statuses =
            stream::iter(partitions.to_vec()).map(status).buffer_unordered(CONCURRENCY_MAX);
        Ok(statuses.try_collect::<Vec<_>>().await?.iter().any(|status| status.needs_cut))
    }

    /// Renews or releases a cut on all nodes that respond. The others drop it when it is idle.
    pub async fn retain_cut(&self, cut: CutId, retention: CutRetention) {
        self.retain_cut_locally(cut, retention);
        self.broadcast(&PeerRequest::RetainCut { cut, retention }).count().await;
    }

    pub(crate) fn retain_cut_locally(&self, cut: CutId, retention: CutRetention) {
        let cuts = self.store.core.cuts().clone();
        match retention {
            CutRetention::Renew => cuts.renew(cut),
            CutRetention::Release => drop(tokio::task::spawn_blocking(move || cuts.release(cut))),
        }
    }
}
