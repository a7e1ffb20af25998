//! Writes many keys: small values in batches, and large values one at a time.

use crate::batch::{
    BATCH_OPS_MAX, BatchOp, BatchRequest, OpKind, OpResult, TtlField, decode_base64,
};
use crate::paths::encode_key64;
use crate::{Client, ClientError, PutOptions, Ttl};

/// Maximum total size of the base64-encoded values in one batch.
const BATCH_BYTES: usize = 2 << 20;
/// Values that are longer in base64 are sent in their own request, because a batch could hold only
/// a few of them.
const VALUE_BYTES_MAX: usize = 1 << 20;

/// Creates an operation on `key`.
pub fn op(kind: OpKind, key: &[u8]) -> BatchOp {
    BatchOp { key_b64: Some(encode_key64(key)), ..BatchOp::new(kind) }
}

/// Executes puts and deletes in order, so the last operation on a key wins.
pub async fn execute(client: &Client, ops: Vec<BatchOp>) -> Result<(), ClientError> {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    for op in ops {
        let length = op.value_b64.as_ref().map_or(0, String::len);
        if length > VALUE_BYTES_MAX {
            execute_batch(client, std::mem::take(&mut batch)).await?;
            bytes = 0;
            put_single(client, op).await?;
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

async fn put_single(client: &Client, op: BatchOp) -> Result<(), ClientError> {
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

/// Converts the result of an operation to `Err` if it has a problem document.
pub fn succeeded(result: OpResult) -> Result<(), ClientError> {
    match result.problem {
        None => Ok(()),
        Some(problem) => Err(ClientError::Problem(Box::new(problem))),
    }
}
