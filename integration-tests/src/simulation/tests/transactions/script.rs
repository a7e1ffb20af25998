//! The harness for scripted transactions. The real coordinators run, and a test chooses the faults
//! of their calls.

use bytes::Bytes;
use kvcore::partition::transaction::{CutId, TransactionCommand};
use kvcore::partition::{Action, Command, Condition, Lifetime, Record, Write, WriteResult};
use kvcore::transaction::Outcome;
use kvcore::{Faults, GroupId, Level, Version};
use placement::PartitionId;

use super::TestResult;
use crate::simulation::profile::SECONDS;
use crate::simulation::tests::test_cluster::{SHORT_DELAY, TestCluster};
use crate::simulation::transactions::{Call, CallFault, Operation, ScriptedFault};
use crate::simulation::{Setup, Violation, World};

/// The highest partition.
pub const HOME: u32 = 3;
/// Longer than any script, so that no request times out.
const REQUEST_TIMEOUT: u64 = 60 * SECONDS;

pub struct Script {
    pub cluster: TestCluster,
    /// The node that receives the requests. At the start, it does not lead the highest partition.
    pub coordinator: usize,
}

impl Script {
    /// Starts three nodes with four partitions. Also returns a key of each partition.
    pub fn start(faults: Faults) -> (Self, [Bytes; 4]) {
        Self::with(Setup { level: Level::NEWEST, faults, ..Setup::scripted(1) })
    }

    /// Like [`Script::start`], for another setup.
    pub fn with(setup: Setup) -> (Self, [Bytes; 4]) {
        let cluster = TestCluster::with(Setup { partition_bits: 2, ..setup });
        let keys = [0, 1, 2, HOME].map(|partition| {
            let mut keys = cluster.world.oracle.transactions.keys().iter();
            let found = keys.find(|(_, it)| **it == PartitionId::new(partition));
            found.expect("every partition has keys").0.clone()
        });
        let coordinator = (cluster.world.leader(home()).expect("the home has a leader") + 1) % 3;
        (Self { cluster, coordinator }, keys)
    }

    pub fn world(&mut self) -> &mut World {
        &mut self.cluster.world
    }

    /// Prepares a fault for the next matching call to a partition that has none yet.
    pub fn inject(&mut self, partition: u32, matches: fn(&Call) -> bool, fault: CallFault) {
        let fault = ScriptedFault { partition: PartitionId::new(partition), matches, fault };
        self.world().transactions.scripted_faults.push(fault);
    }

    pub fn wait_until(&mut self, what: &str, holds: impl FnMut(&World) -> bool) -> TestResult {
        self.world().run_until(what, 10 * SECONDS, holds)
    }

    /// Sends a request without waiting for its outcome, and returns its number.
    pub fn send_to(&mut self, node: usize, operation: Operation) -> usize {
        let request = self.world().oracle.transactions.add_request(operation);
        self.world().send_request(node, request, 0, REQUEST_TIMEOUT);
        request
    }

    pub fn send(&mut self, writes: Vec<Write>) -> usize {
        self.send_to(
            self.coordinator,
            Operation::Transaction { writes, has_idempotency_key: false },
        )
    }

    /// Sends a pipeline's group, with a timeout that ends within the script.
    pub fn send_pipeline(&mut self, writes: Vec<Write>) -> usize {
        let request = self.world().oracle.transactions.add_request(Operation::Pipeline(writes));
        self.cluster.world.send_request(self.coordinator, request, 0, SECONDS / 2);
        request
    }

    pub fn send_again(&mut self, request: usize) {
        self.cluster.world.send_request(self.coordinator, request, 0, REQUEST_TIMEOUT);
    }

    pub fn await_commit_point(&mut self, request: usize) -> TestResult {
        self.wait_until("the commit point", |world| world.oracle.transactions.is_committed(request))
    }

    pub fn outcome(&mut self, request: usize) -> Result<Outcome, Violation> {
        self.wait_until("an outcome", |world| world.transactions.outcomes.contains_key(&request))?;
        Ok(self.world().transactions.outcomes[&request].clone())
    }

    /// Executes a transaction that must commit.
    pub fn commit(&mut self, writes: Vec<Write>) -> Result<Outcome, Violation> {
        let request = self.send(writes);
        let outcome = self.outcome(request)?;
        assert!(matches!(outcome, Outcome::Committed(_)), "not committed: {outcome:?}");
        Ok(outcome)
    }

    /// Executes a single-key put.
    pub fn write(&mut self, write: Write) -> Result<Version, Violation> {
        let request = self.send_to(self.coordinator, Operation::Write(write));
        match self.outcome(request)? {
            Outcome::Committed(results) => match results[..] {
                [WriteResult::Put(version)] => Ok(version),
                _ => panic!("not a put: {results:?}"),
            },
            outcome => panic!("not written: {outcome:?}"),
        }
    }

