//! `kvctl upgrade finish`: enables the features that only the new version supports.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use kvapi::Client;
use kvapi::upkeep::{FINISH_UPGRADE_PATH, FinishUpgradeAnswer, FinishUpgradeRequest};
use serde::Deserialize;

use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{self, Format};

/// Timeout of a request to a single node.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
const CONCURRENT_NODES_MAX: usize = 8;

/// Arguments of `upgrade`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Enable the new version's features once all nodes run it; you cannot downgrade afterwards.
    Finish {
        /// Skip the confirmation prompt; required when there is no terminal.
        #[arg(long)]
        yes: bool,
    },
}

pub async fn run(
    globals: &Globals,
    Args { command: Command::Finish { yes } }: Args,
) -> Result<(), Failure> {
    let consequence = "This enables features that older versions do not support. If it raises \
        the feature level, you cannot downgrade any node afterwards.";
    output::confirm(consequence, yes)?;

    let request = FinishUpgradeRequest {};
    let response: FinishUpgradeAnswer =
        globals.client().order(FINISH_UPGRADE_PATH, &request).await?;
    let FinishUpgradeAnswer { before, feature_level } = response;

    if before == feature_level {
        // An older node does not know of higher levels, so it responds that there is nothing to
        // finish.
        let newer = upgraded_nodes(globals, feature_level).await?;
        if !newer.is_empty() {
            let message = format!(
                "not all nodes are upgraded: a feature level above {feature_level} is supported only by {}",
                newer.join(", ")
            );
            return Err(Failure::new(Exit::Conflict, message).with_hint("kvctl status"));
        }
    } else {
        refresh_nodes(globals).await;
    }

    match globals.output {
        Format::Json => output::json(&response),
        Format::Table if before == feature_level => {
            output::text(&format!("nothing to finish: the feature level is {feature_level}\n"))
        }
        Format::Table => output::text(&format!("feature level {before} -> {feature_level}\n")),
    }
}

/// Requests each node's status, which makes the node fetch the new level, so that the next command
/// can rely on it. A node that does not respond learns the level later.
async fn refresh_nodes(globals: &Globals) {
    let Ok(status) = globals.client().status().await else { return };
    let endpoints = status.nodes.iter().filter_map(|node| node.client_address.parse().ok());
    let refresh = async |endpoint| {
        let _ = Client::new(&[endpoint], globals.options_within(RESPONSE_TIMEOUT)).status().await;
    };
    stream::iter(endpoints).for_each_concurrent(CONCURRENT_NODES_MAX, refresh).await;
}

/// Returns the names of the responding nodes that support a feature level above `level`.
async fn upgraded_nodes(globals: &Globals, level: u8) -> Result<Vec<String>, Failure> {
    #[derive(Deserialize)]
    struct Version {
        feature_levels: Vec<u8>,
    }
    let mut newer = Vec::new();
    for node in globals.client().status().await?.nodes {
        let Ok(endpoint) = node.client_address.parse() else { continue };
        let options = globals.options_within(RESPONSE_TIMEOUT);
        let response = Client::new(&[endpoint], options).ask("/version").await;
        if response
            .is_ok_and(|Version { feature_levels }| feature_levels.iter().any(|it| *it > level))
        {
            newer.push(node.name.to_string());
        }
    }
    Ok(newer)
}
