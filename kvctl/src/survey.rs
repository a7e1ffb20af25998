//! Queries many nodes for their `NodeInfo` in parallel, so that dead nodes cost only one timeout.

use std::time::Duration;

use futures_util::future::join_all;
use kvapi::seeds::SeedState;
use kvapi::{Client, ClientError, ClientOptions, Endpoint, NodeInfo, Problem};

use crate::globals::Globals;

/// Timeout for one node's response.
const NODE_TIMEOUT: Duration = Duration::from_millis(1000);

/// Queries the nodes at these addresses, and returns the results in the same order.
pub async fn query_all(globals: &Globals, addresses: &[String]) -> Vec<Result<NodeInfo, String>> {
    join_all(addresses.iter().map(|address| query(globals, address))).await
}

async fn query(globals: &Globals, address: &str) -> Result<NodeInfo, String> {
    let endpoint: Endpoint = address.parse().map_err(|error| format!("{error}"))?;
    query_once(globals, &endpoint, NODE_TIMEOUT).await.map_err(|error| error.to_string())
}

/// Queries one node without retrying. A refused connection is a valid result here, and a retry
/// would only delay it.
pub async fn query_once(
    globals: &Globals,
    endpoint: &Endpoint,
    timeout: Duration,
) -> Result<NodeInfo, ClientError> {
    let options = ClientOptions {
        connect_timeout: timeout / 2,
        backoff_min: timeout * 2,
        ..globals.options_within(timeout)
    };
    let client = Client::new(std::slice::from_ref(endpoint), options);
    client.node_info(endpoint.authority()).await
}

/// Returns the explanations of the empty nodes at the endpoints that were probably meant to join a cluster. Such a node does
/// not recommend `kvctl init`.
pub async fn seed_problems(globals: &Globals) -> Vec<(Problem, SeedState)> {
    let client = Client::new(&globals.endpoints, globals.options_within(NODE_TIMEOUT));
    let probes =
        join_all(globals.endpoints.iter().map(|it| client.probe(it.authority(), "/readyz"))).await;

    let problems = probes.into_iter().flatten().filter_map(|response| {
        let problem: Problem = serde_json::from_slice(response.body()).ok()?;
        let seeds = SeedState::of(response.headers())?;
        Some((problem, seeds))
    });
    problems.collect()
}
