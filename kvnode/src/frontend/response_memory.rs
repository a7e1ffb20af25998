//! Admits the values of one response to the response buffer.
//!
//! A value's size is known only after it has been read. A value that does not fit is dropped, and
//! read again once memory is available. A waiting request therefore holds no value.
//!
//! A response that holds memory abandons its stalled reads while other requests wait for memory.

use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvapi::batch::BATCH_BYTES_MAX;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::sleep;

use super::limits::{ClientLimits, LARGE_RESPONSE_BYTES};
use crate::runtime::memory::{Permit, Pool};
use crate::runtime::response_reservation::ResponseReservation;

/// Maximum number of retries of a read when another node has no memory to send the value.
const RETRIES_MAX: usize = 4;
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// A response has stalled if it holds memory and no value has arrived for this long.
const STALLED_AFTER: Duration = Duration::from_secs(1);
/// How often a pending read checks for a stall.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The memory of a response that is being assembled.
#[derive(Debug)]
pub struct ResponseMemory<'a> {
    quota: &'a Pool,
    value_bytes_max: usize,
    deadline: Instant,
    /// The number of values that the response will have.
    values: usize,
    state: Mutex<State>,
    /// Concurrent reads share one wait. Waiting again while holding memory could deadlock.
    waited: OnceCell<()>,
}

#[derive(Debug, Default)]
struct State {
    /// `None` while the response is small.
    share: Option<Permit>,
    /// When the response got its share, or last added a value after that.
    progress_at: Option<Instant>,
    bytes: usize,
    values: usize,
}

impl<'a> ResponseMemory<'a> {
    /// Creates the state for a response with `values` values.
    pub fn new(quota: &'a Pool, limits: &ClientLimits, values: usize, deadline: Instant) -> Self {
        let state = Mutex::default();
        let waited = OnceCell::new();
        Self { quota, value_bytes_max: limits.value_bytes_max, deadline, values, state, waited }
    }

    /// Reads a value and reserves memory for it.
    ///
    /// `size` returns the value's size, or `None` if the read was rejected as overloaded and should
    /// be retried. This function returns `None` if no memory is available before the deadline, or
    /// if the read was abandoned.
    pub async fn read<T, F: Future<Output = T>>(
        &self,
        read: impl Fn() -> F,
        size: impl Fn(&T) -> Option<usize>,
    ) -> Option<T> {
        let mut has_waited = false;
        let mut retries = 0;
        loop {
            let missing = {
                let value = tokio::select! {
                    biased;
                    value = read() => value,
                    () = self.stalled() => return None,
                };
                let is_late = || Instant::now() + RETRY_PAUSE >= self.deadline;
                match size(&value) {
                    Some(bytes) if self.try_add(bytes) => return Some(value),
                    None if retries == RETRIES_MAX || is_late() => return Some(value),
                    missing => missing,
                }
            };

            match missing {
                Some(_) if has_waited => return None,
                Some(_) => has_waited = true,
                None => {
                    retries += 1;
                    Box::pin(sleep(RETRY_PAUSE)).await;
                }
            }

            // Boxed to keep the future of a get small.
            if !Box::pin(self.wait(missing.unwrap_or(self.value_bytes_max))).await {
                return None;
            }
        }
    }

    /// Adds the only value of a response, for which `share` was reserved. Returns whether it fits.
    pub fn adopt(&self, share: Permit, bytes: usize) -> bool {
        self.state.lock().share = Some(share).filter(|share| share.bytes() > 0);
        let fits = self.try_add(bytes);
        self.state.lock().share.take_if(|_| !fits);
        fits
    }

    /// Returns a reservation for [`ResponseMemory::adopt`], if the response has only one value.
    pub fn reservation(&self) -> Option<Arc<ResponseReservation>> {
        (self.values == 1).then(|| ResponseReservation::new(self.quota))
    }

    /// Returns a reservation for values that are on their way, and will be added afterward.
    pub fn transit(&self) -> Arc<ResponseReservation> {
        ResponseReservation::new(self.quota)
    }

    /// Returns the total size of the values read so far.
    pub fn bytes(&self) -> usize {
        self.state.lock().bytes
    }

    /// Returns the memory reserved for the values, or `None` for a small response.
    pub fn into_share(self) -> Option<Permit> {
        let State { share, bytes, .. } = self.state.into_inner();
        let mut share = share?;
        share.shrink_to(bytes);
        Some(share)
    }

