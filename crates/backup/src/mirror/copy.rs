//! Copies individual keys with their current values, and writes to the destination.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use backup_format::{Item, Position};
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, TryStreamExt};
use kvapi::batch::{BatchOp, BatchRequest, OpKind, OpResult, TtlField};
use kvapi::paths::encode_key64;
use kvapi::{ErrorKind, GetOptions, Ttl, bulk};
use retry::Backoff;
use tokio::time::sleep;

use super::changes::Changes;
use super::keys::Keys;
use super::{Mirror, Side};
use crate::restore::encode_records;
use crate::{Error, Observer};

/// Number of keys that are read in one request.
const KEYS_PER_BATCH: usize = 200;
/// Number of batches that are copied concurrently.
const CONCURRENT_BATCHES: usize = 8;
/// Approximate size in bytes of the records in one write to the destination.
pub const WRITE_BATCH_BYTES: usize = 1 << 20;
/// The shortest window of a write's idempotency key.
const IDEMPOTENCY_WINDOW_MIN: Duration = Duration::from_secs(60);

/// The result of reading a batch of keys.
struct Read {
    /// The puts that reproduce the existing keys in the destination.
    ops: Vec<BatchOp>,
    /// The keys that do not exist.
    missing: Vec<Bytes>,
    /// The keys whose values did not fit in the response.
    omitted: Vec<Bytes>,
}

impl Mirror {
    /// Copies the current state of the next keys, about `count_max` at most, from the source to the
    /// destination. Returns their number.
    pub(super) async fn copy(
        &self,
        keys: &mut Keys,
        count_max: usize,
        changes: &Changes,
    ) -> Result<usize, Error> {
        let removed = Arc::clone(&keys.removed);
        let is_removed = |key: &[u8]| removed.contains(key) || changes.has_removal_of(key);

        let mut count = 0;
        let mut copies = FuturesUnordered::new();
        while count < count_max && !keys.is_exhausted() {
            let batch = keys.next_batch(KEYS_PER_BATCH)?;
            count += batch.len();
            copies.push(self.copy_batch(batch, &is_removed));
            if copies.len() == CONCURRENT_BATCHES {
                copies.try_next().await?;
            }
        }
        copies.try_collect::<()>().await?;
        Ok(count)
    }

    /// Writes to the destination, and retries through any outage.
    pub(super) async fn write(&self, ops: Vec<BatchOp>) -> Result<(), Error> {
        self.has_written.fetch_or(!ops.is_empty(), Ordering::SeqCst);
        let write = || async { Ok(bulk::execute(&self.writer(), ops.clone()).await?) };
        with_retries(&self.to, self.observer.as_ref(), write).await
    }

    /// Like [`Mirror::write`], for records of one partition of the destination. They are stored as a
    /// restore stores them, which costs a fraction of a batch.
    pub(super) async fn write_records(&self, mut records: Vec<Item>) -> Result<(), Error> {
        if !self.to.restores_in_order {
            return self.write(records.iter().map(put_record).collect()).await;
        }

        // Position order is random to RocksDB.
        records.sort_unstable_by(|one, other| one.key().cmp(other.key()));
        let Some(first) = records.first() else { return Ok(()) };
        let body = encode_records(&records);

        self.has_written.store(true, Ordering::SeqCst);
        let write =
            || async { Ok(self.writer().restore_in_order(first.key(), body.clone()).await?) };
        with_retries(&self.to, self.observer.as_ref(), write).await
    }

    /// `is_removed` returns whether the watch has reported the removal of a key.
    async fn copy_batch(
        &self,
        keys: Vec<Bytes>,
        is_removed: &impl Fn(&[u8]) -> bool,
    ) -> Result<(), Error> {
        let observer = self.observer.as_ref();
        let Read { mut ops, mut missing, omitted } =
            with_retries(&self.from, observer, || self.read(&keys)).await?;
        ops.extend(missing.extract_if(.., |key| is_removed(key)).map(|key| delete(&key)));
        self.write(ops).await?;

        // Together, these values may take gigabytes.
        let mut ops = Vec::new();
        let mut bytes = 0;
        for key in &omitted {
            let Some(op) = with_retries(&self.from, observer, || self.read_one(key)).await? else {
                missing.push(key.clone());
                continue;
            };
            bytes += op.value_b64.as_ref().map_or(0, String::len);
            ops.push(op);
            if bytes >= WRITE_BATCH_BYTES {
                self.write(std::mem::take(&mut ops)).await?;
                bytes = 0;
            }
        }

        // A key that has vanished without an event may have been discarded.
        let vanished = missing.iter().filter(|key| !is_removed(key));
        let positions: Vec<_> = vanished.map(|key| Position::of(key)).collect();
        self.check_discards(positions).await?;

        ops.extend(missing.iter().map(|key| delete(key)));
        self.write(ops).await
    }

    async fn read(&self, keys: &[Bytes]) -> Result<Read, Error> {
        let ops = keys.iter().map(|key| bulk::op(OpKind::Get, key)).collect();
        let response = self.from.client().batch(&BatchRequest { ops, atomic: false }).await?;

        let mut read =
            Read { ops: Vec::with_capacity(keys.len()), missing: Vec::new(), omitted: Vec::new() };
        for (key, found) in keys.iter().zip(response.results) {
            match found.status {
                200 => read.ops.push(put(key, found)),
                404 => read.missing.push(key.clone()),
                413 => read.omitted.push(key.clone()),
                _ => {
                    bulk::succeeded(found)?;
                    let message = "unexpected response to a read from the source cluster";
                    return Err(Error::other(message));
                }
            }
        }
        Ok(read)
    }

    /// Returns the put that reproduces a key in the destination, or `None` if the key does not exist.
    async fn read_one(&self, key: &[u8]) -> Result<Option<BatchOp>, Error> {
        let found = self.from.client().get(key, GetOptions::default()).await?;
        let Some(value) = found.into_value() else { return Ok(None) };
        Ok(Some(BatchOp {
            value_b64: Some(encode_key64(&value.bytes)),
            content_type: Some(value.content_type),
            ttl: ttl_until(value.expires_at_ms),
            ..bulk::op(OpKind::Put, key)
        }))
    }
}

fn delete(key: &[u8]) -> BatchOp {
    bulk::op(OpKind::Delete, key)
}

fn put(key: &[u8], found: OpResult) -> BatchOp {
    let OpResult { value, value_b64, content_type, expires_at_ms, .. } = found;
    let value_b64 = value.map(|text| encode_key64(text.as_bytes())).or(value_b64);
    let ttl = ttl_until(expires_at_ms);
    BatchOp { value_b64, content_type, ttl, ..bulk::op(OpKind::Put, key) }
}

fn put_record(item: &Item) -> BatchOp {
    let content = item.content().expect("a cluster returns only existing keys");
    BatchOp {
        value_b64: Some(encode_key64(content.value)),
        content_type: content.content_type.map(str::to_owned),
        ttl: ttl_until(content.expires_at_ms),
        ..bulk::op(OpKind::Put, item.key())
    }
}

/// Converts an expiry time to the `ttl` field of an operation.
fn ttl_until(expires_at_ms: Option<u64>) -> Option<TtlField> {
    expires_at_ms.map(|at_ms| TtlField::Text(Ttl::Until(at_ms).to_string()))
}

/// Retries transient failures indefinitely. A mirror can run for days, during which nodes fail and
/// restart.
pub(super) async fn with_retries<T, F: Future<Output = Result<T, Error>>>(
    side: &Side,
    observer: &dyn Observer,
    attempt: impl Fn() -> F,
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
