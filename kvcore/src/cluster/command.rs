//! Commands of group 0's log and what they answer.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use migration::{Advance, MoveId, PlanId, PlanKind, ReplicaId, Signals, Step};
use placement::{Change, Checksum, Epoch, NodeId, PartitionId, RingPlan, Token, Topology};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::access_tokens::{AccessToken, AccessTokenId};
use super::once::OnceCommand;
use super::rate_limits::RateLimit;
use super::recovery::RecoveryOrder;
use super::settings::SettingsChange;
use super::state::{ClusterState, Health, Registration};
use crate::codec::Since;
use crate::ids::LogIndex;
use crate::level::Level;

/// A command of group 0's log. New kinds are added at the end: the position is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterCommand {
    /// Enter a node into the directory as a spare, or renew what it says of itself.
    Register(Registration),
    /// Note how nodes do.
    SetHealth(Vec<(NodeId, Health)>),
    /// Drop the log up to and including an index.
    Truncate {
        /// The last index to drop.
        through: LogIndex,
    },
    /// Add a change to the draft. Only logs of earlier versions have it.
    Stage(Change),
    /// Forget the draft.
    ClearDraft,
    /// Make a plan of the draft, or of a way back.
    Apply(Box<PlanProposal>),
    /// Take moves on, as judged under an epoch. Those that are not in the step named are left as
    /// they are, and all of them in another epoch.
    Advance {
        /// The epoch whose owners they were held against.
        epoch: Epoch,
        /// The moves, the step each is expected in, and what is logged about it.
        moves: Vec<(MoveId, Option<Step>, Advance)>,
        /// Now, in unix milliseconds.
        at_ms: u64,
    },
    /// Put a plan's ring in force.
    Publish {
        /// The plan.
        plan: PlanId,
        /// The epoch that it takes the place of.
        base_epoch: Epoch,
        /// Now, in unix milliseconds.
        at_ms: u64,
    },
    /// Give a plan up before its ring is published.
    Cancel {
        /// The plan.
        plan: PlanId,
        /// Now, in unix milliseconds.
        at_ms: u64,
    },
    /// Stop a plan where it is, or let it go on.
    Pause {
        /// The plan.
        plan: PlanId,
        /// Whether it stops.
        paused: bool,
    },
    /// End a plan's grace before its time: old copies may go.
    EndGrace {
        /// The plan.
        plan: PlanId,
    },
    /// Change settings.
    Configure(SettingsChange),
    /// Record how far a published plan is from being finished; it is when all signals pass.
    NoteSignals {
        /// The plan.
        plan: PlanId,
        /// The signals.
        signals: Signals,
        /// Now, in unix milliseconds.
        at_ms: u64,
    },
    /// Give up a node that is in no ring and will not come back: nobody waits for its word that its
    /// data is gone, and its identity is barred.
    GiveUp(NodeId),
    /// The former voters of group 0 have no place any more: its new ones, chosen in this epoch, vote.
    RetireGroup0 {
        /// The epoch.
        epoch: Epoch,
    },
    /// Add changes to the draft, all of them or none.
    StageAll(Vec<Change>),
    /// Put a feature level in force.
    RaiseLevel {
        /// The level.
        to: Level,
        /// The nodes that were asked, and support it.
        supported_by: BTreeSet<NodeId>,
    },
    /// Keep leaderships away from a node, or no longer.
    SetMaintenance {
        /// The node.
        node: NodeId,
        /// Whether it is in maintenance from now on.
        on: bool,
    },
    /// Choose the voters of group 0 anew, independently of the ring.
    ChooseGroup0 {
        /// Nodes that are down and are to vote no more.
        without: BTreeSet<NodeId>,
    },
    /// Have partitions that have lost their majority for good go on from one replica each.
    Recover {
        /// Nodes that will not come back: they are barred.
        gone: BTreeSet<NodeId>,
        /// The replica that each partition goes on from.
        survivors: Vec<(PartitionId, ReplicaId)>,
        /// Now, in unix milliseconds.
        at_ms: u64,
    },
    /// Have the copies of all partitions compared now.
    Scrub {
        /// Now, in unix milliseconds.
        at_ms: u64,
    },
    /// Limit how often clients may use the keys with a prefix; a limit that says nothing ends the one there is.
    SetRateLimit {
        /// The prefix.
        prefix: Bytes,
        /// The limit.
        limit: RateLimit,
    },
    /// Take over the token that operators were given with the nodes' certificates, unless that was done before.
    SetUpAccess {
        /// Its id.
        id: AccessTokenId,
        /// The token.
        token: AccessToken,
    },
    /// Let whoever has a token in.
    CreateAccessToken {
        /// Its id.
        id: AccessTokenId,
        /// The token.
        token: AccessToken,
    },
    /// End a token.
    RevokeAccessToken(AccessTokenId),
    /// As [`ClusterCommand::Recover`], with a record of what the recovery knew.
    RecoverPartitions(RecoveryOrder),
    /// Raise the revision, so that this history replaces a view from a lost one.
    Overtake,
    /// Take the ring, the nodes and the plans from a lost history's view with a later ring. Nodes have acted on them.
    KeepLaterRing(Box<ClusterState>),
    /// Apply a command, unless an earlier attempt with the same ID was applied.
    Once(Box<OnceCommand>),
}

