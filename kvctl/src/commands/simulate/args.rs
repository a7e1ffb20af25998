//! The arguments of each study, and their conversion to the study's options.

use std::path::{Path, PathBuf};

use placement::simulate::change::Change;
use placement::{BalanceBy, NodeName, Rebalance, TokenPolicy, Weight, Zone};
use studies::change::{self, Event};
use studies::{
    Fleet, Keys, Policy, Setup, Sizes, Workload, balance, cache, hot_key, read_sizes, strategies,
};

use super::live;
use crate::commands::rebalance::By;
use crate::exit::Failure;
use crate::globals::Globals;
use crate::input::{parse_amount, positive, whole, within};

/// Arguments of `simulate balance`.
#[derive(Clone, Debug, clap::Args)]
pub struct BalanceArgs {
    #[command(flatten)]
    fleet: FleetArgs,
    #[command(flatten)]
    workload: WorkloadArgs,
    #[command(flatten)]
    live: LiveArgs,
    /// Maximum vnodes per unit of weight; the sweep doubles from 1 up to this number.
    #[arg(long, default_value_t = 1024, value_parser = within(1_u32, 65536))]
    vnodes_max: u32,
    /// Number of random rings to average over.
    #[arg(long, default_value_t = 5, value_parser = within(1_u32, 1000))]
    rings: u32,
    /// Minimum relative drop in overload (max/mean - 1) for a doubling of vnodes to count as an
    /// improvement.
    #[arg(long, default_value_t = 0.1, value_parser = parse_fraction)]
    gain: f64,
}

impl BalanceArgs {
    pub fn options(self, globals: &Globals) -> Result<balance::Options, Failure> {
        let Self { fleet, workload, live, vnodes_max, rings, gain } = self;
        Ok(balance::Options {
            setup: setup(globals, fleet, workload, live)?,
            vnodes_max,
            rings,
            gain,
        })
    }
}

/// Arguments of `simulate change`.
#[derive(Clone, Debug, clap::Args)]
pub struct ChangeArgs {
    #[command(flatten)]
    event: EventArgs,
    /// Weight of the joining node.
    #[arg(long, default_value_t = 1, requires = "join", value_parser = whole::<u32>)]
    weight: u32,
    /// With --rebalance, even out only this measure [default: both].
    #[arg(long, conflicts_with_all = OTHER_EVENTS)]
    by: Option<By>,
    /// With --rebalance, move at most this much data.
    #[arg(long, value_name = "SIZE", conflicts_with_all = OTHER_EVENTS, value_parser = parse_amount)]
    max_data: Option<u64>,
    #[command(flatten)]
    fleet: FleetArgs,
    #[command(flatten)]
    policy: PolicyArgs,
    #[command(flatten)]
    workload: WorkloadArgs,
    #[command(flatten)]
    live: LiveArgs,
    /// Number of sampled keys to check individually against the ring diff.
    #[arg(long, default_value_t = 10_000, value_parser = whole::<u64>)]
    proof_keys: u64,
}

const OTHER_EVENTS: [&str; 5] = ["join", "drain", "fail", "lose_zone", "reweight"];

/// The change to simulate; exactly one is required.
#[derive(Clone, Debug, Default, clap::Args)]
#[group(required = true, multiple = false)]
struct EventArgs {
    /// Add a node to this zone [default: the zone with the lowest total weight].
    #[arg(long, value_name = "ZONE", num_args = 0..=1)]
    join: Option<Option<Zone>>,
    /// Drain this node.
    #[arg(long, value_name = "NODE")]
    drain: Option<NodeName>,
    /// Fail this node.
    #[arg(long, value_name = "NODE")]
    fail: Option<NodeName>,
    /// Fail all nodes in this zone.
    #[arg(long, value_name = "ZONE")]
    lose_zone: Option<Zone>,
    /// Change the weight of a node.
    #[arg(long, value_name = "NODE=WEIGHT", value_parser = parse_reweight)]
    reweight: Option<(NodeName, Weight)>,
    /// Even out bytes and requests, as `kvctl rebalance` does.
    #[arg(long)]
    rebalance: bool,
}

