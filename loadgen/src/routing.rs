//! The route table that all workers share, refreshed in the background while a load runs.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use kvapi::{Client, RouteTable};
use tokio::time::Instant;

use super::ringkv::Route;
use crate::Error;
use crate::resolve::unresolvable;

/// The interval between periodic refreshes, and the interval for checking whether a node has reported a newer ring.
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

    /// Marks the routes as used. Loading the flag first avoids cache line contention between workers.
    pub(super) fn note_use(&self) {
        if !self.is_used.load(Ordering::Relaxed) {
            self.is_used.store(true, Ordering::Relaxed);
        }
    }

    /// Installs `table`, unless it is already the current table.
    fn replace(&self, table: Arc<RouteTable>) {
        let mut current = self.table.lock().unwrap_or_else(PoisonError::into_inner);
        if !Arc::ptr_eq(&current, &table) {
            *current = table;
            self.generation.fetch_add(1, Ordering::Release);
        }
    }
}

/// A route and, for ring routing, the thread that refreshes it. Dropping this value stops the thread.
#[derive(Debug)]
pub struct Routing {
    pub route: Route,
    is_over: Arc<AtomicBool>,
    renewal: Option<std::thread::JoinHandle<()>>,
}

impl Routing {
    /// Routes requests directly to the leaders. If a node's advertised address does not resolve on this machine, falls back to the client's endpoints and passes a notice to `note`.
    pub fn by_ring(client: Client, note: impl FnOnce(&str)) -> Result<Self, Error> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(Error::Runtime)?;
        let table = runtime.block_on(client.refresh())?;
        let lost = runtime.block_on(unresolvable(&table));
        if !lost.is_empty() {
            let lost = lost.join(", ");
            note(&format!(
                "note: cannot resolve {lost}; sending requests to the endpoints instead"
            ));
            return Ok(Self::by_endpoint(&client));
        }
        let routes = Arc::new(Routes::new(table));
        let route = Route::Ring(Arc::clone(&routes));
        let is_over = Arc::new(AtomicBool::new(false));
        let stop = Arc::clone(&is_over);
        let renewal = std::thread::spawn(move || runtime.block_on(renew(client, routes, stop)));
        Ok(Self { route, is_over, renewal: Some(renewal) })
    }

    /// Routes requests to the client's endpoints, regardless of leadership.
    pub fn by_endpoint(client: &Client) -> Self {
        let addresses = client.endpoints().iter().map(|it| it.authority().to_string());
        let route = Route::Any(addresses.collect());
        Self { route, is_over: Arc::default(), renewal: None }
    }
}

impl Drop for Routing {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
        if let Some(renewal) = self.renewal.take() {
            // The thread's result is not needed, even if it panicked.
            let _ = renewal.join();
        }
    }
}

/// Refreshes the routes until `should_stop` is set. Stopping cancels a refresh in progress.
async fn renew(client: Client, routes: Arc<Routes>, is_over: Arc<AtomicBool>) {
    let over = async {
        while !is_over.load(Ordering::Relaxed) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        () = over => {}
        () = keep_renewing(client, routes) => {}
    }
}

/// Refreshes the routes periodically while they are in use, and soon after a node reports a newer ring.
async fn keep_renewing(client: Client, routes: Arc<Routes>) {
    let mut renewed = Instant::now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let is_outdated = routes.is_outdated.swap(false, Ordering::Relaxed);
        let is_due =
            renewed.elapsed() >= REFRESH_INTERVAL && routes.is_used.swap(false, Ordering::Relaxed);
        if !is_outdated && !is_due {
            continue;
        }
        renewed = Instant::now();
        // Keep the current routes if the refresh fails.
        if let Ok(table) = client.refresh().await {
            routes.replace(table);
        }
    }
}
