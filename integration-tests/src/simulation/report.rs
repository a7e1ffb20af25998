//! What a run met, and what it found wrong.

use std::fmt;
use std::ops::AddAssign;

use migration::Plan;

/// A broken invariant, by its name in the design.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The invariant, or what else went wrong.
    pub invariant: &'static str,
    /// What was seen.
    pub seen: String,
}

impl Violation {
    /// A violation of an invariant.
    pub fn new(invariant: &'static str, seen: impl Into<String>) -> Self {
        Self { invariant, seen: seen.into() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {}", self.invariant, self.seen)
    }
}

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {
        /// How often a run met what it claims to test.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Counters {
            $($(#[$doc])* pub $name: u64,)*
        }

        impl AddAssign for Counters {
            fn add_assign(&mut self, other: Self) {
                $(self.$name += other.$name;)*
            }
        }

        impl fmt::Display for Counters {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                $(writeln!(formatter, "{:>10}  {}", self.$name, stringify!($name))?;)*
                Ok(())
            }
        }
    };
}

counters! {
    /// Events handled.
    events,
    /// Processes that were admitted in place of another.
    successors_admitted,
    /// Processes that stopped because another one has their identity.
    copies_rejected,
    /// Nodes that stopped with replicas which a recovery had left out.
    nodes_left_out,
    /// Nodes that stopped because of a rival recovery.
    rivals_stopped,
    /// Replicas that were set aside.
    replicas_set_aside,
    /// Partitions that were ordered to restart empty.
    partitions_restarted,
    /// Leaderships that went to another replica.
    leader_changes,
    /// Transfers of leadership that succeeded.
    transfers,
    /// Transfers of leadership that were given up.
    transfers_given_up,
    /// Snapshots put in place.
    snapshots_installed,
    /// Snapshot copies that broke off.
    snapshots_broken_off,
    /// Snapshot copies that went on with chunks from before.
    snapshots_resumed,
    /// Logs truncated.
    truncations,
    /// Processes ended.
    crashes,
    /// Crashes in which unsynced bytes were lost.
    crashes_with_loss,
    /// Nodes paused.
    pauses,
    /// Links cut in at least one direction.
    cuts,
    /// Syncs that hung.
    disk_stalls,
    /// Messages delivered.
    messages,
    /// Messages delivered a second time.
    messages_duplicated,
    /// Messages that overtook an earlier one.
    messages_reordered,
    /// Messages lost.
    messages_lost,
    /// Messages delivered seconds late.
    messages_late,
    /// Configuration changes applied.
    configuration_changes,
    /// Leaders that ended while their configuration was joint.
    joint_leaders_killed,
    /// Leaders seen outside their applied configuration.
    leaders_outside,
    /// Replicas ended by their own removal.
    replicas_removed,
    /// Reads served under a lease.
    lease_reads,
    /// Reads served after a round.
    round_reads,
    /// Reads served by a follower.
    follower_reads,
    /// Changes that watchers were told.
    events_told,
    /// Watches that began anew, since not all was kept any more.
    watches_begun_anew,
    /// Writes refused since their partition was read-only.
    read_only_refusals,
    /// Writes acknowledged.
    writes_acknowledged,
    /// Atomic batches acknowledged.
    batches_acknowledged,
    /// Reads that found what had expired.
    expiries_met,
    /// Conditions found false.
    conditions_refused,
    /// Requests refused as not applied.
    requests_refused,
    /// Requests of which the outcome is unknown.
    outcomes_unknown,
    /// Nodes registered with group 0.
    registrations,
    /// Orders that group 0 refused.
    orders_refused,
    /// Changes that no plan was made for.
    plans_refused_by_the_planner,
    /// Pairs of plans applied at once of which one was taken.
    duels_decided,
    /// Plans applied.
    plans_applied,
    /// Plans applied that lead back to an earlier ring.
    plans_rolling_back,
    /// Plans published.
    plans_published,
    /// Plans finished.
    plans_finished,
    /// Plans given up before their ring was published.
    plans_aborted,
    /// Plans given up for a repair.
    plans_superseded,
    /// Moves of the plans applied.
    moves,
    /// Moves whose copy agreed with its sources.
    verifications,
    /// Moves whose group took its new voters.
    swaps,
    /// Moves whose old copy was retired.
    retirements,
    /// Moves held up, each time.
    blocks,
    /// Members of group 0 replaced.
    group0_replacements,
    /// Moves whose nodes lost their power as they came to a step.
    moves_struck,
    /// Nodes lost for good.
    nodes_lost,
    /// Times at which groups lost their majority for good.
    majorities_lost,
    /// Partitions that went on from one replica.
    partitions_recovered,
    /// Times at which group 0 went on from one node.
    group0_recoveries,
    /// Nodes that were given up and started again with their old disks.
    lost_nodes_returned,
    /// Nodes given an empty disk.
    nodes_wiped,
    /// Plans applied that put a new node in the place of a lost one.
    lost_nodes_replaced,
    /// Drawings of a removal of a node that lives.
    living_nodes_removed,
    /// Repairs that the cluster began by itself.
    repairs_by_itself,
    /// Upgrades finished.
    upgrades_finished,
    /// Judgements of health that changed a view.
    views_changed,
    /// Whole views sent.
    views_sent_whole,
    /// Views sent as what led to them.
    views_sent_as_changes,
    /// Entries fetched from disk for a follower.
    fetches,
    /// Fetches that took seconds.
    fetches_slow,
    /// Times that a partition waited for rows from the disk.
    prefetches,
    /// Such waits that took up to seconds.
    prefetches_slow,
    /// Times that a node stopped taking entries under write pressure.
    nodes_behind,
    /// Disks that had less room for a while.
    disks_filled,
    /// Digests of replicas that no move waited for.
    scrubs,
    /// Comparisons that met a damaged replica.
    damage_compared,
    /// Replicas of which a part was damaged.
    replicas_damaged,
    /// Damaged replicas that met the damage.
    damage_met,
    /// Replicas whose data was replaced for that.
    damage_mended,
}

/// What came of one run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// What it met.
    pub counters: Counters,
    /// Hash of everything that happened, in order.
    pub trace: u64,
    /// Simulated time, in nanoseconds.
    pub simulated: u64,
    /// What it found wrong.
    pub violation: Option<Violation>,
}

/// A plan and what is left of it, for a person to read.
pub fn describe(plan: &Plan) -> String {
    let moves: Vec<_> = plan.moves.iter().filter(|it| !it.is_over()).collect();
    let (id, phase, paused, signals) = (plan.id, plan.phase.name(), plan.paused, plan.signals);
    format!(
        "plan {id} {phase}, paused {paused}, signals {signals:?}, {:?}, {moves:?}",
        plan.changes
    )
}
