//! Decides whether a request to a node shares a [multiplexed stream](super::multiplexed_stream) or
//! gets a connection to itself, and opens the stream.
//!
//! A stream is opened only when two calls to the node overlap. A request leaves the stream for a
//! connection of its own only if the node has certainly not executed it, or if it is a read.

use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request};
use tokio::time::{Instant, timeout_at};

use super::exchange::{Exchange, exchange};
use super::multiplexed_stream::{Delivery, StreamHandle};
use super::pool::NodePool;
use crate::multiplex::{PART_BYTES_MAX, fits};

/// Delay before a stream is opened again after a failure. It doubles up to the maximum.
const REOPEN_DELAY_MIN: Duration = Duration::from_secs(1);
const REOPEN_DELAY_MAX: Duration = Duration::from_secs(60);
/// A large value is read twice if its get was multiplexed. So after each large value, this many
/// more gets bypass the stream, up to the maximum.
const BYPASSES_PER_LARGE_VALUE: u32 = 8;
const BYPASSES_MAX: u32 = 256;

/// The multiplexing state of one node.
#[derive(Debug, Default)]
pub(super) struct Multiplexer {
    state: Mutex<State>,
    /// Number of key requests in progress, multiplexed or not.
    calls: AtomicUsize,
    /// Number of future gets that bypass the stream.
    bypasses: AtomicU32,
}

#[derive(Debug, Default)]
struct State {
    stream: Option<Arc<StreamHandle>>,
    /// After a stream has failed to open: the last delay, and when it ends.
    backoff: Option<(Duration, Instant)>,
}

/// Counts a call in [`Multiplexer::calls`] until it is dropped.
struct CallGuard<'a>(&'a AtomicUsize);

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Like [`exchange`], for a single-key request that may share a stream with other requests.
pub(super) async fn exchange_multiplexed(
    pool: &Arc<NodePool>,
    mut request: Request<Bytes>,
    connect_timeout: Duration,
    deadline: Instant,
) -> Exchange {
    let multiplexer = pool.multiplexer();
    let is_concurrent = multiplexer.calls.fetch_add(1, Ordering::Relaxed) > 0;
    let _guard = CallGuard(&multiplexer.calls);
    let is_get = request.method() == Method::GET;
    let expects_large_value = is_get && multiplexer.take_bypass();
    if !expects_large_value
        && fits(&request)
        && let Some(stream) = multiplexer.stream(pool, is_concurrent, connect_timeout)
    {
        let broken = |reason: &str| Exchange::Broken(format!("{}: {reason}", pool.authority()));
        match timeout_at(deadline, stream.submit(request, deadline)).await {
            Ok(Ok(Delivery::Response(response))) => return Exchange::Responded(response),
            Ok(Ok(Delivery::Returned(returned))) => request = returned,
            Ok(Ok(Delivery::Broken(reason))) => return broken(&reason),
            Ok(Err(_)) => return broken("the connection was closed"),
            Err(_) => return broken("no response before the deadline"),
        }
    }
    let result = exchange(pool, &request, connect_timeout, deadline).await;
    if is_get
        && let Exchange::Responded(response) = &result
        && response.body().len() > PART_BYTES_MAX
    {
        multiplexer.record_large_value();
    }
    result
}

impl Multiplexer {
    /// Returns the stream, which may still be opening. Opens a stream if `may_open` is true.
    fn stream(
        &self,
        pool: &Arc<NodePool>,
        may_open: bool,
        connect_timeout: Duration,
    ) -> Option<Arc<StreamHandle>> {
        let mut state = self.lock();
        if let Some(closed) = state.stream.take_if(|stream| stream.is_closed()) {
            let doubled = |(delay, _): (Duration, _)| (delay * 2).min(REOPEN_DELAY_MAX);
            let delay = state.backoff.map_or(REOPEN_DELAY_MIN, doubled);
            state.backoff = (!closed.has_opened()).then(|| (delay, Instant::now() + delay));
        }
        if state.stream.is_none()
            && may_open
            && state.backoff.is_none_or(|(_, until)| until <= Instant::now())
        {
            // After a failure, this attempt will probably fail too, so no call waits for it.
            let may_queue = state.backoff.is_none();
            state.stream = Some(StreamHandle::open(Arc::clone(pool), connect_timeout, may_queue));
        }
        state.stream.clone()
    }

    /// Counts a get when it starts, so that a burst does not open a connection for every get.
    fn take_bypass(&self) -> bool {
        let take = |left: u32| left.checked_sub(1);
        self.bypasses.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok()
    }

    fn record_large_value(&self) {
        let add = |left: u32| Some((left + BYPASSES_PER_LARGE_VALUE).min(BYPASSES_MAX));
        let _ = self.bypasses.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
