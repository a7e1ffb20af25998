//! Limits the concurrent reads of a batch, because each read may hold a value of the maximum size.
//!
//! Reads that wait for a leaderless partition must not use up all turns. So one read of each partition goes first, and
//! releases its turn if it is slow. The partition's other reads wait for that read without holding a turn.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use placement::PartitionId;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::timeout;

/// Reads at a time.
const TURNS: usize = 16;
/// Reads that wait without a turn. They may merely be slow, and bring their values after all.
const ASIDE_MAX: usize = 48;
/// The first read of a partition keeps its turn for so long.
const PATIENCE: Duration = Duration::from_millis(100);

/// The turns of one batch.
pub(crate) struct ReadTurns {
    /// None where there is one for each key.
    turns: Option<Semaphore>,
    aside: Semaphore,
    /// Set once the first read of a partition has ended.
    tried: Mutex<HashMap<Option<PartitionId>, Arc<OnceCell<()>>>>,
}

impl ReadTurns {
    /// For a batch about so many keys.
    pub fn new(keys: usize) -> Self {
        Self {
            turns: (keys > TURNS).then(|| Semaphore::new(TURNS)),
            aside: Semaphore::new(ASIDE_MAX),
            tried: Mutex::default(),
        }
    }

    /// Runs a read when it is its turn.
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
