//! Threads for what takes long: few, of low priority, and not those that reads and writes of single keys wait on.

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
    /// Starts so many threads. They get less of the processor than those that serve clients by so many steps of `nice`.
    ///
    /// # Errors
    /// When the system starts no thread.
    pub fn spawn(name: &str, count: usize, niceness: i32) -> std::io::Result<Self> {
        let (jobs, receiver) = unbounded::<Job>();
        for number in 0..count {
            let receiver: Receiver<Job> = receiver.clone();
            std::thread::Builder::new().name(format!("{name}-{number}")).spawn(move || {
                let _abort = AbortOnPanic("a thread for long work");
                lower_priority(niceness);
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

/// Lowers the priority of the calling thread by so many steps of `nice`; what serves clients goes
/// first.
pub(crate) fn lower_priority(niceness: i32) {
    // On Linux the priority is the thread's. Where it cannot be lowered, the thread runs all the
    // same.
    if let Err(error) = rustix::process::setpriority_process(None, niceness) {
        tracing::debug!(%error, "cannot lower the priority of a thread");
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
