//! I26: a pipeline whose home stops responding keeps the order of its writes.

use kvcore::Faults;
use kvcore::partition::{Lifetime, WriteResult};
use kvcore::transaction::Outcome;

use super::TestResult;
use super::script::{HOME, Script, is_abort, is_commit, noticed, put, put_for, read};
use crate::simulation::profile::{MILLIS, SECONDS};
use crate::simulation::transactions::CallFault;

impl Script {
    /// Loses all aborts, whoever sends them, until [`Script::reconnect_home`].
    fn silence_home(&mut self) {
        (0..200).for_each(|_| self.inject(HOME, is_abort, CallFault::LoseRequest));
    }

    fn reconnect_home(&mut self) {
        self.world().transactions.scripted_faults.clear();
    }

    fn applied_without_commit(&mut self) -> u64 {
        self.world().oracle.transactions.intents_applied_without_commit
    }
}

#[test]
fn a_home_that_commits_late_finds_the_earlier_writes_applied() -> TestResult {
    let (mut script, [a, b, _, home]) = Script::start(Faults::NONE);
    script.inject(HOME, is_commit, CallFault::Delay(6 * SECONDS));
    script.silence_home();

    let request = script.send_pipeline(vec![put(&a, "1"), put(&b, "2"), put(&home, "ready")]);
    assert_eq!(script.outcome(request)?, Outcome::Unknown);
    script.await_commit_point(request)?;
    script.reconnect_home();

    assert_eq!([script.get(&a)?, script.get(&b)?, script.get(&home)?], ["1", "2", "ready"]);
    assert_eq!(script.applied_without_commit(), 2);
    script.finish()
}

#[test]
fn without_a_commit_only_the_home_lacks_its_writes_and_ttls_start_at_the_prepare() -> TestResult {
    let (mut script, [a, b, c, home]) = Script::start(Faults::NONE);
    script.inject(HOME, is_commit, CallFault::LoseRequest);
    script.silence_home();

    let short = put_for(&b, "2", Lifetime::Millis(1000));
    let long = put_for(&c, "3", Lifetime::Millis(8000));
    script.send_pipeline(vec![put(&home, "first"), put(&a, "1"), short, long]);
    script.world().run_for(5 * SECONDS)?;
    assert_eq!(script.applied_without_commit(), 3);
    assert_eq!([script.get(&a)?, script.get(&b)?, script.get(&c)?], ["1", "", "3"]);

    script.reconnect_home();
    script.world().run_for(4 * SECONDS)?;
    assert_eq!([script.get(&c)?, script.get(&home)?], ["", ""]);
    script.finish()
}

#[test]
fn no_intent_is_applied_after_a_recovery_has_discarded_another() -> TestResult {
    let (mut script, [a, b, _, home]) = Script::start(Faults::NONE);
    script.inject(HOME, is_commit, CallFault::LoseRequest);
    script.silence_home();
    script.send_pipeline(vec![put(&a, "earlier"), put(&b, "later"), put(&home, "last")]);

    // The home responds only to the recovery that this read starts, while the coordinator is between
    // two of its attempts.
    script.world().run_for(1200 * MILLIS)?;
    script.reconnect_home();
    assert_eq!(script.get(&a)?, "");
    script.silence_home();
    assert_eq!(script.world().oracle.transactions.intents(), 1);

    script.world().run_for(5 * SECONDS)?;
    assert_eq!(script.world().oracle.transactions.intents(), 1, "the home has been reached");
    assert_eq!(script.applied_without_commit(), 0);

    script.reconnect_home();
    assert_eq!([script.get(&b)?, script.get(&home)?], ["", ""]);
    script.finish()
}

#[test]
fn the_replies_of_each_partition_are_compared() -> TestResult {
    let (mut script, [a, b, _, home]) = Script::start(Faults::NONE);
    script.write(put(&b, "old"))?;
    let request = script.send_pipeline(vec![put(&a, "1"), read(&b), put(&home, "2"), read(&a)]);
    let Outcome::Committed(replies) = script.outcome(request)? else { panic!("it has failed") };
    script.wait_until("the resolves", |world| world.oracle.transactions.intents() == 0)?;

    let oracle = &mut script.world().oracle.transactions;
    for position in 0..replies.len() {
        let mut wrong = replies.clone();
        wrong[position] = WriteResult::Read(None);
        noticed(oracle.check_outcome(request, &Outcome::Committed(wrong)), "I17", "wrong replies");
    }
    oracle.check_outcome(request, &Outcome::Committed(replies))?;
    script.finish()
}
