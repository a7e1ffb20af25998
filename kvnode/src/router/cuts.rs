//! Takes the cuts of backups, and renews and releases them on all nodes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::stream::{self, StreamExt, TryStreamExt};
use kvcore::Overload;
use kvcore::decisions::hold_budget::{HoldCall, HoldVerdict, KEEPER, PAUSE_FACTOR};
use kvcore::partition::transaction::CutId;
use kvcore::routing::Policy;
use kvcore::transaction::cut::{HOLD_TIMEOUT, HOLD_TIMEOUT_PER_REPLICA};
use kvcore::transaction::driver::{self, cleanup};
use metrics::{counter, gauge};
use placement::PartitionId;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout_at};

use super::Router;
use super::request::{Request, unpack};
use crate::rpc::error::RequestError;
use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::rpc::transactions::CutRetention;

/// Maximum concurrent status requests.
const CONCURRENCY_MAX: usize = 1024;
/// Maximum attempts for one request.
const ATTEMPTS_MAX: u32 = 3;
/// The longest random pause after a failed attempt, so that two backups stop replacing each other's
/// holds.
const JITTER_MAX: Duration = Duration::from_millis(500);
/// The longest pause between two requests for a grant, while another cut is in progress.
const GRANT_POLL_MAX: Duration = Duration::from_millis(50);
/// A first attempt at an instant cut is repeated if it has failed within its limit divided by this. The
/// likely cause is then another backup's hold, and not a slow partition.
const QUICK_FAILURE_DIVISOR: u32 = 4;

/// Which cut to take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WantedCut {
    pub kind: WantedKind,
    /// Whether the holds count toward the [budget](kvcore::decisions::hold_budget).
    pub is_budgeted: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WantedKind {
    /// No cut, unless a transaction has written to several partitions.
    AtomicIfNeeded,
    Atomic,
    InstantOrAtomic,
    Instant,
}

/// The result of a request for a cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CutOutcome {
    Taken(TakenCut),
    NotNeeded,
    /// The budget allows no instant cut, and the request no other.
    OverBudget,
}

/// A cut that was taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TakenCut {
    pub id: CutId,
    /// The time from the first hold to the last cut, summed over all attempts.
    pub hold: Duration,
    pub fallback: Option<Fallback>,
}

/// Why an atomic cut has replaced an instant cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fallback {
    #[error("an instant cut needs an admin token or feature level 19")]
    Level,
    #[error("the tokens without the `admin` scope have used up their budget for instant cuts")]
    OverBudget,
    #[error("an instant cut has failed")]
    Failed,
}

#[derive(Clone, Copy, Debug)]
struct Attempt {
    id: CutId,
    is_instant: bool,
    is_budgeted: bool,
    /// The holds lapse after this time.
    limit: Duration,
}

impl Router {
    /// Takes a cut of all partitions.
    pub async fn take_cut(
        self: &Arc<Self>,
        wanted: WantedCut,
        deadline: Instant,
    ) -> Result<CutOutcome, RequestError> {
        let router = Arc::clone(self);
        let (client, outcome) = oneshot::channel();
        // In a task of its own, the cut ends its holds even if the client disconnects.
        tokio::spawn(async move {
            let Ok(_cutting) = timeout_at(deadline.into(), router.cutting.lock()).await else {
                return drop(client.send(Err(RequestError::Overloaded(Overload::Backups))));
            };
            let outcome = router.cut_with_retries(wanted, deadline).await;
            let Ok(CutOutcome::Taken(TakenCut { id, hold, .. })) = outcome else {
                return drop(client.send(outcome));
            };

            if client.send(outcome).is_err() {
                router.retain_cut(id, CutRetention::Release).await;
            }
            sleep(hold * PAUSE_FACTOR).await;
        });
        outcome.await.unwrap_or(Err(RequestError::ShuttingDown))
    }

