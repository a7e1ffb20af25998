//! Fences restores and mirrors: rejects a run's writes once another run has taken over its claim.

use std::time::Instant;

use http::HeaderMap;
use kvapi::ProblemCode;
use kvapi::claim::{Claim, KV_CLAIM};
use kvcore::routing::writes::Writer;

use crate::admission::Ticket;
use crate::frontend::auth::Caller;
use crate::frontend::rejection::{ApiError, malformed, reject};
use crate::http::server::app::App;
use crate::router::RequestOptions;
use crate::router::reads::Read;

/// Rejects a write whose `KV-Claim` does not hold. Call this after the body has been received, with
/// the write's deadline.
pub async fn require(
    app: &App,
    caller: &Caller,
    headers: &HeaderMap,
    deadline: Instant,
) -> Result<Writer, ApiError> {
    let Some(header) = headers.get(KV_CLAIM) else {
        let is_bypass = super::bypass::is_requested(caller, headers);
        return Ok(if is_bypass { Writer::Admin } else { Writer::Client });
    };
    let invalid = || malformed("invalid `KV-Claim` header: expected `KEY RUN`");
    let claim = Claim::parse(header).ok_or_else(invalid)?;
    let options = RequestOptions { direct: false, deadline };
    let read = app.service().read(Read::of([claim.key.into()]), options, Ticket::NONE).await;
    let served = read.map_err(|error| app.rejection(error))?;
    match served.only_record().value {
        Some(record) if claim.holds(&record.value) => {
            Ok(if caller.is_admin() { Writer::Admin } else { Writer::ClaimHolder })
        }
        Some(_) | None => Err(reject(
            ProblemCode::PreconditionFailed,
            "another `kvctl` process has taken over the cluster",
        )),
    }
}
