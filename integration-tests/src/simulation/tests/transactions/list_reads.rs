//! A read of a list of keys returns no outdated record, and omits what it cannot vouch for.

use std::assert_matches;

use kvcore::Faults;
use kvcore::transaction::Outcome;

use super::TestResult;
use super::script::{HOME, Script, is_commit, is_resolve, is_snapshot, put, values};
use crate::simulation::profile::MILLIS;
use crate::simulation::transactions::{CallFault, Operation};

#[test]
fn a_read_at_one_instant_omits_a_key_that_a_transaction_changes_meanwhile() -> TestResult {
    let (mut script, [a, b, ..]) = Script::start(Faults::NONE);
    let list = Operation::ListRead(vec![a.clone(), b.clone()]);
    script.commit(vec![put(&a, "old"), put(&b, "old")])?;
    script.world().run_for(100 * MILLIS)?;

    script.inject(1, is_snapshot, CallFault::Delay(200 * MILLIS));
    let overtaken = script.send_to(0, list.clone());
    script.world().run_for(20 * MILLIS)?;
    script.commit(vec![put(&a, "new"), put(&b, "new")])?;
    assert_matches!(script.outcome(overtaken)?, Outcome::NotApplied(_));

    let undisturbed = script.send_to(0, list);
    assert_eq!(values(&script.outcome(undisturbed)?), ["new", "new"]);
    script.finish()
}

#[test]
fn a_batch_reads_a_locked_key_whose_holder_has_not_committed() -> TestResult {
    let (mut script, [a, b, _, home]) = Script::start(Faults::NONE);
    script.write(put(&a, "old"))?;

    script.inject(HOME, is_commit, CallFault::Delay(300 * MILLIS));
    let writer = script.send(vec![put(&a, "new"), put(&home, "new")]);
    script.wait_until("the intent", |world| world.oracle.transactions.intents() == 1)?;
    script.world().run_for(20 * MILLIS)?;

    let reader = script.send_to(0, Operation::BatchGet(vec![a, b]));
    assert_eq!(values(&script.outcome(reader)?), ["old"]);
    script.outcome(writer)?;
    script.finish()
}

#[test]
fn a_batch_omits_a_locked_key_whose_holder_has_committed() -> TestResult {
    let (mut script, [a, b, _, home]) = Script::start(Faults::NONE);
    script.write(put(&a, "old"))?;

    script.inject(0, is_resolve, CallFault::Delay(400 * MILLIS));
    let writer = script.send(vec![put(&a, "new"), put(&home, "new")]);
    script.await_commit_point(writer)?;

    let reader = script.send_to(0, Operation::BatchGet(vec![a, b]));
    assert_matches!(script.outcome(reader)?, Outcome::NotApplied(_));
    script.outcome(writer)?;
    script.finish()
}
