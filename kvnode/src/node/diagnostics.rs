//! Sends and answers [diagnostic queries](crate::rpc::diagnostics).

use std::time::Instant;

use kvcore::Rejection;
use placement::NodeId;

use super::Node;
use crate::observability::logging;
use crate::replica::store::LocalStore;
use crate::rpc::diagnostics::{Diagnostic, DiagnosticQuery};
use crate::rpc::messages::{PeerRequest, PeerResponse};

impl Node {
    /// Returns `None` if the node does not respond in time.
    pub(crate) async fn diagnose(
        &self,
        node: NodeId,
        query: DiagnosticQuery,
        deadline: Instant,
    ) -> Option<Diagnostic> {
        if node == self.id() {
            return answer(self.router.store(), query, deadline).await.ok();
        }

        match self.peers.call(node, PeerRequest::Diagnose(query), deadline).await {
            Ok(PeerResponse::Diagnostic(diagnostic)) => Some(diagnostic),
            Ok(_) | Err(_) => None,
        }
    }
}

pub(super) async fn answer(
    store: &LocalStore,
    query: DiagnosticQuery,
    deadline: Instant,
) -> Result<Diagnostic, Rejection> {
    Ok(match query {
        DiagnosticQuery::SlowRequests { limit } => {
            Diagnostic::SlowRequests(store.activity.slow.recent(limit))
        }
        DiagnosticQuery::TokenUses => Diagnostic::TokenUses(store.activity.tokens.report()),
        DiagnosticQuery::Usage { query, partitions } => {
            Diagnostic::Usage(Box::new(store.usage(query, partitions, deadline).await?))
        }
        DiagnosticQuery::LogLevel(level) => {
            if let Some(level) = level {
                logging::set_level(&level).map_err(|_| Rejection::Malformed)?;
            }
            Diagnostic::LogLevel(logging::level())
        }
    })
}
