//! Classifies the failures of requests to object storage.

use std::error::Error as _;

use object_store::client::{HttpError, HttpErrorKind};

use crate::Error;
use crate::error::TargetFault;

pub(super) const SETTINGS_HINT: &str = "check the bucket name, AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, \
    AWS_REGION, AWS_ENDPOINT_URL and SSL_CERT_FILE";
const DENIED_HINT: &str =
    "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and their permissions in the bucket";
const RETRY_HINT: &str = "check the network and the storage service, and run the command again";

#[derive(Debug)]
pub(super) struct Failure {
    cause: Cause,
    reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    /// The network or the service is slow or busy.
    Temporary,
    /// The object exists, or another request is writing it.
    Conflict,
    /// An internal error, which may persist for a damaged object.
    Internal,
    Archived,
    /// Access is denied, possibly only to this object or its encryption key.
    Denied,
    Full,
    Clock,
    Settings,
}

impl Failure {
    pub(super) fn timeout() -> Self {
        Self { cause: Cause::Temporary, reason: "the upload timed out".to_owned() }
    }

    pub(super) fn is_transient(&self) -> bool {
        matches!(self.cause, Cause::Temporary | Cause::Conflict | Cause::Internal)
    }

    pub(super) fn is_conflict(&self) -> bool {
        self.cause == Cause::Conflict
    }

    pub(super) fn into_error(self, what: &str) -> Error {
        let (target_fault, hint) = match self.cause {
            Cause::Temporary | Cause::Conflict => (None, RETRY_HINT),
            Cause::Internal => (Some(TargetFault::File), RETRY_HINT),
            Cause::Archived => (Some(TargetFault::File), "restore the object from cold storage"),
            Cause::Denied => (Some(TargetFault::Denied), DENIED_HINT),
            Cause::Full => (
                Some(TargetFault::Full),
                "free space in the bucket, for example with `kvctl backup prune`",
            ),
            Cause::Clock => (None, "correct this machine's clock, which is used to sign requests"),
            Cause::Settings => (None, SETTINGS_HINT),
        };
        Error { target_fault, ..Error::other(format!("{what}: {}", self.reason)) }.with_hint(hint)
    }
}

impl From<object_store::Error> for Failure {
    fn from(error: object_store::Error) -> Self {
        let sources = || std::iter::successors(error.source(), |it| (*it).source());
        // The library exposes the status and the service's XML only as text.
        let text = sources().last().map_or_else(|| error.to_string(), ToString::to_string);
        let after = |label| Some(text.split_once(label)?.1);
        let status = after("status code: ").and_then(|it| it.get(..3)?.parse::<u16>().ok());
        let code = element(&text, "Code")
            .or_else(|| after("(code: ")?.strip_suffix(')'))
            .unwrap_or_default();
        let transport =
            sources().find_map(|it| it.downcast_ref::<HttpError>()).map(HttpError::kind);

        let cause = match (code, status) {
            ("InvalidObjectState", _) => Cause::Archived,
            ("RequestTimeTooSkewed", _) => Cause::Clock,
            _ if status == Some(507) || code.contains("QuotaExceeded") => Cause::Full,
            ("RequestTimeout" | "IncompleteBody" | "BadDigest" | "SlowDown", _)
            | (_, Some(408 | 429 | 502..=504)) => Cause::Temporary,
            ("InternalError", _) | (_, Some(500)) => Cause::Internal,
            _ if matches!(error, object_store::Error::AlreadyExists { .. })
                || status == Some(409) =>
            {
                Cause::Conflict
            }
            _ if status == Some(403) || code.starts_with("KMS.") => Cause::Denied,
            _ if transport.is_some_and(|it| it != HttpErrorKind::Connect) => Cause::Temporary,
            _ => Cause::Settings,
        };

        let reason = element(&text, "Message")
            .map_or_else(|| text.clone(), |message| format!("{message} ({code})"));
        Self { cause, reason }
    }
}

fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    Some(rest.split_once('<')?.0)
}