    async fn cut_with_retries(
        &self,
        WantedCut { kind, is_budgeted }: WantedCut,
        deadline: Instant,
    ) -> Result<CutOutcome, RequestError> {
        let view = self.view().ok_or(RequestError::NotInitialised)?;
        let partitions: Vec<_> = view.ring.partition_bits().partitions().collect();
        let replicas: usize = view.state.replicas.iter().map(Vec::len).sum();
        let per_node = replicas / view.state.ring.topology().len().max(1);
        let mut limit = self.node.view().scaled(HOLD_TIMEOUT)
            + HOLD_TIMEOUT_PER_REPLICA * u32::try_from(per_node).unwrap_or(u32::MAX);

        let wants_instant = matches!(kind, WantedKind::InstantOrAtomic | WantedKind::Instant);
        let mut fallback = None;
        let mut total_hold = Duration::ZERO;
        let mut failures = 0;
        loop {
            // Hold nothing until every partition is awake and has a leader.
            let needs_cut = self.needs_cut(&partitions, deadline).await?;
            if !needs_cut && kind == WantedKind::AtomicIfNeeded {
                return Ok(CutOutcome::NotNeeded);
            }

            let id = CutId(rand::random());
            let is_instant = wants_instant && fallback.is_none();
            let mut attempt = Attempt { id, is_instant, is_budgeted, limit };
            while is_budgeted && !self.wait_for_grant(attempt, deadline).await? {
                if kind == WantedKind::Instant {
                    return Ok(CutOutcome::OverBudget);
                }
                fallback =
                    Some(if failures == 0 { Fallback::OverBudget } else { Fallback::Failed });
                attempt.is_instant = false;
            }

            let (cut, hold) = self.attempt_cut(attempt, &partitions, deadline).await;
            total_hold += hold;
            let Err(error) = cut else {
                return Ok(CutOutcome::Taken(TakenCut { id, hold: total_hold, fallback }));
            };

            failures += 1;
            if failures == ATTEMPTS_MAX || matches!(error, RequestError::DiskFull) {
                return Err(error);
            }

            let may_fall_back = attempt.is_instant && kind == WantedKind::InstantOrAtomic;
            if may_fall_back && (failures > 1 || hold > limit / QUICK_FAILURE_DIVISOR) {
                // No pause is needed, because the atomic holds replace any remaining instant holds.
                fallback = Some(Fallback::Failed);
                continue;
            }

            let pause = hold * PAUSE_FACTOR + JITTER_MAX.mul_f64(rand::random());
            if Instant::now() + pause + hold >= deadline {
                return Err(error);
            }
            // Only an admin who insists on an instant cut may hold all writes for longer.
            if !attempt.is_instant || !(may_fall_back || is_budgeted) {
                limit *= 2;
            }
            sleep(pause).await;
        }
    }

    /// Also returns how long the attempt has held writes.
    async fn attempt_cut(
        &self,
        Attempt { id, is_instant, is_budgeted, limit }: Attempt,
        partitions: &[PartitionId],
        deadline: Instant,
    ) -> (Result<(), RequestError>, Duration) {
        let began = Instant::now();
        // A hold whose response is not awaited cannot be released. So a client with a short timeout
        // would make writes wait until the holds lapse.
        let deadline = if is_instant || is_budgeted { began + limit } else { deadline };

        let cut = driver::take_cut(self, id, partitions, (limit, is_instant), deadline).await;
        let cut = cut.map_err(|(partition, error)| match error {
            Some(error @ (RequestError::NoLeader { .. } | RequestError::DiskFull)) => error,
            Some(_) | None => RequestError::CutFailed { partition },
        });
        let hold = began.elapsed();

        let outcome = if cut.is_ok() { "taken" } else { "failed" };
        counter!("ringkv_backup_cuts_total", "outcome" => outcome).increment(1);
        gauge!("ringkv_backup_hold_seconds").set(hold.as_secs_f64());

        if is_budgeted {
            // Without this report, the attempt stays charged at its limit.
            let end = HoldCall::End { cut: id, held_ms: millis(hold), has_failed: cut.is_err() };
            let _ = self.use_hold_budget(end).await;
        }

        match &cut {
            Ok(()) => tracing::info!(cut = %id, is_instant, ?hold, "took a cut for a backup"),
            Err(error) => {
                tracing::warn!(cut = %id, is_instant, ?hold, "cannot take a cut for a backup: {error}");
                self.retain_cut(id, CutRetention::Release).await;
            }
        }
        (cut, hold)
    }

    /// Waits until the budget allows an attempt. Returns false if it allows no instant cut.
    async fn wait_for_grant(
        &self,
        Attempt { id, is_instant, limit, .. }: Attempt,
        deadline: Instant,
    ) -> Result<bool, RequestError> {
        let begin = HoldCall::Begin { cut: id, is_instant, limit_ms: millis(limit) };
        while Instant::now() < deadline {
            match self.use_hold_budget(begin).await? {
                HoldVerdict::Accepted => return Ok(true),
                HoldVerdict::Exhausted => return Ok(false),
                HoldVerdict::Busy => sleep(GRANT_POLL_MAX.mul_f64(rand::random())).await,
            }
        }
        Err(RequestError::Overloaded(Overload::Backups))
    }

    async fn use_hold_budget(&self, call: HoldCall) -> Result<HoldVerdict, RequestError> {
        let message = PeerRequest::HoldBudget(call);
        let request = Request::new(message, Policy::READ, unpack!(PeerResponse::HoldVerdict));
        self.call_leader(KEEPER, request, cleanup::deadline(self)).await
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

/// Rounds up, so that no hold is free.
fn millis(duration: Duration) -> u32 {
    u32::try_from(duration.as_micros().div_ceil(1000)).unwrap_or(u32::MAX)
}
