//! Updates the cached leaders and the ring from the responses to a call.

use std::sync::Arc;

use bytes::Bytes;
use http::Response;
use placement::{Epoch, PartitionId};

use super::{Call, Target, epoch_of};
use crate::client::{Client, RouteTable};
use crate::headers::KV_SERVED_BY;
use crate::problem::Problem;

impl Client {
    fn partition_of(&self, call: &Call) -> Option<(Arc<RouteTable>, PartitionId)> {
        let Target::Key(hash) = call.target else {
            return None;
        };
        let routes = self.routes()?;
        let partition = routes.ring().partition_bits().partition_of(hash);
        Some((routes, partition))
    }

    /// Removes the node as the partition's cached leader, after it failed to serve the call.
    pub(super) fn forget_leader(&self, call: &Call, authority: &str) {
        if let Some((routes, partition)) = self.partition_of(call)
            && let Some(index) = routes.node_by_address(authority)
        {
            routes.forget(partition, index);
        }
    }

    /// Caches the leader that a rejection names, and returns its address.
    pub(super) fn learn_leader_hint(&self, call: &Call, problem: &Problem) -> Option<Arc<str>> {
        let (routes, partition) = self.partition_of(call)?;
        let leader = problem.leader.as_ref()?;
        let index = routes
            .node_by_name(leader.name.as_str())
            .or_else(|| routes.node_by_address(&leader.client_address))?;
        routes.learn(partition, index);
        Some(Arc::from(routes.nodes()[index].client_address.as_str()))
    }

    pub(super) fn learn_serving_node(
        &self,
        call: &Call,
        routes: Option<&RouteTable>,
        response: &Response<Bytes>,
    ) {
        let learns = call.learns_leader && !self.is_spread(call);
        let (Target::Key(hash), Some(routes), true) = (&call.target, routes, learns) else {
            return;
        };
        let server = response.headers().get(KV_SERVED_BY).and_then(|name| name.to_str().ok());
        if let Some(index) = server.and_then(|name| routes.node_by_name(name)) {
            routes.learn(routes.ring().partition_bits().partition_of(*hash), index);
        }
    }

    /// Refreshes the ring in the background if the responding node has a newer epoch.
    pub(super) fn check_epoch(&self, response: &Response<Bytes>, authority: &Arc<str>) {
        let Some(remote_epoch) = epoch_of(response.headers()) else {
            return;
        };
        let local_epoch = self.routes().map_or(Epoch::ZERO, |routes| routes.epoch());
        if remote_epoch > local_epoch {
            self.refresh_in_background(Some(Arc::clone(authority)));
        }
    }
}
