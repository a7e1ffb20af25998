//! The invariants that must hold in every state, numbered as in ARCHITECTURE.md.
//!
//! I2 to I5 and I13 are the responsibility of Raft and the partition's state machine. The simulator
//! checks those.

use kvcore::cluster::ClusterCommand;
use migration::{LAG_MAX, Member, Move, Phase, Plan, Step, Transition};
use stateright::Property;

use super::MoveModel;
use super::interned::{InternedState, slot_of};
use super::state::{PARTITION, State};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Invariant {
    /// An acknowledged write is not lost.
    I1,
    /// Epochs increase by one, with one checksum each.
    I6,
    /// Voters are owners, or sources of unfinished moves.
    I7,
    /// A partially transferred or unverified replica never counts toward a quorum.
    I8,
    /// A replica that may be needed is never destroyed.
    I9,
    /// Replicas outside the ring diff do not move.
    I10,
    /// Replicas are on distinct nodes.
    I11,
    /// Once faults heal, every plan ends and the partition serves.
    I12,
    /// An old replica is kept until the grace period ends, so that a rollback can reuse it.
    Grace,
    /// An epoch is proposed only if its owners could take over at that time.
    Gate,
    /// `ClusterState::check_plans` holds.
    Plans,
}

impl Invariant {
    /// Returns the name of the model checker's property.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::I1 => "I1: an acknowledged write is not lost",
            Self::I6 => "I6: epochs increase by one",
            Self::I7 => "I7: voters are owners or sources",
            Self::I8 => "I8: a partial or unverified replica never counts",
            Self::I9 => "I9: a replica that may be needed is never destroyed",
            Self::I10 => "I10: replicas outside the ring diff do not move",
            Self::I11 => "I11: replicas are on distinct nodes",
            Self::I12 => "I12: every plan can end",
            Self::Plans => "plans: overlapping plans agree",
            Self::Grace => "grace: old replicas are kept",
            Self::Gate => "gate: the next owners are live and caught up",
        }
    }
}

type Condition = fn(&MoveModel, &State) -> bool;

/// The invariants that can be checked on a single state: all except I12.
const SAFETY: [(Invariant, Condition); 10] = [
    (Invariant::Plans, |_, state| state.violation != Some(Invariant::Plans)),
    (Invariant::I1, |_, state| leader_has_every_write(state)),
    (Invariant::I6, |_, state| state.violation != Some(Invariant::I6)),
    (Invariant::I7, |_, state| voters_are_owners_or_sources(state)),
    (Invariant::I8, |_, state| state.violation != Some(Invariant::I8) && voters_have_data(state)),
    (Invariant::I9, |_, state| state.violation != Some(Invariant::I9)),
    (Invariant::I10, |_, state| state.violation != Some(Invariant::I10)),
    (Invariant::I11, |_, state| {
        state.violation != Some(Invariant::I11) && are_distinct(&state.group.configuration.members)
    }),
    (Invariant::Grace, |_, state| state.violation != Some(Invariant::Grace)),
    (Invariant::Gate, |_, state| state.violation != Some(Invariant::Gate)),
];

/// Returns all invariants as properties for the model checker.
pub fn properties() -> Vec<Property<MoveModel>> {
    let ends: Condition =
        |model, state| model.converges(state) || first_violation(model, state).is_some();
    let all = SAFETY.into_iter().chain([(Invariant::I12, ends)]);
    all.map(|(invariant, holds)| Property::always(invariant.name(), holds)).collect()
}

/// Returns the first violated invariant other than I12.
#[must_use]
pub fn first_violation(model: &MoveModel, state: &State) -> Option<Invariant> {
    SAFETY.into_iter().find(|(_, holds)| !holds(model, state)).map(|(invariant, _)| invariant)
}

fn leader_has_every_write(state: &State) -> bool {
    let leader = state.group.leader_slot().and_then(|it| state.group.replicas[it].as_ref());
    leader.is_none_or(|it| it.matched >= state.group.acknowledged && !it.is_corrupt)
}

fn voters_are_owners_or_sources(state: &State) -> bool {
    let (cluster, config) = (&state.cluster, &state.group.configuration);
    let survivor = cluster.survivor(PARTITION).map(|(survivor, _)| survivor.member);
    if state.awaits_survivor() {
        return true;
    }
    config.voters.iter().chain(&config.voters_outgoing).all(|voter| {
        let open = cluster.open_moves().filter(|mv| !mv.stage.is_ended());
        let sources = open.filter_map(|mv| mv.lose);
        let owners = cluster.replicas_of(PARTITION).iter().copied();
        owners.chain(sources).chain(survivor).any(|member| member.replica == *voter)
    })
}

/// Returns whether every voter has its data, unless its node is permanently down.
fn voters_have_data(state: &State) -> bool {
    let config = &state.group.configuration;
    let mut voters = config.members.iter().filter(|member| config.is_voter(member.replica));
    voters.all(|voter| has_data(state, voter))
}

fn has_data(state: &State, member: &Member) -> bool {
    let slot = slot_of(member.node);
    let local = state.group.replicas[slot].as_ref();
    state.nodes[slot].is_permanently_down() || local.is_some_and(|local| local.id == member.replica)
}