impl ChangeArgs {
    pub fn options(self, globals: &Globals) -> Result<change::Options, Failure> {
        let Self { event, weight, by, max_data, fleet, policy, workload, live, proof_keys } = self;
        let event = match event {
            EventArgs { join: Some(zone), .. } => Event::Join { zone, weight },
            EventArgs { drain: Some(name), .. } => Event::Named(Change::Drain(name)),
            EventArgs { fail: Some(name), .. } => Event::Named(Change::Fail(name)),
            EventArgs { lose_zone: Some(zone), .. } => Event::Named(Change::LoseZone(zone)),
            EventArgs { reweight: Some((name, weight)), .. } => {
                Event::Named(Change::Reweight(name, weight))
            }
            EventArgs { rebalance: true, .. } => {
                let by =
                    BalanceBy { bytes: by != Some(By::Requests), requests: by != Some(By::Bytes) };
                Event::Named(Change::Rebalance(Rebalance { by, bytes_max: max_data }))
            }
            EventArgs { .. } => return Err(Failure::usage("specify a change, such as --join")),
        };
        let setup = setup(globals, fleet, workload, live)?;
        Ok(change::Options { setup, policy: policy.into(), event, proof_keys })
    }
}

/// Arguments of `simulate strategies`.
#[derive(Clone, Debug, clap::Args)]
pub struct StrategiesArgs {
    /// Number of equally weighted nodes before one is added or removed.
    #[arg(long, default_value_t = 120, value_parser = within(2_u32, 4095))]
    nodes: u32,
    /// Index of the node to remove, starting at 1 [default: the middle node].
    #[arg(long, value_parser = whole::<u32>)]
    remove: Option<u32>,
    /// Comma-separated weights, one per node, to test whether each strategy honours weights.
    #[arg(long, value_delimiter = ',', default_value = "1,2,4", value_parser = whole::<u32>)]
    weights: Vec<u32>,
    /// Number of partitions in the rings and the fixed table.
    #[arg(long, default_value_t = 4096, value_parser = whole::<u32>)]
    partitions: u32,
    /// Vnodes per unit of weight on the random ring.
    #[arg(long, default_value_t = 128, value_parser = whole::<u32>)]
    vnodes: u32,
    /// Total data size, such as 24TiB, to estimate how much data moves.
    #[arg(long = "data-size", value_name = "SIZE", value_parser = parse_amount)]
    data: Option<u64>,
    #[command(flatten)]
    workload: WorkloadArgs,
}

impl StrategiesArgs {
    pub fn options(self) -> strategies::Options {
        let Self { nodes, remove, weights, partitions, vnodes, data, workload } = self;
        let workload = workload.into();
        strategies::Options { nodes, remove, weights, partitions, vnodes, data, workload }
    }
}

/// Arguments of `simulate hot-key`.
#[derive(Clone, Debug, clap::Args)]
pub struct HotKeyArgs {
    #[command(flatten)]
    fleet: FleetArgs,
    #[command(flatten)]
    workload: WorkloadArgs,
    #[command(flatten)]
    live: LiveArgs,
    /// Comma-separated fractions of all requests that go to the hot key.
    #[arg(long, value_delimiter = ',', default_value = "0.2,0.4", value_parser = parse_fraction)]
    shares: Vec<f64>,
    /// Comma-separated vnode counts per unit of weight.
    #[arg(long, value_delimiter = ',', default_value = "100,1000", value_parser = whole::<u32>)]
    vnodes: Vec<u32>,
    /// The hot key.
    #[arg(long, default_value = "hot")]
    key: String,
}

impl HotKeyArgs {
    pub fn options(self, globals: &Globals) -> Result<hot_key::Options, Failure> {
        let Self { fleet, workload, live, shares, vnodes, key } = self;
        Ok(hot_key::Options { setup: setup(globals, fleet, workload, live)?, shares, vnodes, key })
    }
}

