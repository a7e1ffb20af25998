//! `kvctl init`: bootstraps a cluster from the nodes at the endpoints, and waits until it serves
//! requests.

use std::time::Duration;

use futures_util::future::join_all;
use kvadmin::capacity;
use kvapi::closure::ClosureState;
use kvapi::seeds::SeedState;
use kvapi::{Client, ClientError, InitAnswer, InitRequest, RedundancyStatus};
use placement::TokenPolicy;

use crate::commands::migrate::throttle;
use crate::credentials::Credentials;
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::input::{parse_amount, trimmed, whole, within};
use crate::output::{self, Format};

/// Poll interval while the partitions elect their first leaders.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A smaller planned data size probably lacks its unit.
const PLANNED_BYTES_MIN: u64 = 1 << 20;

/// Arguments of `init`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Comma-separated peer addresses of the initial nodes [default: the nodes at --endpoints].
    #[arg(
        long,
        value_delimiter = ',',
        value_parser = trimmed,
        value_name = "ADDRESSES"
    )]
    initial_nodes: Vec<String>,
    #[command(flatten)]
    sizing: Sizing,
    /// Number of replicas per partition.
    #[arg(long, default_value_t = 3, value_parser = whole::<u8>)]
    replication_factor: u8,
    /// Virtual nodes (vnodes) per unit of node weight; used only with --policy random.
    #[arg(
        long = "vnodes",
        value_name = "VNODES",
        hide_short_help = true,
        default_value_t = 128,
        value_parser = whole::<u32>
    )]
    vnodes_per_node: u32,
    /// Placement policy: balanced or random.
    #[arg(long, default_value = "balanced", hide_short_help = true, value_parser = parse_policy)]
    policy: TokenPolicy,
    /// How long a replica waits for its leader before it starts an election, from 800ms to 20s.
    /// Raise it for slow disks or distant zones [default: 800ms].
    #[arg(long, value_parser = throttle::parse_span, value_name = "DURATION")]
    election_timeout: Option<Duration>,
    /// Reject clients until `kvctl restore` or `kvctl mirror` has filled the cluster.
    #[arg(long)]
    filling: bool,
    /// Succeed without changes if the nodes already belong to a cluster.
    #[arg(long)]
    if_needed: bool,
    /// Skip the confirmation prompts that appear if there are fewer nodes than replicas, or a seed is not a peer.
    #[arg(long)]
    yes: bool,
}

/// The flags that determine the number of partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::Args)]
pub(super) struct Sizing {
    /// Largest number of nodes that you plan for; chooses the number of partitions.
    #[arg(long, value_name = "N", value_parser = parse_planned_nodes)]
    pub planned_nodes: Option<u32>,
    /// Largest data size that you plan for, before replication, such as 10TiB; chooses the number
    /// of partitions.
    #[arg(long, value_name = "SIZE", value_parser = parse_planned_data_size)]
    pub planned_data_size: Option<u64>,
    /// Number of partitions, a power of two; cannot be changed later [default: 256, or enough for
    /// the planned size].
    #[arg(
        long,
        value_parser = parse_partitions,
        conflicts_with_all = ["planned_nodes", "planned_data_size"]
    )]
    pub partitions: Option<u32>,
}

impl Sizing {
    /// The number of partitions, and the explanation if it was chosen from a planned size.
    pub fn resolve(self, initial_nodes: usize) -> (u32, Option<String>) {
        if self.planned_nodes.is_none() && self.planned_data_size.is_none() {
            return (self.partitions.unwrap_or(capacity::PARTITIONS_DEFAULT), None);
        }
        let initial_nodes = u32::try_from(initial_nodes).unwrap_or(u32::MAX);
        let nodes = self.planned_nodes.unwrap_or(0).max(initial_nodes);
        let partitions = capacity::choose(nodes, self.planned_data_size.unwrap_or(0));
        (partitions, Some(capacity::explain_choice(nodes, self.planned_data_size)))
    }
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    if !args.if_needed {
        check_first_token(globals)?;
    }

    let client = globals.client();
    let initial_nodes =
        if args.initial_nodes.is_empty() { peers_at(globals).await? } else { args.initial_nodes };
    confirm_despite_seeds(globals, args.yes).await?;
    if initial_nodes.len() < usize::from(args.replication_factor) && !is_initialised(globals).await
    {
        confirm_too_few_nodes(initial_nodes.len(), usize::from(args.replication_factor), args.yes)?;
    }

    let (partitions, explanation) = args.sizing.resolve(initial_nodes.len());
    let request = InitRequest {
        partitions,
        replication_factor: args.replication_factor,
        vnodes_per_node: args.vnodes_per_node,
        policy: args.policy,
        election_timeout_ms: args.election_timeout.map(throttle::millis),
        ..InitRequest::new(initial_nodes)
    };
    let response = match bootstrap(&client, &request, args.filling).await {
        Err(error) if args.if_needed && error.is_already_initialised() => {
            output::note("the nodes already belong to a cluster; nothing was changed");
            return Ok(());
        }
        response => response?,
    };

