//! Checks for what an operator may have forgotten. They warn, and never fail.

use kvapi::ClusterStatus;
use kvapi::warnings::Warning;

use super::{Line, Verdict, responded_suffix};
use crate::commands::status::{read_only_period, unfinished_upgrade};
use crate::globals::Globals;
use crate::survey;

/// The feature level from which the cluster knows its nodes' settings and its last backup.
const REPORTS_LEVEL: u8 = 16;

pub(super) fn add(lines: &mut Vec<Line>, status: &ClusterStatus, warnings: Option<Vec<Warning>>) {
    let warn = |finding: Option<String>| Vec::from_iter(finding.map(|it| (Verdict::Warn, it)));
    let read_only = read_only_period(status).map(|it| format!("the cluster is read-only {it}"));
    lines.push(Line::new("writes", &warn(read_only), "not disabled"));
    lines.push(Line::new("upgrade", &warn(unfinished_upgrade(status)), "none is unfinished"));

    let Some(warnings) = warnings else { return };
    lines.push(Line::new("tokens", &[], "none expires soon"));
    if status.feature_level >= REPORTS_LEVEL {
        lines.push(Line::new(
            "settings",
            &[],
            format!("the nodes agree{}", responded_suffix(status)),
        ));
        lines.push(Line::new("backups", &[], "none is overdue"));
    }
    for Warning { check, detail, .. } in warnings {
        match lines.iter_mut().find(|it| it.check == check) {
            Some(line) if line.verdict == Verdict::Pass => {
                (line.verdict, line.detail) = (Verdict::Warn, detail)
            }
            Some(line) => line.detail = format!("{}; {detail}", line.detail),
            None => lines.push(Line { verdict: Verdict::Warn, check, detail }),
        }
    }
}

/// Warns if the endpoints belong to several clusters, as after a second `kvctl init`.
pub(super) async fn endpoints(globals: &Globals) -> Option<Line> {
    let addresses: Vec<String> = globals.endpoints.iter().map(ToString::to_string).collect();
    if addresses.len() < 2 {
        return None;
    }
    let mut nodes = survey::query_all(globals, &addresses)
        .await
        .into_iter()
        .flatten()
        .filter(|it| it.cluster_id.is_some());
    let first = nodes.next()?;
    let other = nodes.find(|it| it.cluster_id != first.cluster_id)?;
    let detail = format!(
        "{} and {} belong to different clusters, and only one was checked",
        first.client_address, other.client_address
    );
    Some(Line::new("endpoints", &[(Verdict::Warn, detail)], ""))
}
