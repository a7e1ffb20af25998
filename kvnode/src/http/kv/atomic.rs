//! The limit and the response that atomic batches and transactions share.

use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::HeaderValue;
use kvapi::batch::{ATOMIC_BYTES_MAX, BatchAnswer, OpResult};
use kvapi::headers::KV_IDEMPOTENT_REPLAY;
use kvapi::{Problem, ProblemCode};
use kvcore::partition::{StoredResult, Write, WriteOutcome, WriteResult};

use super::operations::{failure, op_result, request_problem, unexpected_outcome};
use super::writes::{idempotency_problem, problem_of, value_missing};
use crate::frontend::rejection::{ApiError, reject, response_buffer_full};
use crate::http::server::app::App;
use crate::http::server::raw_values::Format;
use crate::http::server::responses;
use crate::router::Served;
use crate::rpc::error::RequestError;
use crate::runtime::memory::Permit;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Batch,
    Transaction,
}

/// What the response needs to know about operations that take effect together.
pub(super) struct Atomic {
    kind: Kind,
    /// Each operation's key, and whether it writes that key.
    keys: Vec<(Bytes, bool)>,
    is_idempotent: bool,
}

impl Atomic {
    /// Fails if the operations exceed the size limit.
    pub fn new(kind: Kind, writes: &[Write], is_idempotent: bool) -> Result<Self, ApiError> {
        let bytes: usize = writes.iter().map(Write::size).sum();
        if bytes > ATOMIC_BYTES_MAX {
            let name = if kind == Kind::Batch { "atomic batch" } else { "transaction" };
            let detail = format!("the {name} is {bytes} bytes; the limit is {ATOMIC_BYTES_MAX}");
            return Err(reject(ProblemCode::ValueTooLarge, detail));
        }
        let keys = writes.iter().map(|it| (it.key.clone(), it.action.changes_key())).collect();
        Ok(Self { kind, keys, is_idempotent })
    }

    /// Builds the response, whose values are charged to `share`.
    pub async fn respond(
        self,
        app: &App,
        served: Result<Served<WriteOutcome>, RequestError>,
        format: Format,
        mut share: Permit,
    ) -> Result<Response, ApiError> {
        let served = served.map_err(|error| request_problem(app, error, self.is_idempotent))?;
        let with_origin = |problem: Problem| {
            ApiError::from(problem.with_partition(served.partition).with_epoch(served.epoch))
        };

        let (mut response, is_replay) = match served.value {
            WriteOutcome::Completed { stored_result: StoredResult::Batch(results), is_replay } => {
                let results = self.op_results(results, is_replay, &mut share);
                (responses::document(app, BatchAnswer { results }, format, share).await, is_replay)
            }
            WriteOutcome::Completed {
                stored_result: StoredResult::BatchAborted { position, result },
                is_replay,
            } => (with_origin(self.problem(position, &result)).into_response(), is_replay),
            WriteOutcome::Rejected(rejection) => {
                let mut problem = idempotency_problem(rejection);
                if self.kind == Kind::Transaction
                    && problem.code == ProblemCode::IdempotencyKeyReused
                {
                    problem.detail =
                        "the `Idempotency-Key` was already used for different operations".into();
                }
                return Err(with_origin(problem));
            }
            other => return Err(unexpected_outcome(&other).into()),
        };

        if is_replay {
            response.headers_mut().insert(KV_IDEMPOTENT_REPLAY, HeaderValue::from_static("true"));
        }
        Ok(response)
    }

    fn op_results(
        &self,
        results: Vec<WriteResult>,
        is_replay: bool,
        share: &mut Permit,
    ) -> Vec<OpResult> {
        let mut charged = 0;
        let convert = |(result, (_, is_written)): (WriteResult, &(Bytes, bool))| {
            if (self.kind == Kind::Transaction || is_replay) && result == WriteResult::ReadSkipped {
                return failure(value_missing());
            }
            let op_result = op_result(result, is_replay);
            if *is_written { op_result } else { charge_response(op_result, &mut charged, share) }
        };
        results.into_iter().zip(&self.keys).map(convert).collect()
    }

    /// Describes the failure of the operation at `index`.
    fn problem(&self, index: u32, result: &WriteResult) -> Problem {
        let mut problem = problem_of(result).unwrap_or_else(|| unexpected_outcome(result));
        let mut before =
            self.keys.iter().take(index as usize).filter(|(_, is_written)| *is_written);
        if self.keys.get(index as usize).is_some_and(|(key, _)| before.any(|(it, _)| it == key)) {
            // The version that this operation saw was discarded with the other operations.
            problem.etag = None;
            if matches!(result, WriteResult::ConditionFailed(_)) {
                let name = if self.kind == Kind::Batch { "batch" } else { "transaction" };
                problem.detail = format!("an earlier operation in the {name} writes the key");
            }
        }
        let detail = format!("operation {index}: {}", problem.detail);
        Problem { detail, operation: Some(index), ..problem }
    }
}

/// Charges a read's value to the response buffer. Returns an `overloaded` result instead if the
/// value does not fit.
fn charge_response(read: OpResult, charged: &mut usize, response_quota: &mut Permit) -> OpResult {
    let bytes: usize = [&read.value, &read.value_b64].into_iter().flatten().map(String::len).sum();
    let total = *charged + bytes;
    if total <= response_quota.bytes() || response_quota.overdraw_to(total) {
        *charged = total;
        read
    } else {
        failure(response_buffer_full().into_problem())
    }
}
