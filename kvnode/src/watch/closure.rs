//! Ends clients' watches when the cluster closes. A stream that stayed open would report that it is up
//! to date, while the keys change in another cluster.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::Shared;

/// How often a node looks at its replicas.
const LOCAL_INTERVAL: Duration = Duration::from_millis(100);
/// How often a node without replicas queries a leader.
const REMOTE_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until no watch is left that a closure would end.
pub(super) async fn end_watches_on_closure(shared: Arc<Shared>) {
    loop {
        let is_local = shared.router.has_replica_with_data();
        sleep(if is_local { LOCAL_INTERVAL } else { REMOTE_INTERVAL }).await;
        let is_closed = shared.router.closure().await.is_some();

        let mut state = shared.state();
        let mut watchers = state.watchers.values().filter(|it| !it.bypasses_closure).peekable();
        if state.is_stopped || watchers.peek().is_none() {
            state.is_checking_closure = false;
            return;
        }
        if is_closed {
            watchers.for_each(|watcher| watcher.end());
        }
    }
}
