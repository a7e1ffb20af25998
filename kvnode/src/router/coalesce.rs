//! Coalesces concurrent identical requests: one caller sends the request, and the others share its
//! response.
//!
//! A caller joins only a request that has not been sent yet, so the response is as fresh as if the
//! caller had sent its own request.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::timeout;

/// A request is sent when the previous request completes, or after this long, since the previous
/// request may hang.
const IN_FLIGHT_WAIT_MAX: Duration = Duration::from_millis(10);

/// Requests that callers can join, by key.
#[derive(Debug)]
pub(super) struct Coalesced<K, V> {
    lanes: Mutex<HashMap<K, Arc<Lane<V>>>>,
}

/// The requests for one key.
#[derive(Debug)]
struct Lane<V> {
    /// Held by the request in flight.
    in_flight: Semaphore,
    /// The request that has not been sent yet.
    next: Mutex<Option<Arc<OnceCell<V>>>>,
}

/// A caller's reference to a lane. Dropping the last guard removes the lane.
struct LaneGuard<'a, K: Hash + Eq, V> {
    coalesced: &'a Coalesced<K, V>,
    key: &'a K,
    lane: Arc<Lane<V>>,
}

impl<K, V> Default for Coalesced<K, V> {
    fn default() -> Self {
        Self { lanes: Mutex::default() }
    }
}

impl<K: Hash + Eq + Clone, V: Clone> Coalesced<K, V> {
    /// Returns the response to `request`, or to an identical request that is sent after this call
    /// starts.
    pub async fn call(&self, key: &K, request: impl Future<Output = V>) -> V {
        let guard = self.enter(key);
        let lane = &guard.lane;
        let shared = Arc::clone(lane.next.lock().get_or_insert_default());
        let send = async || {
            let _permit = timeout(IN_FLIGHT_WAIT_MAX, lane.in_flight.acquire()).await;
            // From this point on, no caller can join the request.
            lane.next.lock().take_if(|next| Arc::ptr_eq(next, &shared));
            request.await
        };
        shared.get_or_init(send).await.clone()
    }

    fn enter<'a>(&'a self, key: &'a K) -> LaneGuard<'a, K, V> {
        let mut lanes = self.lanes.lock();
        let lane = match lanes.get(key) {
            Some(lane) => Arc::clone(lane),
            None => {
                let lane = Arc::new(Lane { in_flight: Semaphore::new(1), next: Mutex::default() });
                lanes.insert(key.clone(), Arc::clone(&lane));
                lane
            }
        };
        LaneGuard { coalesced: self, key, lane }
    }
}

impl<K: Hash + Eq, V> Drop for LaneGuard<'_, K, V> {
    fn drop(&mut self) {
        let mut lanes = self.coalesced.lanes.lock();
        // Only the map and this guard refer to the lane.
        if Arc::strong_count(&self.lane) == 2 {
            lanes.remove(self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use futures_util::FutureExt;
    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_response_is_never_older_than_its_request() {
        let coalesced = Coalesced::default();
        let clock = AtomicU64::new(0);
        let sent = AtomicU64::new(0);
        let call = async |caller: u64| {
            for _ in 0..200 {
                let requested_at = clock.fetch_add(1, Ordering::SeqCst);
                let response = coalesced.call(&"key", async {
                    sent.fetch_add(1, Ordering::SeqCst);
                    let read = clock.fetch_add(1, Ordering::SeqCst);
                    sleep(Duration::from_micros(caller % 7 * 100)).await;
                    read
                });
                assert!(response.await > requested_at);
            }
        };
        join_all((0..16).map(call)).await;
        assert!(sent.load(Ordering::SeqCst) < 16 * 200 / 4, "few were shared: {sent:?}");
        assert!(coalesced.lanes.lock().is_empty());
    }

    #[tokio::test]
    async fn another_caller_sends_when_the_sender_is_canceled() {
        let coalesced = Coalesced::default();
        // The request in flight holds the permit, so the next two callers share one request.
        let mut in_flight = Box::pin(coalesced.call(&1, std::future::pending()));
        let mut sender = Box::pin(coalesced.call(&1, async { "from the sender" }));
        let mut waiter = Box::pin(coalesced.call(&1, async { "from the waiter" }));
        assert_eq!(in_flight.as_mut().now_or_never(), None::<&str>);
        assert_eq!(sender.as_mut().now_or_never(), None);
        assert_eq!(waiter.as_mut().now_or_never(), None);
        drop(sender);
        assert_eq!(timeout(Duration::from_secs(20), waiter).await, Ok("from the waiter"));
        drop(in_flight);
        assert!(coalesced.lanes.lock().is_empty());
    }
}
