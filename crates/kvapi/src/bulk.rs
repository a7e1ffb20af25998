//! Writes many keys: small values in batches, and large values one at a time.

use std::time::Duration;

use bytes::Bytes;
use retry::Backoff;
use tokio::time::{Instant, sleep};

use crate::batch::{
    BATCH_OPS_MAX, BatchOp, BatchRequest, OpKind, OpResult, TtlField, decode_base64,
};
use crate::paths::encode_key64;
use crate::{Client, ClientError, ErrorKind, IdempotencyKey, ProblemCode, PutOptions, Ttl};

/// Maximum total size of the base64-encoded values in one batch.
const BATCH_BYTES: usize = 2 << 20;
/// Values that are longer in base64 are sent in their own request, because a batch could hold only
/// a few of them.
const VALUE_BYTES_MAX: usize = 1 << 20;
/// How long [`execute_with_retries`] retries one request. Twice this is the default window of a
/// random idempotency key.
const RETRY_TIME: Duration = Duration::from_secs(30);
/// An overloaded cluster is making progress, so a request waits much longer for its turn.
const OVERLOAD_RETRY_TIME: Duration = Duration::from_secs(600);

/// Creates an operation on `key`.
pub fn op(kind: OpKind, key: &[u8]) -> BatchOp {
    BatchOp { key_b64: Some(encode_key64(key)), ..BatchOp::new(kind) }
}

/// Executes puts and deletes in order, so the last operation on a key wins.
pub async fn execute(client: &Client, ops: Vec<BatchOp>) -> Result<(), ClientError> {
    for request in requests(ops) {
        request.send(client).await?;
    }
    Ok(())
}

/// Like [`execute`], but retries each request for 30 seconds while the cluster is slow or without a
/// leader, and for ten minutes while it is overloaded.
///
/// It does not wait for a cluster that cannot be reached at all.
pub async fn execute_with_retries(client: &Client, ops: Vec<BatchOp>) -> Result<(), ClientError> {
    for request in requests(ops) {
        request.send_with_retries(client).await?;
    }
    Ok(())
}

enum Request {
    Batch(BatchRequest),
    Put { key: Vec<u8>, value: Bytes, options: PutOptions },
}

/// Groups operations into requests, and keeps their order.
fn requests(ops: Vec<BatchOp>) -> Vec<Request> {
    let mut requests = Vec::new();
    let mut bytes = 0;
    for op in ops {
        let length = op.value_b64.as_ref().map_or(0, String::len);
        match requests.last_mut() {
            _ if length > VALUE_BYTES_MAX => requests.push(Request::put(op)),
            Some(Request::Batch(batch))
                if batch.ops.len() < BATCH_OPS_MAX && bytes + length <= BATCH_BYTES =>
            {
                bytes += length;
                batch.ops.push(op);
            }
            _ => {
                bytes = length;
                requests.push(Request::Batch(BatchRequest { ops: vec![op], atomic: false }));
            }
        }
    }
    requests
}

impl Request {
    fn put(op: BatchOp) -> Self {
        let key = op.key_bytes().unwrap_or_default();
        let value = op.value_b64.as_deref().and_then(decode_base64).unwrap_or_default().into();
        let ttl = match op.ttl {
            Some(TtlField::Text(text)) => Ttl::parse(&text).ok(),
            Some(TtlField::Seconds(seconds)) => Ttl::parse(&seconds.to_string()).ok(),
            None => None,
        };
        let options =
            PutOptions { content_type: op.content_type, ttl, once: true, ..PutOptions::default() };
        Self::Put { key, value, options }
    }

    async fn send(&self, client: &Client) -> Result<(), ClientError> {
        match self {
            Self::Batch(batch) => {
                client.batch(batch).await?.results.into_iter().try_for_each(succeeded)
            }
            Self::Put { key, value, options } => {
                client.put(key, value.clone(), options).await.map(drop)
            }
        }
    }

    /// All attempts share one idempotency key, so a late one cannot overwrite a later write.
    async fn send_with_retries(&self, client: &Client) -> Result<(), ClientError> {
        let started = Instant::now();
        let mut keyed = client.with_idempotency_key(IdempotencyKey::for_one_call());
        let mut unknown = None;
        let mut backoff = Backoff::JOB;
        loop {
            let Err(error) = self.send(&keyed).await else { return Ok(()) };
            let is_unknown = error.kind() == ErrorKind::OutcomeUnknown;
            // A node that dies during a request may be restarting.
            let is_restarting =
                unknown.is_some() && matches!(error, ClientError::Unreachable { .. });
            if !is_unknown && !is_restarting && !is_temporary(&error) {
                return Err(error);
            }

            let is_overloaded =
                error.problem().is_some_and(|problem| problem.code == ProblemCode::Overloaded);
            let retry_time = if is_overloaded || client.has_seen_overload() {
                OVERLOAD_RETRY_TIME
            } else {
                RETRY_TIME
            };
            if started.elapsed() >= retry_time {
                return Err(unknown.unwrap_or(error));
            }

            if is_overloaded {
                // An attempt with little time left would be abandoned soon after its start.
                keyed = keyed.with_deadline(RETRY_TIME.max(keyed.deadline()));
            }
            if is_unknown {
                unknown = Some(error);
                // The request may need more time than the deadline has allowed.
                let longer = keyed.deadline().saturating_mul(2).min(RETRY_TIME);
                keyed = keyed.with_deadline(longer.max(keyed.deadline()));
            }
            sleep(backoff.next_delay()).await;
        }
    }
}

/// Returns whether the cause of a rejection usually ends without an operator.
fn is_temporary(error: &ClientError) -> bool {
    error.problem().is_some_and(|problem| {
        matches!(
            problem.code,
            ProblemCode::NoLeader
                | ProblemCode::NotLeader
                | ProblemCode::NodeUnreachable
                | ProblemCode::Overloaded
                | ProblemCode::RateLimited
                | ProblemCode::RequestTimeout
                | ProblemCode::ShuttingDown
        )
    })
}

/// Converts the result of an operation to `Err` if it has a problem document.
pub fn succeeded(result: OpResult) -> Result<(), ClientError> {
    match result.problem {
        None => Ok(()),
        Some(problem) => Err(ClientError::Problem(Box::new(problem))),
    }
}
