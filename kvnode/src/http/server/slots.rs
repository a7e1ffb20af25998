//! Connection slots: chooses which open connection to close when few slots are free.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio::task::AbortHandle;

use super::watchdog::Activity;

/// The time within which a client is expected to send its first request.
const TIME_TO_ASK: Duration = Duration::from_millis(500);

/// An open connection.
#[derive(Debug)]
pub struct Place {
    pub since: Instant,
    pub task: AbortHandle,
    pub activity: Arc<Activity>,
    /// Notified to close the connection as soon as no request is in progress.
    pub leave: Arc<Notify>,
}

/// Open connections, oldest first.
#[derive(Debug, Default)]
pub struct Slots(VecDeque<Place>);

impl Slots {
    pub fn add(&mut self, place: Place) {
        if self.0.len() == self.0.capacity() {
            // Prune finished connections first, so that the queue grows only if that frees nothing.
            self.0.retain(|place| !place.task.is_finished());
        }
        self.0.push_back(place);
    }

    /// Closes one connection to free its slot. Prefers a connection that has sent no request within `FIRST_REQUEST_WAIT`, then an idle one, and last one that has just opened.
    pub fn make_room(&mut self) {
        let is_new = |place: &Place| !place.activity.has_asked();
        if let Some(silent) = self.take(|it| is_new(it) && it.since.elapsed() > TIME_TO_ASK) {
            silent.task.abort();
        } else if let Some(idle) = self.take(|it| it.activity.is_idle()) {
            idle.leave.notify_one();
        } else if let Some(newcomer) = self.take(is_new) {
            newcomer.task.abort();
        }
    }

    fn take(&mut self, is_wanted: impl Fn(&Place) -> bool) -> Option<Place> {
        let at = self.0.iter().position(|place| is_wanted(place) && !place.task.is_finished())?;
        self.0.remove(at)
    }
}
