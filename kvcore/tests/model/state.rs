//! What the model's cluster is at some moment, and what may happen next.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::hash::{Hash, Hasher};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use kvcore::GroupId;
use kvcore::cluster::ClusterCommand;
use kvcore::configuration::{Configuration, Member};
use migration::{Observed, ReplicaId};
use placement::PartitionId;

use super::bounds::Bounds;
use super::group::Group;
use super::invariants::Invariant;
use super::known::{Known, NODES};

/// The model's partition.
pub const PARTITION: PartitionId = PartitionId::new(0);

/// Its group.
#[must_use]
pub fn partition_group() -> GroupId {
    GroupId::of_partition(PARTITION)
}

/// How a node does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Life {
    /// It runs.
    Up,
    /// It has stopped, and its disk is well.
    Down,
    /// It will not come back.
    Lost,
    /// Its disk is well, but it is barred: whether it runs makes no difference any more.
    GivenUp,
}

impl Life {
    /// Whether it never takes part again.
    #[must_use]
    pub fn is_over(self) -> bool {
        matches!(self, Self::Lost | Self::GivenUp)
    }
}

/// A leader that has yet to hear that another was elected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deposed {
    /// Where it is.
    pub place: usize,
    /// The configuration that it knows.
    pub configuration: Configuration,
    /// What it takes its group for, until group 0's leader has acted on a report of a later term, and drops its reports.
    pub observed: Option<Observed>,
}

/// Everything that decisions can depend on.
#[derive(Clone, Debug, PartialEq)]
pub struct State {
    /// What group 0 has committed.
    pub cluster: Known,
    /// What group 0's leader has proposed, and nobody has applied.
    pub proposed: Option<Arc<Vec<ClusterCommand>>>,
    /// A node that does not hear of group 0, and the last that it knows. All others know everything.
    pub behind: Option<(usize, Known)>,
    /// How the nodes do.
    pub nodes: [Life; NODES],
    /// The partition's group.
    pub group: Group,
    /// A former leader of it that goes on.
    pub deposed: Option<Deposed>,
    /// Orders to destroy a replica that are on their way.
    pub orders: BTreeSet<Member>,
    /// Replicas that somebody has ordered to destroy, where a rule is left out and orders are given once.
    pub ordered: BTreeSet<ReplicaId>,
    /// Replicas that were ended, and are never made again.
    pub ended: BTreeSet<ReplicaId>,
    /// What may still happen.
    pub left: Bounds,
    /// An invariant that the last step broke.
    pub broken: Option<Invariant>,
}

impl State {
    /// A cluster that was just founded. Nobody leads the partition yet.
    #[must_use]
    pub fn founded(bounds: &Bounds) -> Self {
        let cluster = Known::founded();
        let group = Group::new(cluster.replicas_of(PARTITION));
        Self {
            cluster,
            proposed: None,
            behind: None,
            nodes: [Life::Up; NODES],
            group,
            deposed: None,
            orders: BTreeSet::new(),
            ordered: BTreeSet::new(),
            ended: BTreeSet::new(),
            left: *bounds,
            broken: None,
        }
    }

    /// Whether a node runs, and others listen to it.
    #[must_use]
    pub fn lives(&self, place: usize) -> bool {
        self.nodes[place] == Life::Up && self.deposed.as_ref().is_none_or(|it| it.place != place)
    }

    /// A node does not run any more.
    pub fn halt(&mut self, place: usize, life: Life) {
        self.nodes[place] = life;
        self.deposed.take_if(|it| it.place == place);
        self.behind.take_if(|(it, _)| *it == place);
        if self.group.leader_place() == Some(place) {
            self.group.leader = None;
        }
        if life.is_over() {
            self.group.replicas[place] = None;
        }
    }

    /// Whether the replicas that live are a majority.
    #[must_use]
    pub fn has_majority(&self) -> bool {
        self.group.is_majority(|place, _| self.lives(place))
    }

    /// What a node knows of group 0.
    #[must_use]
    pub fn view(&self, place: usize) -> &Known {
        match &self.behind {
            Some((behind, view)) if *behind == place => view,
            Some(_) | None => &self.cluster,
        }
    }

    /// Whether a recovery was ordered, and the replica that is left has yet to go on alone. Its new id is higher than all
    /// that were given out before.
    #[must_use]
    pub fn awaits_survivor(&self) -> bool {
        self.cluster.survivor(PARTITION).is_some_and(|(survivor, _)| {
            self.group.configuration.voters.iter().all(|voter| *voter < survivor.member.replica)
        })
    }

