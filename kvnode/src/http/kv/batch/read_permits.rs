//! Limits the concurrent reads of a batch, because each read may hold a value of the maximum size.
//!
//! Reads that wait for a leaderless partition must not use up all permits. So one read of each
//! partition goes first as a probe, and releases its permit if it is slow. The partition's other
//! reads wait for the probe without holding a permit.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use placement::PartitionId;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::timeout;

/// Maximum number of reads that hold a permit.
const PERMITS: usize = 16;
/// Maximum number of slow probes that wait without a permit. They are limited too, because they may
/// still return values.
const SLOW_PROBES_MAX: usize = 48;
/// How long a probe holds its permit.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);

/// The read permits of one batch.
pub(crate) struct ReadPermits {
    /// `None` if the batch has no more reads than permits.
    permits: Option<Semaphore>,
    slow_probes: Semaphore,
    /// For each partition, a cell that is set once its probe has finished.
    probed: Mutex<HashMap<Option<PartitionId>, Arc<OnceCell<()>>>>,
}

impl ReadPermits {
    /// Creates the permits for a batch with this number of reads.
    pub fn new(reads: usize) -> Self {
        Self {
            permits: (reads > PERMITS).then(|| Semaphore::new(PERMITS)),
            slow_probes: Semaphore::new(SLOW_PROBES_MAX),
            probed: Mutex::default(),
        }
    }

    /// Runs a read once it has a permit.
    pub async fn run<T>(&self, partition: Option<PartitionId>, read: impl Future<Output = T>) -> T {
        let Some(permits) = &self.permits else { return read.await };
        let mut read = pin!(read);
        let mut result = None;
        let probe = async {
            let permit = permits.acquire().await;
            result = timeout(PROBE_TIMEOUT, &mut read).await.ok();
            if result.is_none() {
                let _permit = self.slow_probes.try_acquire().ok().or(permit.ok());
                result = Some((&mut read).await);
            }
        };
        self.probed(partition).get_or_init(|| probe).await;
        if let Some(result) = result {
            return result;
        }
        let _permit = permits.acquire().await;
        read.await
    }

    fn probed(&self, partition: Option<PartitionId>) -> Arc<OnceCell<()>> {
        let mut probed = self.probed.lock();
        Arc::clone(probed.entry(partition).or_default())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::pending;

    use futures_util::future::join_all;
    use test_clock::TestClock;

    use super::*;

    #[tokio::test]
    async fn a_stuck_partition_does_not_take_all_permits() {
        let _clock = TestClock::fast_forward();
        let permits = ReadPermits::new(200);

        let stuck = (0..199).map(|_| permits.run(Some(PartitionId::new(0)), pending::<()>()));
        let mut stuck = pin!(join_all(stuck));
        timeout(10 * PROBE_TIMEOUT, &mut stuck).await.expect_err("no read completes");

        let healthy = permits.run(Some(PartitionId::new(1)), async { "value" });
        assert_eq!(timeout(PROBE_TIMEOUT, healthy).await, Ok("value"));
    }

    #[tokio::test]
    async fn concurrent_reads_are_bounded_however_many_partitions_are_slow() {
        let permits = ReadPermits::new(200);
        let started = Cell::new(0);
        let read = async || {
            started.set(started.get() + 1);
            pending::<()>().await;
        };
        let reads = (0..200).map(|it| permits.run(Some(PartitionId::new(it)), read()));
        let mut reads = pin!(join_all(reads));
        for _ in 0..100 {
            if started.get() >= PERMITS + SLOW_PROBES_MAX {
                break;
            }
            timeout(PROBE_TIMEOUT, &mut reads).await.expect_err("no read completes");
        }
        // Gives further reads time to start if the limit does not hold.
        timeout(5 * PROBE_TIMEOUT, &mut reads).await.expect_err("no read completes");
        assert_eq!(started.get(), PERMITS + SLOW_PROBES_MAX);
    }
}