    /// Returns a key's value, which is empty if the key is absent.
    pub fn get(&mut self, key: &Bytes) -> Result<String, Violation> {
        let request = self.send_to(self.coordinator, Operation::Get(key.clone()));
        Ok(values(&self.outcome(request)?).remove(0))
    }

    /// Waits until a cut is taken, and returns the values that the first node keeps for it.
    pub fn values_in_cut<const N: usize>(
        &mut self,
        cut: CutId,
        keys: [&Bytes; N],
    ) -> Result<[String; N], Violation> {
        self.wait_until("the cut", |world| world.transactions.cuts.get(&cut) == Some(&true))?;
        // Followers apply entries later than their leader.
        self.world().run_for(10 * SHORT_DELAY)?;
        let world = &self.cluster.world;
        let kept = &world.nodes[0].process.as_ref().expect("the node runs").transactions.cuts;
        Ok(keys.map(|key| text(kept[&(cut, world.oracle.transactions.keys()[key])].get(key))))
    }

    /// Returns the number of decisions in the highest partition.
    pub fn decisions(&self) -> u64 {
        self.cluster.world.oracle.state(home()).transactions.decisions
    }

    /// Heals all faults, and checks that no intent or decision remains.
    pub fn finish(mut self) -> TestResult {
        let unused = &self.cluster.world.transactions.scripted_faults;
        assert!(unused.is_empty(), "no call has met these faults: {unused:?}");
        self.world().heal()?;
        self.world().check_liveness()
    }
}

fn home() -> GroupId {
    GroupId::of_partition(PartitionId::new(HOME))
}

/// Asserts that a scenario violates an invariant, with a description that contains `text`.
pub fn noticed(result: TestResult, invariant: &str, text: &str) {
    let violation = result.expect_err("the bug goes unnoticed");
    assert!(violation.invariant == invariant && violation.details.contains(text), "{violation}");
}

/// Returns the values that a committed request has read. An absent key has an empty value.
pub fn values(outcome: &Outcome) -> Vec<String> {
    let Outcome::Committed(results) = outcome else { panic!("not committed: {outcome:?}") };
    let value = |result: &WriteResult| match result {
        WriteResult::Read(record) => Some(text(record.as_ref())),
        _ => None,
    };
    results.iter().filter_map(value).collect()
}

fn text(record: Option<&Bytes>) -> String {
    let record = record.map(|it| Record::decode(it.clone()).expect("it was encoded"));
    record.map_or(String::new(), |it| String::from_utf8_lossy(&it.value).into_owned())
}

pub fn operation(key: &Bytes, action: Action) -> Write {
    Write { key: key.clone(), action, condition: Condition::Always, idempotency_key: None }
}

pub fn read(key: &Bytes) -> Write {
    operation(key, Action::Read)
}

pub fn check(key: &Bytes, condition: Condition) -> Write {
    Write { condition, ..operation(key, Action::Check) }
}

pub fn put(key: &Bytes, value: &'static str) -> Write {
    put_for(key, value, Lifetime::Unlimited)
}

pub fn put_for(key: &Bytes, value: &'static str, lifetime: Lifetime) -> Write {
    operation(key, Action::Put { value: value.into(), content_type: None, lifetime })
}

pub fn append(key: &Bytes, value: &'static str) -> Write {
    operation(key, Action::Append { value: value.into(), content_type: None, value_bytes_max: 100 })
}

pub fn is_prepare(call: &Call) -> bool {
    matches!(call, Call::Write(Command::Transaction(TransactionCommand::Prepare(_))))
}

pub fn is_commit(call: &Call) -> bool {
    matches!(call, Call::Write(Command::Transaction(TransactionCommand::Commit(_))))
}

pub fn is_abort(call: &Call) -> bool {
    matches!(call, Call::Write(Command::Transaction(TransactionCommand::Abort { .. })))
}

pub fn is_resolve(call: &Call) -> bool {
    matches!(call, Call::Write(Command::Transaction(TransactionCommand::Resolve { .. })))
}

pub fn is_hold(call: &Call) -> bool {
    matches!(call, Call::Write(Command::Transaction(TransactionCommand::Hold { .. })))
}

pub fn is_snapshot(call: &Call) -> bool {
    matches!(call, Call::Snapshot(_))
}

pub fn is_cut(call: &Call) -> bool {
    matches!(call, Call::Write(Command::Transaction(TransactionCommand::Cut { .. })))
}
