//! The clients and fault budgets of each exploration. All clients and faults together would have
//! too many states, so each scenario combines those that can affect each other.
//!
//! The keys `a`, `b` and `c` are in partitions 0, 1 and 2, and `d` is in partition 0.

use kvcore::partition::{Action, Condition, Lifetime, Write};
use placement::PartitionId;

use super::history::Request;
use super::partition::{TIMEOUT_MS, partition_of};
use super::rules::Goal;

#[derive(Clone, Debug, Default)]
pub struct Scenario {
    pub name: &'static str,
    /// The writes before the exploration. At most one may have a TTL.
    pub initial: Vec<Write>,
    /// The operations of each coordinator.
    pub transactions: Vec<Vec<Write>>,
    /// Whether the transactions are one request, sent to each coordinator with one idempotency key.
    pub is_one_request: bool,
    pub attempts_max: u8,
    /// The number of coordinators, from the first, that have no priority. Releases below feature
    /// level 16 have left such commands and locks in logs and stores, so `apply` keeps their rules.
    pub unprioritized: usize,
    /// The home of the last coordinator, if that is not its highest partition.
    pub moved_home: Option<PartitionId>,
    /// The keys that the first coordinator reserves before its transaction.
    pub reserved: Vec<Write>,
    /// Single-key writes, one after another.
    pub writer: Vec<Write>,
    /// Single-key reads, one after another.
    pub reader: Vec<&'static str>,
    /// The operations of a transaction that reads in two passes.
    pub read_only: Vec<Write>,
    pub cut: Option<CutKind>,
    pub budget: FaultBudget,
    pub goals: Vec<Goal>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CutKind {
    Default,
    Instant,
}

/// How often each action may occur. Delays and reordering are unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct FaultBudget {
    pub timeouts: u8,
    pub rejections: u8,
    pub duplicates: u8,
    pub deadlines: u8,
    pub kills: u8,
    /// Recoveries other than those of a drain.
    pub recoveries: u8,
    pub cleanups: u8,
    pub wounds: u8,
    pub renewals: u8,
    pub clock_steps: u8,
}

const NONE: FaultBudget = FaultBudget {
    timeouts: 0,
    rejections: 0,
    duplicates: 0,
    deadlines: 0,
    kills: 0,
    recoveries: 0,
    cleanups: 0,
    wounds: 0,
    renewals: 0,
    clock_steps: 0,
};

const EXPIRING: Lifetime = Lifetime::Until(TIMEOUT_MS);

impl Scenario {
    fn new(name: &'static str, transactions: Vec<Vec<Write>>) -> Self {
        Self { name, transactions, attempts_max: 1, ..Self::default() }
    }

    /// Returns the request that a coordinator serves.
    #[must_use]
    pub fn request_of(&self, coordinator: usize) -> Request {
        Request::Transaction(if self.is_one_request { 0 } else { coordinator })
    }

    /// Returns the partition to which a coordinator moves its home.
    #[must_use]
    pub fn moved_home_of(&self, coordinator: usize) -> Option<PartitionId> {
        self.moved_home.filter(|_| coordinator + 1 == self.transactions.len())
    }

    /// Returns the partition of the key with a TTL.
    #[must_use]
    pub fn expiring_partition(&self) -> Option<PartitionId> {
        let write = self.initial.iter().find(|write| write.has_absolute_expiry())?;
        Some(partition_of(&write.key))
    }
}

/// A transaction over three partitions whose commands and responses are lost.
#[must_use]
pub fn lost_messages() -> Scenario {
    Scenario {
        attempts_max: 2,
        budget: FaultBudget { timeouts: 1, rejections: 1, deadlines: 1, ..NONE },
        goals: vec![
            Goal::Committed,
            Goal::NotApplied,
            Goal::OutcomeUnknown,
            Goal::RetryAfterAbort,
            Goal::CoordinatorLearnsCommit,
        ],
        ..Scenario::new("lost messages", vec![increments("abc")])
    }
}

