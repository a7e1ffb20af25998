//! Checks of wall clocks, and of disk and link latency against the election timeout.

use kvapi::ClusterStatus;
use kvapi::words::{count, span};

use super::{Line, Verdict, node_reports, responded_suffix};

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
    Line::new("timeouts", findings, pass_detail)
}

pub(super) fn clocks(status: &ClusterStatus) -> Line {
    let mut times: Vec<u64> = node_reports(status).map(|(_, info)| info.unix_ms).collect();
    times.sort_unstable();
    let median = times.get(times.len().saturating_sub(1) / 2).copied().unwrap_or(0);

    let agreeing = times.iter().filter(|it| it.abs_diff(median) <= CLOCK_OFFSET_MS_MAX).count();
    let offset = times.last().unwrap_or(&0) - times.first().unwrap_or(&0);

    let wrong = match agreeing * 2 > times.len() || times.is_empty() {
        true => outvoted_clocks(status, median),
        false => vec![disputed_clocks(status, offset)],
    };
    let findings = wrong.into_iter().map(|it| (Verdict::Fail, it));
    let changes = status.timing.clock_changes.iter().map(|it| (Verdict::Warn, it.clone()));

    let mut pass_detail = match times.len() {
        1 if status.nodes.len() > 1 => "not compared: only one node responded".to_owned(),
        _ => format!("within {offset} ms{}", responded_suffix(status)),
    };
    if let partitions @ 1.. = status.timing.partitions_ahead {
        let partitions = count(partitions, "partition");
        let ahead = span(status.timing.partitions_ahead_ms);
        pass_detail.push_str(&format!("; the time of {partitions} is up to {ahead} ahead"));
    }
    Line::new("clocks", findings.chain(changes), pass_detail)
}

/// Describes each clock that differs from the median, with which most clocks agree.
fn outvoted_clocks(status: &ClusterStatus, median_ms: u64) -> Vec<String> {
    let describe = node_reports(status).filter_map(|(node, info)| {
        let offset_ms = info.unix_ms.abs_diff(median_ms);
        let direction = if info.unix_ms > median_ms { "ahead" } else { "behind" };
        (offset_ms > CLOCK_OFFSET_MS_MAX)
            .then(|| format!("the clock of {} is {} {direction}", node.name, span(offset_ms)))
    });
    describe.collect()
}

/// Without a majority, any of the clocks may be wrong.
fn disputed_clocks(status: &ClusterStatus, spread_ms: u64) -> String {
    let names: Vec<_> = node_reports(status).map(|(node, _)| node.name.as_str()).collect();
    format!("the clocks of {} differ by {}", names.join(", "), span(spread_ms))
}
