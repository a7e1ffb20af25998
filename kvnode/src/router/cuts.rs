//! Drives the [`CutCoordinator`] of a backup's cut, and renews and releases cuts on all nodes.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use futures_util::stream::{self, FuturesUnordered, StreamExt, TryStreamExt};
use kvapi::cuts::CutRequest;
use kvcore::partition::WriteOutcome;
use kvcore::partition::transaction::CutId;
use kvcore::transaction::cut::{CutAction, CutCoordinator, HOLD_TIMEOUT, HOLD_TIMEOUT_PER_REPLICA};
use metrics::{counter, gauge};
use placement::PartitionId;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout_at};

use super::Router;
use super::coordinator::step_error;
use crate::rpc::error::RequestError;
use crate::rpc::messages::PeerRequest;
use crate::rpc::transactions::CutRetention;

/// Maximum concurrent steps of one cut.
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

/// The end of a step of a cut.
enum Completion {
    Response(PartitionId, Result<WriteOutcome, RequestError>),
    Drained(PartitionId, Result<(), RequestError>),
    Released,
}

impl Router {
    /// Takes a cut of all partitions. Returns `None` if the request is conditional and no partition
    /// needs a cut.
    pub async fn take_cut(
        self: &Arc<Self>,
        request: CutRequest,
        deadline: Instant,
    ) -> Result<Option<TakenCut>, RequestError> {
        let (router, (client, taken)) = (Arc::clone(self), oneshot::channel());
        // In a task of its own, the cut ends its holds even if the client disconnects.
        tokio::spawn(async move {
            let Ok(_cutting) = timeout_at(deadline.into(), router.cutting.lock()).await else {
                return drop(client.send(Err(RequestError::Overloaded)));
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
            let (id, began) = (CutId(rand::random()), Instant::now());
            let cut = self.cut(id, &partitions, (timeout, request.instant), deadline).await;
            let (hold, outcome) = (began.elapsed(), if cut.is_ok() { "taken" } else { "failed" });
            counter!("ringkv_backup_cuts_total", "outcome" => outcome).increment(1);
            gauge!("ringkv_backup_hold_seconds").set(hold.as_secs_f64());
            let Err(error) = cut else {
                tracing::info!(cut = %id, is_instant = request.instant, ?hold, "took a cut for a backup");
                return Ok(Some(TakenCut { id, hold }));
            };
            tracing::warn!(cut = %id, ?hold, "cannot take a cut for a backup: {error}");
            self.retain_cut(id, CutRetention::Release).await;
            let pause = hold * PAUSE_FACTOR + JITTER_MAX.mul_f64(rand::random());
            (attempts, timeout) = (attempts + 1, 2 * timeout);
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
            .min(self.cleanup_deadline() + HOLD_TIMEOUT_PER_REPLICA * partitions.len() as u32);
        let status =
            async |partition| self.transaction_status(partition, false, (0, deadline)).await;
        let statuses =
            stream::iter(partitions.to_vec()).map(status).buffer_unordered(CONCURRENCY_MAX);
        Ok(statuses.try_collect::<Vec<_>>().await?.iter().any(|status| status.needs_cut))
    }

    /// Makes one attempt, whose holds lapse after `timeout`.
    async fn cut(
        &self,
        id: CutId,
        partitions: &[PartitionId],
        (timeout, is_instant): (Duration, bool),
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let deadline = deadline.min(Instant::now() + timeout);
        let hold = (u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX), is_instant);
        let (mut coordinator, actions) =
            CutCoordinator::start(id, partitions.iter().copied(), hold, self.store.faults);
        let (mut actions, mut pending) = (VecDeque::from(actions), FuturesUnordered::new());
        let (mut first_error, mut finished) = (None, Err(RequestError::Overloaded));
        loop {
            while pending.len() < CONCURRENCY_MAX
                && let Some(action) = actions.pop_front()
            {
                let step: BoxFuture<'_, _> = match action {
                    CutAction::Send { partition, command } => Box::pin(async move {
                        Completion::Response(
                            partition,
                            self.send(partition, command, deadline).await,
                        )
                    }),
                    CutAction::Drain { partition } => Box::pin(async move {
                        Completion::Drained(partition, self.drain(partition, deadline).await)
                    }),
                    CutAction::Release { partition, command } => Box::pin(async move {
                        // If this fails, the hold lapses.
                        let _ = self.send(partition, command, self.cleanup_deadline()).await;
                        Completion::Released
                    }),
                    CutAction::Finish(result) => {
                        finished = result.map_err(|partition| match first_error.take() {
                            Some(
                                error @ (RequestError::NoLeader { .. } | RequestError::DiskFull),
                            ) => error,
                            Some(_) | None => RequestError::CutFailed { partition },
                        });
                        continue;
                    }
                };
                pending.push(step);
            }
            let mut note = |error: RequestError| {
                let kind = step_error(&error);
                first_error.get_or_insert(error);
                kind
            };
            actions.extend(match pending.next().await {
                Some(Completion::Response(partition, response)) => {
                    coordinator.on_response(partition, response.map_err(&mut note))
                }
                Some(Completion::Drained(partition, drained)) => {
                    coordinator.on_drained(partition, drained.map_err(&mut note).is_ok())
                }
                Some(Completion::Released) => Vec::new(),
                None => return finished,
            });
        }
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
