//! Checks for what an operator may have forgotten. They warn, and never fail.

use kvapi::claim::MIRROR_KEY;
use kvapi::warnings::Warning;
use kvapi::{Client, ClusterStatus, GetOptions};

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

/// Warns if a restore is unfinished. The marker is an ordinary key, which an unavailable cluster or
/// a token without read access cannot show.
pub(super) async fn restore(client: &Client, status: &ClusterStatus) -> Option<Line> {
    if !status.availability.is_full {
        return None;
    }

    let unfinished = backup::unfinished_restore(client).await.ok()??;
    let detail = format!(
        "the restore of {} is not finished, so keys are missing: wait for `kvctl restore`, or run it again",
        unfinished.label
    );
    Some(Line::new("restore", &[(Verdict::Warn, detail)], ""))
}

/// Warns if the cluster is the destination of a mirror, whose marker is an ordinary key too.
pub(super) async fn mirror(client: &Client, status: &ClusterStatus) -> Option<Line> {
    if !status.availability.is_full {
        return None;
    }

    client.get(MIRROR_KEY.as_bytes(), GetOptions::default()).await.ok()?.into_value()?;
    let detail = "this cluster is a mirror, so keys may be missing: \
                  run `kvctl mirror` with `--cut-over` before you use it";
    Some(Line::new("mirror", &[(Verdict::Warn, detail.to_owned())], ""))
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
