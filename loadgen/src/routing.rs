//! The route table that all workers share, refreshed in the background while a load runs.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use kvapi::{Client, RouteTable};
use tokio::time::Instant;

use super::ringkv::Route;
use crate::Error;
use crate::resolve::unresolvable;

/// How often routes are renewed, and how often a newer ring is looked for in between.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The routes that all clients use, replaced while they run.
#[derive(Debug)]
pub struct Routes {
    pub(super) generation: AtomicU64,
    pub(super) table: Mutex<Arc<RouteTable>>,
    /// Some node has a newer ring.
    pub(super) is_outdated: AtomicBool,
    /// A request was routed since the last refresh.
    is_used: AtomicBool,
}

impl Routes {
    /// Routes by this table.
    pub(super) fn new(table: Arc<RouteTable>) -> Self {
        Self {
            generation: AtomicU64::new(1),
            table: Mutex::new(table),
            is_outdated: AtomicBool::new(false),
            is_used: AtomicBool::new(false),
        }
    }

    /// Notes that a request is routed. Reading first keeps the workers from fighting over a cache line.
    pub(super) fn note_use(&self) {
        if !self.is_used.load(Ordering::Relaxed) {
            self.is_used.store(true, Ordering::Relaxed);
        }
    }

    /// Routes by another table from now on, unless it is the same.
    fn replace(&self, table: Arc<RouteTable>) {
        let mut current = self.table.lock().unwrap_or_else(PoisonError::into_inner);
        if !Arc::ptr_eq(&current, &table) {
            *current = table;
            self.generation.fetch_add(1, Ordering::Release);
        }
    }
}

/// A route by the ring, and the thread that keeps it current until this is dropped.
#[derive(Debug)]
pub struct Routing {
    /// The route.
    pub route: Route,
    is_over: Arc<AtomicBool>,
    renewal: Option<std::thread::JoinHandle<()>>,
}

impl Routing {
    /// Straight to the leaders; to the client's endpoints if this machine does not know their names.
    /// `note` receives the message that says so.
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

    /// To the client's endpoints, whoever leads.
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
            // Its results are of no more use, whatever became of it.
            let _ = renewal.join();
        }
    }
}

/// Renews routes until told to end, also while a node keeps it waiting.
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

/// Renews routes now and then while they are used, and soon after a node showed a newer ring.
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
        // Without an answer the routes at hand stay in use.
        if let Ok(table) = client.refresh().await {
            routes.replace(table);
        }
    }
}
