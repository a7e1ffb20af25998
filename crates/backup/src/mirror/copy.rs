//! Copies individual keys with their current values.

use std::collections::HashSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, TryStreamExt};
use kvapi::batch::{BatchOp, BatchRequest, OpKind, OpResult, TtlField};
use kvapi::paths::encode_key64;
use kvapi::{ErrorKind, GetOptions, Ttl, bulk};
use retry::Backoff;
use tokio::time::sleep;

use super::{Mirror, Side};
use crate::{Error, Observer};

/// Number of keys that are read in one request.
const KEYS_PER_BATCH: usize = 200;
/// Number of batches that are copied concurrently.
const CONCURRENT_BATCHES: usize = 8;
/// The shortest window of a write's idempotency key.
const IDEMPOTENCY_WINDOW_MIN: Duration = Duration::from_secs(60);

impl Mirror {
    /// Copies the current state of these keys from the source to the destination.
    pub(super) async fn copy(&self, keys: HashSet<Bytes>) -> Result<(), Error> {
        let keys: Vec<Bytes> = keys.into_iter().collect();
        stream::iter(keys.chunks(KEYS_PER_BATCH).map(Ok))
            .try_for_each_concurrent(CONCURRENT_BATCHES, async |keys| {
                let read = async || self.read(keys).await;
                let ops = with_retries(&self.from, self.observer.as_ref(), read).await?;
                self.write(ops).await
            })
            .await
    }

    /// Writes to the destination, and retries through any outage.
    pub(super) async fn write(&self, ops: Vec<BatchOp>) -> Result<(), Error> {
        let write = async || Ok(bulk::execute(&self.writer(), ops.clone()).await?);
        with_retries(&self.to, self.observer.as_ref(), write).await
    }

    /// Reads these keys from the source, and returns the puts and deletes that reproduce them in
    /// the destination.
    async fn read(&self, keys: &[Bytes]) -> Result<Vec<BatchOp>, Error> {
        let client = self.from.client();
        let ops = keys.iter().map(|key| bulk::op(OpKind::Get, key)).collect();
        let response = client.batch(&BatchRequest { ops, atomic: false }).await?;
        let mut ops = Vec::with_capacity(keys.len());
        for (key, found) in keys.iter().zip(response.results) {
            ops.push(match found.status {
                200 => put(key, found),
                404 => bulk::op(OpKind::Delete, key),
                // The value did not fit in the batch response, so read it separately.
                413 => match client.get(key, GetOptions::default()).await?.into_value() {
                    None => bulk::op(OpKind::Delete, key),
                    Some(value) => BatchOp {
                        value_b64: Some(encode_key64(&value.bytes)),
                        content_type: Some(value.content_type),
                        ttl: ttl_until(value.expires_at_ms),
                        ..bulk::op(OpKind::Put, key)
                    },
                },
                _ => {
                    bulk::succeeded(found)?;
                    let message = "unexpected response to a read from the source cluster";
                    return Err(Error::other(message));
                }
            });
        }
        Ok(ops)
    }
}

fn put(key: &[u8], found: OpResult) -> BatchOp {
    let OpResult { value, value_b64, content_type, expires_at_ms, .. } = found;
    let value_b64 = value.map(|text| encode_key64(text.as_bytes())).or(value_b64);
    let ttl = ttl_until(expires_at_ms);
    BatchOp { value_b64, content_type, ttl, ..bulk::op(OpKind::Put, key) }
}

/// Converts an expiry time to the `ttl` field of an operation.
pub fn ttl_until(expires_at_ms: Option<u64>) -> Option<TtlField> {
    expires_at_ms.map(|at_ms| TtlField::Text(Ttl::Until(at_ms).to_string()))
}

/// Retries transient failures indefinitely. A mirror can run for days, during which nodes fail and
/// restart.
async fn with_retries<T>(
    side: &Side,
    observer: &dyn Observer,
    attempt: impl AsyncFn() -> Result<T, Error>,
) -> Result<T, Error> {
    let cluster = &side.name;
    let mut is_reported = false;
    let mut backoff = Backoff::JOB;
    loop {
        let error = match attempt().await {
            Ok(done) => return Ok(done),
            Err(error) => error,
        };
        let pause = match error.kind {
            ErrorKind::Unavailable => backoff.next_delay(),
            // Wait until the write cannot be applied anymore, so that it does not overwrite a later
            // write.
            ErrorKind::OutcomeUnknown => unknown_outcome_wait(side.client().deadline()),
            _ => {
                let message = format!("{cluster}: {}", error.message);
                return Err(Error { message, ..error });
            }
        };
        if !std::mem::replace(&mut is_reported, true) {
            observer.note(&format!("waiting for {cluster}: {}", error.message));
        }
        sleep(pause).await;
    }
}

/// How long a write with an unknown outcome may still be applied: the window of its idempotency
/// key, which the client extends to twice its deadline.
fn unknown_outcome_wait(deadline: Duration) -> Duration {
    IDEMPOTENCY_WINDOW_MIN.max(deadline.saturating_mul(2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_after_an_unknown_outcome_covers_a_long_deadline() {
        let wait = |seconds| unknown_outcome_wait(Duration::from_secs(seconds)).as_secs();
        assert_eq!((wait(5), wait(300)), (60, 600));
    }
}
