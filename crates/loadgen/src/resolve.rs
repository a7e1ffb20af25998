//! Checks that the nodes' advertised addresses resolve on this machine.
//!
//! Nodes in containers often advertise names that exist only on the container network. From
//! outside, they are reachable only through the endpoints.

use std::time::Duration;

use futures_util::future::join_all;
use kvapi::RouteTable;
use tokio::net::lookup_host;
use tokio::time::timeout;

/// An address that takes longer to resolve counts as unresolvable.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the advertised addresses that do not resolve on this machine.
pub async fn unresolvable(routes: &RouteTable) -> Vec<String> {
    let addresses = routes.nodes().iter().map(|node| node.client_address.as_str());
    let lookups = addresses.map(async |address| {
        let is_resolved = matches!(timeout(RESOLVE_TIMEOUT, lookup_host(address)).await, Ok(Ok(_)));
        (!is_resolved).then(|| address.to_owned())
    });
    join_all(lookups).await.into_iter().flatten().collect()
}
