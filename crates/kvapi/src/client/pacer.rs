//! Paces a client's large batches and transactions, so that many concurrent calls succeed wherever the
//! same calls would succeed in sequence.

use std::pin::pin;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use retry::{ConcurrencyWindow, RequestId};
use tokio::sync::Notify;
use tokio::time::{timeout, timeout_at};

use crate::batch::BATCH_OPS_MAX;
use crate::{ClientError, Problem, ProblemCode};

/// A call with no more operations than this never waits. A KiB of its body counts as one operation.
const UNPACED_OPERATIONS_MAX: usize = 200;
/// The longest time that a call should take once it has started.
const TARGET_MAX: Duration = Duration::from_secs(1);
/// How long a rejection counts as a sign of queues on the nodes.
const OVERLOAD_MEMORY: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Pacer {
    /// Held by the oldest waiting call. The mutex is fair.
    queue: tokio::sync::Mutex<()>,
    window: Mutex<ConcurrencyWindow>,
    completed_at: Mutex<Option<Instant>>,
    overloaded_at: Mutex<Option<Instant>>,
    released: Notify,
}

/// Counts a call until it is dropped.
pub(super) struct PacedCall<'a> {
    pacer: &'a Pacer,
    /// `None` for a small call.
    id: Option<RequestId>,
    units: usize,
}

impl Pacer {
    /// Waits until a call may start. Fails if no other call completes within `deadline`.
    pub async fn start(
        &self,
        operations: usize,
        bytes: usize,
        deadline: Duration,
    ) -> Result<PacedCall<'_>, ClientError> {
        let units = operations + bytes / 1024;
        if units <= UNPACED_OPERATIONS_MAX {
            return Ok(PacedCall { pacer: self, id: None, units });
        }

        let mut turn = pin!(self.wait_for_turn(units, TARGET_MAX.min(deadline / 5)));
        let mut waits_since = Instant::now();
        loop {
            if let Ok(id) = timeout_at((waits_since + deadline).into(), &mut turn).await {
                return Ok(PacedCall { pacer: self, id: Some(id), units });
            }

            let completed_at = *self.completed_at.lock();
            waits_since = completed_at.filter(|at| *at > waits_since).ok_or_else(not_sent)?;
        }
    }

    pub fn note_overload(&self) {
        *self.overloaded_at.lock() = Some(Instant::now());
    }

    pub fn has_seen_overload(&self) -> bool {
        self.overloaded_at.lock().is_some_and(|at| at.elapsed() < OVERLOAD_MEMORY)
    }

    async fn wait_for_turn(&self, units: usize, target: Duration) -> RequestId {
        let _oldest = self.queue.lock().await;
        loop {
            if let Some(id) = self.try_start(units, target) {
                return id;
            }
            let _ = timeout(target / 4, self.released.notified()).await;
        }
    }

    fn try_start(&self, units: usize, target: Duration) -> Option<RequestId> {
        let now = Instant::now();
        let mut window = self.window.lock();

        // An older call probably waits for a sick partition, which the next call may not need.
        window.expire(2 * target, now);
        window.is_open(target, 2 * BATCH_OPS_MAX, now).then(|| window.start(units, now))
    }
}

impl PacedCall<'_> {
    /// Records that the cluster has executed the call.
    pub fn complete(self) {
        let Some(id) = self.id else { return };
        let now = Instant::now();

        self.pacer.window.lock().complete(id, self.units, now);
        *self.pacer.completed_at.lock() = Some(now);
    }
}

impl Drop for PacedCall<'_> {
    fn drop(&mut self) {
        let Some(id) = self.id else { return };
        self.pacer.window.lock().remove(id, self.units);
        self.pacer.released.notify_one();
    }
}

fn not_sent() -> ClientError {
    let detail =
        "the request was not sent, because this client's earlier batches are not completing";
    ClientError::Problem(Box::new(Problem::new(ProblemCode::Overloaded, detail)))
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use test_clock::TestClock;
    use tokio::time::sleep;

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(5);

    /// Sends 100 concurrent batches to a cluster that executes one at a time. Returns how many succeed.
    async fn send_burst(pacer: &Pacer, service_time: Duration) -> usize {
        let cluster = tokio::sync::Mutex::new(());
        let execute = async || {
            let _busy = cluster.lock().await;
            sleep(service_time).await;
        };

        let call = async |_| {
            let paced = pacer.start(BATCH_OPS_MAX, 0, DEADLINE).await.ok()?;
            timeout(DEADLINE, execute()).await.ok()?;
            paced.complete();
            Some(())
        };
        join_all((0..100).map(call)).await.into_iter().flatten().count()
    }

    #[tokio::test]
    async fn concurrent_batches_succeed_on_a_slow_cluster() {
        let _clock = TestClock::fast_forward();

        for millis in [100, 900] {
            assert_eq!(send_burst(&Pacer::default(), Duration::from_millis(millis)).await, 100);
        }
    }

    #[tokio::test]
    async fn batches_for_a_hung_cluster_fail_together_and_delay_no_small_call() {
        let _clock = TestClock::fast_forward();
        let pacer = Pacer::default();
        let began = Instant::now();

        let small_call = async {
            sleep(DEADLINE / 10).await;
            assert!(pacer.start(10, 0, Duration::ZERO).await.is_ok());
        };
        let (succeeded, ()) = tokio::join!(send_burst(&pacer, 100 * DEADLINE), small_call);

        assert_eq!(succeeded, 0);
        assert!(began.elapsed() < 2 * DEADLINE);
    }
}