    /// Returns once the response has stalled while holding memory that other requests wait for, for
    /// example on a key of an unavailable partition.
    async fn stalled(&self) {
        if self.values <= 1 {
            return pending().await;
        }
        loop {
            Box::pin(sleep(CHECK_INTERVAL)).await;
            if self.is_stalled() {
                return;
            }
        }
    }

    fn is_stalled(&self) -> bool {
        let state = self.state.lock();
        state.progress_at.is_some_and(|at| at.elapsed() >= STALLED_AFTER)
            && state.share.as_ref().is_some_and(Permit::is_contended)
    }

    fn try_add(&self, bytes: usize) -> bool {
        let mut state = self.state.lock();
        let total = state.bytes + bytes;
        if total >= LARGE_RESPONSE_BYTES {
            if state.share.is_none() {
                state.share = self.quota.try_admit(self.estimate(&state, bytes));
            }
            let fits = |share: &mut Permit| total <= share.bytes() || share.overdraw_to(total);
            if !state.share.as_mut().is_some_and(fits) {
                return false;
            }
            state.progress_at = Some(Instant::now());
        }
        state.bytes = total;
        state.values += 1;
        true
    }

    /// Waits for a share, unless the response already has one. Returns whether the response has a
    /// share afterward.
    async fn wait(&self, bytes: usize) -> bool {
        self.waited.get_or_init(|| self.reserve(bytes)).await;
        self.state.lock().share.is_some()
    }

    async fn reserve(&self, bytes: usize) {
        let estimate = {
            let state = self.state.lock();
            state.share.is_none().then(|| self.estimate(&state, bytes))
        };
        let Some(estimate) = estimate else { return };
        if let Some(share) = self.quota.admit(estimate, self.deadline).await {
            let mut state = self.state.lock();
            state.share = Some(share);
            state.progress_at = Some(Instant::now());
        }
    }

    /// Estimates the size of the whole response from the average size of the values so far,
    /// including the next one.
    fn estimate(&self, state: &State, next_bytes: usize) -> usize {
        let total = state.bytes + next_bytes;
        let average = total.div_ceil(state.values + 1);
        average.saturating_mul(self.values).min(BATCH_BYTES_MAX).max(total)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::FutureExt;

    use super::*;

    const MIB: usize = 1 << 20;

    fn far_deadline() -> Instant {
        Instant::now() + Duration::from_secs(60)
    }

    #[tokio::test]
    async fn a_value_that_does_not_fit_is_dropped_and_read_again() {
        let quota = Pool::new(4 * MIB);
        let value = Arc::new(());
        let full = quota.take(4 * MIB).unwrap();
        let memory = ResponseMemory::new(&quota, &ClientLimits::default(), 3, far_deadline());
        let read = || std::future::ready(Arc::clone(&value));
        let mut reading = Box::pin(memory.read(read, |_| Some(MIB)));
        assert!(reading.as_mut().now_or_never().is_none());
        assert_eq!(Arc::strong_count(&value), 1, "the waiting read holds the value");
        drop(full);
        assert!(reading.await.is_some());
        assert_eq!(quota.used(), 3 * MIB, "the other values are expected to be as large");
        assert_eq!(memory.into_share().unwrap().bytes(), MIB);
    }

    #[tokio::test]
    async fn a_stalled_read_is_abandoned_while_another_request_waits() {
        let quota = Pool::new(4 * MIB);
        let memory = ResponseMemory::new(&quota, &ClientLimits::default(), 2, far_deadline());
        assert!(memory.read(|| std::future::ready(()), |_| Some(2 * MIB)).await.is_some());
        let mut other = Box::pin(quota.admit(MIB, far_deadline()));
        assert!(other.as_mut().now_or_never().is_none());
        assert!(memory.read(pending::<()>, |_| Some(0)).await.is_none());
        drop(memory);
        assert!(other.await.is_some());
    }

    #[tokio::test]
    async fn an_overloaded_read_is_retried_a_few_times() {
        let quota = Pool::new(4 * MIB);
        let reads = Cell::new(0);
        let memory = ResponseMemory::new(&quota, &ClientLimits::default(), 1, far_deadline());
        let read = || std::future::ready(reads.replace(reads.get() + 1));
        assert_eq!(memory.read(read, |_| None).await, Some(RETRIES_MAX));
    }
}
