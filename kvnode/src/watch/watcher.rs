//! The lock around a watcher's queue, and the wakeups of its connection.

use kvcore::watch::Scope;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::runtime::memory::Pool;

pub(super) type Queue = kvcore::watch::Queue<Pool>;

/// A registered watcher. Lock order: the node's `State` first, then the watcher's queue.
#[derive(Debug)]
pub(super) struct Watcher {
    pub scope: Scope,
    pub bypasses_closure: bool,
    queue: Mutex<Queue>,
    woken: Notify,
}

impl Watcher {
    pub fn new(scope: Scope, queue: Queue, bypasses_closure: bool) -> Self {
        Self { scope, bypasses_closure, queue: Mutex::new(queue), woken: Notify::new() }
    }

    /// Locks the queue. Use [`Watcher::update`] for a change that must wake the watcher.
    pub fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock()
    }

    /// Changes the queue, and wakes the watcher if it has something to do.
    pub fn update(&self, change: impl FnOnce(&mut Queue)) {
        let mut queue = self.queue();
        change(&mut queue);
        queue.recharge();
        let has_work = queue.has_work();
        drop(queue);
        if has_work {
            self.woken.notify_one();
        }
    }

    /// Ends the stream after the queued entries.
    pub fn end(&self) {
        self.update(|queue| queue.is_over = true);
    }

    /// Waits for a wakeup. Call it when the queue has nothing to do.
    pub async fn woken(&self) {
        self.woken.notified().await;
    }
}