    // An interrupted bootstrap is resumed with its original options.
    if args.filling && client.closure().await? == ClosureState::Open {
        let message =
            "the cluster serves clients, because its creation had begun without --filling";
        return Err(Failure::new(Exit::Conflict, message)
            .with_hint("start `kvctl restore` or `kvctl mirror` now, which closes it"));
    }

    // A node that has just started waits before its first election.
    let timeout = globals.timeout + 2 * args.election_timeout.unwrap_or_default();
    let waited = tokio::time::timeout(timeout, wait_until_available(&client)).await;
    if waited.is_err() {
        output::note(
            "The cluster was created, but some partitions have no leader yet. Check `kvctl \
             status`.",
        );
    } else {
        output::note("The cluster was created.");
    }

    let replicas = usize::from(args.replication_factor).min(response.nodes.len());
    if let Some(warning) = zone_warning(&response.redundancy, replicas) {
        output::note(&warning);
    }
    for warning in crate::overview::fetch_warnings(&client).await {
        output::note(&format!("warning: {}", warning.detail));
    }
    if let Some(explanation) = explanation {
        output::note(&explanation);
    }
    output::note(&capacity_note(partitions, response.nodes.len()));

    match globals.output {
        Format::Json => output::json(&response),
        Format::Table => {
            let names: Vec<&str> = response.nodes.iter().map(|name| name.as_str()).collect();
            let id = &response.cluster_id;
            let epoch = response.epoch;
            output::text(&format!("cluster {id}, epoch {epoch}, nodes {}\n", names.join(" ")))
        }
    }
}

pub(super) async fn bootstrap(
    client: &Client,
    request: &InitRequest,
    is_filling: bool,
) -> Result<InitAnswer, ClientError> {
    if is_filling { client.init_filling(request).await } else { client.init(request).await }
}

fn confirm_too_few_nodes(count: usize, wanted: usize, is_confirmed: bool) -> Result<(), Failure> {
    let warning = format!(
        "A replication factor of {wanted} needs {wanted} nodes, but the cluster starts with \
         {count}. List all initial nodes with --endpoints or --initial-nodes, or join more \
         nodes later."
    );
    output::confirm_if_interactive(&warning, is_confirmed)
}

/// Warns if a node cannot use a seed, which may belong to the cluster that the node was meant to join.
async fn confirm_despite_seeds(globals: &Globals, is_confirmed: bool) -> Result<(), Failure> {
    let problems = crate::survey::seed_problems(globals).await;
    let Some((problem, seeds)) = problems.iter().find(|(_, seeds)| *seeds != SeedState::InCluster)
    else {
        return Ok(());
    };
    let warning = format!(
        "{}. If these seeds belong to a cluster, `kvctl init` creates a second, separate cluster.",
        problem.detail
    );
    // Seeds that are merely absent must not make a script wait at a prompt.
    if *seeds == SeedState::Absent {
        output::note(&format!("warning: {warning}"));
        return Ok(());
    }
    output::confirm_if_interactive(&warning, is_confirmed)
}

