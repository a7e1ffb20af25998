//! A test harness with one plan and one group. Tests set the observed state, and the real code
//! derives the records and steps.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use placement::{Checksum, Epoch, NodeId, NodeName, NodeSpec, NodeState, Topology, Weight, Zone};

use crate::advance::{Advance, AdvanceContext, next_advance, verification_wanted};
use crate::budget::{MoveBudget, admit};
use crate::gate::may_publish;
use crate::ids::{LogIndex, Member, PlanId, ReplicaId};
use crate::moves::Move;
use crate::observed::{Follower, Observed, ObservedTransfer, Verification};
use crate::plan::{Phase, Plan, PlanKind};
use crate::reconcile::{Desired, GroupStep, Next, reconcile};
use crate::stage::{AbortReason, Stage, Step, Transition};

pub fn node(number: u64) -> NodeId {
    NodeId::from_u128(u128::from(number))
}

pub fn member(number: u64) -> Member {
    Member { replica: ReplicaId(number), node: node(number) }
}

pub fn plan_of(moves: Vec<Move>) -> Plan {
    let spec = NodeSpec {
        id: node(1),
        name: NodeName::parse("n1").unwrap(),
        zone: Zone::parse("z").unwrap(),
        weight: Weight::ONE,
        state: NodeState::Active,
    };
    Plan {
        id: PlanId(1),
        kind: PlanKind::Changes,
        changes: Vec::new(),
        base_epoch: Epoch::new(1),
        digest: Checksum::of(b"a plan"),
        topology: Topology::new(vec![spec]).unwrap(),
        tokens: Vec::new(),
        base: None,
        copies_min: 0,
        applied_at_ms: 0,
        phase: Phase::Moving,
        paused: false,
        grace_ended: false,
        policy: None,
        moves,
        signals: None,
    }
}

/// Replica n is on node n. All moves are of one partition.
pub struct Harness {
    pub plan: Plan,
    pub owners: Vec<Member>,
    pub observed: Observed,
    pub down: BTreeSet<NodeId>,
    now_ms: u64,
}

impl Harness {
    /// Creates a group of these owners, led by the first.
    pub fn new(owners: &[u64], moves: &[(Option<u64>, Option<u64>)]) -> Self {
        let partition = placement::PartitionId::new(0);
        let moves = moves
            .iter()
            .map(|(gain, lose)| Move::new(partition, gain.map(member), lose.map(member), 0));
        let follower = |number: &u64| Follower {
            member: member(*number),
            matched: LogIndex(10),
            active: true,
            needs_snapshot: false,
            transfer: ObservedTransfer::default(),
        };
        Self {
            plan: plan_of(moves.collect()),
            owners: owners.iter().copied().map(member).collect(),
            observed: Observed {
                leader: ReplicaId(owners[0]),
                last_index: LogIndex(10),
                committed: LogIndex(10),
                voters: owners.iter().copied().map(ReplicaId).collect(),
                outgoing: Vec::new(),
                learners: Vec::new(),
                conf_change_index: LogIndex(1),
                followers: owners[1..].iter().map(follower).collect(),
                verification: None,
                destroyed: Vec::new(),
                installations: Vec::new(),
                is_mismatch_known: false,
            },
            down: BTreeSet::new(),
            now_ms: 0,
        }
    }

    pub fn desired(&self) -> Desired {
        let open = self.plan.moves.iter().filter(|it| !it.is_over());
        Desired::of(&self.owners, open)
    }

    fn staying(&self) -> Vec<Member> {
        let loses = |owner: &&Member| self.plan.moves.iter().any(|mv| mv.lose == Some(**owner));
        self.owners.iter().filter(|owner| !loses(owner)).copied().collect()
    }

    pub fn follower(&mut self, number: u64) -> Option<&mut Follower> {
        self.observed.followers.iter_mut().find(|it| it.member == member(number))
    }

    /// Appends entries, and replicates them to all active followers that need no snapshot.
    pub fn write(&mut self, entries: u64) {
        self.observed.last_index = LogIndex(self.observed.last_index.get() + entries);
        self.observed.committed = self.observed.last_index;
        let last = self.observed.last_index;
        let reached = |it: &&mut Follower| it.active && !it.needs_snapshot;
        self.observed.followers.iter_mut().filter(reached).for_each(|it| it.matched = last);
    }

    /// Acts as group 0's leader: admits moves, then advances every move based on the observed
    /// state.
    pub fn advance_moves(&mut self) {
        self.now_ms += 1000;
        let admitted =
            admit(&self.plan, MoveBudget { moves_per_node: 1, bytes_per_second: u64::MAX }, |_| {
                vec![node(1)]
            });
        for (id, transition) in admitted {
            let it = self.plan.move_mut(id.number).unwrap();
            it.advance(&Advance::to(transition), self.now_ms).unwrap();
        }
        let staying = self.staying();
        let grace_over = self.plan.is_grace_over(u64::MAX, self.now_ms);
        let context = AdvanceContext {
            full: &[].into(),
            owners: &self.owners,
            staying: &staying,
            down: &self.down,
            grace_over,
            now_ms: self.now_ms,
        };
        let advances: Vec<Advance> =
            self.plan.moves.iter().map(|it| next_advance(it, &self.observed, &context)).collect();
        for (number, advance) in advances.into_iter().enumerate() {
            let mv = &mut self.plan.moves[number];
            mv.advance(&advance, self.now_ms).expect("the advance is legal in this stage");
            if let Stage::Aborted(reason) = mv.stage.clone()
                && self.plan.is_moving()
            {
                self.plan.abort(&reason, self.now_ms);
            }
        }
    }

