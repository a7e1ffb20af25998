//! The route table that all workers share, refreshed in the background while a load runs.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kvapi::{Client, RouteTable};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::ringkv::Route;
use crate::Error;
use crate::resolve::unresolvable;

/// The interval between periodic refreshes, and the interval for checking whether a node has
/// reported a newer ring.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The route table shared by all clients. It can be replaced while they run.
#[derive(Debug)]
pub struct Routes {
    pub(super) generation: AtomicU64,
    pub(super) table: Mutex<Arc<RouteTable>>,
    /// A node has reported a newer ring epoch.
    pub(super) is_outdated: AtomicBool,
    /// A request was routed since the last refresh.
    is_used: AtomicBool,
}

impl Routes {
    pub(super) fn new(table: Arc<RouteTable>) -> Self {
        Self {
            generation: AtomicU64::new(1),
            table: Mutex::new(table),
            is_outdated: AtomicBool::new(false),
            is_used: AtomicBool::new(false),
        }
    }

    /// Marks the routes as used. Loading the flag first avoids cache line contention between
    /// workers.
    pub(super) fn mark_used(&self) {
        if !self.is_used.load(Ordering::Relaxed) {
            self.is_used.store(true, Ordering::Relaxed);
        }
    }

    /// Installs `table`, unless it is already the current table.
    fn replace(&self, table: Arc<RouteTable>) {
        let mut current = self.table.lock();
        if !Arc::ptr_eq(&current, &table) {
            *current = table;
            self.generation.fetch_add(1, Ordering::Release);
        }
    }
}

/// A route and, for ring routing, the thread that refreshes it. Dropping this value stops the
/// thread.
#[derive(Debug)]
pub struct Routing {
    pub route: Route,
    should_stop: Arc<AtomicBool>,
    refresher: Option<std::thread::JoinHandle<()>>,
}

impl Routing {
    /// Routes requests directly to the leaders. If a node's advertised address does not resolve on
    /// this machine, falls back to the client's endpoints and passes a notice to `note`.
    pub fn by_ring(client: Client, note: impl FnOnce(&str)) -> Result<Self, Error> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(Error::Runtime)?;
        let table = runtime.block_on(client.refresh())?;
        let unresolved = runtime.block_on(unresolvable(&table));
        if !unresolved.is_empty() {
            let unresolved = unresolved.join(", ");
            note(&format!(
                "note: cannot resolve {unresolved}; sending requests to the endpoints instead"
            ));
            return Ok(Self::by_endpoint(&client));
        }
        let routes = Arc::new(Routes::new(table));
        let route = Route::Ring(Arc::clone(&routes));
        let should_stop = Arc::new(AtomicBool::new(false));
        let stop = Arc::clone(&should_stop);
        let refresher = std::thread::spawn(move || {
            runtime.block_on(refresh_until_stopped(client, routes, stop))
        });
        Ok(Self { route, should_stop, refresher: Some(refresher) })
    }

    /// Routes requests to the client's endpoints, regardless of leadership.
    pub fn by_endpoint(client: &Client) -> Self {
        let addresses = client.endpoints().iter().map(|it| it.authority().to_string());
        let route = Route::Any(addresses.collect());
        Self { route, should_stop: Arc::default(), refresher: None }
    }
}

impl Drop for Routing {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::Relaxed);
        if let Some(refresher) = self.refresher.take() {
            // The thread's result is not needed, even if it panicked.
            let _ = refresher.join();
        }
    }
}

/// Refreshes the routes until `should_stop` is set. Stopping cancels a refresh in progress.
async fn refresh_until_stopped(client: Client, routes: Arc<Routes>, should_stop: Arc<AtomicBool>) {
    let stopped = async {
        while !should_stop.load(Ordering::Relaxed) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        () = stopped => {}
        () = refresh_loop(client, routes) => {}
    }
}

/// Refreshes the routes periodically while they are in use, and soon after a node reports a newer
/// ring.
async fn refresh_loop(client: Client, routes: Arc<Routes>) {
    let mut refreshed_at = Instant::now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let is_outdated = routes.is_outdated.swap(false, Ordering::Relaxed);
        let is_due = refreshed_at.elapsed() >= REFRESH_INTERVAL
            && routes.is_used.swap(false, Ordering::Relaxed);
        if !is_outdated && !is_due {
            continue;
        }
        refreshed_at = Instant::now();
        // Keep the current routes if the refresh fails.
        if let Ok(table) = client.refresh().await {
            routes.replace(table);
        }
    }
}
