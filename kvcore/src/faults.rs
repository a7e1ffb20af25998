//! Deliberate faults, to show that the simulator and the tests with real processes would notice them.
//!
//! They are compiled in with the feature `faults` alone, which no released program has.

/// Stands in every program that can commit faults, so that a released one can be searched for it.
#[cfg(feature = "faults")]
pub(crate) const MARK: &str = "ringkv-deliberate-faults";

macro_rules! faults {
    ($($(#[$meaning:meta])* $name:ident: $kind:ty = $none:expr,)*) => {
        /// Faults that a test asks the core to commit. Each is an argument of [`crate::Core::boot`], never a
        /// global switch.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub struct Faults {
            $($(#[$meaning])* #[cfg(feature = "faults")] pub $name: $kind,)*
        }

        impl Faults {
            /// No fault.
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
    /// Votes and acknowledgements leave before what they promise is durable.
    send_before_persist: bool = false,
    /// A lease is counted from the receipt of the confirming round instead of its sending.
    lease_from_receipt: bool = false,
    /// A lease is taken again in the term in which a transfer of leadership was aborted.
    lease_after_aborted_transfer: bool = false,
    /// A restarted node votes and campaigns at once.
    no_vote_refusal_after_restart: bool = false,
    /// After a stall the missed ticks come in one burst, with no refusal on the host's clock.
    tick_bursts: bool = false,
    /// Data is written in one batch, the applied index in another.
    applied_index_apart: bool = false,
    /// A leader outside its applied configuration goes on proposing and holding leases.
    leader_outside_serves: bool = false,
    /// The lease is not checked after the value was read.
    no_lease_check: bool = false,
    /// An epoch is published before its copies are verified, and they are swapped in as they are.
    publish_unverified: bool = false,
    /// An old copy is retired without a look at the owners.
    retire_unchecked: bool = false,
    /// A replica that comes votes at once.
    learner_counts: bool = false,
    /// A snapshot counts as installed before its data is here.
    half_copy_readable: bool = false,
    /// A replica that was removed goes on.
    removed_replica_votes: bool = false,
    /// The first so many chunks of snapshots leave their source damaged.
    corrupt_chunks: u32 = 0,
    /// Heartbeats say what only newer programs understand, whatever feature level is in force.
    level_ignored: bool = false,
    /// What became of a write that may be sent again is forgotten at once.
    writes_forgotten: bool = false,
    /// Each write of an atomic batch takes effect by itself.
    batches_apart: bool = false,
    /// Readers are told that a value has expired before the log says so.
    expiry_unlogged: bool = false,
    /// A leader goes by its own clock alone.
    own_clock: bool = false,
    /// A follower serves reads without asking how far its leader is.
    follower_unasked: bool = false,
    /// Watchers are told what is left where some of it is not kept any more.
    events_incomplete: bool = false,
    /// Digests that are computed say that one sub-range differs.
    corrupt_digest: bool = false,
    /// A replica follows any leader, without comparing their logs.
    logs_not_compared: bool = false,
    /// Any view with a later recovery is believed, whatever it leaves out.
    recoveries_believed: bool = false,
}

impl Default for Faults {
    fn default() -> Self {
        Self::NONE
    }
}

/// Where a test holds plans back, to find them in that place when it strikes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hold {
    /// Moves do not leave this step.
    At(migration::Step),
    /// Groups do not leave their joint configuration.
    Joint,
}

impl Hold {
    /// The place of this name: that of a step, or `joint`.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        let step = migration::Step::ALL.into_iter().find(|step| step.name() == name);
        match name {
            "joint" => Some(Self::Joint),
            _ => step.map(Self::At),
        }
    }
}