    pub fn next(&self) -> Next {
        reconcile(&self.desired(), &self.observed)
    }

    /// Takes the group's next reconciliation step, if there is one.
    pub fn step(&mut self) {
        let Next::Step(step) = self.next() else { return };
        self.write(1);
        let at = self.observed.last_index;
        let observed = &mut self.observed;
        match step {
            GroupStep::AddLearner(member) => {
                observed.learners.push(member.replica);
                let transfer = ObservedTransfer::default();
                let matched = LogIndex(0);
                let new =
                    Follower { member, matched, active: true, needs_snapshot: true, transfer };
                observed.followers.push(new);
            }
            GroupStep::Swap { promote, demote } => {
                observed.outgoing = observed.voters.clone();
                observed.voters.retain(|id| !demote.contains(id));
                observed.learners.retain(|id| !promote.contains(id));
                observed.learners.extend(demote);
                observed.voters.extend(promote);
            }
            GroupStep::TransferLeader(to) => {
                let old = Member { replica: observed.leader, node: node(observed.leader.get()) };
                observed.followers.retain(|it| it.member.replica != to);
                let transfer = ObservedTransfer::default();
                let old = Follower {
                    member: old,
                    matched: at,
                    active: true,
                    needs_snapshot: false,
                    transfer,
                };
                observed.followers.push(old);
                observed.leader = to;
                observed.verification = None;
                return;
            }
            GroupStep::LeaveJoint => observed.outgoing.clear(),
            GroupStep::Remove(replica) => {
                observed.learners.retain(|id| *id != replica);
                observed.followers.retain(|it| it.member.replica != replica);
            }
        }
        observed.conf_change_index = at;
    }

    /// Compares the caught-up replicas if a move needs it. Returns whether a comparison ran.
    pub fn verify(&mut self) -> bool {
        let staying = self.staying();
        let desired = |it: &Move| verification_wanted(it, &self.observed, &self.owners, &staying);
        if !self.plan.moves.iter().any(desired) {
            return false;
        }
        self.write(1);
        let caught_up = self.observed.followers.iter().map(|it| it.member.replica);
        let caught_up = caught_up.filter(|id| self.observed.is_caught_up(*id, 256));
        let replicas = caught_up.chain([self.observed.leader]).collect();
        let index = self.observed.last_index;
        self.observed.verification =
            Some(Verification::Agreed { index, digest: 7, replicas, generations: Vec::new() });
        true
    }

    /// Publishes the plan's ring if that is allowed. Returns whether it was published.
    pub fn publish(&mut self) -> bool {
        if may_publish(&self.plan).is_err() {
            return false;
        }
        for mv in &mut self.plan.moves {
            assert!(mv.gain.is_none() || mv.gate.is_some(), "published without a gate: {mv:?}");
            self.owners.retain(|owner| Some(*owner) != mv.lose);
            self.owners.extend(mv.gain);
            mv.advance(&Advance::to(Transition::Published), self.now_ms).unwrap();
        }
        self.plan.phase = Phase::Published { epoch: Epoch::new(2), at_ms: self.now_ms };
        true
    }

    /// Reports a replica as destroyed, if it is due to be destroyed and has left the configuration.
    pub fn destroy(&mut self, number: u64) {
        let to_destroy = self.plan.moves.iter().filter_map(Move::replica_to_destroy);
        if to_destroy.into_iter().any(|it| it == member(number))
            && !self.observed.contains(ReplicaId(number))
        {
            self.observed.destroyed.push(ReplicaId(number));
        }
    }

    pub fn cancel(&mut self) {
        if self.plan.is_moving() {
            self.plan.abort(&AbortReason::Cancelled, self.now_ms);
        }
    }

    /// Asserts the invariants.
    pub fn check(&self) {
        for mv in &self.plan.moves {
            if mv.stage.step() == Some(Step::Retiring) {
                assert!(mv.after_swap.is_some(), "{mv:?} retires unverified");
            }
            if mv.replica_to_destroy().is_some_and(|it| self.owners.contains(&it)) {
                panic!("an owner is due to be destroyed: {mv:?}");
            }
        }
        let published = !matches!(self.plan.phase, Phase::Moving | Phase::Aborted { .. });
        for voter in &self.observed.voters {
            let source = |mv: &Move| mv.lose.is_some_and(|lose| lose.replica == *voter);
            let is_owner = self.owners.iter().any(|owner| owner.replica == *voter);
            assert!(is_owner || (published && self.plan.moves.iter().any(source)));
        }
    }

    /// Formats the stages and the group's next step.
    pub fn show(&self) -> String {
        let mut text = String::new();
        for mv in &self.plan.moves {
            match &mv.stage {
                Stage::Blocked { at, reason } => write!(text, "{at} blocked: {reason}; "),
                Stage::Aborted(reason) => write!(text, "aborted: {reason}; "),
                Stage::Running(_) | Stage::Done => write!(text, "{}; ", mv.stage.name()),
            }
            .unwrap();
        }
        let next = match self.next() {
            Next::Steady => "steady".to_owned(),
            Next::Wait(blocker) => format!("wait: {blocker}"),
            Next::Step(GroupStep::AddLearner(member)) => format!("add learner {}", member.replica),
            Next::Step(GroupStep::Swap { promote, demote }) => {
                format!("swap in {promote:?} for {demote:?}").replace("ReplicaId", "")
            }
            Next::Step(GroupStep::TransferLeader(to)) => format!("hand over to {to}"),
            Next::Step(GroupStep::LeaveJoint) => "leave joint".to_owned(),
            Next::Step(GroupStep::Remove(replica)) => format!("remove {replica}"),
        };
        text + &next
    }
}
