//! Connection slots: chooses which open connection to close when few slots are free.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio::task::AbortHandle;

use super::watchdog::Activity;

/// The time within which a client is expected to send its first request.
const FIRST_REQUEST_WAIT: Duration = Duration::from_millis(500);

/// An open connection.
#[derive(Debug)]
pub struct Slot {
    pub opened_at: Instant,
    pub task: AbortHandle,
    pub activity: Arc<Activity>,
    /// Notified to close the connection as soon as no request is in progress.
    pub close_when_idle: Arc<Notify>,
}

/// Open connections, oldest first.
#[derive(Debug, Default)]
pub struct Slots(VecDeque<Slot>);

impl Slots {
    pub fn add(&mut self, slot: Slot) {
        if self.0.len() == self.0.capacity() {
            // Prune finished connections first, so that the queue grows only if that frees nothing.
            self.0.retain(|slot| !slot.task.is_finished());
        }
        self.0.push_back(slot);
    }

    /// Closes one connection to free its slot. Prefers a connection that has sent no request within
    /// `FIRST_REQUEST_WAIT`, then an idle one, and last one that has just opened.
    pub fn free_one(&mut self) {
        let is_new = |slot: &Slot| !slot.activity.has_had_request();
        if let Some(silent) =
            self.take(|it| is_new(it) && it.opened_at.elapsed() > FIRST_REQUEST_WAIT)
        {
            silent.task.abort();
        } else if let Some(idle) = self.take(|it| it.activity.is_idle()) {
            idle.close_when_idle.notify_one();
        } else if let Some(unused) = self.take(is_new) {
            unused.task.abort();
        }
    }

    fn take(&mut self, predicate: impl Fn(&Slot) -> bool) -> Option<Slot> {
        let at = self.0.iter().position(|slot| predicate(slot) && !slot.task.is_finished())?;
        self.0.remove(at)
    }
}
