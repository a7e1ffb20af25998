//! The one place where refusals become errors of the Redis protocol.

use kvapi::ProblemCode;
use kvapi::problem::{Outcome, Retry};
use kvredis::Reply;
use kvredis::strings::{FORBIDDEN, TOO_LONG};

use crate::frontend::rejection::{ApiError, of_request};
use crate::frontend::state::Frontend;
use crate::rpc::error::RequestError;

/// Of somebody who has to say first who they are.
pub const STRANGER: &str = "NOAUTH Authentication required.";

/// Clients know this word: they wait for a moment and send the command again, which is safe.
const REPEATABLE: &str = "LOADING";
/// The same in a pipeline. After `LOADING`, clients send the whole pipeline again.
const NOT_EXECUTED: &str = "ERR not executed:";
const UNKNOWN: &str = "ERR outcome unknown";
const UNCHANGED: &str = "; nothing was changed";
const PARTLY: &str = "ERR partly applied:";

/// Whether an error says that nothing was changed, and that trying again may help.
pub fn is_repeatable(error: &Reply) -> bool {
    matches!(error, Reply::Error(text) if text.starts_with(REPEATABLE))
}

/// Whether an error is the cluster's fault, not the client's.
pub fn is_failure(error: &Reply) -> bool {
    let starts = [REPEATABLE, NOT_EXECUTED, UNKNOWN, PARTLY];
    matches!(error, Reply::Error(text) if starts.iter().any(|start| text.starts_with(start)))
}

/// Rewords a [repeatable](is_repeatable) error so that no client repeats anything automatically.
pub fn in_pipeline(reply: Reply) -> Reply {
    match &reply {
        Reply::Error(text) if is_repeatable(&reply) => {
            Reply::Error(text.replacen(REPEATABLE, NOT_EXECUTED, 1))
        }
        _ => reply,
    }
}

/// For a command of a pipeline that has ended early.
pub fn not_executed(cause: &str) -> Reply {
    Reply::Error(format!("{NOT_EXECUTED} {cause}"))
}

/// For a command that was still running when the node stopped.
pub fn abandoned() -> Reply {
    Reply::Error(format!(
        "{UNKNOWN}: the command may have taken effect, or may still (the node is stopping)"
    ))
}

/// The results of the parts of a split command, or one error that says how many parts were applied.
pub fn all_parts<T>(results: Vec<Result<T, Reply>>) -> Result<Vec<T>, Reply> {
    let is_unknown =
        |error: &&Reply| matches!(error, Reply::Error(text) if text.starts_with(UNKNOWN));
    let errors = || results.iter().filter_map(|result| result.as_ref().err());
    let (count, failed) = (results.len(), errors().count());
    match errors().find(is_unknown).or(errors().next()) {
        None => results.into_iter().collect(),
        Some(Reply::Error(cause)) if failed < count => {
            let cause = cause.trim_start_matches(REPEATABLE).trim_start_matches("ERR").trim_start();
            let cause = cause.trim_end_matches(UNCHANGED);
            let applied = count - failed;
            Err(Reply::Error(format!(
                "{PARTLY} the commands for {applied} of {count} tags took effect; another tag failed: {cause}"
            )))
        }
        Some(error) => Err(error.clone()),
    }
}

/// For a result that the command cannot have.
pub fn nonsense() -> Reply {
    tracing::error!("internal error: a Redis command returned an unexpected result");
    Reply::Error(format!("{UNKNOWN}: the command returned an unexpected result"))
}

/// For a command whose reply there is no memory for.
pub fn no_room() -> Reply {
    of_refusal(crate::frontend::rejection::too_many())
}

/// For a command that has taken effect, if there is no memory for its reply.
pub fn reply_dropped() -> Reply {
    Reply::error("the command was executed, but its reply does not fit in response_buffer_bytes")
}

/// Whether an error is that of [`RequestError::Overloaded`].
pub fn is_overloaded(error: &Reply) -> bool {
    is_repeatable(error) && *error == of_refusal(of_request(RequestError::Overloaded, None))
}

/// What a client is told.
pub fn of_refusal(refusal: ApiError) -> Reply {
    let problem = refusal.into_problem();
    let detail = problem.detail;
    Reply::Error(match (problem.code, problem.outcome, problem.retry) {
        (ProblemCode::Unauthenticated, _, _) => STRANGER.to_owned(),
        (ProblemCode::Forbidden, _, _) => FORBIDDEN.to_owned(),
        (ProblemCode::ValueTooLarge, _, _) => format!("ERR {TOO_LONG}"),
        (_, Outcome::Unknown, _) => {
            format!("{UNKNOWN}: the command may have taken effect, or may still ({detail})")
        }
        // Whoever is over a limit should not come back at once, as clients do after the next one.
        (ProblemCode::RateLimited, _, _) => format!("ERR rate limited: {detail}"),
        (_, Outcome::NotApplied, Retry::Safe) => {
            format!("{REPEATABLE} {detail}{UNCHANGED}")
        }
        _ => format!("ERR {detail}"),
    })
}

/// What a client is told of a request that was not served.
pub fn of_error(frontend: &Frontend, error: RequestError) -> Reply {
    of_refusal(of_request(error, frontend.service().view().as_deref()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_split_command_is_repeatable_only_if_no_part_can_have_taken_effect() {
        let failed = || Err(Reply::Error(format!("{REPEATABLE} no leader{UNCHANGED}")));
        let unknown = || Err(Reply::Error(UNKNOWN.to_owned()));
        assert_eq!(all_parts(vec![Ok(1), Ok(2)]), Ok(vec![1, 2]));
        assert!(is_repeatable(&all_parts(vec![failed(), failed()]).unwrap_err()));
        assert_eq!(all_parts(vec![failed(), unknown()]).map(|_| 0), unknown());
        let partly = "partly applied: the commands for 1 of 2 tags took effect; another tag failed: no leader";
        assert_eq!(all_parts(vec![failed(), Ok(1)]), Err(Reply::error(partly)));
    }
}
