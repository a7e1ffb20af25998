//! Threads for long work, apart from those that reads and writes of single keys wait on.
//!
//! No thread of a node has a low priority. Any thread that uses the store takes locks that clients' requests need, and
//! on a busy CPU it would hold them for as long as it waits for its turn. The pacer limits background work instead.

use crossbeam_channel::{Receiver, Sender, unbounded};
use thiserror::Error;
use tokio::sync::oneshot;

use super::fatal::AbortOnPanic;

type Job = Box<dyn FnOnce() + Send>;

/// Runs work on some threads. Cheap to clone; the threads end with the last clone.
///
/// The queue has no bound: whoever uses it has a limited number of jobs at a time.
#[derive(Clone, Debug)]
pub(crate) struct Threads {
    jobs: Sender<Job>,
}

/// The threads have ended, and the node with them.
#[derive(Clone, Copy, Debug, Error)]
#[error("the node is stopping")]
pub(crate) struct Stopping;

impl Threads {
    /// Starts so many threads.
    ///
    /// # Errors
    /// When the system starts no thread.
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
            // Whoever asked may have been told to end.
            let _ = sender.send(work());
        });
        self.jobs.send(job).map_err(|_| Stopping)?;
        receiver.await.map_err(|_| Stopping)
    }
}

/// Lets the calling thread wait for its turn when it wakes up, with its share of the CPU unchanged. For threads that
/// wake thousands of times a second, and would interrupt the core's thread each time.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "no safe wrapper exists for sched_setscheduler")]
pub(crate) fn never_preempt() {
    // SAFETY: all zeros are valid parameters, and they outlive the call. If it fails, nothing has changed.
    unsafe { libc::sched_setscheduler(0, libc::SCHED_BATCH, &std::mem::zeroed()) };
}

/// Only Linux has this policy.
#[cfg(not(target_os = "linux"))]
pub(crate) fn never_preempt() {}
