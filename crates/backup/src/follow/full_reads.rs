//! Takes a base backup, or images of the partitions whose changes were lost.
//!
//! This runs beside the reads of changes. Otherwise a long read would itself make the partitions outrun their events.
//! Images also run beside a base, which can take days.

use std::sync::Arc;
use std::time::{Duration, Instant};

use backup_format::Sorted;
use backup_format::changes::{Image, RunBuffer};
use backup_format::layout::FileSizes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt, stream};
use placement::PartitionId;
use retry::Backoff;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::FollowOptions;
use super::draft::RUN_BYTES_MAX;
use crate::chain::Chain;
use crate::source::{Fetched, TempSpace, temp_read_error};
use crate::tasks::{run_blocking, unless_cancelled};
use crate::{Consistency, CreateOptions, Error, Observer, Source};

const IMAGES_MAX: usize = 2;
const PAUSE_MAX: Duration = Duration::from_secs(600);
const BASE: CreateOptions<'_> = CreateOptions {
    is_full: false,
    is_partial: false,
    consistency: Consistency::PreferInstant,
    job: None,
    concurrency: None,
    lock_timeout: Duration::from_secs(3600),
    sizes: FileSizes::DEFAULT,
};

#[derive(Clone, Copy, Debug)]
pub(super) struct WantedImage {
    pub partition: u32,
    /// The version since which the partition's changes are stored.
    pub since: u64,
}

pub(super) struct FullReads {
    observer: Arc<dyn Observer>,
    base: Slot<()>,
    images: Slot<Vec<Image>>,
    /// The consistency of a base, unless `has_cut_failed`.
    consistency: Consistency,
    /// Whether the last base has failed for lack of a cut.
    has_cut_failed: bool,
}

/// Runs one task at a time.
struct Slot<T> {
    running: Option<Task<T>>,
    /// Spaces out the tasks while they fail to produce a complete point.
    backoff: Backoff,
    not_before: Instant,
}

struct Task<T> {
    handle: JoinHandle<Result<T, Error>>,
    /// Dropping this cancels the task.
    cancel: oneshot::Sender<()>,
}

type Cancelled = BoxFuture<'static, Error>;

impl FullReads {
    pub fn new(options: FollowOptions, observer: &Arc<dyn Observer>) -> Self {
        let FollowOptions { interval, consistency, .. } = options;
        Self {
            observer: Arc::clone(observer),
            base: Slot::new(interval),
            images: Slot::new(interval),
            // A base must not fail for lack of an instant cut, even if the points insist on one.
            consistency: if consistency == Consistency::Atomic {
                consistency
            } else {
                BASE.consistency
            },
            has_cut_failed: false,
        }
    }

    pub fn is_running(&self) -> bool {
        self.is_base_running() || self.images.running.is_some()
    }

    pub fn is_base_running(&self) -> bool {
        self.base.running.is_some()
    }

    /// Records that no base is needed.
    pub fn reset_base(&mut self) {
        self.base.backoff.reset();
        self.has_cut_failed = false;
    }

    /// Records that no image is needed.
    pub fn reset_images(&mut self) {
        self.images.backoff.reset();
    }

    /// Starts a base backup, unless one is running.
    pub fn start_base(&mut self, source: &Source, chain: &Chain) {
        // A cut may not last for a whole backup, and recovery points do not need it.
        let consistency =
            if self.has_cut_failed { Consistency::PerPartition } else { self.consistency };

        let source = source.clone();
        let target = chain.target.clone();
        let observer = Arc::clone(&self.observer);
        self.base.start(async move |cancelled| {
            observer.note("taking a base backup");
            let options = CreateOptions { consistency, ..BASE };
            Box::pin(crate::create(source, &target, options, &observer, cancelled)).await.map(drop)
        });
    }

    /// Starts to read images for the point with this number or a later one, unless other images are being read.
    pub fn start_images(
        &mut self,
        source: &Source,
        chain: &Chain,
        number: u64,
        wanted: Vec<WantedImage>,
    ) {
        let source = source.clone();
        let chain = chain.clone();
        self.images.start(async move |cancelled| {
            unless_cancelled(cancelled, read_images(&source, &chain, number, wanted)).await
        });
    }

    /// Waits for a base or for images, or forever if none are being read. Safe to cancel.
    pub async fn finished(&mut self) -> Result<Vec<Image>, Error> {
        tokio::select! {
            base = self.base.finished() => {
                self.has_cut_failed = base.as_ref().is_err_and(|error| error.is_cut_failure);
                base.map(|()| Vec::new())
            }
            images = self.images.finished() => images,
        }
    }

    /// A base backup continues, because any archiver can use it.
    pub async fn cancel_images(&mut self) {
        self.images.cancel().await;
    }

    /// Stops the reads, and waits until a backup has released its lock and its cut.
    pub async fn cancel(&mut self) {
        tokio::join!(self.base.cancel(), self.images.cancel());
        self.has_cut_failed = false;
    }
}

impl<T: Send + 'static> Slot<T> {
    fn new(interval: Duration) -> Self {
        let backoff = Backoff::new((interval / 8).min(PAUSE_MAX), (8 * interval).min(PAUSE_MAX));
        Self { running: None, backoff, not_before: Instant::now() }
    }

    fn start(&mut self, work: impl AsyncFnOnce(Cancelled) -> Result<T, Error> + Send + 'static) {
        if self.running.is_some() {
            return;
        }

        let (cancel, receiver) = oneshot::channel();
        let not_before = self.not_before;
        let run = async move || {
            let mut cancelled = receiver.map(|_| Error::other("cancelled")).boxed();
            unless_cancelled(&mut cancelled, super::sleep_until(not_before).map(Ok)).await?;
            work(cancelled).await
        };

        // A thread of its own keeps the sorting from delaying the reads of changes.
        let handle =
            tokio::task::spawn_blocking(move || tokio::runtime::Handle::current().block_on(run()));
        self.running = Some(Task { handle, cancel });
    }

    async fn finished(&mut self) -> Result<T, Error> {
        let Some(task) = &mut self.running else { return std::future::pending().await };
        let result = (&mut task.handle).await;

        self.running = None;
        self.not_before = Instant::now() + self.backoff.next_delay();
        result?
    }

    async fn cancel(&mut self) {
        if let Some(Task { handle, cancel }) = self.running.take() {
            drop(cancel);
            let _ = handle.await;
        }
        self.backoff.reset();
    }
}

/// Fails only if no partition can be read.
async fn read_images(
    source: &Source,
    chain: &Chain,
    number: u64,
    wanted: Vec<WantedImage>,
) -> Result<Vec<Image>, Error> {
    let temp_space = TempSpace::for_readers(IMAGES_MAX);
    let read = async |WantedImage { partition, since }| {
        let (fetched, _share) = source.fetch(PartitionId::new(partition), &temp_space).await?;
        let Fetched { head, mut records, .. } = fetched;
        let version = head.version;

        let mut parts = Vec::new();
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
    let mut run = RunBuffer::default();
    let mut items = Vec::new();
    let mut bytes = 0;
    while bytes < RUN_BYTES_MAX
        && let Some(item) = records.next().transpose()?
    {
        bytes += item.as_bytes().len();
        items.push(item);
    }
    run.push(partition, version, &items);
    Ok(run)
}
