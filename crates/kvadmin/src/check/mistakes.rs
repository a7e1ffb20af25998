//! Checks for what an operator may have forgotten. They warn, and never fail.

use kvapi::warnings::Warning;
use kvapi::{ClusterStatus, NodeInfo};

use super::{Line, Verdict, responded_suffix};
use crate::status::phrases::{read_only_period, unfinished_upgrade};

pub(super) fn add(lines: &mut Vec<Line>, status: &ClusterStatus, warnings: Option<Vec<Warning>>) {
    let warn = |finding: Option<String>| finding.map(|it| (Verdict::Warn, it));
    let read_only = read_only_period(status).map(|it| format!("the cluster is read-only {it}"));
    lines.push(Line::new("writes", warn(read_only), "not disabled"));
    lines.push(Line::new("upgrade", warn(unfinished_upgrade(status)), "none is unfinished"));

    let Some(warnings) = warnings else { return };
    lines.push(Line::new("tokens", [], "none expires soon"));
    let agreement = format!("the nodes agree{}", responded_suffix(status));
    lines.push(Line::new("settings", [], agreement));
    lines.push(Line::new("backups", [], "none is overdue"));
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

/// Warns that the restore of `label` is unfinished.
pub fn restore(label: &str) -> Line {
    let detail = format!(
        "the restore of {label} is not finished, so keys are missing: wait for `kvctl restore`, or run it again"
    );
    Line::new("restore", [(Verdict::Warn, detail)], "")
}

/// Warns that the cluster is the destination of a mirror.
pub fn mirror() -> Line {
    let detail = "this cluster is a mirror, so keys may be missing: \
                  run `kvctl mirror` with `--cut-over` before you use it";
    Line::new("mirror", [(Verdict::Warn, detail.to_owned())], "")
}

/// Warns if the nodes at the endpoints belong to several clusters, as after a second `kvctl init`.
pub fn endpoints<'a>(nodes: impl Iterator<Item = &'a NodeInfo>) -> Option<Line> {
    let mut nodes = nodes.filter(|it| it.cluster_id.is_some());
    let first = nodes.next()?;
    let other = nodes.find(|it| it.cluster_id != first.cluster_id)?;
    let detail = format!(
        "{} and {} belong to different clusters, and only one was checked",
        first.client_address, other.client_address
    );
    Some(Line::new("endpoints", [(Verdict::Warn, detail)], ""))
}
