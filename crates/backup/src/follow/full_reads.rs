//! Takes a base backup, or images of the partitions whose changes were lost.
//!
//! This runs beside the reads of changes. Otherwise a long read would itself make the partitions outrun their events.

use std::sync::Arc;
use std::time::{Duration, Instant};

use backup_format::Sorted;
use backup_format::changes::{Image, RunBuffer};
use backup_format::layout::FileSizes;
use futures_util::{StreamExt, stream};
use placement::PartitionId;
use retry::Backoff;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::draft::RUN_BYTES_MAX;
use crate::chain::Chain;
use crate::source::{Fetched, temp_read_error};
use crate::tasks::{run_blocking, unless_cancelled};
use crate::{Consistency, CreateOptions, Error, Observer, Source};

const IMAGES_MAX: usize = 2;
const PAUSE_MAX: Duration = Duration::from_secs(600);
const BASE: CreateOptions<'_> = CreateOptions {
    is_full: false,
    is_partial: false,
    consistency: Consistency::Atomic,
    job: None,
    concurrency: None,
    lock_timeout: Duration::from_secs(3600),
    sizes: FileSizes::DEFAULT,
};

type Task = JoinHandle<Result<Vec<Image>, Error>>;

pub(super) enum Need {
    Base,
    /// The number of the next point, and each partition with the version since which its changes are stored.
    Images(u64, Vec<(u32, u64)>),
}

pub(super) struct FullReads {
    observer: Arc<dyn Observer>,
    /// Dropping the sender cancels the task.
    running: Option<(Task, oneshot::Sender<()>)>,
    /// Spaces out the reads while they fail to produce a complete point.
    backoff: Backoff,
    not_before: Instant,
    is_base: bool,
    has_base_failed: bool,
}

impl FullReads {
    pub fn new(interval: Duration, observer: &Arc<dyn Observer>) -> Self {
        let backoff = Backoff::new((interval / 8).min(PAUSE_MAX), (8 * interval).min(PAUSE_MAX));
        Self {
            observer: Arc::clone(observer),
            running: None,
            backoff,
            not_before: Instant::now(),
            is_base: false,
            has_base_failed: false,
        }
    }

    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Records a complete point.
    pub fn reset(&mut self) {
        self.backoff.reset();
        self.has_base_failed = false;
    }

    /// Starts the reads, unless others are running.
    pub fn start(&mut self, need: Need, source: &Source, chain: &Chain) {
        if self.is_running() {
            return;
        }
        let (source, chain, observer) = (source.clone(), chain.clone(), Arc::clone(&self.observer));
        let ((sender, receiver), not_before) = (oneshot::channel::<()>(), self.not_before);
        self.is_base = matches!(need, Need::Base);
        // A cut may not last for a whole backup, and recovery points do not need it.
        let is_retry = self.is_base && std::mem::replace(&mut self.has_base_failed, true);
        let options = CreateOptions {
            consistency: if is_retry { Consistency::PerPartition } else { BASE.consistency },
            ..BASE
        };
        let work = async move || {
            let mut cancelled = std::pin::pin!(async {
                let _ = receiver.await;
                Error::other("cancelled")
            });
            unless_cancelled(&mut cancelled, async {
                super::sleep_until(not_before).await;
                Ok(())
            })
            .await?;
            match need {
                Need::Base => {
                    observer.note("taking a base backup");
                    Box::pin(crate::create(source, &chain.target, options, &observer, cancelled))
                        .await
                        .map(|_| Vec::new())
                }
                Need::Images(number, wanted) => {
                    unless_cancelled(cancelled, read_images(&source, &chain, number, wanted)).await
                }
            }
        };
        // A thread of its own keeps the sorting from delaying the reads of changes.
        self.running = Some((
            tokio::task::spawn_blocking(move || tokio::runtime::Handle::current().block_on(work())),
            sender,
        ));
    }

    /// Waits for the running reads, or forever if there are none. Safe to cancel.
    pub async fn finished(&mut self) -> Result<Vec<Image>, Error> {
        let Some((task, _)) = &mut self.running else { return std::future::pending().await };
        let images = task.await;
        (self.running, self.not_before) = (None, Instant::now() + self.backoff.next_delay());
        images?
    }

    /// A base backup continues, because any follower can use it.
    pub async fn cancel_images(&mut self) {
        if !self.is_base {
            self.cancel().await;
        }
    }

    /// Stops the reads, and waits until a backup has released its lock and its cut.
    pub async fn cancel(&mut self) {
        if let Some((task, sender)) = self.running.take() {
            drop(sender);
            let _ = task.await;
        }
        self.reset();
    }
}

/// Fails only if no partition can be read.
async fn read_images(
    source: &Source,
    chain: &Chain,
    number: u64,
    wanted: Vec<(u32, u64)>,
) -> Result<Vec<Image>, Error> {
    let read = async |(partition, since)| {
        let Fetched { head, mut records, .. } =
            source.clone().fetch(PartitionId::new(partition)).await?;
        let (version, mut parts) = (head.version, Vec::new());
        loop {
            let run;
            (run, records) =
                run_blocking(move || (next_run(&mut records, partition, version), records)).await?;
            match run.map_err(temp_read_error)? {
                run if run.records() == 0 => return Ok(Image { partition, version, since, parts }),
                run => parts.push(chain.write_part(number, run).await?),
            }
        }
    };
    let mut results: Vec<Result<Image, Error>> =
        stream::iter(wanted).map(read).buffer_unordered(IMAGES_MAX).collect().await;
    if results.iter().any(Result::is_ok) {
        results.retain(Result::is_ok);
    }
    results.into_iter().collect()
}

fn next_run(records: &mut Sorted, partition: u32, version: u64) -> std::io::Result<RunBuffer> {
    let (mut run, mut items, mut bytes) = (RunBuffer::default(), Vec::new(), 0);
    while bytes < RUN_BYTES_MAX
        && let Some(item) = records.next().transpose()?
    {
        bytes += item.as_bytes().len();
        items.push(item);
    }
    run.push(partition, version, &items);
    Ok(run)
}
