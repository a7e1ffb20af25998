//! Checks that a history is linearizable, key by key.
//!
//! In the model, a key is absent or has a value and a version. Versions never repeat or decrease,
//! even across deletions. Cheap checks with readable error messages run first. Then `porcupine_rs`
//! searches for a linearization of each key's operations (the Wing and Gong algorithm).
//!
//! A write with an unknown outcome may take effect at any time after its call. Never taking effect
//! is equivalent to taking effect after the end of the history. If a client observed the write's
//! value, the write took effect, with the observed version.

pub mod journal;
mod model;
pub mod versioned;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use porcupine_rs::{CheckResult, check_operations_info_timeout, check_operations_timeout};

use crate::history::{Call, Operation, Outcome};
use model::KeyModel;

/// Maximum number of operations per key. The search is fast up to this size.
pub const OPERATIONS_PER_KEY_MAX: usize = 300;
/// Timeout of the search for one key. A timeout fails the check.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(30);
/// How many unobserved writes with an unknown outcome each preliminary search includes, and the
/// timeout of each such search.
const UNSEEN_PER_TRY: usize = 6;
const TRY_TIMEOUT: Duration = Duration::from_secs(1);

/// Statistics of a history that passed the check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    pub operations: usize,
    /// Reads that returned a result.
    pub reads: usize,
    /// Acknowledged writes.
    pub writes: usize,
    /// Conditional writes whose condition failed.
    pub rejected: usize,
    /// Writes that were definitely not applied.
    pub not_applied: usize,
    /// Writes with an unknown outcome.
    pub unknown: usize,
    /// Writes with an unknown outcome whose value a client observed.
    pub unknown_seen: usize,
    /// Reads that failed or got no response.
    pub reads_lost: usize,
    pub keys: usize,
    /// Operations on the busiest key.
    pub operations_per_key_max: usize,
}

/// Checks a whole history. On a violation, writes the operations of the affected key to
/// `directory`.
///
/// # Errors
/// Fails if the history is not linearizable, or if the search times out.
pub fn check(history: &[Operation], directory: &Path) -> anyhow::Result<Verdict> {
    let mut keys: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
    for operation in history {
        keys.entry(&operation.key).or_default().push(operation);
    }
    let mut verdict = Verdict { keys: keys.len(), ..Verdict::default() };
    for (key, operations) in &keys {
        let checked = check_key(operations, &mut verdict);
        checked.or_else(|error| {
            let path = directory.join(format!("violation-{key}.json"));
            std::fs::write(&path, serde_json::to_vec_pretty(operations)?)?;
            visualize(operations, &path.with_extension("html"))?;
            Err(error.context(format!("key {key}, see {}", path.display())))
        })?;
    }
    Ok(verdict)
}

fn check_key(operations: &[&Operation], verdict: &mut Verdict) -> anyhow::Result<()> {
    count(operations, verdict);
    ensure!(
        operations.len() <= OPERATIONS_PER_KEY_MAX,
        "{} operations on one key cannot be searched",
        operations.len()
    );
    let observed = Observed::of(operations)?;
    verdict.unknown_seen += operations
        .iter()
        .filter(|operation| operation.outcome == Outcome::Unknown)
        .filter_map(|operation| operation.call.value())
        .filter(|value| observed.values.contains(value))
        .count();
    check_order_of_versions(operations)?;
    if is_linearizable_with_few_unseen(operations, &observed) {
        return Ok(());
    }
    let steps = model::operations(operations, &observed);
    // Merging reads only adds constraints, so a linearization of the merged history is valid for
    // the original.
    let merged = model::merge_reads(&steps);
    if check_operations_timeout(&merged, SEARCH_TIMEOUT) == CheckResult::Ok {
        return Ok(());
    }
    match check_operations_timeout(&steps, SEARCH_TIMEOUT) {
        CheckResult::Ok => Ok(()),
        CheckResult::Illegal => bail!("no order of the operations explains what was seen"),
        CheckResult::Unknown => bail!("no order was found within {SEARCH_TIMEOUT:?}"),
    }
}

/// Searches for a linearization that includes only a few of the unobserved writes with an unknown
/// outcome. Each such write doubles the search space. Any of them may never have taken effect, so a
/// linearization that omits some is valid for the whole history.
fn is_linearizable_with_few_unseen(operations: &[&Operation], observed: &Observed) -> bool {
    let (mut unseen, others): (Vec<&Operation>, Vec<&Operation>) =
        operations.iter().partition(|it| {
            let is_seen = it.call.value().is_some_and(|value| observed.values.contains(&value));
            it.call.is_write() && it.outcome == Outcome::Unknown && !is_seen
        });
    unseen.sort_by_key(|it| it.called);
    unseen.windows(UNSEEN_PER_TRY).any(|few| {
        let steps = model::merge_reads(&model::operations(&[&others, few].concat(), observed));
        check_operations_timeout(&steps, TRY_TIMEOUT) == CheckResult::Ok
    })
}

