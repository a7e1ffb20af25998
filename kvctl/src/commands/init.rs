//! `kvctl init`: founds a cluster of the nodes at the endpoints, and waits until it serves.

use std::time::Duration;

use futures_util::future::join_all;
use kvapi::{Client, ClientError, InitRequest, RedundancyStatus};
use placement::TokenPolicy;

use crate::capacity;
use crate::commands::migrate::throttle;
use crate::credentials::Credentials;
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::input::{trimmed, whole};
use crate::output::{self, Format};

/// Pause between two looks at a cluster whose partitions elect their first leaders.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Arguments of `init`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Comma-separated peer addresses of the initial nodes [default: the nodes at --endpoints].
    #[arg(
        long = "initial-nodes",
        alias = "founders",
        value_delimiter = ',',
        value_parser = trimmed,
        value_name = "ADDRESSES"
    )]
    founders: Vec<String>,
    /// Number of partitions, a power of two; cannot be changed later.
    #[arg(long, default_value_t = 256, value_parser = parse_partitions)]
    partitions: u32,
    /// Number of replicas per partition.
    #[arg(long, alias = "rf", default_value_t = 3, value_parser = whole::<u8>)]
    replication_factor: u8,
    /// Virtual nodes (vnodes) per unit of node weight; used only with --policy random.
    #[arg(
        long = "vnodes",
        alias = "vnodes-per-node",
        value_name = "VNODES",
        default_value_t = 128,
        value_parser = whole::<u32>
    )]
    vnodes_per_node: u32,
    /// Placement policy: balanced or random.
    #[arg(long, default_value = "balanced", value_parser = parse_policy)]
    policy: TokenPolicy,
    /// How long a replica waits for its leader before it starts an election, from 800ms to 20s. Raise
    /// it for slow disks or distant zones [default: 800ms].
    #[arg(long, value_parser = throttle::parse_span, value_name = "DURATION")]
    election_timeout: Option<Duration>,
    /// Succeed without changes if the nodes already belong to a cluster.
    #[arg(long)]
    if_needed: bool,
    /// Skip the confirmation prompt that appears if there are fewer nodes than replicas.
    #[arg(long)]
    yes: bool,
}

/// Runs the command.
pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    if !args.if_needed {
        check_first_token(globals)?;
    }
    let client = globals.client();
    let founders = if args.founders.is_empty() { peers_at(globals).await? } else { args.founders };
    if founders.len() < usize::from(args.replication_factor) {
        let count = founders.len();
        let wanted = args.replication_factor;
        let warning = format!(
            "A replication factor of {wanted} needs {wanted} nodes, but the cluster starts with \
             {count}. List all initial nodes with --endpoints or --initial-nodes, or join more \
             nodes later."
        );
        output::confirm_if_interactive(&warning, args.yes)?;
    }
    let request = InitRequest {
        partitions: args.partitions,
        replication_factor: args.replication_factor,
        vnodes_per_node: args.vnodes_per_node,
        policy: args.policy,
        election_timeout_ms: args.election_timeout.map(throttle::millis),
        ..InitRequest::new(founders)
    };
    let answer = match client.init(&request).await {
        Err(error) if args.if_needed && error.is_already_initialised() => {
            output::note("the nodes already belong to a cluster; nothing was changed");
            return Ok(());
        }
        answer => answer?,
    };
    // A node that has just started waits before its first election.
    let patience = globals.timeout + 2 * args.election_timeout.unwrap_or_default();
    if tokio::time::timeout(patience, until_it_serves(&client)).await.is_err() {
        output::note(
            "The cluster was created, but some partitions have no leader yet. Check `kvctl \
             status`.",
        );
    } else {
        output::note("The cluster was created.");
    }
    let copies = usize::from(args.replication_factor).min(answer.nodes.len());
    if let Some(warning) = zone_warning(&answer.redundancy, copies) {
        output::note(&warning);
    }
    output::note(&format!("note: {}", capacity::describe(args.partitions)));
    match globals.output {
        Format::Json => output::json(&answer),
        Format::Table => {
            let names: Vec<&str> = answer.nodes.iter().map(|name| name.as_str()).collect();
            let (id, epoch) = (&answer.cluster_id, answer.epoch);
            output::text(&format!("cluster {id}, epoch {epoch}, nodes {}\n", names.join(" ")))
        }
    }
}

