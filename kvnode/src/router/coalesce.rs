//! The lock around the [calls that callers can share](kvcore::routing::shared).

use kvcore::routing::shared::{Calls, SharedCalls};
use parking_lot::Mutex;

#[derive(Debug)]
pub(super) struct Coalesced<K, V>(Mutex<Calls<K, V>>);

impl<K, V> Default for Coalesced<K, V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Send, V: Send> SharedCalls<K, V> for Coalesced<K, V> {
    fn with<T>(&self, access: impl FnOnce(&mut Calls<K, V>) -> T) -> T {
        access(&mut self.0.lock())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::{Duration, Instant};

    use futures_util::FutureExt;
    use futures_util::future::join_all;
    use kvcore::routing::shared;
    use kvcore::transaction::runtime::{Observation, Runtime};
    use kvcore::{Faults, Level};
    use tokio::sync::Notify;
    use tokio::time::{sleep, timeout};

    use super::*;

    struct Tokio;

    impl Runtime for Tokio {
        fn now(&self) -> Instant {
            Instant::now()
        }

        fn sleep_until(&self, at: Instant) -> impl Future<Output = ()> + Send {
            tokio::time::sleep_until(at.into())
        }

        fn scaled(&self, time: Duration) -> Duration {
            time
        }

        fn level(&self) -> Level {
            Level::NEWEST
        }

        fn faults(&self) -> Faults {
            Faults::NONE
        }

        fn observe(&self, _: Observation) {}
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_response_is_never_older_than_its_request() {
        let coalesced = Coalesced::default();
        let clock = AtomicU64::new(0);
        let sent = AtomicU64::new(0);
        let call = async |caller: u64| {
            for _ in 0..200 {
                let requested_at = clock.fetch_add(1, Ordering::SeqCst);
                let response = shared::call(&Tokio, &coalesced, &"key", async {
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
        assert!(coalesced.0.lock().is_empty());
    }

    #[tokio::test]
    async fn a_caller_does_not_join_a_call_that_has_been_sent() {
        let coalesced = Coalesced::default();
        let mut hung = Box::pin(shared::call(&Tokio, &coalesced, &1, std::future::pending()));
        assert_eq!(hung.as_mut().now_or_never(), None::<&str>);

        let (sent, responded) = (Notify::new(), Notify::new());
        let earlier = shared::call(&Tokio, &coalesced, &1, async {
            sent.notify_one();
            responded.notified().await;
            "old"
        });
        let later = async {
            sent.notified().await;
            responded.notify_one();
            shared::call(&Tokio, &coalesced, &1, async { "new" }).await
        };
        assert_eq!(tokio::join!(earlier, later), ("old", "new"));
    }

    #[tokio::test]
    async fn another_caller_sends_when_the_sender_is_canceled() {
        let coalesced = Coalesced::default();
        // While a request is in flight, the next two callers share one request.
        let mut in_flight = Box::pin(shared::call(&Tokio, &coalesced, &1, std::future::pending()));
        let mut sender =
            Box::pin(shared::call(&Tokio, &coalesced, &1, async { "from the sender" }));
        let mut waiter =
            Box::pin(shared::call(&Tokio, &coalesced, &1, async { "from the waiter" }));
        assert_eq!(in_flight.as_mut().now_or_never(), None::<&str>);
        assert_eq!(sender.as_mut().now_or_never(), None);
        assert_eq!(waiter.as_mut().now_or_never(), None);
        drop(sender);
        assert_eq!(timeout(Duration::from_secs(20), waiter).await, Ok("from the waiter"));
        drop(in_flight);
        assert!(coalesced.0.lock().is_empty());
    }
}
