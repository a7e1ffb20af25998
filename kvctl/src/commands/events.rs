//! `kvctl events`: prints the cluster's event journal.

use std::collections::BTreeSet;
use std::time::Duration;

use kvapi::Client;
use kvapi::events::{ClusterEvent, ClusterEvents, EVENTS_PATH};
use placement::NodeName;

use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::input::whole;
use crate::output::{self, Format};
use crate::past_time::PastTime;

const LIMIT_DEFAULT: u32 = 100;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time that nodes need to agree on an event's ID and token.
const SETTLE_MS: u64 = 2000;
/// An isolated node delivers its events late, so each poll overlaps the previous polls by this much.
const OVERLAP_MS: u64 = 3_600_000;

/// Arguments of `events`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Show entries from this time on: an age such as 12h, or a time such as 2026-01-31T22:00:00Z.
    #[arg(long, value_name = "TIME")]
    since: Option<PastTime>,
    /// Show entries up to this time.
    #[arg(long, value_name = "TIME", conflicts_with = "follow")]
    until: Option<PastTime>,
    /// Show only the entries that involve this node.
    #[arg(long, value_name = "NAME")]
    node: Option<NodeName>,
    /// Show only this many of the newest entries [default: 100, or all with --since].
    #[arg(long, value_name = "N", value_parser = whole::<u32>)]
    limit: Option<u32>,
    /// Keep printing new entries until interrupted. JSON output then has one entry per line.
    #[arg(long, short)]
    follow: bool,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let client = globals.client();
    let now_ms = fetch(&client, "limit=0").await?.now_ms;
    let since_ms = args.since.map_or(0, |since| since.resolve(now_ms));
    // Times are printed in whole seconds.
    let until_ms = args.until.map_or(u64::MAX, |until| until.resolve(now_ms).saturating_add(999));
    if since_ms > until_ms {
        return Err(Failure::usage("--since must be earlier than --until"));
    }

    let limit = args.limit.unwrap_or(if args.since.is_some() { u32::MAX } else { LIMIT_DEFAULT });
    let node = args.node.as_ref().map(|name| format!("&node={name}")).unwrap_or_default();
    let query = format!("since_ms={since_ms}&until_ms={until_ms}&limit={limit}{node}");
    let found = fetch(&client, &query).await?;

    if found.omitted > 0 {
        output::note(&format!(
            "not shown: {}; use --since or --limit",
            output::count(found.omitted, "older event")
        ));
    }
    if let Some(reason) = &found.incomplete {
        output::note(&format!("warning: {reason}"));
    }

    if args.follow {
        let first_shown_ms = found.events.first().map_or(found.now_ms, |event| event.at_ms);
        let follow_from_ms = if found.omitted > 0 { first_shown_ms } else { since_ms };
        return follow(globals, &client, follow_from_ms, &node).await;
    }

    if found.events.is_empty() && found.omitted == 0 {
        let name = args.node.map(|it| format!(" name the node {it}")).unwrap_or_default();
        output::note(&format!(
            "no matching events{name}; the cluster's time is {}",
            output::utc(now_ms)
        ));
    }

    match globals.output {
        Format::Json => output::json(&found),
        Format::Table => output::text(&found.events.iter().map(line).collect::<String>()),
    }
}

async fn fetch(client: &Client, query: &str) -> Result<ClusterEvents, Failure> {
    Ok(client.ask(&format!("{EVENTS_PATH}?{query}")).await?)
}

/// Outlasts outages, because that is when somebody follows the events.
async fn follow(
    globals: &Globals,
    client: &Client,
    mut since_ms: u64,
    node: &str,
) -> Result<(), Failure> {
    let mut printed = BTreeSet::new();
    let mut is_connected = true;
    let mut last_now_ms: u64 = 0;
    let mut has_stepped_back = false;
    loop {
        match fetch(client, &format!("since_ms={since_ms}{node}")).await {
            Ok(ClusterEvents { events, now_ms, .. }) => {
                for event in events.iter().filter(|event| event.at_ms.abs_diff(now_ms) >= SETTLE_MS)
                {
                    let is_new = printed.insert((event.at_ms, event.id.clone()));
                    // After a step back, the earlier events seem to be in the future.
                    if is_new && !(has_stepped_back && event.at_ms > now_ms) {
                        print_followed(globals.output, event)?;
                    }
                }

                has_stepped_back = now_ms.saturating_add(SETTLE_MS) < last_now_ms;
                last_now_ms = now_ms;
                since_ms = match has_stepped_back {
                    true => since_ms.min(now_ms.saturating_sub(SETTLE_MS)),
                    false => since_ms.max(now_ms.saturating_sub(OVERLAP_MS)),
                };
                printed.retain(|(at_ms, _)| *at_ms >= since_ms);
                is_connected = true;
            }
            Err(failure) if failure.exit != Exit::Unreachable => return Err(failure),
            Err(failure) => {
                if is_connected {
                    output::note(&format!("retrying: {}", failure.message));
                }
                is_connected = false;
            }
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn print_followed(format: Format, event: &ClusterEvent) -> Result<(), Failure> {
    let text = match format {
        Format::Json => format!("{}\n", serde_json::json!(event)),
        Format::Table => line(event),
    };
    output::text(&text)
}

pub fn line(event: &ClusterEvent) -> String {
    let severity = match event.severity.as_str() {
        "info" => "INFO",
        "warning" => "WARN",
        _ => "ERROR",
    };
    format!("{}  {severity}  {}\n", event.time, event.sentence())
}
