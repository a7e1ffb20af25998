//! The one place where refusals become errors of the Redis protocol.

use kvapi::ProblemCode;
use kvapi::problem::{Outcome, Retry};
use kvredis::Reply;

use crate::frontend::rejection::{Refusal, of_request};
use crate::frontend::state::Frontend;
use crate::rpc::error::RequestError;

/// Of somebody who has to say first who they are.
pub const STRANGER: &str = "NOAUTH Authentication required.";
const FORBIDDEN: &str =
    "NOPERM this user has no permissions to access one of the keys used as arguments";
const TOO_LONG: &str = "ERR string exceeds maximum allowed size (proto-max-bulk-len)";

/// Clients know this word: they wait for a moment and send the command again, which is safe.
const REPEATABLE: &str = "LOADING";
const UNKNOWN: &str = "ERR outcome unknown";

/// Whether an error says that nothing was changed, and that trying again may help.
pub fn is_repeatable(error: &Reply) -> bool {
    matches!(error, Reply::Error(text) if text.starts_with(REPEATABLE))
}

/// Whether an error is the cluster's fault, not the client's.
pub fn is_failure(error: &Reply) -> bool {
    is_repeatable(error) || matches!(error, Reply::Error(text) if text.starts_with(UNKNOWN))
}

/// For a command whose reply there is no memory for.
pub fn no_room() -> Reply {
    of_refusal(crate::frontend::rejection::too_many())
}

/// What a client is told.
pub fn of_refusal(refusal: Refusal) -> Reply {
    let problem = refusal.into_problem();
    let detail = problem.detail;
    Reply::Error(match (problem.code, problem.outcome, problem.retry) {
        (ProblemCode::Unauthenticated, _, _) => STRANGER.to_owned(),
        (ProblemCode::Forbidden, _, _) => FORBIDDEN.to_owned(),
        (ProblemCode::ValueTooLarge, _, _) => TOO_LONG.to_owned(),
        (_, Outcome::Unknown, _) => {
            format!("{UNKNOWN}: the command may have taken effect, or may still ({detail})")
        }
        // Whoever is over a limit should not come back at once, as clients do after the next one.
        (ProblemCode::RateLimited, _, _) => format!("ERR rate limited: {detail}"),
        (_, Outcome::NotApplied, Retry::Safe) => {
            format!("{REPEATABLE} {detail}; nothing was changed")
        }
        _ => format!("ERR {detail}"),
    })
}

/// What a client is told of a request that was not served.
pub fn of_error(frontend: &Frontend, error: RequestError) -> Reply {
    of_refusal(of_request(error, frontend.service().view().as_deref()))
}