/// Fails if the new cluster would accept an admin token that has been replaced.
fn check_first_token(globals: &Globals) -> Result<(), Failure> {
    let Some(directory) = &globals.credentials else { return Ok(()) };
    let nodes = Credentials::at(directory).nodes_with_another_token()?;
    if nodes.is_empty() {
        return Ok(());
    }
    let names: Vec<&str> = nodes.iter().map(|name| name.as_str()).collect();
    let message = format!(
        "the credentials of {} refer to a previous admin token; no cluster was created",
        names.join(", ")
    );
    Err(Failure::new(Exit::Conflict, message)
        .with_hint("run `kvctl credentials renew`, and copy each directory to its node"))
}

/// Peer addresses of the nodes at these endpoints, all of which must answer.
async fn peers_at(globals: &Globals) -> Result<Vec<String>, Failure> {
    // Nodes that were started a moment ago are waited for.
    let answers = globals.endpoints.iter().map(async |endpoint| {
        let client = Client::new(std::slice::from_ref(endpoint), globals.options());
        client.node_info(endpoint.authority()).await
    });
    let (mut peers, mut silent) = (Vec::new(), Vec::new());
    for (endpoint, answer) in globals.endpoints.iter().zip(join_all(answers).await) {
        match answer {
            Ok(node) => peers.push(node.peer_address),
            Err(ClientError::Unreachable { .. }) => silent.push(endpoint.to_string()),
            Err(error) => return Err(error.into()),
        }
    }
    if silent.is_empty() {
        return Ok(peers);
    }
    let message = format!("no response from {}; no cluster was created", silent.join(", "));
    Err(Failure::new(Exit::Unreachable, message).with_hint(
        "start kvnode at each endpoint first, or run `kvctl dev up` for a local cluster",
    ))
}

/// Waits until all partitions have leaders.
async fn until_it_serves(client: &Client) {
    while !client.status().await.is_ok_and(|status| status.availability.is_full) {
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Shouts if zones hold several copies of a partition, since they fail with them.
fn zone_warning(redundancy: &RedundancyStatus, copies: usize) -> Option<String> {
    if redundancy.zones_possible == 0 || redundancy.zones_possible as usize >= copies {
        return None;
    }
    let what = match redundancy.zones_possible {
        1 => "all initial nodes are in one zone: if it fails, all data is unavailable".to_owned(),
        zones => format!(
            "{copies} replicas in {zones} zones: a zone holds more than one replica of a partition"
        ),
    };
    Some(format!(
        "WARNING: {what} ({}). Start nodes in other zones and join them",
        redundancy.detail
    ))
}

/// A power of two that a cluster can have.
pub fn parse_partitions(text: &str) -> Result<u32, String> {
    let count = whole(text)?;
    let bits = placement::PartitionBits::from_count(count).map_err(|error| error.to_string())?;
    Ok(bits.count())
}

/// A policy by its name.
pub fn parse_policy(text: &str) -> Result<TokenPolicy, String> {
    match text {
        "balanced" => Ok(TokenPolicy::Balanced),
        "random" => Ok(TokenPolicy::Random),
        _ => Err("expected balanced or random".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zones_that_hold_several_copies_are_shouted_about() {
        let achieved = |zones| RedundancyStatus {
            zones_achieved_min: zones,
            zones_possible: zones,
            detail: "so it is".to_owned(),
            ..RedundancyStatus::default()
        };
        let one = zone_warning(&achieved(1), 3).expect("a warning");
        assert!(one.starts_with("WARNING: all initial nodes are in one zone"), "{one}");
        assert!(one.contains("so it is"), "{one}");
        let two = zone_warning(&achieved(2), 3).expect("a warning");
        assert!(two.contains("3 replicas in 2 zones"), "{two}");
        assert_eq!(zone_warning(&achieved(3), 3), None);
        assert_eq!(zone_warning(&achieved(1), 1), None);
        // A node that does not tell.
        assert_eq!(zone_warning(&achieved(0), 3), None);
    }
}
