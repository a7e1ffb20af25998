//! `kvctl migrate throttle`: shows or changes the transfer limits and the grace period.

use std::time::{Duration, Instant};

use kvapi::plans::{
    ClusterSettings, MIGRATIONS_PATH, Migrations, PlanRecord, SETTINGS_PATH, SettingsRequest,
};
use kvapi::{Client, ClientError};

use crate::exit::Failure;
use crate::globals::Globals;
use crate::input::{parse_amount, positive};
use crate::output::{self, Format, bytes, entry, note, span};

/// Arguments of `migrate throttle`. Without any, the settings are shown.
#[derive(Debug, clap::Args)]
// `kvctl settings` flattens these arguments into its own.
#[group(skip)]
pub struct Args {
    /// Transfer rate limit per node and direction, such as 32MiB; 0 pauses the transfers of plans.
    #[arg(long, value_parser = parse_amount, value_name = "BYTES")]
    bytes_per_second: Option<u64>,
    /// Maximum concurrent transfers per node and direction.
    #[arg(long, value_parser = positive::<u32>, value_name = "N")]
    moves_per_node: Option<u32>,
    /// Grace period: how long old replicas are kept for a rollback, such as 1h or 30m.
    #[arg(long, value_parser = parse_span, value_name = "DURATION")]
    grace: Option<Duration>,
    /// Skip the confirmation prompt for shortening a current grace period; required when there is
    /// no terminal.
    #[arg(long)]
    yes: bool,
}

/// Which settings are printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shown {
    /// The transfer limits and the grace period.
    Transfers,
    All,
}

impl Args {
    /// Builds the request for the settings that were given.
    pub fn request(&self) -> SettingsRequest {
        SettingsRequest {
            copy_bytes_per_second: self.bytes_per_second,
            moves_per_node: self.moves_per_node,
            grace_ms: self.grace.map(millis),
            ..SettingsRequest::default()
        }
    }
}

/// Converts a duration to milliseconds for the API, saturating.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    change(globals, args, &args.request(), Shown::Transfers).await
}

/// Applies `change` unless it is empty, and prints the settings.
pub async fn change(
    globals: &Globals,
    args: &Args,
    change: &SettingsRequest,
    shown: Shown,
) -> Result<(), Failure> {
    let client = globals.client();
    if let Some(grace_ms) = change.grace_ms.filter(|_| !args.yes) {
        confirm_shorter_grace(&client, grace_ms).await?;
    }
    let settings: ClusterSettings = match *change == SettingsRequest::default() {
        true => client.ask(SETTINGS_PATH).await?,
        false => set(globals, change).await?,
    };
    let rate = settings.copy_bytes_per_second;
    if let Some(given) = change.copy_bytes_per_second.filter(|it| (1..rate.min(1024)).contains(it))
    {
        note(&format!(
            "warning: raised the rate limit from {given} bytes to {} per second: if the unit is \
             missing, use --bytes-per-second {given}MiB",
            bytes(rate)
        ));
    }
    match globals.output {
        Format::Json => output::json(&settings),
        Format::Table => output::text(&describe(&settings, shown)),
    }
}

/// Changes settings. A node times out a request after five seconds, and slow disks may need longer
/// or lose the command in an election. After an unknown outcome, this polls until the change is
/// visible. It sends the change again only while all settings are as they were before the first
/// attempt, because a retry could otherwise undo another operator's concurrent change.
pub async fn set(
    globals: &Globals,
    change: &SettingsRequest,
) -> Result<ClusterSettings, ClientError> {
    const POLL: Duration = Duration::from_millis(200);
    let client = globals.client();
    let deadline = Instant::now() + globals.timeout;
    let current = || client.ask::<ClusterSettings>(SETTINGS_PATH);

    let before = current().await?;
    let unknown = match client.order(SETTINGS_PATH, change).await {
        Err(unknown @ ClientError::Unknown { .. }) => unknown,
        outcome => return outcome,
    };

    let resolve = async {
        loop {
            match current().await {
                Ok(settings) if includes(&settings, change) => return settings,
                Ok(settings) if settings == before => {
                    if let Ok(settings) = client.order(SETTINGS_PATH, change).await {
                        return settings;
                    }
                }
                Ok(_) | Err(_) => {}
            }
            tokio::time::sleep(POLL).await;
        }
    };
    tokio::time::timeout_at(deadline.into(), resolve).await.map_err(|_elapsed| unknown)
}

