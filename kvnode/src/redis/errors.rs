//! Converts `ApiError`s to Redis error replies. No other module does this.

use kvapi::ProblemCode;
use kvapi::problem::{Outcome, Retry};
use kvcore::Overload;
use kvredis::strings::{FORBIDDEN, TOO_LONG};
use kvredis::{FailureKind, Reply};

use crate::frontend::rejection::{ApiError, response_buffer_full};
use crate::frontend::state::Frontend;
use crate::rpc::error::RequestError;

/// The error for a client that has not authenticated.
pub const NOAUTH: &str = "NOAUTH Authentication required.";

/// Whether an error means that nothing was changed and that a retry may succeed.
pub fn is_retryable(error: &Reply) -> bool {
    error.failure_kind().is_some_and(FailureKind::is_retryable)
}

/// Rewords a [retryable](is_retryable) error so that no client retries automatically.
pub fn in_pipeline(reply: Reply) -> Reply {
    match reply {
        Reply::Failure(failure) if failure.kind.is_retryable() => {
            Reply::failure(FailureKind::RetryableInPipeline, failure.cause)
        }
        other => other,
    }
}

/// Returns the error for a command that was still running when the node stopped.
pub fn abandoned() -> Reply {
    outcome_unknown("the node is stopping")
}

fn outcome_unknown(cause: &str) -> Reply {
    let cause = format!("the command may have taken effect, or may still ({cause})");
    Reply::failure(FailureKind::Unknown, cause)
}

/// Returns the results of all parts of a split command, or a single error that reports how many
/// parts were applied.
pub fn merge_parts<T>(results: Vec<Result<T, Reply>>) -> Result<Vec<T>, Reply> {
    let errors = || results.iter().filter_map(|result| result.as_ref().err());
    let unknown = errors().find(|error| error.failure_kind() == Some(FailureKind::Unknown));
    let Some(error) = unknown.or(errors().next()) else { return results.into_iter().collect() };

    let count = results.len();
    let applied = count - errors().count();
    if applied == 0 {
        return Err(error.clone());
    }

    let cause = match error {
        Reply::Failure(failure) if failure.kind.is_retryable() => failure.cause.clone(),
        other => other.error_text().unwrap_or_default().trim_start_matches("ERR ").to_owned(),
    };
    Err(Reply::failure(
        FailureKind::PartlyApplied,
        format!(
            "the commands for {applied} of {count} tags took effect; another tag failed: {cause}"
        ),
    ))
}

/// Logs an internal error and returns the reply for a result that does not match its command.
pub fn unexpected_result() -> Reply {
    tracing::error!("internal error: a Redis command returned an unexpected result");
    Reply::failure(FailureKind::Unknown, "the command returned an unexpected result")
}

/// Returns the error for a command that is rejected because there is no memory for its reply.
pub fn no_reply_memory() -> Reply {
    api_error_reply(response_buffer_full())
}

/// Returns the error for a command that took effect, but whose reply does not fit in memory.
pub fn reply_dropped() -> Reply {
    Reply::error("the command was executed, but its reply does not fit in response_buffer_bytes")
}

/// Converts an `ApiError` to an error reply.
pub fn api_error_reply(error: ApiError) -> Reply {
    let problem = error.into_problem();
    if problem.is_quota_exceeded() {
        return Reply::quota_exceeded(problem.detail);
    }

    let detail = problem.detail;
    match (problem.code, problem.outcome, problem.retry) {
        (ProblemCode::Unauthenticated, _, _) => Reply::Error(NOAUTH.to_owned()),
        (ProblemCode::Forbidden, _, _) => Reply::Error(FORBIDDEN.to_owned()),
        (ProblemCode::ValueTooLarge, _, _) => Reply::error(TOO_LONG),
        (_, Outcome::Unknown, _) => outcome_unknown(&detail),
        // A rate-limited client should not retry immediately.
        (ProblemCode::RateLimited, _, _) => Reply::error(format_args!("rate limited: {detail}")),
        (_, Outcome::NotApplied, Retry::Safe) => Reply::failure(FailureKind::Retryable, detail),
        _ => Reply::error(detail),
    }
}

/// Converts a `RequestError` to an error reply.
pub fn request_error_reply(frontend: &Frontend, error: RequestError) -> Reply {
    let is_overloaded = matches!(error, RequestError::Overloaded(_));
    let rejection = frontend.rejection(error);

    if is_overloaded {
        return Reply::failure(FailureKind::Overloaded, rejection.into_problem().detail);
    }
    api_error_reply(rejection)
}

/// Returns the error for a command that this node rejects before it has started.
pub fn overloaded_reply(frontend: &Frontend, cause: Overload) -> Reply {
    request_error_reply(frontend, RequestError::Overloaded(cause))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_split_command_is_retryable_only_if_no_part_can_have_taken_effect() {
        let failed = || Err(Reply::failure(FailureKind::Retryable, "no leader"));
        let unknown = || Err(abandoned());
        assert_eq!(merge_parts(vec![Ok(1), Ok(2)]), Ok(vec![1, 2]));
        assert!(is_retryable(&merge_parts(vec![failed(), failed()]).unwrap_err()));
        assert_eq!(merge_parts(vec![failed(), unknown()]).map(|_| 0), unknown());

        let partly = "ERR partly applied: the commands for 1 of 2 tags took effect; another tag failed: no leader";
        assert_eq!(merge_parts(vec![failed(), Ok(1)]).unwrap_err().error_text().unwrap(), partly);
    }

    #[test]
    fn an_error_of_a_script_is_not_taken_for_a_failure_of_the_cluster() {
        let of_script = Reply::Error("LOADING the application's cache".to_owned());

        assert!(!is_retryable(&of_script));
        assert_eq!(in_pipeline(of_script.clone()), of_script);
    }
}
