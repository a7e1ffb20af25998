//! Checks for what an operator may have forgotten. They warn, and never fail.

use kvapi::warnings::{WARNINGS_PATH, Warning, Warnings};
use kvapi::{Client, ClusterStatus};

use super::{Line, Verdict, responded_suffix};
use crate::commands::status::{read_only_period, unfinished_upgrade};

/// The feature level from which the cluster knows its nodes' settings and its last backup.
const REPORTS_LEVEL: u8 = 16;

/// Returns `None` if the node is too old for warnings, or does not respond.
pub async fn fetch_warnings(client: &Client) -> Option<Vec<Warning>> {
    client.ask::<Warnings>(WARNINGS_PATH).await.ok().map(|it| it.warnings)
}

pub(super) fn add(lines: &mut Vec<Line>, status: &ClusterStatus, warnings: Option<Vec<Warning>>) {
    let warn = |finding: Option<String>| Vec::from_iter(finding.map(|it| (Verdict::Warn, it)));
    let read_only = read_only_period(status).map(|it| format!("the cluster is read-only {it}"));
    lines.push(Line::new("writes", &warn(read_only), "not disabled"));
    lines.push(Line::new("upgrade", &warn(unfinished_upgrade(status)), "none in progress"));
    // What was not checked gets no line.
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