/// Whether `settings` already has every value in `change`.
fn includes(settings: &ClusterSettings, change: &SettingsRequest) -> bool {
    let SettingsRequest {
        copy_bytes_per_second,
        moves_per_node,
        grace_ms,
        repair_after_ms,
        membership_voters,
        scrub_every_ms,
        election_timeout_ms,
        enable_redis_databases,
        read_leases,
    } = *change;
    copy_bytes_per_second.is_none_or(|it| it == settings.copy_bytes_per_second)
        && moves_per_node.is_none_or(|it| it == settings.moves_per_node)
        && grace_ms.is_none_or(|it| it == settings.grace_ms)
        && repair_after_ms.is_none_or(|it| it == settings.repair_after_ms)
        && membership_voters.is_none_or(|it| it == settings.membership_voters)
        && scrub_every_ms.is_none_or(|it| it == settings.scrub_every_ms)
        && election_timeout_ms.is_none_or(|it| it == settings.election_timeout_ms)
        && (!enable_redis_databases || settings.redis_databases)
        && read_leases.is_none_or(|it| it == settings.read_leases)
}

fn describe(settings: &ClusterSettings, shown: Shown) -> String {
    let rate = match settings.copy_bytes_per_second {
        0 => "0; transfers are paused".to_owned(),
        rate => format!("transfers use up to {}/s per node and direction", bytes(rate)),
    };
    let mut text = [
        entry("rate limit", &rate),
        entry("concurrency", &format!("up to {} transfers per node", settings.moves_per_node)),
        entry("grace period", &span(settings.grace_ms)),
    ]
    .concat();

    if shown == Shown::All {
        text.push_str(&describe_others(settings));
    }
    text
}

/// Formats the settings that do not concern migrations.
fn describe_others(settings: &ClusterSettings) -> String {
    let repair = match settings.repair_after_ms {
        0 => "off".to_owned(),
        after => format!("after a node has been down for {}", span(after)),
    };
    let mut text = entry("repair", &repair);

    let voters = format!("up to {} voters in the membership service", settings.membership_voters);
    text.push_str(&entry("membership", &voters));

    let scrub = match settings.scrub_every_ms {
        0 => "off".to_owned(),
        every => format!("all replicas are compared every {}", span(every)),
    };
    text.push_str(&entry("scrub", &scrub));

    if let timeout @ 1.. = settings.election_timeout_ms {
        text.push_str(&entry("election", &format!("after {timeout} ms without a leader")));
    }

    let reads =
        if settings.read_leases { "served under leases" } else { "confirmed by a majority" };
    text.push_str(&entry("reads", reads));

    let databases = if settings.redis_databases { "databases 0 to 15" } else { "only database 0" };
    text.push_str(&entry("redis", databases));
    text
}

/// Prompts before shortening the grace period while a plan is in it, because that plan's old
/// replicas are then deleted earlier.
async fn confirm_shorter_grace(client: &Client, grace_ms: u64) -> Result<(), Failure> {
    let settings: ClusterSettings = client.ask(SETTINGS_PATH).await?;
    if grace_ms >= settings.grace_ms {
        return Ok(());
    }
    let migrations: Migrations = client.ask(MIGRATIONS_PATH).await?;
    match shortened_grace(&migrations.plans, settings.grace_ms, grace_ms) {
        Some(consequence) => output::confirm(&consequence, false),
        None => Ok(()),
    }
}

/// Describes how a new grace period shortens the rollback window of a plan, if it does.
pub fn shortened_grace(plans: &[PlanRecord], current_ms: u64, new_ms: u64) -> Option<String> {
    let plan = plans.iter().find(|plan| plan.grace_ends_at.is_some() && new_ms < current_ms)?;
    Some(format!(
        "This also shortens the grace period of plan {} from {} to {}; the old replicas are \
         deleted when it ends.",
        plan.id,
        span(current_ms),
        span(new_ms),
    ))
}

/// Parses a duration that may be zero.
pub fn parse_span(text: &str) -> Result<Duration, String> {
    kvinput::value::duration(text)
}
