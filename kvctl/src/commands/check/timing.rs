//! Checks of wall clocks, and of disk and link latency against the election timeout.

use kvapi::ClusterStatus;

use super::{Line, Verdict, node_reports, responded_suffix};
use crate::output::{count, span};

/// Tolerated wall clock offset. It includes the time needed to query the nodes.
const CLOCK_OFFSET_MS_MAX: u64 = 2000;

pub(super) fn timeouts(status: &ClusterStatus) -> Line {
    let timing = &status.timing;
    let raise =
        timing.recommended_command().map(|it| format!("raise the election timeout: `{it}`"));
    let findings = timing.slow.iter().cloned().chain(raise).map(|it| (Verdict::Warn, it));
    let pass_detail = match timing.election_timeout_ms {
        0 => "unknown".to_owned(),
        millis => format!("no disk or link is too slow for the election timeout of {millis} ms"),
    };
    Line::new("timeouts", &findings.collect::<Vec<_>>(), pass_detail)
}

pub(super) fn clocks(status: &ClusterStatus) -> Line {
    let mut times: Vec<u64> = node_reports(status).map(|(_, info)| info.unix_ms).collect();
    times.sort_unstable();
    // Assume that most clocks are right, and compare each with the median.
    let median = times.get(times.len().saturating_sub(1) / 2).copied().unwrap_or(0);

    let findings = node_reports(status).filter_map(|(node, info)| {
        let offset = span(info.unix_ms.abs_diff(median));
        let direction = if info.unix_ms > median { "ahead" } else { "behind" };
        let is_wrong = info.unix_ms.abs_diff(median) > CLOCK_OFFSET_MS_MAX;
        is_wrong
            .then(|| (Verdict::Fail, format!("the clock of {} is {offset} {direction}", node.name)))
    });
    let changes = status.timing.clock_changes.iter().map(|it| (Verdict::Warn, it.clone()));
    let findings: Vec<_> = findings.chain(changes).collect();

    let offset = times.last().unwrap_or(&0) - times.first().unwrap_or(&0);
    let mut pass_detail = match times.len() {
        1 if status.nodes.len() > 1 => "not compared: only one node responded".to_owned(),
        _ => format!("within {offset} ms{}", responded_suffix(status)),
    };
    if let partitions @ 1.. = status.timing.partitions_ahead {
        let partitions = count(partitions, "partition");
        let ahead = span(status.timing.partitions_ahead_ms);
        pass_detail.push_str(&format!("; the time of {partitions} is up to {ahead} ahead"));
    }
    Line::new("clocks", &findings, pass_detail)
}