impl ClusterCommand {
    /// Takes the time from group 0's leader, in unix milliseconds: whoever gave the order may have a wrong clock.
    pub fn stamp(&mut self, now_ms: u64) {
        match self {
            Self::Once(once) => once.command.stamp(now_ms),
            Self::Apply(proposal) => proposal.at_ms = now_ms,
            Self::Advance { at_ms, .. }
            | Self::Publish { at_ms, .. }
            | Self::Cancel { at_ms, .. }
            | Self::NoteSignals { at_ms, .. }
            | Self::Recover { at_ms, .. }
            | Self::RecoverPartitions(RecoveryOrder { at_ms, .. })
            | Self::Scrub { at_ms } => *at_ms = now_ms,
            Self::Register(_)
            | Self::SetHealth(_)
            | Self::Truncate { .. }
            | Self::Stage(_)
            | Self::ClearDraft
            | Self::Pause { .. }
            | Self::EndGrace { .. }
            | Self::Configure(_)
            | Self::GiveUp(_)
            | Self::RetireGroup0 { .. }
            | Self::StageAll(_)
            | Self::RaiseLevel { .. }
            | Self::SetMaintenance { .. }
            | Self::ChooseGroup0 { .. }
            | Self::SetRateLimit { .. }
            | Self::SetUpAccess { .. }
            | Self::CreateAccessToken { .. }
            | Self::RevokeAccessToken(_)
            | Self::Overtake
            | Self::KeepLaterRing(_) => {}
        }
    }

    /// The feature level from which on there is such a command.
    #[must_use]
    pub fn since(&self) -> Level {
        match self {
            Self::SetMaintenance { .. } | Self::ChooseGroup0 { .. } | Self::Recover { .. } => {
                Level::REPAIRS
            }
            Self::Scrub { .. } => Level::SCRUBS,
            Self::SetRateLimit { .. }
            | Self::SetUpAccess { .. }
            | Self::CreateAccessToken { .. }
            | Self::RevokeAccessToken(_) => Level::WATCHES_AND_TOKENS,
            Self::RecoverPartitions(_) | Self::Overtake | Self::KeepLaterRing(_) => Level::RECOVERY_HISTORY,
            Self::Stage(Change::Rezone { .. }) => Level::REZONING,
            Self::StageAll(changes) if has_rezone(changes) => Level::REZONING,
            Self::Apply(proposal) if has_rezone(&proposal.changes) => Level::REZONING,
            Self::Apply(proposal) if proposal.kind == PlanKind::Repair => Level::REPAIRS,
            Self::Configure(change) => change.since(),
            Self::Once(once) => once.command.since().max(Level::IDEMPOTENT_COMMANDS),
            Self::Register(_)
            | Self::SetHealth(_)
            | Self::Truncate { .. }
            | Self::Stage(_)
            | Self::ClearDraft
            | Self::Apply(_)
            | Self::Advance { .. }
            | Self::Publish { .. }
            | Self::Cancel { .. }
            | Self::Pause { .. }
            | Self::EndGrace { .. }
            | Self::NoteSignals { .. }
            | Self::GiveUp(_)
            | Self::RetireGroup0 { .. }
            | Self::StageAll(_)
            // Whoever proposes it has asked every node.
            | Self::RaiseLevel { .. } => Level::INITIAL,
        }
    }
}