/// Fails if the new cluster would accept an admin token that has been replaced.
pub(super) fn check_first_token(globals: &Globals) -> Result<(), Failure> {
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

/// Whether the node at the first endpoint is known to belong to a cluster.
async fn is_initialised(globals: &Globals) -> bool {
    let Some(endpoint) = globals.endpoints.first() else { return false };
    let node = globals.client().node_info(endpoint.authority()).await;
    node.is_ok_and(|node| node.cluster_id.is_some())
}

/// Returns the peer addresses of the nodes at `--endpoints`. Every node must respond.
async fn peers_at(globals: &Globals) -> Result<Vec<String>, Failure> {
    // The client retries, which gives newly started nodes time to come up.
    let requests = globals.endpoints.iter().map(async |endpoint| {
        let client = Client::new(std::slice::from_ref(endpoint), globals.options());
        client.node_info(endpoint.authority()).await
    });

    let mut peers = Vec::new();
    let mut unreachable = Vec::new();
    for (endpoint, response) in globals.endpoints.iter().zip(join_all(requests).await) {
        match response {
            Ok(node) => peers.push(node.peer_address),
            Err(ClientError::Unreachable { .. }) => unreachable.push(endpoint.to_string()),
            Err(error) => return Err(error.into()),
        }
    }

    if unreachable.is_empty() {
        return Ok(peers);
    }

    let message = format!("no response from {}; no cluster was created", unreachable.join(", "));
    Err(Failure::new(Exit::Unreachable, message).with_hint(
        "start kvnode at each endpoint first, or run `kvctl dev up` for a local cluster",
    ))
}

/// Waits until all partitions have leaders.
async fn wait_until_available(client: &Client) {
    while !client.status().await.is_ok_and(|status| status.availability.is_full) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns a warning if a zone holds several replicas of a partition, because they fail together.
fn zone_warning(redundancy: &RedundancyStatus, replicas: usize) -> Option<String> {
    if redundancy.zones_possible == 0 || redundancy.zones_possible as usize >= replicas {
        return None;
    }
    let what = match redundancy.zones_possible {
        1 => "all initial nodes are in one zone: if it fails, all data is unavailable".to_owned(),
        zones => format!(
            "{replicas} replicas in {zones} zones: a zone holds more than one replica of a partition"
        ),
    };
    Some(format!(
        "WARNING: {what} ({}). Start nodes in other zones and join them",
        redundancy.detail
    ))
}

/// Says how far the cluster can grow, or warns that it already has too many nodes.
fn capacity_note(partitions: u32, nodes: usize) -> String {
    let suits = capacity::describe(partitions);
    match capacity::is_crowded(partitions, nodes) {
        false => format!("note: {suits}"),
        true => format!(
            "warning: {suits}, but the cluster has {nodes} nodes. The partition count cannot be \
             changed: before you write data, restart the nodes with empty data directories and \
             use {}",
            capacity::PLANNING_FLAGS
        ),
    }
}

pub(super) fn parse_planned_nodes(text: &str) -> Result<u32, String> {
    let (nodes_max, _) = capacity::limits(capacity::PARTITIONS_MAX);
    within(1, nodes_max)(text)
}

pub(super) fn parse_planned_data_size(text: &str) -> Result<u64, String> {
    let (_, bytes_max) = capacity::limits(capacity::PARTITIONS_MAX);
    match parse_amount(text)? {
        ..PLANNED_BYTES_MIN => Err("expected at least 1MiB: add a unit, as in 500GiB".to_owned()),
        size if size > bytes_max => Err(format!(
            "expected at most {}TiB, which needs the maximum of {} partitions",
            bytes_max >> 40,
            capacity::PARTITIONS_MAX
        )),
        size => Ok(size),
    }
}

/// Parses a partition count, which must be a supported power of two.
pub fn parse_partitions(text: &str) -> Result<u32, String> {
    let count = whole(text)?;
    let bits = placement::PartitionBits::from_count(count).map_err(|error| error.to_string())?;
    Ok(bits.count())
}

/// Parses a placement policy by name.
pub fn parse_policy(text: &str) -> Result<TokenPolicy, String> {
    match text {
        "balanced" => Ok(TokenPolicy::Balanced),
        "random" => Ok(TokenPolicy::Random),
        _ => Err("expected balanced or random".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::input::one_line;

    #[derive(Debug, Parser)]
    struct Init {
        #[command(flatten)]
        args: Args,
    }

    fn resolve(flags: &str, initial_nodes: usize) -> Result<(u32, Option<String>), String> {
        let arguments = std::iter::once("init").chain(flags.split_whitespace());
        let init = Init::try_parse_from(arguments).map_err(|error| one_line(&error))?;
        Ok(init.args.sizing.resolve(initial_nodes))
    }

    #[test]
    fn the_planned_size_chooses_the_partitions() {
        assert_eq!(resolve("", 12), Ok((256, None)));
        assert_eq!(resolve("--partitions 16", 3), Ok((16, None)));
        for (flags, initial_nodes, expected, reason) in [
            ("--planned-nodes 1", 1, 256, "1 node: the minimum"),
            ("--planned-nodes 30", 3, 1024, "30 nodes: that leaves at least"),
            ("--planned-nodes 3", 12, 1024, "12 nodes: "),
            ("--planned-data-size 40TiB", 3, 4096, "3 nodes and 40.00 TiB of data: "),
            ("--planned-nodes 100 --planned-data-size 1TiB", 3, 4096, "100 nodes and 1.00 TiB"),
        ] {
            let (partitions, explanation) = resolve(flags, initial_nodes).expect(flags);
            assert_eq!(partitions, expected, "{flags}");
            let explanation = explanation.expect(flags);
            let start = format!("Chose {expected} partitions for {reason}");
            assert!(explanation.starts_with(&start), "{explanation}");
        }
    }

    #[test]
    fn invalid_or_conflicting_sizes_are_rejected() {
        for (flags, expected) in [
            ("--planned-nodes 0", "from 1 to 2184"),
            ("--planned-nodes 2185", "from 1 to 2184"),
            ("--planned-nodes a:1,b:1", "expected a whole number"),
            ("--planned-data-size 500", "add a unit"),
            ("--planned-data-size 641TiB", "at most 640TiB"),
            ("--planned-data-size large", "expected a size"),
            ("--partitions 256 --planned-nodes 9", "cannot be used with"),
            ("--planned-data-size 1TiB --partitions 256", "cannot be used with"),
        ] {
            let error = resolve(flags, 3).expect_err(flags);
            assert!(error.contains(expected), "{flags}: {error}");
        }
    }

    #[test]
    fn the_warning_about_too_many_nodes_names_the_planning_flags() {
        assert!(capacity_note(256, 8).starts_with("note: "));
        let warning = capacity_note(256, 9);
        assert!(warning.starts_with("warning: "), "{warning}");
        for text in [warning, capacity::outgrown(256, 120, 0).unwrap()] {
            assert!(
                text.contains("--planned-nodes") && text.contains("--planned-data-size"),
                "{text}"
            );
        }
    }

    #[test]
    fn zones_that_hold_several_replicas_cause_a_warning() {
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
        // The node does not report zone counts.
        assert_eq!(zone_warning(&achieved(0), 3), None);
    }
}