fn count(operations: &[&Operation], verdict: &mut Verdict) {
    verdict.operations += operations.len();
    verdict.operations_per_key_max = verdict.operations_per_key_max.max(operations.len());
    for operation in operations {
        let counter = match (operation.call, operation.outcome) {
            (Call::Get, Outcome::Unknown | Outcome::NotApplied) => &mut verdict.reads_lost,
            (_, Outcome::Found { .. } | Outcome::Holds(_) | Outcome::Absent) => &mut verdict.reads,
            (_, Outcome::Written(_) | Outcome::Stored | Outcome::Deleted) => &mut verdict.writes,
            (_, Outcome::Refused(_) | Outcome::Exists) => &mut verdict.rejected,
            (_, Outcome::NotApplied) => &mut verdict.not_applied,
            (_, Outcome::Unknown) => &mut verdict.unknown,
        };
        *counter += 1;
    }
}

/// The values of one key that clients observed.
struct Observed {
    /// Every value that was read or acknowledged.
    values: HashSet<u64>,
    /// The version of each value that a response reported with a version.
    version_of: HashMap<u64, u64>,
}

impl Observed {
    /// Collects the observed values. Fails on anomalies that no order can explain: a value that was
    /// never written or whose write was rejected, a value with two versions, or a version with two
    /// values.
    fn of(operations: &[&Operation]) -> anyhow::Result<Self> {
        let mut writers: HashMap<u64, &Operation> = HashMap::new();
        for operation in operations {
            if let Some(value) = operation.call.value() {
                ensure!(writers.insert(value, operation).is_none(), "{value} was written twice");
            }
        }
        let mut values = HashSet::new();
        let mut version_of = HashMap::new();
        let mut value_of = HashMap::new();
        for operation in operations {
            let (value, version) = match (operation.call.value(), operation.outcome) {
                (_, Outcome::Found { value, version }) => (value, Some(version)),
                (Some(value), Outcome::Written(version)) => (value, Some(version)),
                (_, Outcome::Holds(value)) => (value, None),
                (Some(value), Outcome::Stored) => (value, None),
                _ => continue,
            };
            values.insert(value);
            let writer =
                writers.get(&value).with_context(|| format!("{value} was never written"))?;
            ensure!(
                !matches!(
                    writer.outcome,
                    Outcome::NotApplied | Outcome::Refused(_) | Outcome::Exists
                ),
                "{value} was seen although its write was answered with {:?}",
                writer.outcome
            );
            let Some(version) = version else { continue };
            let first = *version_of.entry(value).or_insert(version);
            ensure!(first == version, "{value} has version {version} and version {first}");
            let first = *value_of.entry(version).or_insert(value);
            ensure!(first == value, "version {version} belongs to {value} and to {first}");
        }
        Ok(Self { values, version_of })
    }
}

/// Checks that no operation returns a version older than one that was observed before its call. The
/// search detects this too, but this check gives a readable error.
fn check_order_of_versions(operations: &[&Operation]) -> anyhow::Result<()> {
    let version = |operation: &Operation| match operation.outcome {
        Outcome::Found { value: _, version } | Outcome::Written(version) => Some(version),
        Outcome::Refused(version) => version,
        Outcome::Holds(_)
        | Outcome::Absent
        | Outcome::Stored
        | Outcome::Deleted
        | Outcome::Exists
        | Outcome::NotApplied
        | Outcome::Unknown => None,
    };
    let versioned =
        operations.iter().filter_map(|operation| Some((version(operation)?, operation)));
    let mut by_call: Vec<(u64, &&Operation)> = versioned.collect();
    let mut by_return = by_call.clone();
    by_call.sort_unstable_by_key(|(_, operation)| operation.called);
    by_return.sort_unstable_by_key(|(_, operation)| operation.returned);
    let mut returned = by_return.into_iter().peekable();
    let mut newest: Option<(u64, &&Operation)> = None;
    for (version, operation) in by_call {
        while let Some(earlier) = returned.next_if(|(_, other)| other.returned < operation.called) {
            newest = newest.filter(|(newest, _)| *newest >= earlier.0).or(Some(earlier));
        }
        if let Some((newest, witness)) = newest {
            ensure!(
                version >= newest,
                "version {version} was returned after version {newest} was known:\n  {witness:?}\n  \
                 {operation:?}"
            );
        }
    }
    Ok(())
}

/// Writes an HTML visualization of the longest partial linearization.
fn visualize(operations: &[&Operation], path: &Path) -> anyhow::Result<()> {
    let Ok(observed) = Observed::of(operations) else { return Ok(()) };
    let operations = model::operations(operations, &observed);
    let (_, info) = check_operations_info_timeout::<KeyModel>(&operations, SEARCH_TIMEOUT);
    porcupine_rs::visualize_path::<KeyModel>(&info, path).context("cannot visualize the history")
}

#[cfg(test)]
mod tests;