/// Duplicates arrive after their originals have ended, and are recovered.
#[must_use]
pub fn duplicates() -> Scenario {
    Scenario {
        budget: FaultBudget { duplicates: 1, recoveries: 1, cleanups: 1, ..NONE },
        goals: vec![Goal::DuplicateIntentDiscarded, Goal::RecoveryLearnsCommit],
        ..Scenario::new("duplicates", vec![increments("abc")])
    }
}

/// Recovery and cleanup overtake a coordinator that is slow or dead.
#[must_use]
pub fn recovery() -> Scenario {
    Scenario {
        budget: FaultBudget { timeouts: 1, kills: 1, recoveries: 1, cleanups: 1, ..NONE },
        goals: vec![
            Goal::RetryAfterAbort,
            Goal::RetryBelowFloor,
            Goal::RecoveryLearnsCommit,
            Goal::OrphanForgotten,
            Goal::OutcomeUnknown,
        ],
        ..Scenario::new("recovery", vec![increments("abc")])
    }
}

/// Two transactions want the same keys in three partitions, without priorities.
#[must_use]
pub fn contention() -> Scenario {
    Scenario {
        unprioritized: 2,
        attempts_max: 2,
        goals: vec![Goal::RetryAfterConflict, Goal::RetryBelowFloor, Goal::BlockedByLock],
        ..Scenario::new("contention", vec![increments("abc"), increments("cba")])
    }
}

/// The same with priorities.
#[must_use]
pub fn wound_wait() -> Scenario {
    Scenario {
        name: "wound-wait",
        unprioritized: 0,
        budget: FaultBudget { wounds: 1, ..NONE },
        goals: vec![Goal::Wounded, Goal::LocksReplaced, Goal::Committed],
        ..contention()
    }
}

/// The same if one transaction is from an old log, and has no priority.
#[must_use]
pub fn mixed_priorities() -> Scenario {
    Scenario {
        name: "mixed priorities",
        unprioritized: 1,
        goals: vec![Goal::Wounded],
        ..wound_wait()
    }
}

/// The older transaction meets the younger one's lock at its home.
#[must_use]
pub fn waiting_commit() -> Scenario {
    let transactions = vec![increments("ab"), increments("abc")];
    Scenario { name: "waiting commit", transactions, ..wound_wait() }
}

/// Each transaction locks the key at the other's home. The first may have no priority.
#[must_use]
pub fn opposite_homes(unprioritized: usize) -> Scenario {
    Scenario {
        name: "opposite homes",
        transactions: vec![increments("ab"), increments("ab")],
        unprioritized,
        moved_home: Some(partition_of(b"a")),
        goals: vec![Goal::Wounded, Goal::Committed],
        ..wound_wait()
    }
}

/// A reservation wounds a transaction on its keys or waits for it, and is then replaced.
#[must_use]
pub fn reservation() -> Scenario {
    Scenario {
        reserved: vec![get("a"), get("b")],
        attempts_max: 2,
        budget: FaultBudget { wounds: 1, ..NONE },
        goals: vec![Goal::LocksReplaced, Goal::Wounded, Goal::ConditionFailed],
        ..Scenario::new("reservation", vec![vec![if_absent("a"), increment("b")], increments("ab")])
    }
}

/// A lock is renewed before or after it is overdue, recovered or resolved.
#[must_use]
pub fn renewal() -> Scenario {
    Scenario {
        budget: FaultBudget { renewals: 1, recoveries: 1, clock_steps: 1, ..NONE },
        goals: vec![Goal::Committed, Goal::RecoveryLearnsCommit],
        ..Scenario::new("renewal", vec![increments("abc")])
    }
}