    /// The group as its leader sees it.
    #[must_use]
    pub fn observed(&self) -> Option<Observed> {
        self.group.observed(|place| self.lives(place)).filter(|_| self.group.is_served())
    }
}

impl Hash for State {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (&self.cluster, &self.nodes, &self.group, &self.orders, &self.ended).hash(hasher);
        (&self.left, &self.broken, &self.behind, &self.ordered).hash(hasher);
        if let Some((_, view)) = &self.behind {
            // Of revisions nothing counts but which is older.
            let deposed = self.deposed.as_ref().map(|it| it.configuration.revision);
            let others = [self.cluster.revision, self.group.configuration.revision];
            others.into_iter().chain(deposed).for_each(|it| (view.revision >= it).hash(hasher));
        }
        if let Some(commands) = &self.proposed {
            kvcore::codec::encode(commands.as_ref()).hash(hasher);
        }
        if let Some(Deposed { place, configuration, observed }) = &self.deposed {
            let Configuration { voters, voters_outgoing, learners, changed_at, .. } = configuration;
            (place, voters, voters_outgoing, learners, changed_at).hash(hasher);
            kvcore::codec::encode(observed).hash(hasher);
        }
    }
}

/// The state that an action is making. It is copied at the first change: most actions turn out to be impossible before that.
pub struct Successor<'a>(pub Cow<'a, State>);

impl Deref for Successor<'_> {
    type Target = State;

    fn deref(&self) -> &State {
        &self.0
    }
}

impl DerefMut for Successor<'_> {
    fn deref_mut(&mut self) -> &mut State {
        self.0.to_mut()
    }
}

/// A step of the model. Nodes are named by their places.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// A client's write is committed by the replicas in these places, and acknowledged.
    Write(Vec<usize>),
    /// A follower takes the rest of the log.
    Follow(usize),
    /// A new replica is created and takes its copy, which may go wrong.
    Copy {
        /// Where.
        place: usize,
        /// Whether the copy differs from what it was made of.
        is_wrong: bool,
    },
    /// An old replica takes a snapshot during the grace period, which goes wrong.
    Reinstall(usize),
    /// An operator repairs an old replica that was found to differ.
    Scrub(usize),
    /// A replica is elected where nobody leads.
    Elect(usize),
    /// A replica is elected though the leader lives, which is cut off and does not hear of it.
    Depose(usize),
    /// The former leader hears of its successor.
    StepDown,
    /// The leader finds that no majority hears it.
    Resign,
    /// A node stops.
    Stop(usize),
    /// It starts again.
    Start(usize),
    /// A node is lost for good, and its disk with it.
    Lose(usize),
    /// Group 0's leader notes how a node does.
    Judge(usize),
    /// A node does not hear of group 0 any more.
    FallBehind(usize),
    /// It does again.
    HearOfGroup0,
    /// The leader compares the replicas, if a move waits for that.
    Compare,
    /// The leader changes the configuration towards what its view wants.
    Reconcile,
    /// The leader, or a former one, orders to destroy a replica.
    Order {
        /// Which replica, and where it is.
        replica: Member,
        /// Whether the former leader does.
        by_deposed: bool,
        /// Whether other steps come before it arrives.
        is_late: bool,
    },
    /// The order arrives.
    Destroy(Member),
    /// A replica applies its own removal.
    End(usize),
    /// Group 0's leader takes a report, and proposes what follows.
    Propose {
        /// Whether the report is a former leader's.
        by_deposed: bool,
        /// Whether other steps come before it is committed.
        is_late: bool,
    },
    /// That is committed.
    Commit,
    /// It is lost, since group 0's leader is.
    Forget,
    /// A plan whose moves have ended is finished.
    Finish,
    /// An operator has a spare node take the place of an owner.
    Replace {
        /// The owner.
        old: usize,
        /// The spare.
        new: usize,
    },
    /// An operator goes back to the ring before.
    RollBack,
    /// An operator cancels a plan.
    Cancel,
    /// The grace is over.
    EndGrace,
    /// A node is given up that has been down for long, and its copy restored elsewhere.
    Repair(usize),
    /// An operator removes several members that are down, in one plan.
    RemoveAllDown,
    /// An operator has the partition go on from one replica.
    Recover,
    /// That replica does.
    GoOnAlone,
}
