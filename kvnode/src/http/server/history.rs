//! The `KV-Cluster` header: rejects a request that is meant for another cluster or history.

use http::HeaderMap;
use kvapi::ProblemCode;
use kvapi::history::{ClusterPin, KV_CLUSTER};
use kvcore::ClusterId;
use kvcore::cluster::ClusterState;

use super::app::App;
use crate::frontend::rejection::{ApiError, not_initialised, reject};

/// Returns this node's cluster and history, or `None` before the bootstrap.
pub fn current(app: &App) -> Option<ClusterPin> {
    let view = app.service().view()?;
    Some(ClusterPin::new(view.state.cluster.0, Some(recoveries(&view.state))))
}

/// Counts the recoveries that may have lost keys. A recovery of only the membership service loses
/// none.
fn recoveries(state: &ClusterState) -> u64 {
    state.recoveries.iter().filter(|recovery| !recovery.survivors.is_empty()).count() as u64
}

/// Rejects a request whose `KV-Cluster` header is for another cluster or history.
pub fn require(app: &App, headers: &HeaderMap) -> Result<(), ApiError> {
    let Some(header) = headers.get(KV_CLUSTER) else { return Ok(()) };
    let malformed = "`KV-Cluster` must be a cluster ID, optionally followed by `.RECOVERIES`";
    let expected = ClusterPin::parse(header)
        .ok_or_else(|| reject(ProblemCode::MalformedRequest, malformed))?;
    let view = app.service().view().ok_or_else(not_initialised)?;
    let node = app.service().node_name();
    let cluster = view.state.cluster;
    let conflict = |detail| Err(reject(ProblemCode::Conflict, detail));
    let local = recoveries(&view.state);
    match expected.recoveries {
        _ if expected.cluster != cluster.0 => {
            let expected = ClusterId(expected.cluster);
            conflict(format!(
                "node {node} belongs to cluster {cluster}, but the request is for cluster {expected}"
            ))
        }
        Some(expected) if expected < local => conflict(format!(
            "cluster {cluster} has been recovered from a lost majority, and may have lost acknowledged writes"
        )),
        Some(expected) if expected > local => Err(reject(
            ProblemCode::NoLeader,
            format!("node {node} has not learned of the last recovery"),
        )),
        Some(_) | None => Ok(()),
    }
}
