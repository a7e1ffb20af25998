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

    // During the wait, the origins may have changed, and another watcher may have read the page.
    let mut request = None;
    {
        let state = shared.state();
        state.trim_queues(&shared.budget);
        watcher.update(|queue| request = state.feeds.next_read(queue, source, clock::now()));
    }
    let Some(request) = request else { return source };

    let cursors = request.cursors.clone();
    let prefixes = request.prefixes.clone();
    let now = Instant::now();
    let found = shared.router.events(request.node, cursors, prefixes, now, RESPONSE_MARGIN).await;

    let mut state = shared.state();
    state.trim_queues(&shared.budget);
    watcher.update(|queue| state.feeds.apply_page(queue, request, found, clock::now()));
    source
}
