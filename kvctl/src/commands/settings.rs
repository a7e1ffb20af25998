//! `kvctl settings`: shows or changes the settings of a running cluster.

use std::time::Duration;

use kvapi::plans::SettingsRequest;

use crate::commands::migrate::throttle;
use crate::exit::Failure;
use crate::globals::Globals;
use crate::input::{boolean, whole};

/// Arguments of `settings`. Without any, the settings are shown.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    copies: throttle::Args,
    /// How long a node can be down before its replicas are rebuilt on other nodes, such as 10m; 0
    /// disables automatic repair.
    #[arg(long, value_parser = throttle::parse_span, value_name = "DURATION")]
    repair_after: Option<Duration>,
    /// Number of voters in the membership service, 3 or 5.
    #[arg(long, value_name = "N", value_parser = whole::<u32>)]
    membership_voters: Option<u32>,
    /// Interval between automatic scrubs, such as 168h; 0 disables them.
    #[arg(long, value_parser = throttle::parse_span, value_name = "DURATION")]
    scrub_every: Option<Duration>,
    /// How long a replica waits for its leader before it starts an election, from 800ms to 20s.
    /// Raise it for slow disks or distant zones.
    #[arg(long, value_parser = throttle::parse_span, value_name = "DURATION")]
    election_timeout: Option<Duration>,
    /// Enable the Redis databases 1 to 15 in an upgraded cluster. This cannot be undone, and fails
    /// if a key already starts with `redis-db/N/`.
    #[arg(long)]
    enable_redis_databases: bool,
    /// Serve linearizable reads under a lease, which saves a round trip: on or off. Turn it on only if
    /// no machine is ever paused together with its clocks.
    #[arg(long, value_parser = boolean, value_name = "SWITCH")]
    read_leases: Option<bool>,
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    let change = SettingsRequest {
        repair_after_ms: args.repair_after.map(throttle::millis),
        membership_voters: args.membership_voters,
        scrub_every_ms: args.scrub_every.map(throttle::millis),
        election_timeout_ms: args.election_timeout.map(throttle::millis),
        enable_redis_databases: args.enable_redis_databases,
        read_leases: args.read_leases,
        ..args.copies.request()
    };
    throttle::change(globals, &args.copies, &change, throttle::Shown::All).await
}