fn has_rezone(changes: &[Change]) -> bool {
    changes.iter().any(|change| matches!(change, Change::Rezone { .. }))
}

/// A plan to be applied: the ring was computed before, from this base and these changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanProposal {
    /// What the plan is for.
    pub kind: PlanKind,
    /// The epoch that it starts from.
    pub base_epoch: Epoch,
    /// Names base, changes and target together.
    pub digest: Checksum,
    /// The changes, as drafted; none for a rollback.
    pub changes: Vec<Change>,
    /// The nodes of the next ring.
    pub topology: Topology,
    /// The tokens of the next ring.
    pub tokens: Vec<Token>,
    /// The fewest copies that any way to the new balance moves.
    pub copies_min: u64,
    /// Now, in unix milliseconds.
    pub at_ms: u64,
    /// The estimated size of a snapshot of each partition that moves, so that the plan's total is known from the start.
    #[serde(with = "Since::<14>")]
    pub snapshot_bytes: BTreeMap<PartitionId, u64>,
}

impl PlanProposal {
    /// The order that carries out a plan of staged changes.
    #[must_use]
    pub fn of(plan: &RingPlan, at_ms: u64) -> Self {
        let parts = plan.parts(at_ms);
        Self {
            kind: PlanKind::Changes,
            base_epoch: plan.base_epoch,
            digest: plan.digest,
            changes: plan.changes.clone(),
            topology: parts.topology,
            tokens: parts.tokens,
            copies_min: plan.diff.copies_moved_min,
            at_ms,
            snapshot_bytes: BTreeMap::new(),
        }
    }
}

/// What a command did.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterOutcome {
    /// It took effect, or nothing was left to do.
    Done,
    /// It was refused and changed nothing.
    Refused(ClusterRefusal),
    /// The log may be dropped through this index.
    Truncate(LogIndex),
    /// The plan was applied under this id.
    Planned(PlanId),
    /// This attempt changed nothing. An earlier attempt may have been applied, too long ago to tell.
    Unknown,
}

