//! The tasks that compare the source's partitions with the destination, and write the differences.
//!
//! A lane takes the source's partitions that share a partition of the destination, so that neither
//! is read twice. It starts the next one only when the marker has the previous one. So an
//! interruption costs at most one partition of the source for each lane.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use backup_format::Range;
use parking_lot::Mutex;
use tokio::sync::{RwLock, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::Mirror;
use super::changes::Changes;
use super::differences::{Pair, Writes};
use super::keys::Keys;
use crate::Error;
use crate::source::{TempShare, TempSpace};

const LANES: usize = 4;
/// How long a written partition waits for those of the other lanes. Small partitions then share a
/// write of the marker, and their own writes begin together and can share syncs.
const GATHER_TIME: Duration = Duration::from_millis(20);

/// The running lanes. They are aborted on drop.
pub struct Lanes {
    shared: Arc<Shared>,
    tasks: JoinSet<Result<(), Error>>,
    written: mpsc::Receiver<Written>,
}

/// A partition whose differences are written.
pub struct Written {
    pub partition: usize,
    /// The keys that have changed since the partition was read, and are yet to be copied.
    pub changed: Keys,
    /// Lets the lane continue.
    pub recorded: oneshot::Sender<()>,
}

struct Shared {
    mirror: Mirror,
    changes: Arc<Changes>,
    /// The groups of partitions that no lane has taken yet.
    groups: Mutex<VecDeque<Vec<usize>>>,
    temp_space: Arc<TempSpace>,
    /// Each write in flight holds a read lock.
    writes: RwLock<()>,
    written: mpsc::Sender<Written>,
}

impl Lanes {
    /// Starts to compare these partitions of the source, which must ascend.
    pub fn start(mirror: &Mirror, changes: &Arc<Changes>, partitions: &[usize]) -> Self {
        let group_size = (mirror.from.partitions / mirror.to.partitions).max(1);
        let groups = partitions.chunk_by(|one, next| one / group_size == next / group_size);
        let (sender, written) = mpsc::channel(LANES);
        let shared = Arc::new(Shared {
            mirror: mirror.clone(),
            changes: Arc::clone(changes),
            groups: Mutex::new(groups.map(<[usize]>::to_vec).collect()),
            temp_space: TempSpace::for_readers(LANES),
            writes: RwLock::new(()),
            written: sender,
        });

        let tasks = (0..LANES).map(|_| Arc::clone(&shared).run_lane()).collect();
        Self { shared, tasks, written }
    }

    /// Waits for the next partition, or until a lane fails. Safe to cancel.
    pub async fn next(&mut self) -> Result<Written, Error> {
        loop {
            tokio::select! {
                Some(ended) = self.tasks.join_next() => ended??,
                Some(written) = self.written.recv() => return Ok(written),
            }
        }
    }

    /// Adds the partitions that the other lanes finish soon.
    pub async fn gather(&mut self, written: &mut VecDeque<Written>) {
        gather(&mut self.written, written, self.tasks.len()).await;
    }

    /// Stops the lanes between their writes. An abandoned write could be applied late, and replace
    /// what the next comparison has written.
    pub async fn stop(mut self) {
        let _no_writes = self.shared.writes.write().await;
        self.tasks.shutdown().await;
    }
}

impl Shared {
    async fn run_lane(self: Arc<Self>) -> Result<(), Error> {
        while let Some(mut remaining) = self.next_group() {
            while !remaining.is_empty() {
                let share = self.temp_space.share().await;
                match self.compare_group(&mut remaining, &share).await {
                    // Too many partitions are being sorted, so continue with one lane fewer.
                    Err(_) if share.was_denied() => {}
                    compared => compared?,
                }
            }
        }
        Ok(())
    }

    fn next_group(&self) -> Option<VecDeque<usize>> {
        self.groups.lock().pop_front().map(VecDeque::from)
    }

    /// Removes each partition from `remaining` once the marker has it.
    async fn compare_group(
        &self,
        remaining: &mut VecDeque<usize>,
        share: &TempShare,
    ) -> Result<(), Error> {
        let Mirror { from, to, .. } = &self.mirror;
        let range_count = from.partitions.max(to.partitions);
        let ranges_each = range_count / from.partitions;

        let mut pair = Pair::new(from, to, share);
        while let Some(&partition) = remaining.front() {
            self.changes.hold_back(partition);
            for index in partition * ranges_each..(partition + 1) * ranges_each {
                self.compare_range(&mut pair, Range::part(index, range_count)).await?;
            }
            self.report(partition).await?;
            remaining.pop_front();
        }
        Ok(())
    }

    async fn compare_range(&self, pair: &mut Pair<'_>, range: Range) -> Result<(), Error> {
        pair.load(range).await?;

        let mut writes = pair.next_writes(range).await?;
        while !writes.is_empty() {
            let Writes { records, deletes } = writes;
            if !deletes.is_empty() {
                self.mirror.check_discards([range.start()]).await?;
            }

            let write = async {
                let _writing = self.writes.read().await;
                self.mirror.write(deletes).await?;
                self.mirror.write_records(records).await
            };
            let (written, next) = tokio::join!(write, pair.next_writes(range));
            written?;
            writes = next?;
        }
        Ok(())
    }

    /// Hands a partition over, and waits until the marker has it.
    async fn report(&self, partition: usize) -> Result<(), Error> {
        let changed = self.changes.follow(partition).into_keys()?;
        let (recorded, until_recorded) = oneshot::channel();

        // Either step fails only if the comparison has ended.
        let _ = self.written.send(Written { partition, changed, recorded }).await;
        until_recorded.await.map_err(|_| Error::other("the comparison has stopped"))
    }
}

/// Receives until there are `count` items, for at most [`GATHER_TIME`].
async fn gather<T>(receiver: &mut mpsc::Receiver<T>, items: &mut VecDeque<T>, count: usize) {
    let deadline = Instant::now() + GATHER_TIME;
    while items.len() < count
        && let Ok(Some(item)) = timeout_at(deadline, receiver.recv()).await
    {
        items.push_back(item);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn gathering_ends_with_the_last_lane_or_without_it() {
        let (sender, mut receiver) = mpsc::channel(LANES);
        sender.send(1).await.unwrap();
        sender.send(2).await.unwrap();
        let mut items = VecDeque::from([0]);

        gather(&mut receiver, &mut items, 2).await;
        assert_eq!(items, [0, 1]);

        gather(&mut receiver, &mut items, LANES).await;
        assert_eq!(items, [0, 1, 2]);
    }
}
