//! Copying single keys, as they are when it is their turn.

use std::collections::HashSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, TryStreamExt};
use kvapi::batch::{BatchOp, BatchRequest, OpKind, OpResult, TtlField};
use kvapi::bulk;
use kvapi::paths::encode_key64;
use kvapi::{GetOptions, Ttl};
use tokio::time::sleep;

use super::Mirror;
use crate::exit::{Exit, Failure};
use crate::output;

/// Keys that are read with one request.
const KEYS_PER_BATCH: usize = 200;
/// Batches that are copied at a time.
const BATCHES_AT_ONCE: usize = 8;
/// Pause before something is tried again that a cluster could not do.
const PAUSE: Duration = Duration::from_millis(500);
/// For so long, a write may take effect of which nothing was heard: as long as clusters remember its name.
const OPEN_FOR: Duration = Duration::from_secs(60);

impl Mirror {
    /// Has the second cluster have these keys as they are in the first one now.
    pub async fn copy(&self, keys: HashSet<Bytes>) -> Result<(), Failure> {
        let keys: Vec<Bytes> = keys.into_iter().collect();
        stream::iter(keys.chunks(KEYS_PER_BATCH).map(Ok))
            .try_for_each_concurrent(BATCHES_AT_ONCE, async |keys| {
                let read = async || self.read(keys).await;
                let ops = patiently(&self.from.name, read).await?;
                self.write(ops).await
            })
            .await
    }

    /// Writes to the second cluster, for as long as it takes.
    pub async fn write(&self, ops: Vec<BatchOp>) -> Result<(), Failure> {
        let write = async || Ok(bulk::execute(&self.writer(), ops.clone()).await?);
        patiently(&self.to.name, write).await
    }

    /// What makes the second cluster have these keys as the first one has them.
    async fn read(&self, keys: &[Bytes]) -> Result<Vec<BatchOp>, Failure> {
        let client = self.from.client();
        let ops = keys.iter().map(|key| bulk::op(OpKind::Get, key)).collect();
        let answer = client.batch(&BatchRequest { ops, atomic: false }).await?;
        let mut ops = Vec::with_capacity(keys.len());
        for (key, found) in keys.iter().zip(answer.results) {
            ops.push(match found.status {
                200 => put(key, found),
                404 => bulk::op(OpKind::Delete, key),
                // The answer had no room for it.
                413 => match client.get(key, GetOptions::default()).await?.into_value() {
                    None => bulk::op(OpKind::Delete, key),
                    Some(value) => BatchOp {
                        value_b64: Some(encode_key64(&value.bytes)),
                        content_type: Some(value.content_type),
                        ttl: until(value.expires_at_ms),
                        ..bulk::op(OpKind::Put, key)
                    },
                },
                _ => {
                    bulk::succeeded(found)?;
                    let message = "unexpected response to a read from the source cluster";
                    return Err(Failure::new(Exit::CheckFailed, message));
                }
            });
        }
        Ok(ops)
    }
}

fn put(key: &[u8], found: OpResult) -> BatchOp {
    let OpResult { value, value_b64, content_type, expires_at_ms, .. } = found;
    let value_b64 = value.map(|text| encode_key64(text.as_bytes())).or(value_b64);
    let ttl = until(expires_at_ms);
    BatchOp { value_b64, content_type, ttl, ..bulk::op(OpKind::Put, key) }
}

/// When a value expires, as an operation says it.
pub fn until(expires_at_ms: Option<u64>) -> Option<TtlField> {
    expires_at_ms.map(|at_ms| TtlField::Text(Ttl::Until(at_ms).to_string()))
}

/// Tries again what a cluster cannot do for now. A mirror follows for days, in which nodes come and go.
async fn patiently<T>(
    cluster: &str,
    attempt: impl AsyncFn() -> Result<T, Failure>,
) -> Result<T, Failure> {
    let mut is_told = false;
    loop {
        let failure = match attempt().await {
            Ok(done) => return Ok(done),
            Err(failure) => failure,
        };
        let pause = match failure.exit {
            Exit::Unreachable => PAUSE,
            // It must not overtake what is written later.
            Exit::Unknown => OPEN_FOR,
            _ => {
                let message = format!("{cluster}: {}", failure.message);
                return Err(Failure { message, ..failure });
            }
        };
        if !std::mem::replace(&mut is_told, true) {
            output::note(&format!("waiting for {cluster}: {}", failure.message));
        }
        sleep(pause).await;
    }
}
