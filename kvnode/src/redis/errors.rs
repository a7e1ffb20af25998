//! Converts `ApiError`s to Redis error replies. No other module does this.

use kvapi::ProblemCode;
use kvapi::problem::{Outcome, Retry};
use kvcore::Overload;
use kvredis::Reply;
use kvredis::strings::{FORBIDDEN, TOO_LONG};

use crate::frontend::rejection::{ApiError, request_rejection};
use crate::frontend::state::Frontend;
use crate::rpc::error::RequestError;

/// The error for a client that has not authenticated.
pub const NOAUTH: &str = "NOAUTH Authentication required.";

/// The error code on which clients wait briefly and resend the command. Used only when a retry is
/// safe.
const RETRYABLE: &str = "LOADING";
/// Replaces `LOADING` in a pipeline, because `LOADING` makes clients resend the whole pipeline.
const NOT_EXECUTED: &str = "ERR not executed:";
const UNKNOWN: &str = "ERR outcome unknown";
const UNCHANGED: &str = "; nothing was changed";
const PARTLY: &str = "ERR partly applied:";

/// Whether an error means that nothing was changed and that a retry may succeed.
pub fn is_retryable(error: &Reply) -> bool {
    matches!(error, Reply::Error(text) if text.starts_with(RETRYABLE))
}

/// Whether an error is the cluster's fault rather than the client's.
pub fn is_failure(error: &Reply) -> bool {
    let starts = [RETRYABLE, NOT_EXECUTED, UNKNOWN, PARTLY];
    matches!(error, Reply::Error(text) if starts.iter().any(|start| text.starts_with(start)))
}

/// Rewords a [retryable](is_retryable) error so that no client retries automatically.
pub fn in_pipeline(reply: Reply) -> Reply {
    match &reply {
        Reply::Error(text) if is_retryable(&reply) => {
            Reply::Error(text.replacen(RETRYABLE, NOT_EXECUTED, 1))
        }
        _ => reply,
    }
}

/// Returns the error for a remaining command of a pipeline that ended early.
pub fn not_executed(cause: &str) -> Reply {
    Reply::Error(format!("{NOT_EXECUTED} {cause}"))
}

/// Returns the error for a command that was still running when the node stopped.
pub fn abandoned() -> Reply {
    Reply::Error(format!(
        "{UNKNOWN}: the command may have taken effect, or may still (the node is stopping)"
    ))
}

/// Returns the results of all parts of a split command, or a single error that reports how many
/// parts were applied.
pub fn merge_parts<T>(results: Vec<Result<T, Reply>>) -> Result<Vec<T>, Reply> {
    let is_unknown =
        |error: &&Reply| matches!(error, Reply::Error(text) if text.starts_with(UNKNOWN));
    let errors = || results.iter().filter_map(|result| result.as_ref().err());
    let count = results.len();
    let failed = errors().count();
    match errors().find(is_unknown).or(errors().next()) {
        None => results.into_iter().collect(),
        Some(Reply::Error(cause)) if failed < count => {
            let cause = cause.trim_start_matches(RETRYABLE).trim_start_matches("ERR").trim_start();
            let cause = cause.trim_end_matches(UNCHANGED);
            let applied = count - failed;
            Err(Reply::Error(format!(
                "{PARTLY} the commands for {applied} of {count} tags took effect; another tag failed: {cause}"
            )))
        }
        Some(error) => Err(error.clone()),
    }
}

/// Logs an internal error and returns the reply for a result that does not match its command.
pub fn unexpected_result() -> Reply {
    tracing::error!("internal error: a Redis command returned an unexpected result");
    Reply::Error(format!("{UNKNOWN}: the command returned an unexpected result"))
}

/// Returns the error for a command that is rejected because there is no memory for its reply.
pub fn no_reply_memory() -> Reply {
    api_error_reply(crate::frontend::rejection::response_buffer_full())
}

/// Returns the error for a command that took effect, but whose reply does not fit in memory.
pub fn reply_dropped() -> Reply {
    Reply::error("the command was executed, but its reply does not fit in response_buffer_bytes")
}

/// Whether an error reports that a node is overloaded.
pub fn is_overloaded(error: &Reply) -> bool {
    let start = format!("{RETRYABLE} {}", Overload::Unspecified);
    matches!(error, Reply::Error(text) if text.starts_with(&start))
}

/// Converts an `ApiError` to an error reply.
pub fn api_error_reply(error: ApiError) -> Reply {
    let problem = error.into_problem();
    let detail = problem.detail;
    Reply::Error(match (problem.code, problem.outcome, problem.retry) {
        (ProblemCode::Unauthenticated, _, _) => NOAUTH.to_owned(),
        (ProblemCode::Forbidden, _, _) => FORBIDDEN.to_owned(),
        (ProblemCode::ValueTooLarge, _, _) => format!("ERR {TOO_LONG}"),
        (_, Outcome::Unknown, _) => {
            format!("{UNKNOWN}: the command may have taken effect, or may still ({detail})")
        }
        // Not `LOADING`: a rate-limited client should not retry immediately.
        (ProblemCode::RateLimited, _, _) => format!("ERR rate limited: {detail}"),
        (_, Outcome::NotApplied, Retry::Safe) => {
            format!("{RETRYABLE} {detail}{UNCHANGED}")
        }
        _ => format!("ERR {detail}"),
    })
}

/// Converts a `RequestError` to an error reply.
pub fn request_error_reply(frontend: &Frontend, error: RequestError) -> Reply {
    api_error_reply(request_rejection(error, frontend.service().view().as_deref()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_split_command_is_retryable_only_if_no_part_can_have_taken_effect() {
        let failed = || Err(Reply::Error(format!("{RETRYABLE} no leader{UNCHANGED}")));
        let unknown = || Err(Reply::Error(UNKNOWN.to_owned()));
        assert_eq!(merge_parts(vec![Ok(1), Ok(2)]), Ok(vec![1, 2]));
        assert!(is_retryable(&merge_parts(vec![failed(), failed()]).unwrap_err()));
        assert_eq!(merge_parts(vec![failed(), unknown()]).map(|_| 0), unknown());
        let partly = "partly applied: the commands for 1 of 2 tags took effect; another tag failed: no leader";
        assert_eq!(merge_parts(vec![failed(), Ok(1)]), Err(Reply::error(partly)));
    }
}
