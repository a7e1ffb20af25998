//! Fault injection: deliberate bugs that prove that the simulator and the process tests detect such
//! bugs.
//!
//! The faults are compiled in only with the `faults` feature, which no released binary enables.

/// A string in every binary that supports fault injection, so that a release can be checked for its
/// absence.
#[cfg(feature = "faults")]
pub(crate) const MARK: &str = "ringkv-deliberate-faults";

macro_rules! faults {
    ($($(#[$meaning:meta])* $name:ident: $kind:ty = $none:expr,)*) => {
        /// The faults that a test injects into the core. They are an argument of
        /// [`crate::Core::boot`], never a global switch.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub struct Faults {
            $($(#[$meaning])* #[cfg(feature = "faults")] pub $name: $kind,)*
        }

        impl Faults {
            /// No faults.
            pub const NONE: Self = Self { $(#[cfg(feature = "faults")] $name: $none,)* };

            $(
                $(#[$meaning])*
                #[must_use]
                pub const fn $name(&self) -> $kind {
                    #[cfg(feature = "faults")]
                    return self.$name;
                    #[cfg(not(feature = "faults"))]
                    $none
                }
            )*
        }
    };
}

faults! {
    /// Votes and acknowledgements are sent before the state that they promise is durable.
    send_before_persist: bool = false,
    /// A lease starts when its heartbeat round is acknowledged, instead of when the round was sent.
    lease_from_receipt: bool = false,
    /// A leader takes a lease again in a term in which it aborted a leadership transfer.
    lease_after_aborted_transfer: bool = false,
    /// A restarted node votes and campaigns immediately.
    no_vote_rejection_after_restart: bool = false,
    /// After a stall, all missed ticks fire in one burst, and votes are not rejected based on the
    /// monotonic clock.
    tick_bursts: bool = false,
    /// The data and the applied index are written in separate batches.
    applied_index_apart: bool = false,
    /// A leader outside its applied configuration keeps proposing and holding leases.
    leader_outside_serves: bool = false,
    /// The lease is not checked again after the value is read.
    no_lease_check: bool = false,
    /// A leader serves reads that no majority has confirmed.
    reads_unconfirmed: bool = false,
    /// An epoch is published, and its new replicas become voters, before those replicas are
    /// verified.
    publish_unverified: bool = false,
    /// An old replica is retired without checking the owners.
    retire_unchecked: bool = false,
    /// A new replica votes immediately.
    learner_counts: bool = false,
    /// A snapshot counts as installed before its data has arrived.
    half_copy_readable: bool = false,
    /// A removed replica keeps running.
    removed_replica_votes: bool = false,
    /// The source corrupts this many snapshot chunks, starting with the first.
    corrupt_chunks: u32 = 0,
    /// Digests carry fields of newer feature levels, regardless of the current level.
    level_ignored: bool = false,
    /// Idempotency records are dropped immediately.
    writes_forgotten: bool = false,
    /// The writes of an atomic batch take effect separately.
    batches_apart: bool = false,
    /// Reads treat a value as expired before the log has recorded the expiry.
    expiry_unlogged: bool = false,
    /// A leader uses only its own wall clock.
    own_clock: bool = false,
    /// Partitions follow the cluster's wall time instead of its timeline.
    timeline_ignored: bool = false,
    /// A follower serves reads without requesting a read index from its leader.
    follower_unasked: bool = false,
    /// A watcher receives the remaining events even if some of its events were already dropped.
    events_incomplete: bool = false,
    /// Computed digests differ in one sub-range.
    corrupt_digest: bool = false,
    /// A replica follows any leader without comparing logs.
    logs_not_compared: bool = false,
    /// Any view with a later recovery is adopted, even if the recovery lacks local data.
    recoveries_believed: bool = false,
    /// Reads do not wait for locks.
    locks_ignored: bool = false,
    /// A transaction locks only the keys that it writes.
    read_keys_unlocked: bool = false,
    /// A read-only transaction makes only one pass.
    reads_unvalidated: bool = false,
    /// A committed transaction's intent is applied whatever its ticket.
    tickets_ignored: bool = false,
    /// A commit is accepted at or below the floor.
    floor_ignored: bool = false,
    /// All prepares of a transaction wait for locks at the same time.
    prepares_unordered: bool = false,
    /// A home reports every transaction as uncommitted.
    decisions_hidden: bool = false,
    /// Leaders do not delay writes for readers.
    writes_undelayed: bool = false,
    /// A step waits for a younger transaction without wounding it.
    nobody_wounds: bool = false,
    /// A partition is cut as soon as it is drained, without waiting for the other partitions.
    cut_without_barrier: bool = false,
}

impl Default for Faults {
    fn default() -> Self {
        Self::NONE
    }
}

/// A point at which a test pauses plans, so that it can inject a failure exactly there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hold {
    /// Moves do not leave this step.
    At(migration::Step),
    /// Groups do not leave their joint configuration.
    Joint,
}

impl Hold {
    /// Parses the name of a step, or `joint`.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        let step = migration::Step::ALL.into_iter().find(|step| step.name() == name);
        match name {
            "joint" => Some(Self::Joint),
            _ => step.map(Self::At),
        }
    }
}
