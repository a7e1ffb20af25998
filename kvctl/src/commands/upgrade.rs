//! `kvctl upgrade finish`: from here on the cluster uses what only the new version knows.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use kvapi::Client;
use kvapi::upkeep::{FINISH_UPGRADE_PATH, FinishUpgradeAnswer, FinishUpgradeRequest};
use serde::Deserialize;

use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{self, Format};

/// Time for a node to say what it supports.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
const NODES_AT_ONCE: usize = 8;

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

/// Runs the command.
pub async fn run(
    globals: &Globals,
    Args { command: Command::Finish { yes } }: Args,
) -> Result<(), Failure> {
    let consequence = "This enables features that older versions do not support. You cannot \
        downgrade any node afterwards.";
    output::confirm(consequence, yes)?;
    let request = FinishUpgradeRequest {};
    let answer: FinishUpgradeAnswer = globals.client().order(FINISH_UPGRADE_PATH, &request).await?;
    let FinishUpgradeAnswer { before, feature_level } = answer;
    if before == feature_level {
        // An older node knows nothing newer, and answers that all is done.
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
        Format::Json => output::json(&answer),
        Format::Table if before == feature_level => {
            output::text(&format!("nothing to finish: the feature level is {feature_level}\n"))
        }
        Format::Table => output::text(&format!("feature level {before} -> {feature_level}\n")),
    }
}

/// Makes each node fetch the new level by asking for its status, so that the next command can rely on the level. A node
/// that does not respond learns of it on its own.
async fn refresh_nodes(globals: &Globals) {
    let Ok(status) = globals.client().status().await else { return };
    let endpoints = status.nodes.iter().filter_map(|node| node.client_address.parse().ok());
    let refresh = async |endpoint| {
        let _ = Client::new(&[endpoint], globals.options_within(ANSWER_TIMEOUT)).status().await;
    };
    stream::iter(endpoints).for_each_concurrent(NODES_AT_ONCE, refresh).await;
}

/// Names of the nodes that support a newer feature level than this, of those that answer.
async fn upgraded_nodes(globals: &Globals, level: u8) -> Result<Vec<String>, Failure> {
    #[derive(Deserialize)]
    struct Version {
        #[serde(default)]
        feature_levels: Vec<u8>,
    }
    let mut newer = Vec::new();
    for node in globals.client().status().await?.nodes {
        let Ok(endpoint) = node.client_address.parse() else { continue };
        let options = globals.options_within(ANSWER_TIMEOUT);
        let answer = Client::new(&[endpoint], options).ask("/version").await;
        if answer
            .is_ok_and(|Version { feature_levels }| feature_levels.iter().any(|it| *it > level))
        {
            newer.push(node.name.to_string());
        }
    }
    Ok(newer)
}
