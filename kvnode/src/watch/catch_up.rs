//! Reads stored events for a watcher that is behind. Each read runs in its own task.

use std::sync::Arc;
use std::time::Instant;

use kvcore::watch::Source;
use kvcore::watch::events::RESPONSE_MARGIN;
use tokio::time::sleep;

use super::Shared;
use super::watcher::Watcher;
use crate::runtime::clock;

/// Reads one page for a watcher, and returns `source`.
pub(super) async fn read_page(
    shared: Arc<Shared>,
    watcher: Arc<Watcher>,
    source: Source,
) -> Source {
    if let Some(delay) = source.delay() {
        sleep(delay).await;
    }
    let _slot = shared.page_reads.acquire(source.node).await;

    // The origins may have changed during the wait.
    let cursors = shared.state().feeds.cursors(&watcher.queue(), source);
    if cursors.is_empty() {
        return source;
    }

    let now = Instant::now();
    let found =
        shared.router.events(source.node, cursors.clone(), None, now, RESPONSE_MARGIN).await;

    let mut state = shared.state();
    state.trim_queues(&shared.budget);
    let request = (source.node, &cursors[..]);
    watcher.update(|queue| state.feeds.apply_page(queue, request, found, clock::now()));
    source
}
