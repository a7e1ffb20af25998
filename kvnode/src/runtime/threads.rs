//! Thread pools for long-running work, separate from the threads that single-key reads and writes
//! depend on.
//!
//! No thread of a node has a low priority. Any thread that uses the store takes locks that client
//! requests need, and on a busy CPU it would hold them while it waits to be scheduled. The pacer
//! limits background work instead.

use std::panic::resume_unwind;
use std::sync::atomic::{AtomicUsize, Ordering};

use crossbeam_channel::{Receiver, Sender, unbounded};
use thiserror::Error;
use tokio::sync::oneshot;

use super::fatal::AbortOnPanic;

type Job = Box<dyn FnOnce() + Send>;

/// A thread pool. Cheap to clone. The threads exit when the last clone is dropped.
///
/// The queue is unbounded, because each caller limits its own concurrent jobs.
#[derive(Clone, Debug)]
pub(crate) struct Threads {
    jobs: Sender<Job>,
}

/// The threads have exited, because the node is stopping.
#[derive(Clone, Copy, Debug, Error)]
#[error("the node is stopping")]
pub(crate) struct Stopping;

impl Threads {
    /// Starts `count` threads.
    pub fn spawn(name: &str, count: usize) -> std::io::Result<Self> {
        let (jobs, receiver) = unbounded::<Job>();
        for number in 0..count {
            let receiver: Receiver<Job> = receiver.clone();
            std::thread::Builder::new().name(format!("{name}-{number}")).spawn(move || {
                let _abort = AbortOnPanic("a thread for long work");
                for job in receiver {
                    job();
                }
            })?;
        }
        Ok(Self { jobs })
    }

    /// Runs work that may wait for the disk.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Stopping> {
        let (sender, receiver) = oneshot::channel();
        let job: Job = Box::new(move || {
            // The caller may have been canceled.
            let _ = sender.send(work());
        });
        self.jobs.send(job).map_err(|_| Stopping)?;
        receiver.await.map_err(|_| Stopping)
    }
}

/// Maps items on up to `threads` threads, including the caller's. The results are in any order.
pub(crate) fn map_concurrently<I: Sync, T: Send>(
    items: &[I],
    threads: usize,
    map: impl Fn(&I) -> T + Sync,
) -> Vec<T> {
    let next = AtomicUsize::new(0);
    let work = || -> Vec<T> {
        let claimed = std::iter::from_fn(|| items.get(next.fetch_add(1, Ordering::Relaxed)));
        claimed.map(&map).collect()
    };

    std::thread::scope(|scope| {
        // If a thread cannot be started, the others do its share.
        let spawn = |_| std::thread::Builder::new().spawn_scoped(scope, work).ok();
        let helpers: Vec<_> = (1..threads).map_while(spawn).collect();

        let mut results = work();
        for helper in helpers {
            results.extend(helper.join().unwrap_or_else(|panic| resume_unwind(panic)));
        }
        results
    })
}

/// Stops the calling thread from preempting other threads when it wakes up. Its CPU share is
/// unchanged. Use it for threads that wake thousands of times a second, and would interrupt a core
/// thread each time.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "no safe wrapper exists for sched_setscheduler")]
pub(crate) fn never_preempt() {
    // SAFETY: all zeros are valid parameters, and they outlive the call. If it fails, nothing has
    // changed.
    unsafe { libc::sched_setscheduler(0, libc::SCHED_BATCH, &std::mem::zeroed()) };
}

/// Only Linux has this policy.
#[cfg(not(target_os = "linux"))]
pub(crate) fn never_preempt() {}
