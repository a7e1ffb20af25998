//! Starts and queries compactions on any node.

use std::time::Instant;

use placement::NodeId;

use super::Node;
use crate::rpc::compaction::{CompactionCall, CompactionReport};
use crate::rpc::messages::{PeerRequest, PeerResponse};

impl Node {
    /// Executes a compaction call on `node`, which may be this node. The caller has checked the
    /// feature level.
    ///
    /// # Errors
    /// Returns a message for the operator.
    pub async fn compaction(
        &self,
        node: NodeId,
        call: CompactionCall,
        deadline: Instant,
    ) -> Result<CompactionReport, String> {
        if node == self.id() {
            return Ok(call.execute(&self.database));
        }
        match self.peers.call(node, PeerRequest::Compaction(call), deadline).await {
            Ok(PeerResponse::Compaction(report)) => Ok(report),
            Ok(other) => Err(other.into_rejection().to_string()),
            Err(error) => Err(error.to_string()),
        }
    }
}