/// Arguments of `simulate cache`.
#[derive(Clone, Debug, clap::Args)]
pub struct CacheArgs {
    /// Number of cache servers.
    #[arg(
        long = "nodes",
        value_name = "NODES",
        default_value_t = 10,
        value_parser = within(2_u32, 1000)
    )]
    servers: u32,
    /// Capacity of each server, in keys.
    #[arg(long, default_value_t = 20_000, value_parser = within(1_u32, 10_000_000))]
    capacity: u32,
    /// Number of keys.
    #[arg(long, default_value_t = 1_000_000, value_parser = positive::<u64>)]
    keys: u64,
    /// Number of requests; the server joins or leaves halfway through.
    #[arg(long, default_value_t = 4_000_000, value_parser = positive::<u64>)]
    requests: u64,
    /// Exponent of the Zipf distribution.
    #[arg(long, default_value_t = 0.99)]
    zipf_exponent: f64,
    /// Number of time windows to report the hit ratio for.
    #[arg(long, default_value_t = 60, value_parser = within(2_u32, 10_000))]
    windows: u32,
    /// Random seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of partitions, a power of two.
    #[arg(long, default_value_t = 4096, value_parser = whole::<u32>)]
    partitions: u32,
    #[command(flatten)]
    policy: PolicyArgs,
}

impl CacheArgs {
    pub fn options(self) -> cache::Options {
        cache::Options {
            servers: self.servers,
            capacity: self.capacity,
            keys: self.keys,
            requests: self.requests,
            zipf_exponent: self.zipf_exponent,
            windows: self.windows,
            seed: self.seed,
            partitions: self.partitions,
            policy: self.policy.into(),
        }
    }
}

/// Arguments that describe generated keys, and so conflict with `--input`.
const GENERATED_KEY_ARGS: [&str; 4] = ["keys", "dist", "zipf_exponent", "sizes"];

/// The nodes and the key space.
#[derive(Clone, Debug, clap::Args)]
struct FleetArgs {
    /// Number of nodes.
    #[arg(long, default_value_t = 120, value_parser = whole::<u32>)]
    nodes: u32,
    /// Number of zones; nodes are assigned round-robin.
    #[arg(long, default_value_t = 3, value_parser = whole::<u32>)]
    zones: u32,
    /// Comma-separated node weights, assigned round-robin within each zone.
    #[arg(long, value_delimiter = ',', default_value = "1", value_parser = whole::<u32>)]
    weights: Vec<u32>,
    /// Number of partitions, a power of two.
    #[arg(long, default_value_t = 4096, value_parser = whole::<u32>)]
    partitions: u32,
    /// Number of replicas per partition.
    #[arg(long, default_value_t = 3, value_parser = whole::<u8>)]
    replication_factor: u8,
}

/// The token assignment policy.
#[derive(Clone, Debug, clap::Args)]
struct PolicyArgs {
    /// Placement policy.
    #[arg(long, value_enum, default_value_t = PolicyArg::Balanced)]
    policy: PolicyArg,
    /// Vnodes per unit of weight; used only with --policy random.
    #[arg(long, default_value_t = 128, value_parser = whole::<u32>)]
    vnodes: u32,
}

/// A token policy on the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum PolicyArg {
    /// Assign partitions for even load and minimal movement.
    Balanced,
    /// Derive tokens from hashes of the node IDs.
    Random,
}

/// The simulated keys.
#[derive(Clone, Debug, clap::Args)]
struct WorkloadArgs {
    /// Number of keys to generate.
    #[arg(long, default_value_t = 1_000_000, value_parser = within(1_u64, 1_000_000_000_000))]
    keys: u64,
    /// Random seed for keys, sizes, requests and node IDs.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Key and request distribution.
    #[arg(
        long = "distribution",
        value_name = "DISTRIBUTION",
        value_enum,
        default_value_t = Dist::Uniform
    )]
    dist: Dist,
    /// Exponent of the Zipf distribution.
    #[arg(long, default_value_t = 0.99)]
    zipf_exponent: f64,
    /// Value size in bytes: N, lognormal:MEDIAN:SIGMA, or file:PATH with one size per line.
    #[arg(
        long = "value-size",
        value_name = "VALUE_SIZE",
        default_value = "1024",
        value_parser = parse_sizes
    )]
    sizes: Sizes,
    /// Read keys from a CSV file of `key,bytes,qps` instead of generating them.
    #[arg(long, value_name = "FILE", conflicts_with_all = GENERATED_KEY_ARGS)]
    input: Option<PathBuf>,
    /// Number of threads [default: one per core].
    #[arg(long, value_parser = within(1_u16, 1024))]
    threads: Option<u16>,
}

