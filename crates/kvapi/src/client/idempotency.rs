//! Idempotency keys, chosen by the caller or at random.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use http::{HeaderMap, HeaderValue};

use super::ClientError;
use crate::headers::{IDEMPOTENCY_KEY, KV_IDEMPOTENCY_WINDOW};

const BYTES_MAX: usize = 64;
/// The default window of a caller's key, the same as in the HTTP API.
const WINDOW_DEFAULT: Duration = Duration::from_secs(600);
/// The window of a random key, which only the retries of one call use.
const WINDOW_OF_CALL: Duration = Duration::from_secs(60);
const WINDOW_MAX: Duration = Duration::from_secs(24 * 3600);

/// Identifies a write, so that you can retry it after an unknown outcome or a crash. See
/// [`Client::with_idempotency_key`](super::Client::with_idempotency_key).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdempotencyKey {
    text: String,
    window: Duration,
}

impl IdempotencyKey {
    /// Creates a key of 1 to 64 visible ASCII characters, which the cluster keeps for ten minutes.
    ///
    /// # Errors
    /// [`ClientError::Argument`] for any other text.
    pub fn new(text: impl Into<String>) -> Result<Self, ClientError> {
        let text = text.into();
        let is_visible = text.bytes().all(|byte| byte.is_ascii_graphic());
        if !is_visible || !(1..=BYTES_MAX).contains(&text.len()) {
            let reason = format!(
                "invalid idempotency key {text:?}: expected 1 to {BYTES_MAX} visible ASCII characters"
            );
            return Err(ClientError::Argument { reason });
        }
        Ok(Self { text, window: WINDOW_DEFAULT })
    }

    /// Sets how long the cluster keeps the key. The client rounds the window up to whole seconds,
    /// and to twice its deadline, so that the window covers the client's own retries.
    ///
    /// # Errors
    /// [`ClientError::Argument`] if the window is zero or longer than a day.
    pub fn with_window(self, window: Duration) -> Result<Self, ClientError> {
        if window.is_zero() || window > WINDOW_MAX {
            let reason = format!(
                "invalid idempotency window {window:?}: expected more than zero and at most one day"
            );
            return Err(ClientError::Argument { reason });
        }
        Ok(Self { window, ..self })
    }

    /// The text of the key.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Creates a unique key for the retries of one call. It starts with the time, so that nodes store and
    /// remove their records in order, and rarely read the disk for them.
    pub(crate) fn for_one_call() -> Self {
        let random = || RandomState::new().hash_one(0u8);
        let text = format!(
            "{:08x}{:08x}{:016x}",
            crate::moment::now_ms() as u32,
            random() as u32,
            random()
        );
        Self { text, window: WINDOW_OF_CALL }
    }

    /// Sets the headers of a call that may be retried for as long as `deadline`.
    pub(super) fn add_to(&self, headers: &mut HeaderMap, deadline: Duration) {
        let window = self.window.max(deadline.saturating_mul(2)).min(WINDOW_MAX);
        let seconds = window.as_secs() + u64::from(window.subsec_nanos() > 0);
        let text = HeaderValue::from_str(&self.text).expect("visible ASCII is legal in headers");
        headers.insert(IDEMPOTENCY_KEY, text);
        headers.insert(KV_IDEMPOTENCY_WINDOW, HeaderValue::from(seconds));
    }
}
