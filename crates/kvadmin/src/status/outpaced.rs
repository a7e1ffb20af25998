//! Describes the transfers that writes outpace.

use kvcore::group::{GroupSummary, Outpaced};
use kvcore::report::Reports;
use migration::{Explanation, Move, Plan, Step, readable_bytes};

use super::plans::name_of;
use crate::view::View;

/// Returns the detail of the alarm for this node's partitions. A move's new replica raises none,
/// because the partition does not depend on it.
pub fn alarm(view: &View, summaries: &[GroupSummary]) -> Option<String> {
    summaries.iter().find_map(|summary| {
        let outpaced = summary.outpaced.iter().find(|it| it.is_voter)?;
        let partition = summary.group.label();
        let reason = reason(view, outpaced);
        let remedy = remedy(view, outpaced);
        Some(format!("partition {partition} lacks a replica, and {reason}: {remedy}"))
    })
}

pub(super) fn explain(
    view: &View,
    plan: &Plan,
    mv: &Move,
    reports: &Reports,
) -> Option<Explanation> {
    let target = mv.gain?.node;
    let throttle = view.state.settings.transfer_rate(&plan.changes);
    if plan.paused || throttle == 0 || mv.stage.is_ended() {
        return None;
    }

    let replicas = reports.values().filter_map(|report| report.replica(mv.partition));
    let outpaced = replicas.flat_map(|it| &it.raft.outpaced).find(|it| it.node == target)?;

    // The transfers to one node share the throttle.
    let is_copying = |other: &&Move| {
        other.stage.step() == Some(Step::Copying) && other.gain.is_some_and(|it| it.node == target)
    };
    let sharing = plan.moves.iter().filter(is_copying).count().max(1) as u64;
    let is_throttled = outpaced.transfer_rate.saturating_mul(sharing) >= throttle / 3 * 2;

    let command = match is_throttled {
        true => {
            let needed =
                outpaced.write_rate.saturating_mul(sharing).max(throttle).saturating_mul(2);
            format!("kvctl migrate throttle --bytes-per-second {}MiB", needed.div_ceil(1 << 20))
        }
        false => remedy(view, outpaced),
    };
    Some(Explanation { reason: reason(view, outpaced), command: Some(command) })
}

fn reason(view: &View, outpaced: &Outpaced) -> String {
    let node = name_of(view, outpaced.node);
    let writes = readable_bytes(outpaced.write_rate);
    let transfer = readable_bytes(outpaced.transfer_rate);
    match outpaced.is_disk_short {
        true => format!(
            "the log of writes of {writes}/s outgrows the free disk space during the transfer to \
             {node} at {transfer}/s"
        ),
        false => format!("writes of {writes}/s outpace the transfer to {node} at {transfer}/s"),
    }
}

fn remedy(view: &View, outpaced: &Outpaced) -> String {
    let node = name_of(view, outpaced.node);
    match outpaced.is_disk_short {
        true => "write less to the partition, or free disk space on its other nodes".to_owned(),
        false => format!(
            "write less to the partition, or check the disks and the network of {node} and of the leader"
        ),
    }
}
