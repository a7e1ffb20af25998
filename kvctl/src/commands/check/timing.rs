//! Checks of wall clocks, and of disk and link latency against the election timeout.

use kvapi::ClusterStatus;

use super::{Line, Verdict, answers, on_those_that_answer};
use crate::output::{count, span};

/// Tolerated wall clock offset. It includes the time needed to query the nodes.
const CLOCKS_APART_MS: u64 = 2000;

pub(super) fn timeouts(status: &ClusterStatus) -> Line {
    let timing = &status.timing;
    let raise =
        timing.recommended_command().map(|it| format!("raise the election timeout: `{it}`"));
    let complaints = timing.slow.iter().cloned().chain(raise).map(|it| (Verdict::Warn, it));
    let fine = match timing.election_timeout_ms {
        0 => "unknown".to_owned(),
        millis => format!("no disk or link is too slow for the election timeout of {millis} ms"),
    };
    Line::new("timeouts", &complaints.collect::<Vec<_>>(), fine)
}

pub(super) fn clocks(status: &ClusterStatus) -> Line {
    let mut times: Vec<u64> = answers(status).map(|(_, info)| info.unix_ms).collect();
    times.sort_unstable();
    // Assume that most clocks are right, and compare each with the median.
    let median = times.get(times.len().saturating_sub(1) / 2).copied().unwrap_or(0);
    let complaints = answers(status).filter_map(|(node, info)| {
        let apart = span(info.unix_ms.abs_diff(median));
        let way = if info.unix_ms > median { "ahead" } else { "behind" };
        let is_wrong = info.unix_ms.abs_diff(median) > CLOCKS_APART_MS;
        is_wrong.then(|| (Verdict::Fail, format!("the clock of {} is {apart} {way}", node.name)))
    });
    let changes = status.timing.clock_changes.iter().map(|it| (Verdict::Warn, it.clone()));
    let complaints: Vec<_> = complaints.chain(changes).collect();
    let apart = times.last().unwrap_or(&0) - times.first().unwrap_or(&0);
    let mut fine = match times.len() {
        1 if status.nodes.len() > 1 => "not compared: only one node responded".to_owned(),
        _ => format!("within {apart} ms{}", on_those_that_answer(status)),
    };
    if let partitions @ 1.. = status.timing.partitions_ahead {
        let (partitions, ahead) =
            (count(partitions, "partition"), span(status.timing.partitions_ahead_ms));
        fine.push_str(&format!("; the time of {partitions} is up to {ahead} ahead"));
    }
    Line::new("clocks", &complaints, fine)
}