/// Why a command was refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Error)]
pub enum ClusterRefusal {
    /// Another node has the name, and lives.
    #[error("another node named {name} is alive")]
    NameTaken {
        /// The name.
        name: String,
        /// The node that has it.
        owner: NodeId,
    },
    /// The zone of a node that holds tokens changes only by a plan.
    #[error("node {node} is in zone {zone} in the ring; change that with `kvctl rezone`")]
    ZoneInUse {
        /// The node.
        node: NodeId,
        /// The zone it is in.
        zone: String,
    },
    /// The identity was given up with its node's data.
    #[error(
        "node {node} was removed or replaced as lost: to join as a new node, start it with \
         a new, empty data directory"
    )]
    Barred {
        /// The node.
        node: NodeId,
    },
    /// The plan was made for another ring.
    #[error(
        "the plan was made for epoch {base}, but the current epoch is {epoch}: review it again"
    )]
    StaleEpoch {
        /// The plan's base.
        base: Epoch,
        /// The epoch in force.
        epoch: Epoch,
    },
    /// The draft changed since the plan was looked at.
    #[error("the staged changes have changed since the plan was made: review it again")]
    StaleDraft,
    /// A change names a node that another staged change names.
    #[error("node {node} already has a staged change")]
    StagedAlready {
        /// The node.
        node: NodeId,
    },
    /// More changes than one plan may have.
    #[error("the plan already has the maximum number of staged changes")]
    DraftFull,
    /// Another plan has not come to serve yet.
    #[error("plan {plan} is in progress: wait for it, or cancel it")]
    PlanUnderWay {
        /// The plan.
        plan: PlanId,
    },
    /// There is no such plan, or it is no longer on record.
    #[error("plan {plan} not found")]
    NoSuchPlan {
        /// The plan.
        plan: PlanId,
    },
    /// The plan's phase does not allow it.
    #[error("this command does not apply to plan {plan}, which is in the phase `{phase}`")]
    WrongPhase {
        /// The plan.
        plan: PlanId,
        /// Its phase.
        phase: String,
    },
    /// The ring of the plan is not legal.
    #[error("the plan leads to an invalid ring: {reason}")]
    IllegalRing {
        /// Why.
        reason: String,
    },
    /// The directory does not have the node.
    #[error("there is no node {node}")]
    NoSuchNode {
        /// The node.
        node: NodeId,
    },
    /// The node is part of the ring in force, or of the one that a plan leads to.
    #[error(
        "node {node} is in the ring, or a plan is adding it: wait for the plan, or cancel it with `kvctl migrate cancel`"
    )]
    InRing {
        /// The node.
        node: NodeId,
    },
    /// Moves are not verified.
    #[error("plan {plan} is not ready to be published: {reason}")]
    NotReady {
        /// The plan.
        plan: PlanId,
        /// Why.
        reason: String,
    },
    /// A node of this name has left the ring and is down, and old copies are still kept on it.
    #[error("a node named {name} has left the ring, but is down and still holds old replicas")]
    NameLeaving {
        /// The name.
        name: String,
    },
    /// The command is newer than the feature level in force.
    #[error(
        "this needs feature level {needed}: upgrade every node, then run `kvctl upgrade finish`"
    )]
    LevelTooLow {
        /// The level from which on there is such a command.
        needed: Level,
    },
    /// A node of the directory was not asked whether it supports the next feature level.
    #[error("node {node} joined in the meantime: try again")]
    LevelNotAsked {
        /// The node.
        node: NodeId,
    },
    /// A node is to be given up as lost that is not down.
    #[error(
        "node {node} is up, or was until a few seconds ago, and cannot be evicted; if it was just \
         stopped, try again"
    )]
    NotDown {
        /// The node.
        node: NodeId,
    },
    /// The ring that a plan leads to protects data worse than the one in force.
    #[error("{reason}")]
    Unprotected {
        /// The rule of placement that it breaks, as a word.
        rule: String,
        /// What would be worse, and where.
        reason: String,
    },
    /// A partition that was to go on from one replica has a majority.
    #[error("a majority of the replicas of partition {partition} is up")]
    HasMajority {
        /// The partition.
        partition: PartitionId,
    },
    /// A partition was to go on from a replica that it does not have, or that is down.
    #[error("partition {partition} has no replica {replica} that is up")]
    NoSuchReplica {
        /// The partition.
        partition: PartitionId,
        /// The replica.
        replica: ReplicaId,
    },
    /// Partitions without a majority need the replicas of the node.
    #[error("node {node} holds replicas that partitions without a majority need: start it")]
    StillNeeded {
        /// The node.
        node: NodeId,
    },
    /// No further prefix can have a limit.
    #[error("the maximum of {} rate limits is reached: remove one first", RateLimit::COUNT_MAX)]
    TooManyRateLimits,
    /// Another token has the name.
    #[error("a token named {name} already exists")]
    TokenNameTaken {
        /// The name.
        name: String,
    },
    /// No further token can be made.
    #[error("the maximum of {} tokens is reached: revoke one first", AccessToken::COUNT_MAX)]
    TooManyTokens,
}
