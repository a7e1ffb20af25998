//! `kvctl recover`: the last resort for Raft groups that have permanently lost their majority.

use std::collections::BTreeSet;

use kvapi::recovery::{
    PastRecovery, RECOVERY_PATH, RecoveryAnswer, RecoveryPreview, RecoveryRequest,
};

use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{self, Format};

/// Shown in the help, in the confirmation prompt, and after partitions were recovered.
pub const SPLIT_WARNING: &str = "A recovery can keep only a part of a transaction: check the keys \
    that your transactions change together.";

/// Arguments of `recover`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Skip the confirmation prompt; required when there is no terminal.
    #[arg(long)]
    yes: bool,
    /// Restart partitions that have no replica left, without their keys.
    #[arg(long)]
    restart_empty: bool,
}

pub async fn run(globals: &Globals, Args { yes, restart_empty }: Args) -> Result<(), Failure> {
    let preview: RecoveryPreview = globals.client().ask(RECOVERY_PATH).await?;
    if preview.membership.is_none() && preview.partitions.is_empty() {
        return match globals.output {
            Format::Json => output::json(&preview),
            Format::Table => output::text(&nothing_lost(&preview.past)),
        };
    }
    output::confirm(&consequence(&preview, restart_empty), yes)?;
    let names = preview.gone.iter().map(|name| name.parse());
    let lost_nodes = names.collect::<Result<_, _>>().map_err(|error| {
        Failure::new(Exit::CheckFailed, format!("invalid node name in the response: {error}"))
    })?;
    let lost = preview.partitions.iter().filter(|stuck| restart_empty && stuck.from.is_none());
    let request =
        RecoveryRequest { gone: lost_nodes, restart_empty: lost.map(|it| it.partition).collect() };
    let response: RecoveryAnswer = globals.client().order(RECOVERY_PATH, &request).await?;
    if response.partitions > 0 || !request.restart_empty.is_empty() {
        output::note(SPLIT_WARNING);
    }
    match globals.output {
        Format::Json => output::json(&response),
        Format::Table => output::text(&describe_result(&response, &preview, restart_empty)),
    }
}

fn nothing_lost(past: &[PastRecovery]) -> String {
    let mut text = "nothing to recover: every Raft group has a majority\n".to_owned();
    for PastRecovery { at, gone: lost_nodes, membership, partitions } in past {
        let nodes = lost_nodes.join(", ");
        let event = match (partitions, membership) {
            (0, None) => format!("evicted {nodes}"),
            (_, None) => format!("{partitions} partitions were recovered without {nodes}"),
            (_, Some(_)) => format!(
                "{partitions} partitions and the membership service were recovered without {nodes}"
            ),
        };
        text.push_str(&format!("{}: {event}\n", output::utc(*at)));
    }
    text
}

/// Describes the consequences of the recovery, for the confirmation prompt.
fn consequence(preview: &RecoveryPreview, restart_empty: bool) -> String {
    let lost_nodes = preview.gone.join(", ");
    let sources: BTreeSet<&str> =
        preview.partitions.iter().filter_map(|stuck| stuck.from.as_deref()).collect();
    let recoverable = preview.partitions.iter().filter(|stuck| stuck.from.is_some()).count();
    let unrecoverable = preview.partitions.len() - recoverable;

    let mut text = String::new();
    if let Some(node) = &preview.membership {
        text.push_str(&format!(
            "The membership service has lost its majority and will restart from {node}. "
        ));
    }
    if recoverable > 0 {
        let sources = sources.into_iter().collect::<Vec<_>>().join(", ");
        text.push_str(&format!(
            "{recoverable} partitions have lost their majority. Each will restart from its newest surviving replica, on \
             {sources}. Writes that reached only {lost_nodes} will be lost. "
        ));
    }
    if unrecoverable > 0 {
        let then = if restart_empty { "restart with no keys" } else { "stay unavailable" };
        text.push_str(&format!(
            "{unrecoverable} partitions have replicas only on {lost_nodes}: THEIR DATA IS LOST, and they {then}. "
        ));
    }

    if recoverable > 0 || (unrecoverable > 0 && restart_empty) {
        text.push_str(&format!("{SPLIT_WARNING} "));
    }
    text.push_str(&format!(
        "{lost_nodes} cannot be used again with their current data: keep them off, and keep their disks. If one of them can \
         still be started, do that instead. Before you continue, start all surviving nodes, including recently added ones."
    ));
    text
}

fn describe_result(
    response: &RecoveryAnswer,
    preview: &RecoveryPreview,
    restart_empty: bool,
) -> String {
    let RecoveryAnswer { partitions, without_copy, membership, gone: _ } = response;
    let mut text = match membership {
        Some(_) => format!("recovered the membership service and {partitions} partitions"),
        None => format!("recovered {partitions} partitions"),
    };

    if *without_copy > 0 {
        let lost = preview.partitions.iter().filter(|stuck| stuck.from.is_none());
        let lost: Vec<String> = lost.map(|stuck| stuck.partition.to_string()).collect();
        let count = output::count(u64::from(*without_copy), "partition");
        let lost = lost.join(", ");
        text.push_str(&match restart_empty {
            true => format!("\nRestarted {count} with no keys: {lost}."),
            false => format!(
                "\nNo replica is left of {count}: {lost}. To continue without their keys, run `kvctl recover \
                 --restart-empty`. To save the other keys, run `kvctl backup create DIR --partial`."
            ),
        });
    }

    if *partitions > 0 || *without_copy == 0 || restart_empty {
        text.push_str("\nMissing replicas are rebuilt if enough nodes remain; otherwise add nodes. See `kvctl status`.");
    }
    text + "\n"
}

#[cfg(test)]
mod tests {
    use kvapi::recovery::StuckPartition;
    use placement::PartitionId;

    use super::*;

    #[test]
    fn partitions_without_a_replica_are_listed_with_the_next_step() {
        let partitions = vec![StuckPartition { partition: PartitionId::new(9), from: None }];
        let response =
            RecoveryAnswer { gone: Vec::new(), membership: None, partitions: 0, without_copy: 1 };
        let text = describe_result(
            &response,
            &RecoveryPreview { partitions, ..RecoveryPreview::default() },
            false,
        );
        assert!(
            text.contains("1 partition: 9.")
                && text.contains("--partial")
                && !text.contains("are rebuilt"),
            "{text}"
        );
    }
}
