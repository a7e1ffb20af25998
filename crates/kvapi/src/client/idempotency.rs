//! Idempotency keys, chosen by the caller or at random.

use std::hash::{BuildHasher, RandomState};
use std::ops::RangeInclusive;
use std::time::Duration;

use http::{HeaderMap, HeaderValue};

use super::{Client, ClientError};
use crate::headers::{IDEMPOTENCY_KEY, KV_IDEMPOTENCY_WINDOW};
use crate::stamp::{Stamp, TimelineTime, unsigned};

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
    /// Creates a key of 1 to 64 visible ASCII characters, which the cluster keeps for ten minutes. The
    /// text of a [generated key](Client::generate_idempotency_key) yields that key, with its window.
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
        let embedded = parse_stamped(&text).map(|(stamp, _)| stamp.lifetime_ms.into());
        Ok(Self { text, window: embedded.map_or(WINDOW_DEFAULT, Duration::from_millis) })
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
    #[must_use]
    pub fn for_one_call() -> Self {
        let text = format!(
            "{:08x}{:08x}{:016x}",
            crate::moment::now_ms() as u32,
            random() as u32,
            random()
        );
        Self { text, window: WINDOW_OF_CALL }
    }

    /// Returns the stamp that a generated key embeds.
    pub(super) fn stamp(&self) -> Option<Stamp> {
        Some(parse_stamped(&self.text)?.0)
    }

    /// Returns for how long the attempts of a call with this deadline may take effect. A replay keeps the
    /// record for as long, so it is less than the window of a caller's key.
    pub(super) fn lifetime(&self, deadline: Duration) -> Duration {
        self.window_for(deadline).min(WINDOW_OF_CALL.max(deadline.saturating_mul(2)))
    }

    /// Sets the headers of a call that may be retried for as long as `deadline`.
    pub(super) fn add_to(&self, headers: &mut HeaderMap, deadline: Duration) {
        let text = parse_stamped(&self.text).map_or(self.as_str(), |(_, sent)| sent);
        let text = HeaderValue::from_str(text).expect("visible ASCII is legal in headers");
        let seconds = self.window_for(deadline).as_secs();
        headers.insert(IDEMPOTENCY_KEY, text);
        headers.insert(KV_IDEMPOTENCY_WINDOW, HeaderValue::from(seconds));
    }

    fn window_for(&self, deadline: Duration) -> Duration {
        let window = self.window.max(deadline.saturating_mul(2)).min(WINDOW_MAX);
        Duration::from_secs(window.as_secs() + u64::from(window.subsec_nanos() > 0))
    }
}

impl Client {
    /// Generates an idempotency key for a write that you may want to repeat, also from another process.
    ///
    /// The key embeds the cluster's current time. After `window`, a write with this key is not applied,
    /// and returns [`ClientError::Unknown`]. Below feature level 19, it is an ordinary random key.
    ///
    /// # Errors
    /// [`ClientError::Argument`] if the window is zero or longer than a day. Otherwise it fails like a read.
    pub async fn generate_idempotency_key(
        &self,
        window: Duration,
    ) -> Result<IdempotencyKey, ClientError> {
        let key = IdempotencyKey::for_one_call().with_window(window)?;
        let time = TimelineTime::of_response(&self.ring_headers().await?);
        let Some(TimelineTime { timeline, time_ms }) = time else { return Ok(key) };

        let window = key.window_for(self.deadline);
        let text =
            format!("{time_ms:011x}.{timeline:08x}.{:x}.{:016x}", window.as_secs(), random());
        IdempotencyKey::new(text)?.with_window(window)
    }
}

/// Parses `TIME.TIMELINE.WINDOW.RANDOM`, in hexadecimal. Returns the stamp, and the key to send. The Python
/// client writes `~` before a random part that it has already sent as the key.
fn parse_stamped(text: &str) -> Option<(Stamp, &str)> {
    let (fields, random) = text.rsplit_once(['.', '~'])?;
    let (sent, random_digits) = if text.contains('~') { (random, 32) } else { (text, 16) };
    if random.len() != random_digits || !random.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }

    let mut fields = fields.splitn(3, '.');
    let mut field = |digits: RangeInclusive<usize>| {
        unsigned(fields.next().filter(|field| digits.contains(&field.len()))?, 16)
    };
    let time_ms = field(11..=15)?;
    let timeline = field(8..=8)?.try_into().ok()?;
    let lifetime_ms = (field(1..=5)? * 1000).try_into().ok()?;
    Some((Stamp { first_attempt: TimelineTime { timeline, time_ms }, lifetime_ms }, sent))
}

fn random() -> u64 {
    RandomState::new().hash_one(0u8)
}
