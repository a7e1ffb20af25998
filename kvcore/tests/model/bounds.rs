//! How much may happen, which keeps the number of states finite, and which rule is left out.

/// How often things may happen that are not answers to something else.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Bounds {
    /// Plans, of operators or of the cluster itself.
    pub plans: u8,
    /// Writes of clients.
    pub writes: u8,
    /// Nodes that stop, and may start again.
    pub stops: u8,
    /// Nodes that are lost for good.
    pub losses: u8,
    /// Copies that differ from what they were made of.
    pub wrong_copies: u8,
    /// Nodes that do not hear of group 0 for a while.
    pub old_views: u8,
    /// Leaders that do not hear of their successor for a while.
    pub depositions: u8,
    /// Commands of group 0, and orders to destroy, that others overtake, or that are lost.
    pub delays: u8,
}

impl Bounds {
    /// Nothing happens.
    pub const NOTHING: Self = Self {
        plans: 0,
        writes: 0,
        stops: 0,
        losses: 0,
        wrong_copies: 0,
        old_views: 0,
        depositions: 0,
        delays: 0,
    };
}

/// A rule of the protocol. Without any one of them but [`Rule::CopiesComeBack`] something goes wrong that the model finds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A new replica joins its group without a vote.
    TargetsAreLearners,
    /// A copy counts only if its digest agrees with those of the voters that stay.
    CopiesAreCompared,
    /// A rollback reuses a gate only if the old replica still has the generation that was compared.
    GenerationsAreChecked,
    /// A copy that differs aborts its move.
    MismatchAborts,
    /// A move waits for the voters that stay.
    StayingVotersAreHealthy,
    /// A verified copy that has fallen behind keeps the epoch from being published.
    LagIsCheckedAgain,
    /// An epoch is published only when every move of its plan is verified.
    CopiesComeFirst,
    /// Group 0 publishes an epoch only if its plan is still as its leader saw it.
    PublicationIsConditional,
    /// A partition that has lost its majority for good goes on from one replica.
    MajoritiesAreRecovered,
    /// Voters change by way of a joint configuration.
    SwapsAreJoint,
    /// Voters are swapped only if the new ones live and are caught up.
    NewVotersAreCaughtUp,
    /// Old owners go on as learners.
    OldOwnersFollow,
    /// A leader on its way out hands over before the joint configuration is left.
    LeadersHandOver,
    /// A leader whose view is older than its group's configuration takes no step.
    OldViewsKeepStill,
    /// Old copies stay until the grace ends.
    GraceIsKept,
    /// Old copies go only after the new owners were compared.
    OwnersAreComparedAgain,
    /// Old copies go only while all owners live and are caught up.
    OwnersAreHealthy,
    /// A copy that a rollback needs is not retired any more. This keeps the records truthful, and the data is safe
    /// without it: every view in which the copy is retired also has the rollback, which keeps it a learner and gives it a
    /// place, and publishing the rollback takes it out of the earlier move.
    CopiesComeBack,
    /// A move is taken on only from the step that was judged, under the epoch that it was judged under.
    StepsAreExpected,
    /// Group 0 decides that a copy goes before its group lets it go.
    Group0GoesFirst,
    /// Data is destroyed only on the proof of a committed configuration.
    RemovalIsProven,
    /// An order to destroy names the replica, and not only its partition.
    OrdersNameTheReplica,
    /// An order to destroy is repeated until it was carried out.
    OrdersAreRepeated,
    /// Nobody waits for a node that is lost.
    TheLostAreNotWaitedFor,
    /// A plan that is published cannot be cancelled.
    CancelComesBeforePublication,
    /// A plan that is cancelled takes its learners out of the group.
    CancelDropsLearners,
    /// A repair does not wait until the plan before it serves.
    RepairsGoFirst,
}