/// Each transaction writes the key that the other requires to be absent. They have different homes.
#[must_use]
pub fn write_skew() -> Scenario {
    let first = vec![if_absent("a"), increment("b")];
    let second = vec![if_absent("b"), increment("a"), increment("c")];
    Scenario {
        attempts_max: 2,
        writer: vec![increment("a")],
        budget: FaultBudget { clock_steps: 1, ..NONE },
        goals: vec![Goal::Committed, Goal::ConditionFailed, Goal::RetryAfterOverdueLock],
        ..Scenario::new("write skew", vec![first, second])
    }
}

/// A request and its retry run on two nodes. Success makes the request's own condition fail.
#[must_use]
pub fn retried_request() -> Scenario {
    let request = vec![if_absent("a"), increment("a"), get("c"), increment("c")];
    Scenario {
        is_one_request: true,
        attempts_max: 2,
        writer: vec![write("a", Action::Delete)],
        budget: FaultBudget { timeouts: 1, ..NONE },
        goals: vec![Goal::Committed, Goal::Replayed],
        ..Scenario::new("retried request", vec![request.clone(), request])
    }
}

/// A reader sees a transaction's write at the home, and then reads a participant.
#[must_use]
pub fn single_reads() -> Scenario {
    Scenario {
        reader: vec!["c", "a"],
        goals: vec![Goal::ReadWaits, Goal::ReadPassesLaterHolder, Goal::ReadPassesUncommitted],
        ..Scenario::new("single reads", vec![increments("ac"), increments("ab")])
    }
}

/// A key expires while a transaction reads it and another removes its TTL.
#[must_use]
pub fn expiry() -> Scenario {
    let reading = vec![get("a"), increment("b")];
    let extending = vec![touch("a", Lifetime::Unlimited), increment("c")];
    Scenario {
        initial: vec![put("a", EXPIRING)],
        reader: vec!["a"],
        budget: FaultBudget { clock_steps: 1, ..NONE },
        goals: vec![Goal::LockedKeyExpires, Goal::ReadFindsExpired, Goal::ConditionFailed],
        ..Scenario::new("expiry", vec![reading, extending])
    }
}

/// A read-only transaction runs beside a transaction, a plain write and an expiry.
#[must_use]
pub fn two_passes() -> Scenario {
    Scenario {
        initial: vec![put("a", EXPIRING)],
        writer: vec![increment("c")],
        read_only: vec![get("a"), get("c")],
        budget: FaultBudget { clock_steps: 1, ..NONE },
        goals: vec![Goal::PassesAgree, Goal::PassesDiffer, Goal::ReadPassesUncommitted],
        ..Scenario::new("two passes", vec![increments("ac")])
    }
}

/// A key is created and deleted between the passes. The other key is 1 only in the meantime.
#[must_use]
pub fn created_and_deleted() -> Scenario {
    Scenario {
        writer: vec![increment("a"), increment("b"), increment("b"), write("a", Action::Delete)],
        read_only: vec![get("a"), get("b")],
        goals: vec![Goal::PassesAgree, Goal::PassesDiffer],
        ..Scenario::new("created and deleted", Vec::new())
    }
}

/// A key's TTL is removed and restored between the passes.
#[must_use]
pub fn touched_twice() -> Scenario {
    let (remove, restore) = (touch("a", Lifetime::Unlimited), touch("a", EXPIRING));
    Scenario {
        name: "touched twice",
        initial: vec![put("a", EXPIRING)],
        writer: vec![remove, increment("b"), increment("b"), restore],
        ..created_and_deleted()
    }
}

/// A cut is taken beside a transaction, and a hold may lapse.
#[must_use]
pub fn default_cut() -> Scenario {
    Scenario {
        cut: Some(CutKind::Default),
        budget: FaultBudget { clock_steps: 1, ..NONE },
        goals: vec![
            Goal::BlockedByHold,
            Goal::DrainRecovers,
            Goal::CutWithTransaction,
            Goal::CutWithoutTransaction,
            Goal::CutFailed,
        ],
        ..Scenario::new("default cut", vec![increments("abc")])
    }
}

