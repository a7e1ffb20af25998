//! Resolves the intents that remain after a partition's log is replayed.
//!
//! An intent is resolved by the decision in its home's replayed replica. No process can still
//! commit, so a transaction without a decision is aborted.

use std::collections::{BTreeMap, BTreeSet};

use kvcore::partition::Records;
use kvcore::partition::transaction::{Decision, Intent, TransactionId, Verdict};
use placement::PartitionId;

use super::choose::Choice;
use super::replay::Replay;
use super::warn;

/// Resolves all intents of a replica. `homes` has the chosen replicas of all higher partitions.
/// Returns whether every intent was resolved with certainty, and warns about the others.
pub(super) fn resolve(replay: &mut Replay<'_>, homes: &BTreeMap<PartitionId, Choice<'_>>) -> bool {
    let partition = replay.partition;
    let ids = replay.intent_ids();
    let mut is_certain = ids.len() as u64 >= replay.state.transactions.intents;
    if !is_certain {
        warn(&format!("some unfinished transactions of partition {partition} cannot be read"));
    }
    for id in ids {
        if let Err(reason) = resolve_one(replay, id, homes) {
            warn(&reason);
            is_certain = false;
        }
    }
    is_certain
}

/// The error is a warning about an outcome that may be wrong.
fn resolve_one(
    replay: &mut Replay<'_>,
    id: TransactionId,
    homes: &BTreeMap<PartitionId, Choice<'_>>,
) -> Result<(), String> {
    let partition = replay.partition;
    let intent = replay.system::<Intent>(&Intent::row(id)).map_err(|error| {
        format!("the writes of transaction {id} in partition {partition} cannot be read: {error}")
    })?;
    // An intent that only reads changes nothing, whatever the decision.
    let Some(intent) = intent.filter(Intent::is_writing) else { return Ok(()) };
    let home = intent.lock.home;
    let keys = written_keys(&intent);
    // If the decision is unknown, the intent's writes stay unapplied, as after an abort.
    let verdict = verdict_of(id, homes.get(&home)).map_err(|reason| {
        format!(
            "transaction {id} counts as aborted, because its home, partition {home}, {reason}; \
             its writes may be missing from {keys}"
        )
    })?;
    replay.execute(verdict.resolve(id, partition)).map_err(|error| {
        format!("the writes of transaction {id} may be missing from {keys}: {error}")
    })
}

/// Looks up a transaction's decision. The error says why the home cannot tell.
fn verdict_of(id: TransactionId, home: Option<&Choice<'_>>) -> Result<Verdict, String> {
    let home = home.ok_or("is missing")?;
    match home.replay.system::<Decision>(&Decision::row(id)) {
        Ok(Some(decision)) => Ok(decision.verdict),
        Ok(None) if home.is_current() => Ok(Verdict::Aborted),
        Ok(None) => Err("may lack the newest writes".to_owned()),
        Err(error) => Err(format!("is damaged ({error})")),
    }
}

fn written_keys(intent: &Intent) -> String {
    let writes = intent.writes.iter().filter(|write| write.action.changes_key());
    let keys: BTreeSet<_> = writes.map(|it| format!("\"{}\"", it.key.escape_ascii())).collect();
    Vec::from_iter(keys).join(", ")
}