fn are_distinct(members: &[Member]) -> bool {
    members.iter().all(|one| members.iter().filter(|other| other.node == one.node).count() == 1)
}

/// Checks a proposal of group 0's leader against the true state of the replicas. The check runs at
/// proposal time, because any replica may fail before the commit.
#[must_use]
pub fn audit_proposal(state: &State, commands: &[ClusterCommand]) -> Option<Invariant> {
    let is_healthy = |member: &Member| {
        let slot = slot_of(member.node);
        let local = state.group.replicas[slot].as_ref().filter(|it| it.id == member.replica);
        state.is_live(slot)
            && local.is_some_and(|it| it.matched.get() + LAG_MAX >= state.group.last.get())
    };
    let owners = state.cluster.replicas_of(PARTITION);
    commands.iter().find_map(|command| {
        if retires(command) && !owners.iter().all(is_healthy) {
            return Some(Invariant::I9);
        }
        let ClusterCommand::Publish { plan, .. } = command else { return None };
        let plan = state.cluster.plan(*plan)?;
        let staying =
            || owners.iter().filter(|owner| plan.tokens.iter().any(|it| it.node == owner.node));
        let is_ready = |mv: &Move| {
            mv.stage.lacks_majority()
                || (staying().all(is_healthy) && mv.gain.iter().all(is_healthy))
        };
        (!plan.moves.iter().all(is_ready)).then_some(Invariant::Gate)
    })
}

/// Returns whether a command retires an old replica.
#[must_use]
pub fn retires(command: &ClusterCommand) -> bool {
    let ClusterCommand::Advance { moves, .. } = command else { return false };
    moves.iter().any(|(_, _, advance)| advance.transition == Some(Transition::Retire))
}

/// Returns the invariant that a change of the cluster state violates, if any.
#[must_use]
pub fn audit_plans(state: &State, after: &InternedState) -> Option<Invariant> {
    let before = &state.cluster;
    let epoch_delta = after.epoch().get() - before.epoch().get();
    let added = after.epochs.len() - before.epochs.len();
    let is_one_more = after.epochs.starts_with(&before.epochs)
        && added as u64 == epoch_delta
        && epoch_delta <= 1
        && after.is_consistent();
    if !is_one_more {
        return Some(Invariant::I6);
    }
    let is_published = |plan: &Plan| matches!(plan.phase, Phase::Published { .. });
    let published = after
        .plans
        .iter()
        .find(|plan| is_published(plan) && before.plan(plan.id).is_some_and(Plan::is_moving));
    if let Some(violation) = published.and_then(|plan| audit_publication(state, after, plan)) {
        return Some(violation);
    }
    let is_retiring = |mv: &Move| mv.stage.step() == Some(Step::Retiring) && mv.lose.is_some();
    for (plan, previous) in after.plans.iter().filter_map(|it| Some((it, before.plan(it.id)?))) {
        for (mv, previous) in plan.moves.iter().zip(&previous.moves) {
            if !is_retiring(mv) || is_retiring(previous) {
                continue;
            }
            if !are_owners_verified(state, mv) {
                return Some(Invariant::I9);
            }
            if was_kept_for_a_rollback(plan, mv) {
                return Some(Invariant::Grace);
            }
        }
    }
    None
}

fn was_kept_for_a_rollback(plan: &Plan, mv: &Move) -> bool {
    plan.has_grace() && !mv.is_old_node_lost
}

fn audit_publication(state: &State, after: &InternedState, plan: &Plan) -> Option<Invariant> {
    let is_intact = |gain: &Member| {
        let local = state.group.replicas[slot_of(gain.node)].as_ref();
        has_data(state, gain) && local.is_none_or(|local| !local.is_corrupt)
    };
    let is_verified = |mv: &Move| {
        mv.gate.is_some() && mv.gain.is_none_or(|gain| is_intact(&gain))
            || mv.gain.is_none()
            || mv.stage.lacks_majority()
    };
    let is_lowered = after.ring.replication_factor() < state.cluster.ring.replication_factor();
    let was_compared = |mv: &Move| mv.gate.is_some() || mv.lose.is_none() || mv.is_old_node_lost;
    if !plan.moves.iter().all(|mv| is_verified(mv) && (!is_lowered || was_compared(mv))) {
        return Some(Invariant::I8);
    }
    let owners = after.replicas_of(PARTITION);
    let is_expected = |owner: &Member| {
        let gained = plan.moves.iter().any(|mv| mv.gain == Some(*owner));
        gained || state.cluster.replicas_of(PARTITION).contains(owner)
    };
    if !owners.iter().all(is_expected) {
        return Some(Invariant::I10);
    }
    (!are_distinct(owners)).then_some(Invariant::I11)
}

/// Returns whether exactly the owners vote, and they have their data and were verified after the
/// swap.
fn are_owners_verified(state: &State, mv: &Move) -> bool {
    let (config, owners) = (&state.group.configuration, state.cluster.replicas_of(PARTITION));
    let votes = |owner: &Member| config.voters.contains(&owner.replica) && has_data(state, owner);
    !config.is_joint()
        && config.voters.len() == owners.len()
        && owners.iter().all(votes)
        && mv.after_swap.is_some()
}
