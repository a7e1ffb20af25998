//! Coalesces concurrent identical calls: one caller sends the call, and the others share its response.
//!
//! A caller joins only a call that has not been sent yet, so the response is as fresh as if the caller had
//! sent its own.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use futures_channel::oneshot::{self, Receiver, Sender};

use crate::transaction::runtime::{Runtime, timeout_at};

/// A call is sent when the previous call completes, or after this long, since that one may hang.
const IN_FLIGHT_WAIT_MAX: Duration = Duration::from_millis(10);

/// A node's lock around its [`Calls`].
pub trait SharedCalls<K, V>: Sync {
    fn with<T>(&self, access: impl FnOnce(&mut Calls<K, V>) -> T) -> T;
}

/// The calls in progress, by key.
#[derive(Debug)]
pub struct Calls<K, V>(HashMap<K, Lane<V>>);

#[derive(Debug)]
struct Lane<V> {
    in_flight: usize,
    unsent: Option<Unsent<V>>,
}

#[derive(Debug)]
struct Unsent<V> {
    /// Dropped when a call in flight ends.
    turn: Option<Sender<()>>,
    joined: Vec<Sender<V>>,
}

enum Role<V> {
    /// Nothing is in flight, so the caller sends immediately.
    First,
    /// The caller sends once this channel closes.
    Next(Receiver<()>),
    Joined(Receiver<V>),
}

/// Removes a sender's call from its lane, also if the sender is cancelled.
struct Sending<'a, K: Hash + Eq, V, S: SharedCalls<K, V>> {
    calls: &'a S,
    key: &'a K,
    /// The callers that share the response. `None` until the call is sent.
    joined: Option<Vec<Sender<V>>>,
}

/// Returns the response to `request`, or to an identical call that is sent after this function starts.
pub async fn call<K: Hash + Eq + Clone, V: Clone>(
    runtime: &impl Runtime,
    calls: &impl SharedCalls<K, V>,
    key: &K,
    request: impl Future<Output = V>,
) -> V {
    let mut sending = loop {
        match calls.with(|calls| calls.enter(key)) {
            Role::First => break Sending { calls, key, joined: Some(Vec::new()) },
            Role::Next(turn) => {
                let mut sending = Sending { calls, key, joined: None };
                timeout_at(runtime, runtime.now() + IN_FLIGHT_WAIT_MAX, turn).await;
                sending.joined = Some(calls.with(|calls| calls.send(key)));
                break sending;
            }
            // If the sender is cancelled, this caller starts over.
            Role::Joined(response) => {
                if let Ok(response) = response.await {
                    return response;
                }
            }
        }
    };

    let response = request.await;
    for caller in sending.joined.iter_mut().flat_map(std::mem::take) {
        let _ = caller.send(response.clone());
    }
    response
}

impl<K, V> Default for Calls<K, V> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<K: Hash + Eq, V> Calls<K, V> {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn enter(&mut self, key: &K) -> Role<V>
    where
        K: Clone,
    {
        let Some(lane) = self.0.get_mut(key) else {
            self.0.insert(key.clone(), Lane { in_flight: 1, unsent: None });
            return Role::First;
        };

        assert!(lane.in_flight > 0 || lane.unsent.is_some(), "an idle lane is removed");

        if let Some(unsent) = &mut lane.unsent {
            let (sender, response) = oneshot::channel();
            unsent.joined.push(sender);
            return Role::Joined(response);
        }

        let (sender, turn) = oneshot::channel();
        lane.unsent = Some(Unsent { turn: Some(sender), joined: Vec::new() });
        Role::Next(turn)
    }

    /// From this point on, no caller can join the call.
    fn send(&mut self, key: &K) -> Vec<Sender<V>> {
        let lane = self.0.get_mut(key).expect("the sender keeps its lane");
        lane.in_flight += 1;
        lane.unsent.take().expect("only its sender removes an unsent call").joined
    }

    fn end(&mut self, key: &K, is_sent: bool) {
        let lane = self.0.get_mut(key).expect("the sender keeps its lane");
        if is_sent {
            assert!(lane.in_flight > 0, "a call that was sent is counted until it ends");
            lane.in_flight -= 1;
            lane.unsent.iter_mut().for_each(|unsent| unsent.turn = None);
        } else {
            lane.unsent = None;
        }

        if lane.in_flight == 0 && lane.unsent.is_none() {
            self.0.remove(key);
        }
    }
}

impl<K: Hash + Eq, V, S: SharedCalls<K, V>> Drop for Sending<'_, K, V, S> {
    fn drop(&mut self) {
        self.calls.with(|calls| calls.end(self.key, self.joined.is_some()));
    }
}