/// A key distribution on the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Dist {
    /// Random keys with equal request rates.
    Uniform,
    /// Sequential keys with equal request rates.
    Sequential,
    /// Sequential keys with Zipf-distributed request rates.
    Zipf,
}

/// Whether to use the live cluster.
#[derive(Clone, Debug, clap::Args)]
struct LiveArgs {
    /// Use the ring, key counts, sizes and request rates of the cluster at --endpoints.
    #[arg(long, conflicts_with_all = ["nodes", "zones", "weights", "partitions", "replication_factor", "input"])]
    from_cluster: bool,
}

impl From<PolicyArgs> for Policy {
    fn from(PolicyArgs { policy, vnodes }: PolicyArgs) -> Self {
        let tokens = match policy {
            PolicyArg::Balanced => TokenPolicy::Balanced,
            PolicyArg::Random => TokenPolicy::Random,
        };
        Self { tokens, vnodes }
    }
}

impl From<WorkloadArgs> for Workload {
    fn from(args: WorkloadArgs) -> Self {
        let WorkloadArgs { keys, seed, dist, zipf_exponent, sizes, input, threads } = args;
        let distribution = match dist {
            Dist::Uniform => Keys::Uniform,
            Dist::Sequential => Keys::Sequential,
            Dist::Zipf => Keys::Zipf(zipf_exponent),
        };
        Self { keys, seed, distribution, sizes, input, threads }
    }
}

fn setup(
    globals: &Globals,
    fleet: FleetArgs,
    workload: WorkloadArgs,
    live: LiveArgs,
) -> Result<Setup, Failure> {
    let FleetArgs { nodes, zones, weights, partitions, replication_factor } = fleet;
    let fleet = Fleet { nodes, zones, weights, partitions, replication_factor };
    let workload = Workload::from(workload);
    // A usage error should not wait for the cluster.
    workload.validate()?;
    let cluster = live.from_cluster.then(|| live::fetch(globals)).transpose()?;
    Ok(Setup { fleet, workload, cluster })
}

fn parse_sizes(text: &str) -> Result<Sizes, String> {
    let wrong = || "expected N, lognormal:MEDIAN:SIGMA or file:PATH".to_owned();
    if let Some(path) = text.strip_prefix("file:") {
        return read_sizes(Path::new(path)).map(Sizes::Listed).map_err(|error| error.to_string());
    }
    if let Some(parameters) = text.strip_prefix("lognormal:") {
        let (median, sigma) = parameters.split_once(':').ok_or_else(wrong)?;
        let number = |text: &str| text.parse::<f64>().map_err(|_| wrong());
        return Ok(Sizes::LogNormal(number(median)?, number(sigma)?));
    }
    match parse_amount(text) {
        Ok(bytes) if bytes <= 1 << 40 => Ok(Sizes::Constant(bytes)),
        _ => Err(wrong()),
    }
}

fn parse_fraction(text: &str) -> Result<f64, String> {
    match text.trim().parse::<f64>() {
        Ok(fraction) if fraction > 0.0 && fraction < 1.0 => Ok(fraction),
        _ => Err("expected a number between 0 and 1, exclusive".to_owned()),
    }
}

fn parse_reweight(text: &str) -> Result<(NodeName, Weight), String> {
    let (name, weight) = text.split_once('=').ok_or("expected NODE=WEIGHT")?;
    let name = NodeName::parse(name).map_err(|error| error.to_string())?;
    let weight = weight.parse().map_err(|_| "the weight must be an integer".to_owned())?;
    Ok((name, Weight::new(weight).map_err(|error| error.to_string())?))
}
