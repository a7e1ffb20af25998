//! Checks a list-append history for strict serializability with the crate `adya`, a
//! reimplementation of Elle.
//!
//! This module closes two gaps in `adya`: it ignores an element that nobody has appended, and it
//! passes a history that it cannot analyze unless that is named as an anomaly.

use std::collections::HashSet;
use std::fs;
use std::path::Path;

use adya::{History, Opts, Valid, Workload};
use anyhow::{Context, bail, ensure};
use serde_json::{Value, json};

/// The start of the error for a history that has an anomaly. Other errors prove nothing.
pub const VIOLATION: &str = "the history is not strictly serializable";
/// The reasons for which `adya` does not analyze a history.
const MALFORMED: [&str; 2] = ["duplicate-appends", "unexpected-txn-micro-op-types"];
/// Maximum length of the explanations in an error.
const EXPLANATION_CHARS_MAX: usize = 8000;

/// One operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Append {
        key: String,
        element: u64,
    },
    Read {
        key: String,
        /// `None` if the client has not learned what the transaction read.
        list: Option<Vec<u64>>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Committed,
    /// The transaction did not take effect, and never will.
    Aborted,
    /// The transaction may have taken effect, or may still do so.
    Unknown,
}

/// A transaction as its client observed it. A batch and a single-key request are transactions too.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Transaction {
    pub steps: Vec<Step>,
    pub outcome: Outcome,
    /// Call time, in nanoseconds since the start of the run.
    pub called: i64,
    /// Return time, on the same clock.
    pub returned: i64,
}

/// The statistics of a history that is strictly serializable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// Committed transactions with several steps, of which at least one appends.
    pub writing: usize,
    /// Committed transactions with several reads and no append.
    pub read_only: usize,
    /// Single-key requests that have succeeded.
    pub single_key: usize,
    pub aborted: usize,
    pub unknown: usize,
}

impl Step {
    pub fn is_append(&self) -> bool {
        matches!(self, Self::Append { .. })
    }
}

impl Transaction {
    pub fn has_missing_reads(&self) -> bool {
        self.steps.iter().any(|step| matches!(step, Step::Read { list: None, .. }))
    }
}

impl Verdict {
    pub fn committed(&self) -> usize {
        self.writing + self.read_only + self.single_key
    }

    fn of(history: &[Transaction]) -> Self {
        let mut verdict = Self::default();
        for Transaction { steps, outcome, .. } in history {
            *match outcome {
                Outcome::Committed if steps.len() == 1 => &mut verdict.single_key,
                Outcome::Committed if steps.iter().any(Step::is_append) => &mut verdict.writing,
                Outcome::Committed => &mut verdict.read_only,
                Outcome::Aborted => &mut verdict.aborted,
                Outcome::Unknown => &mut verdict.unknown,
            } += 1;
        }
        verdict
    }
}

/// Checks a history. If the check fails, writes the history to `directory` in Jepsen's format.
///
/// # Errors
/// Fails with [`VIOLATION`] if the history has an anomaly. Also fails if the verdict is unknown.
pub(super) fn check(history: &[Transaction], directory: &Path) -> anyhow::Result<Verdict> {
    let lines = to_json_lines(history);
    let Err(error) = check_elements(history).and_then(|()| check_dependencies(&lines)) else {
        return Ok(Verdict::of(history));
    };
    let path = directory.join("list-append.jsonl");
    fs::write(&path, lines).with_context(|| format!("cannot save the history of: {error:#}"))?;
    bail!("{error:#}\nthe history is in {}", path.display())
}

/// Checks that every element that was read was sent to that list.
fn check_elements(history: &[Transaction]) -> anyhow::Result<()> {
    let steps = || history.iter().flat_map(|it| &it.steps);
    let mut sent = HashSet::new();
    for step in steps() {
        if let Step::Append { key, element } = step {
            sent.insert((key, element));
        }
    }
    for step in steps() {
        let Step::Read { key, list: Some(list) } = step else { continue };
        for element in list {
            let is_sent = sent.contains(&(key, element));
            ensure!(is_sent, "{VIOLATION} (garbage-read): nobody appended {element} to {key}");
        }
    }
    Ok(())
}

fn check_dependencies(lines: &str) -> anyhow::Result<()> {
    let options = Opts {
        models: vec!["strict-serializable".to_owned()],
        anomalies: MALFORMED.map(str::to_owned).to_vec(),
        ..Opts::default()
    };
    let report = adya::check(&History::from_json(lines)?, Workload::ListAppend, &options);
    let is_malformed = MALFORMED.iter().any(|it| report.anomalies.contains_key(*it));
    let summary = match report.valid {
        Valid::True => return Ok(()),
        Valid::False if !is_malformed => VIOLATION,
        Valid::False | Valid::Unknown => "the verdict on the history is unknown",
    };
    let shortest = |all: &Vec<adya::Anomaly>| {
        all.iter().map(|it| &it.explanation).min_by_key(|it| it.len()).cloned()
    };
    let explanations: Vec<String> = report.anomalies.values().filter_map(shortest).collect();
    let types = report.anomaly_types.join(", ");
    bail!("{summary} ({types}):\n{:.EXPLANATION_CHARS_MAX$}", explanations.join("\n"))
}

/// Returns an invocation and a completion for each transaction, in the order of their times. Each
/// transaction is a process of its own, because real time already orders those of one client.
fn to_json_lines(history: &[Transaction]) -> String {
    let mut events = Vec::new();
    for (process, transaction) in history.iter().enumerate() {
        // At equal times, invocations come first: the transactions count as concurrent.
        events.push((transaction.called, false, process));
        events.push((transaction.returned, true, process));
    }
    events.sort_unstable();
    let mut lines = String::new();
    for (index, (time, is_completion, process)) in events.into_iter().enumerate() {
        let Transaction { steps, outcome, .. } = &history[process];
        let kind = match outcome {
            _ if !is_completion => "invoke",
            Outcome::Committed => "ok",
            Outcome::Aborted => "fail",
            Outcome::Unknown => "info",
        };
        let to_json = |step: &Step| match step {
            Step::Append { key, element } => Some(json!(["append", key, element])),
            // In a completion, `null` would mean the empty list.
            Step::Read { key: _, list: None } => None,
            Step::Read { key, list } if is_completion => Some(json!(["r", key, list])),
            Step::Read { key, list: _ } => Some(json!(["r", key, null])),
        };
        let value: Vec<Value> = steps.iter().filter_map(to_json).collect();
        let event = json!({
            "index": index, "time": time, "process": process, "type": kind, "f": "txn",
            "value": value,
        });
        lines.push_str(&format!("{event}\n"));
    }
    lines
}

#[cfg(test)]
mod tests;
