//! Classifies a response: it completes the call, fails it, or leads to a retry.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method, Response, StatusCode, header};

use super::{Call, Effect, problem_of};
use crate::client::ClientError;
use crate::problem::{Outcome, Problem, ProblemCode, Retry};

/// The decision that follows from a response.
pub(super) enum Verdict {
    Done(Response<Bytes>),
    Failed(ClientError),
    Retry(Problem, RetryAction),
    /// The attempt has had no effect. The headers may have the cluster's time.
    StampRejected(Problem, HeaderMap),
}

/// How to retry after a rejection.
pub(super) enum RetryAction {
    /// Follow the leader hint in the problem document.
    Redirect,
    /// Try another node after this delay.
    OtherNode(Duration),
    /// Try another node immediately, if there is one. A spare that has just started does not know
    /// its cluster yet.
    OtherNodeImmediately,
    /// Try the same node after this delay.
    SameNode(Duration),
}

/// Decides whether a response completes the call, fails it, or leads to a retry. A write without an
/// idempotency key is retried only after `not_applied` and `safe`.
pub(super) fn classify(call: &Call, authority: &str, response: Response<Bytes>) -> Verdict {
    let status = response.status();
    let is_absent = call.method == Method::HEAD && status == StatusCode::NOT_FOUND;
    if status.is_success() || status == StatusCode::NOT_MODIFIED || is_absent {
        return Verdict::Done(response);
    }

    let Some(problem) = problem_of(&response) else {
        let reason = format!("status {status} without a problem document");
        let node = authority.to_owned();
        return Verdict::Failed(match (call.effect, status.is_server_error()) {
            (Effect::Write | Effect::IdempotentWrite, true) => {
                ClientError::Unknown { reason: format!("{node}: {reason}") }
            }
            (Effect::Write | Effect::IdempotentWrite | Effect::Read, _) => {
                ClientError::Unexpected { node, reason }
            }
        });
    };

    if problem.is_stamp_rejected() {
        return Verdict::StampRejected(problem, response.into_parts().0.headers);
    }

    let is_unknown = problem.outcome == Outcome::Unknown;
    if call.effect == Effect::Write && is_unknown {
        let reason = ClientError::Problem(Box::new(problem)).to_string();
        return Verdict::Failed(ClientError::Unknown { reason: format!("{authority}: {reason}") });
    }

    // A missing key is a valid result, and the node that served it should be cached as the leader.
    if problem.code == ProblemCode::NotFound {
        return Verdict::Done(response);
    }

    let wait = retry_after(response.headers());
    let is_safe = problem.outcome == Outcome::NotApplied && problem.retry == Retry::Safe;
    match problem.code {
        ProblemCode::OutcomeUnknown => Verdict::Retry(problem, RetryAction::OtherNode(wait)),
        _ if !is_safe => Verdict::Failed(ClientError::Problem(Box::new(problem))),
        ProblemCode::NotLeader => Verdict::Retry(problem, RetryAction::Redirect),
        ProblemCode::ClusterNotInitialised => {
            Verdict::Retry(problem, RetryAction::OtherNodeImmediately)
        }
        // A full disk needs an operator, so fail immediately instead of retrying.
        ProblemCode::DiskFull => Verdict::Failed(ClientError::Problem(Box::new(problem))),
        ProblemCode::Overloaded | ProblemCode::RateLimited => {
            Verdict::Retry(problem, RetryAction::SameNode(wait))
        }
        _ => Verdict::Retry(problem, RetryAction::OtherNode(wait)),
    }
}

fn retry_after(headers: &HeaderMap) -> Duration {
    let seconds = headers.get(header::RETRY_AFTER).and_then(|value| value.to_str().ok());
    Duration::from_secs(seconds.and_then(|text| text.parse().ok()).unwrap_or(0))
}
