//! Writes many keys: small values in batches, and large values one at a time.

use crate::batch::{
    BATCH_OPS_MAX, BatchOp, BatchRequest, OpKind, OpResult, TtlField, decode_base64,
};
use crate::paths::encode_key64;
use crate::{Client, ClientError, PutOptions, Ttl};

/// Bytes of values in base64 that are sent at once.
const BATCH_BYTES: usize = 2 << 20;
/// Longer values are sent alone: a batch has room for a few of them at the most.
const VALUE_BYTES_MAX: usize = 1 << 20;

/// An operation on a key.
pub fn op(kind: OpKind, key: &[u8]) -> BatchOp {
    BatchOp { key_b64: Some(encode_key64(key)), ..BatchOp::new(kind) }
}

/// Executes puts and deletions in their order, so that of two for one key the later one counts.
pub async fn execute(client: &Client, ops: Vec<BatchOp>) -> Result<(), ClientError> {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    for op in ops {
        let length = op.value_b64.as_ref().map_or(0, String::len);
        if length > VALUE_BYTES_MAX {
            execute_batch(client, std::mem::take(&mut batch)).await?;
            bytes = 0;
            put_alone(client, op).await?;
            continue;
        }
        if batch.len() == BATCH_OPS_MAX || bytes + length > BATCH_BYTES {
            execute_batch(client, std::mem::take(&mut batch)).await?;
            bytes = 0;
        }
        bytes += length;
        batch.push(op);
    }
    execute_batch(client, batch).await
}

async fn put_alone(client: &Client, op: BatchOp) -> Result<(), ClientError> {
    let key = op.key_bytes().unwrap_or_default();
    let value = op.value_b64.as_deref().and_then(decode_base64).unwrap_or_default();
    let ttl = match op.ttl {
        Some(TtlField::Text(text)) => Ttl::parse(&text).ok(),
        Some(TtlField::Seconds(seconds)) => Ttl::parse(&seconds.to_string()).ok(),
        None => None,
    };
    let options =
        PutOptions { content_type: op.content_type, ttl, once: true, ..PutOptions::default() };
    client.put(&key, value.into(), &options).await?;
    Ok(())
}

async fn execute_batch(client: &Client, ops: Vec<BatchOp>) -> Result<(), ClientError> {
    if ops.is_empty() {
        return Ok(());
    }
    let response = client.batch(&BatchRequest { ops, atomic: false }).await?;
    response.results.into_iter().try_for_each(succeeded)
}

/// Whether an operation had a problem.
pub fn succeeded(result: OpResult) -> Result<(), ClientError> {
    match result.problem {
        None => Ok(()),
        Some(problem) => Err(ClientError::Problem(Box::new(problem))),
    }
}
