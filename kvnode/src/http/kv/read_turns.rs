//! Limits the concurrent reads of a batch, because each read may hold a value of the maximum size.
//!
//! Reads that wait for a leaderless partition must not use up all permits. So one read of each partition goes first as a probe, and releases its permit if it is slow. The partition's other reads wait for the probe without holding a permit.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use placement::PartitionId;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::timeout;

/// Maximum number of reads that hold a permit.
const TURNS: usize = 16;
/// Maximum number of slow probes that wait without a permit. They are limited too, because they may still return values.
const ASIDE_MAX: usize = 48;
/// How long a probe holds its permit.
const PATIENCE: Duration = Duration::from_millis(100);

/// The read permits of one batch.
pub(crate) struct ReadTurns {
    /// `None` if the batch has no more keys than permits.
    turns: Option<Semaphore>,
    aside: Semaphore,
    /// For each partition, a cell that is set once its probe has finished.
    tried: Mutex<HashMap<Option<PartitionId>, Arc<OnceCell<()>>>>,
}

impl ReadTurns {
    /// Creates the permits for a batch with this number of distinct keys.
    pub fn new(keys: usize) -> Self {
        Self {
            turns: (keys > TURNS).then(|| Semaphore::new(TURNS)),
            aside: Semaphore::new(ASIDE_MAX),
            tried: Mutex::default(),
        }
    }

    /// Runs a read once it has a permit.
    pub async fn take<T>(
        &self,
        partition: Option<PartitionId>,
        read: impl Future<Output = T>,
    ) -> T {
        let Some(turns) = &self.turns else { return read.await };
        let mut read = pin!(read);
        let mut answer = None;
        let go_ahead = async {
            let turn = turns.acquire().await;
            answer = timeout(PATIENCE, &mut read).await.ok();
            if answer.is_none() {
                let _place = self.aside.try_acquire().ok().or(turn.ok());
                answer = Some((&mut read).await);
            }
        };
        self.tried(partition).get_or_init(|| go_ahead).await;
        if let Some(answer) = answer {
            return answer;
        }
        let _turn = turns.acquire().await;
        read.await
    }

    fn tried(&self, partition: Option<PartitionId>) -> Arc<OnceCell<()>> {
        let mut tried = self.tried.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(tried.entry(partition).or_default())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::pending;

    use futures_util::future::join_all;

    use super::*;

    #[tokio::test]
    async fn only_so_many_reads_begin_however_many_partitions_are_slow() {
        let (turns, begun) = (ReadTurns::new(200), Cell::new(0));
        let read = async || {
            begun.set(begun.get() + 1);
            pending::<()>().await;
        };
        let reads = (0..200).map(|it| turns.take(Some(PartitionId::new(it)), read()));
        let mut reads = pin!(join_all(reads));
        for _ in 0..100 {
            if begun.get() >= TURNS + ASIDE_MAX {
                break;
            }
            timeout(PATIENCE, &mut reads).await.expect_err("no read completes");
        }
        // Gives further reads time to start if the limit does not hold.
        timeout(5 * PATIENCE, &mut reads).await.expect_err("no read completes");
        assert_eq!(begun.get(), TURNS + ASIDE_MAX);
    }
}
