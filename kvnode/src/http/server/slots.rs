//! Connection slots: which open connection is closed when few slots are free.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio::task::AbortHandle;

use super::watchdog::Activity;

/// In this time clients send their first request.
const TIME_TO_ASK: Duration = Duration::from_millis(500);

/// An open connection.
#[derive(Debug)]
pub struct Place {
    /// Since when it is open.
    pub since: Instant,
    /// Its task.
    pub task: AbortHandle,
    /// What happens on it.
    pub activity: Arc<Activity>,
    /// Tells it to end as soon as no request is under way.
    pub leave: Arc<Notify>,
}

/// Open connections, oldest first.
#[derive(Debug, Default)]
pub struct Slots(VecDeque<Place>);

impl Slots {
    /// Adds a connection.
    pub fn add(&mut self, place: Place) {
        if self.0.len() == self.0.capacity() {
            // It grows only if that was not enough.
            self.0.retain(|place| !place.task.is_finished());
        }
        self.0.push_back(place);
    }

    /// Has a connection give way: one that does not ask for anything, or else one that has been idle for a while. Only if
    /// there is none of them, it is one that has just come.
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
