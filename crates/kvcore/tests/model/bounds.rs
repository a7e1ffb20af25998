//! The bounds that keep the state space finite, and the safety rules that a run can disable.

/// How often each spontaneous event may occur. Reactions to these events are not limited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Bounds {
    /// Plans, whether started by an operator or automatically.
    pub plans: u8,
    /// Whether plans also rebalance, and change the replication factor.
    pub policy_plans: bool,
    /// Client writes.
    pub writes: u8,
    /// Node stops. A stopped node may restart.
    pub stops: u8,
    /// Permanent node losses.
    pub losses: u8,
    /// Snapshot transfers that corrupt the new replica.
    pub wrong_copies: u8,
    /// Nodes whose view is stale for a while.
    pub old_views: u8,
    /// Leaders that are deposed without noticing for a while.
    pub depositions: u8,
    /// Group 0 commands and destroy requests that are delayed or lost.
    pub delays: u8,
}

impl Bounds {
    /// Allows no events.
    pub const NOTHING: Self = Self {
        plans: 0,
        policy_plans: false,
        writes: 0,
        stops: 0,
        losses: 0,
        wrong_copies: 0,
        old_views: 0,
        depositions: 0,
        delays: 0,
    };
}

/// A safety rule of the protocol. Disabling any one rule except [`Rule::ReplicasComeBack`] makes
/// the model find a violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A new replica joins its group as a learner.
    TargetsAreLearners,
    /// A new replica is verified only if its digest matches those of the remaining voters.
    ReplicasAreCompared,
    /// A lower replication factor is published only after the departing replicas were compared.
    DepartingReplicasAreCompared,
    /// A rollback reuses a gate only if the old replica still has the generation that was compared.
    GenerationsAreChecked,
    /// A digest mismatch aborts the move.
    MismatchAborts,
    /// A move waits until the remaining voters are live and caught up.
    StayingVotersAreHealthy,
    /// A verified replica that has fallen behind blocks publication.
    LagIsCheckedAgain,
    /// An epoch is published only when every move of its plan is verified.
    TransfersComeFirst,
    /// Group 0 publishes an epoch only if the plan is still publishable when the command is
    /// applied.
    PublicationIsConditional,
    /// A partition that has permanently lost its majority is recovered from one replica.
    MajoritiesAreRecovered,
    /// Voters change through a joint configuration.
    SwapsAreJoint,
    /// Voters are swapped only if the new voters are live and caught up.
    NewVotersAreCaughtUp,
    /// Old owners continue as learners.
    OldOwnersFollow,
    /// A leader that is being demoted transfers leadership before the group leaves the joint
    /// configuration.
    LeadersHandOver,
    /// A leader whose view is older than its group's configuration takes no step.
    OldViewsKeepStill,
    /// Old replicas are kept until the grace period ends.
    GraceIsKept,
    /// Old replicas are retired only after the new owners have been compared.
    OwnersAreComparedAgain,
    /// Old replicas are retired only while all owners are live and caught up.
    OwnersAreHealthy,
    /// A replica that a rollback reuses is not retired.
    ///
    /// This rule keeps the records accurate, but the data is safe without it. Every view in which
    /// the replica is retired also contains the rollback, which keeps the replica in the group as a
    /// learner. Publishing the rollback then removes the replica from the earlier move.
    ReplicasComeBack,
    /// An update applies to a move only in the step and epoch that it was computed for.
    StepsAreExpected,
    /// Group 0 retires a replica before its group removes it.
    Group0GoesFirst,
    /// Data is destroyed only if a committed configuration proves that the replica was removed.
    RemovalIsProven,
    /// A destroy request names the replica, not only its partition.
    OrdersNameTheReplica,
    /// A destroy request is retried until it succeeds.
    OrdersAreRepeated,
    /// Moves do not wait for a lost node.
    TheLostAreNotWaitedFor,
    /// A published plan cannot be canceled.
    CancelComesBeforePublication,
    /// Canceling a plan removes its learners from the group.
    CancelDropsLearners,
    /// A repair does not wait until the previous plan is serving.
    RepairsGoFirst,
}