/// The steps of a cut are duplicated, beside a transaction whose commit no hold blocks.
#[must_use]
pub fn cut_with_duplicates() -> Scenario {
    Scenario {
        name: "cut with duplicates",
        transactions: vec![vec![increment("a"), increment("b"), get("c")]],
        budget: FaultBudget { duplicates: 1, ..NONE },
        ..default_cut()
    }
}

/// An instant cut is taken beside a transaction and two plain writes.
#[must_use]
pub fn instant_cut() -> Scenario {
    Scenario {
        name: "instant cut",
        transactions: vec![increments("ac")],
        writer: increments("db"),
        cut: Some(CutKind::Instant),
        ..default_cut()
    }
}

/// Returns the scenarios that are too large for a test.
#[must_use]
pub fn large() -> Vec<Scenario> {
    let larger = |name, budget, scenario| Scenario { name, budget, ..scenario };
    let recovering = FaultBudget { recoveries: 1, cleanups: 1, ..NONE };
    let late = FaultBudget { clock_steps: 1, ..NONE };
    vec![
        larger(
            "one transaction with every fault",
            FaultBudget { timeouts: 1, rejections: 1, duplicates: 1, deadlines: 1, ..recovering },
            recovery(),
        ),
        larger(
            "two attempts with recovery",
            FaultBudget { timeouts: 1, kills: 1, ..recovering },
            Scenario { attempts_max: 2, ..recovery() },
        ),
        larger("contention with a timeout", FaultBudget { timeouts: 1, ..NONE }, contention()),
        larger(
            "wound-wait with a timeout",
            FaultBudget { wounds: 1, timeouts: 1, ..NONE },
            waiting_commit(),
        ),
        larger(
            "reservation with recovery",
            FaultBudget { wounds: 1, recoveries: 1, ..NONE },
            reservation(),
        ),
        larger("contention with recovery", FaultBudget { recoveries: 1, ..NONE }, contention()),
        larger("write skew with a duplicate", FaultBudget { duplicates: 1, ..late }, write_skew()),
        larger(
            "retried request with recovery",
            FaultBudget { timeouts: 1, recoveries: 1, ..NONE },
            retried_request(),
        ),
        larger(
            "single reads with a duplicate",
            FaultBudget { duplicates: 1, ..NONE },
            single_reads(),
        ),
        larger("expiry with recovery", FaultBudget { recoveries: 1, ..late }, expiry()),
        larger(
            "cut with lost messages",
            FaultBudget { timeouts: 1, kills: 1, ..late },
            default_cut(),
        ),
        larger(
            "instant cut with lost messages",
            FaultBudget { timeouts: 1, ..late },
            instant_cut(),
        ),
        larger(
            "instant cut with two transactions",
            NONE,
            Scenario {
                transactions: vec![increments("ac"), increments("bc")],
                writer: increments("d"),
                goals: vec![Goal::BlockedByHold, Goal::DrainRecovers, Goal::CutWithTransaction],
                ..instant_cut()
            },
        ),
    ]
}

fn write(key: &str, action: Action) -> Write {
    let key = key.as_bytes().to_vec().into();
    Write { key, action, condition: Condition::Always, idempotency_key: None }
}

#[must_use]
pub fn get(key: &str) -> Write {
    write(key, Action::Read)
}

fn if_absent(key: &str) -> Write {
    Write { condition: Condition::Absent, ..write(key, Action::Check) }
}

fn put(key: &str, lifetime: Lifetime) -> Write {
    write(key, Action::Put { value: "10".into(), content_type: None, lifetime })
}

fn touch(key: &str, lifetime: Lifetime) -> Write {
    write(key, Action::Touch { lifetime })
}

/// An increment's result shows its position in the key's history.
fn increment(key: &str) -> Write {
    write(key, Action::Increment { by: 1, lifetime: Lifetime::Unlimited })
}

/// Increments each of these one-letter keys.
fn increments(keys: &str) -> Vec<Write> {
    keys.chars().map(|key| increment(&key.to_string())).collect()
}
