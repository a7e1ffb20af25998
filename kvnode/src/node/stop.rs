//! Graceful shutdown.

use std::time::{Duration, Instant};

use kvcore::Event;
use storage::Database;
use tokio::time::{sleep, timeout, timeout_at};

use super::Node;
use crate::observability::journal::{Kind, Line};
use crate::runtime::memory::Purpose;

/// Timeout for transferring leaderships. The node then stops regardless.
pub(super) const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the new leaders' elections. Writes in progress also get the time that the transfers have left.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for the core threads and their helper threads to exit.
const JOIN_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout for other tasks to release the store after the core threads have exited.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval for checking whether all leaderships have been transferred.
const HAND_OVER_POLL: Duration = Duration::from_millis(20);

impl Node {
    /// Records in the journal why the node is about to stop.
    pub fn record_stop(&self, reason: &str) {
        self.journal
            .journal
            .record(Line::info(format!("node is stopping: {reason}")).event(Kind::NodeStopping));
    }

    /// Transfers all leaderships, syncs the store and stops, within ten seconds. Returns false if a thread hangs.
    pub async fn stop(self) -> bool {
        self.stop_and_flush(Instant::now() + JOIN_TIMEOUT).await
    }

    /// Like [`Node::stop`]. The time left until `flush_deadline` is used to shorten the next start.
    pub async fn stop_and_flush(self, flush_deadline: Instant) -> bool {
        self.core.deliver_now(Event::HandOver);
        let deadline = Instant::now() + HAND_OVER_TIMEOUT;
        while self.has_transferable_leadership() && Instant::now() < deadline {
            sleep(HAND_OVER_POLL).await;
        }
        let left = self.groups.load().leader_count();
        if left > 0 {
            tracing::info!("stopping with {left} leaderships that could not be transferred");
        } else {
            let _ = timeout_at((deadline + DRAIN_TIMEOUT).into(), self.drain()).await;
        }
        self.observing.finish().await;
        self.journal.flush().await;
        self.router.close();
        self.watches.stop();
        let Self {
            core,
            database,
            listener,
            tasks,
            threads,
            router,
            views,
            reporter,
            watches,
            journal,
            ..
        } = self;
        drop((listener, tasks, router, views, reporter, watches, journal));
        core.stop();
        let end = tokio::task::spawn_blocking(move || {
            // A panic in one of these threads has already aborted the process.
            threads.into_iter().for_each(|thread| drop(thread.join()));
            if let Err(error) = database.sync() {
                tracing::error!(%error, "the final sync failed");
            } else {
                database.sync_and_mark();
            }

            if database.should_flush_before_stop() {
                return Some(database);
            }
            close(database);
            None
        });
        let Ok(unflushed) = timeout(JOIN_TIMEOUT, end).await else {
            tracing::error!("the core thread did not stop in time");
            return false;
        };

        if let Ok(Some(database)) = unflushed {
            flush_and_close(database, flush_deadline).await;
        }
        true
    }

    /// Waits until no write depends on this node. Only the new leaders can commit its last proposals,
    /// and peers forward writes to it until they know of those leaders.
    async fn drain(&self) {
        let began = Instant::now();
        let is_electing = || {
            began.elapsed() < DRAIN_TIMEOUT
                && self.groups.load().local().any(|(_, it, _)| it.leader.is_none())
        };
        while is_electing() || self.core.memory().pool(Purpose::Writes).used() > 0 {
            sleep(HAND_OVER_POLL).await;
        }
        let round_trip = self.core.stats().await.slowest_link.map(|(_, it)| it);
        sleep(HAND_OVER_POLL + 2 * round_trip.unwrap_or_default()).await;
    }

    /// Returns whether this node leads a group that has other members.
    fn has_transferable_leadership(&self) -> bool {
        let Some(view) = self.local.view().load() else { return false };
        let groups = self.groups.load();
        groups
            .local()
            .any(|(group, known, _)| known.is_leader && view.state.members(group).len() > 1)
    }
}

/// The WAL is synced, so the process may exit in the middle of the flush.
async fn flush_and_close(database: Database, deadline: Instant) {
    let flush = tokio::task::spawn_blocking(move || {
        database.flush_before_stop();
        close(database);
    });

    if timeout_at(deadline.into(), flush).await.is_err() {
        tracing::info!(
            "the flush did not finish in time: the next start replays the write-ahead log"
        );
    }
}

fn close(database: Database) {
    // Aborted tasks release the store shortly afterward.
    if !database.close(CLOSE_TIMEOUT) {
        tracing::warn!("the store is still in use");
    }
}
