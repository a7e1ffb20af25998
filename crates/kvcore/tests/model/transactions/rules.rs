//! The rules that a test can remove, and the paths that a scenario must reach.

use kvcore::Faults;

use super::invariants::Invariant;

/// A rule of the protocol. The model must find a counterexample without it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A resolve applies only the intent whose ticket is in the decision.
    TicketsMatch,
    /// A commit at or below the floor is rejected.
    FloorRejectsCommits,
    /// A prepare also locks the keys that it only reads.
    ReadKeysAreLocked,
    /// Prepares that wait are sent one by one, in ascending order.
    PreparesAreOrdered,
    /// A waiting prepare wounds a younger holder.
    PreparesWound,
    /// A waiting commit wounds a younger holder.
    CommitsWound,
    /// A holder without a priority counts as younger.
    UnprioritizedAreWounded,
    /// A wound releases locks only if the home has aborted their holder.
    WoundsFollowTheVerdict,
    /// A read passes a writer's lock only if the home has no committed decision.
    ReadsAskTheHome,
    /// An attempt without a decision counts as uncommitted only above the floor.
    HomesCheckTheFloor,
    /// No partition is cut before all are held and drained.
    CutsWaitForAllDrains,
    /// After an unanswered commit, a coordinator does not abort on its own.
    OnlyTheHomeDecides,
    /// A decision is forgotten only after its intents are resolved.
    ResolvesPrecedeForget,
    ReadsWaitForLocks,
    /// A read looks at the lock before the record.
    LockPrecedesRecord,
    /// A read looks at the clock before the lock.
    ClockPrecedesLock,
    /// A read reports a record as expired only if it has seen no lock.
    ExpiredReadsWait,
    /// A read-only transaction makes a second pass.
    ReadsAreValidated,
    /// The second pass fails for an absent key if its partition has removed a record.
    RemovalsFailValidation,
    /// The second pass fails for a present key if its partition has touched a record.
    TouchesFailValidation,
}

/// Something that must happen in some execution of a scenario. It shows that the budgets are large
/// enough for the invariants to mean something.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Goal {
    Committed,
    ConditionFailed,
    Replayed,
    NotApplied,
    OutcomeUnknown,
    RetryAfterConflict,
    RetryAfterAbort,
    RetryBelowFloor,
    RetryAfterOverdueLock,
    /// A coordinator whose commit was unanswered learns that it has committed.
    CoordinatorLearnsCommit,
    RecoveryLearnsCommit,
    /// A committed transaction's resolve meets an intent with another ticket.
    DuplicateIntentDiscarded,
    OrphanForgotten,
    Wounded,
    LocksReplaced,
    BlockedByLock,
    BlockedByHold,
    LockedKeyExpires,
    ReadWaits,
    /// A read that has waited for one holder ignores the lock of the next.
    ReadPassesLaterHolder,
    ReadPassesUncommitted,
    ReadFindsExpired,
    PassesAgree,
    PassesDiffer,
    DrainRecovers,
    CutWithTransaction,
    CutWithoutTransaction,
    CutFailed,
}

impl Rule {
    /// Returns the invariant that is violated without the rule.
    #[must_use]
    pub fn protects(self) -> Invariant {
        match self {
            Self::WoundsFollowTheVerdict
            | Self::TicketsMatch
            | Self::FloorRejectsCommits
            | Self::OnlyTheHomeDecides => Invariant::I16,
            Self::ReadKeysAreLocked
            | Self::ReadsWaitForLocks
            | Self::ReadsAskTheHome
            | Self::HomesCheckTheFloor
            | Self::LockPrecedesRecord
            | Self::ClockPrecedesLock
            | Self::ExpiredReadsWait
            | Self::ReadsAreValidated
            | Self::RemovalsFailValidation
            | Self::TouchesFailValidation => Invariant::I17,
            Self::ResolvesPrecedeForget => Invariant::I19,
            Self::CutsWaitForAllDrains => Invariant::I21,
            Self::PreparesAreOrdered
            | Self::PreparesWound
            | Self::CommitsWound
            | Self::UnprioritizedAreWounded => Invariant::NoDeadlock,
        }
    }

    /// Returns the faults that remove the rule from the core. The model itself removes the rules
    /// that drivers enforce.
    #[must_use]
    pub fn faults(self) -> Faults {
        Faults {
            tickets_ignored: self == Self::TicketsMatch,
            floor_ignored: self == Self::FloorRejectsCommits,
            read_keys_unlocked: self == Self::ReadKeysAreLocked,
            prepares_unordered: self == Self::PreparesAreOrdered,
            cut_without_barrier: self == Self::CutsWaitForAllDrains,
            ..Faults::NONE
        }
    }
}
