//! Explores every interleaving of a few starts, disk clones, disk rollbacks, recoveries, operator
//! decisions and handshakes.
//!
//! Two nodes run on three machines, and `kvcore::identity` makes the decisions. Whether a probe
//! succeeds and which side has a majority are left open, so every combination is tried.

use std::collections::{BTreeMap, BTreeSet};

use kvcore::cluster::{RecoveryId, RecoveryInfo};
use kvcore::codec;
use kvcore::identity::{
    Fence, HandshakeOutcome, HandshakeSide, Incarnation, Introduction, Lineage, OperatorDecisions,
    Verdict, classify_peer,
};
use placement::NodeId;
use serde::Serialize;

#[derive(Clone, Debug, Default, Serialize)]
struct Disk {
    node: u8,
    lineage: Lineage,
    admitted: BTreeMap<u8, Incarnation>,
    recovery: Option<RecoveryInfo>,
    decisions: OperatorDecisions,
    fence: Option<Fence>,
}

#[derive(Clone, Debug, Default, Serialize)]
struct Machine {
    disk: Disk,
    process: Option<Incarnation>,
}

/// How often each action may still occur.
#[derive(Clone, Copy, Debug, Serialize)]
struct ActionBudget {
    starts: u8,
    snapshots: u8,
    recoveries: u8,
    decisions: u8,
}

#[derive(Clone, Debug, Serialize)]
struct State {
    machines: Vec<Machine>,
    snapshot: Option<Disk>,
    remaining: ActionBudget,
}

impl State {
    fn first(remaining: ActionBudget) -> Self {
        let machine = |node| {
            let mut disk = Disk { node, ..Disk::default() };
            Machine { process: Some(disk.lineage.start(100 + u64::from(node))), disk }
        };
        Self { machines: vec![machine(0), machine(1)], snapshot: None, remaining }
    }

    /// Returns the states that one action on a machine can lead to.
    fn successors(&self, at: usize) -> Vec<Self> {
        let (machine, mut next) = (&self.machines[at], Vec::new());
        let mut add = |is_possible: bool, change: &dyn Fn(&mut Machine, &mut Self)| {
            if is_possible {
                let (mut machine, mut state) = (machine.clone(), self.clone());
                change(&mut machine, &mut state);
                state.machines[at] = machine;
                next.push(state);
            }
        };
        let (runs, is_fenced) = (machine.process.is_some(), machine.disk.fence.is_some());
        add(runs, &|machine, _| machine.process = None);
        add(!runs && !is_fenced && self.remaining.starts > 0, &|machine, state| {
            machine.process = Some(machine.disk.lineage.start(state.remaining.starts.into()));
            state.remaining.starts -= 1;
        });
        add(self.remaining.snapshots > 0, &|machine, state| {
            state.snapshot = Some(machine.disk.clone());
            state.remaining.snapshots -= 1;
        });
        let is_own = self.snapshot.as_ref().is_some_and(|disk| disk.node == machine.disk.node);
        add(is_own && !runs, &|machine, state| {
            machine.disk = state.snapshot.take().unwrap_or_default()
        });
        add(is_own && self.machines.len() == 2, &|_, state| {
            let disk = state.snapshot.take().unwrap_or_default();
            state.machines.push(Machine { disk, process: None });
        });
        add(
            runs && machine.disk.recovery.is_none() && self.remaining.recoveries > 0,
            &|machine, state| {
                let (id, survivor) = (
                    RecoveryId(state.remaining.recoveries.into()),
                    NodeId::from_u128(machine.disk.node.into()),
                );
                machine.disk.recovery =
                    Some(RecoveryInfo { id, at_ms: 0, survivor: Some(survivor) });
                state.remaining.recoveries -= 1;
            },
        );
        add(is_fenced && self.remaining.decisions > 0, &|machine, state| {
            let Disk { fence, decisions, lineage, .. } = &mut machine.disk;
            assert!(fence.take().is_some_and(|fence| decisions.keep(&fence, lineage, 1)));
            state.remaining.decisions -= 1;
        });
        next
    }

    /// Returns the state after one process has dialed another, and the outcome for each side.
    fn handshake(
        &self,
        pair: [usize; 2],
        majorities: [bool; 2],
        probes: bool,
    ) -> Option<(Self, [HandshakeOutcome; 2])> {
        let [one, other] = pair.map(|at| &self.machines[at]);
        if one.disk.node == other.disk.node {
            return None;
        }
        let introduce = |local: &Machine, peer: &Machine, has_majority| {
            let admitted = local.disk.admitted.get(&peer.disk.node).copied();
            let introduction = Introduction {
                incarnation: local.process?,
                admitted,
                has_majority,
                recoveries: local.disk.recovery.iter().cloned().collect(),
                decisions: local.disk.decisions.clone(),
            };
            let includes = admitted.is_some_and(|it| peer.disk.lineage.includes(it));
            let responds = probes
                && admitted.is_some()
                && self.machines.iter().any(|it| it.process == admitted);
            let verdict = classify_peer(admitted, peer.process?, includes);
            Some((
                introduction,
                if verdict == Verdict::New && responds { Verdict::Duplicate } else { verdict },
            ))
        };
        let sides = [introduce(one, other, majorities[0])?, introduce(other, one, majorities[1])?];
        let [dialler, acceptor] = sides
            .each_ref()
            .map(|(introduction, verdict)| HandshakeSide { introduction, verdict: *verdict });
        let handshakes = [
            HandshakeOutcome::of(dialler, acceptor, true),
            HandshakeOutcome::of(acceptor, dialler, false),
        ];
        let mut next = self.clone();
        for ((at, peer), outcome) in pair.into_iter().zip([other, one]).zip(&handshakes) {
            let machine = &mut next.machines[at];
            match outcome {
                HandshakeOutcome::Admit => {
                    machine.disk.admitted.extend(peer.process.map(|it| (peer.disk.node, it)))
                }
                HandshakeOutcome::Reject(_) => {}
                HandshakeOutcome::Stop(fence) => {
                    (machine.disk.fence, machine.process) = (Some(fence.clone()), None)
                }
            }
        }
        Some((next, handshakes))
    }

    /// Returns and checks the states that one handshake can lead to.
    fn handshakes(&self, pair: [usize; 2]) -> Vec<Self> {
        let mut states = Vec::new();
        for bits in 0..8 {
            let Some((next, handshakes)) =
                self.handshake(pair, [bits & 1 > 0, bits & 2 > 0], bits & 4 > 0)
            else {
                break;
            };
            let is_admitted = handshakes == [HandshakeOutcome::Admit, HandshakeOutcome::Admit];
            let one_stops = handshakes.iter().any(|it| matches!(it, HandshakeOutcome::Stop(_)));
            assert!(
                is_admitted != one_stops,
                "both admit, or one stops: {handshakes:?} in {self:#?}"
            );
            assert!(
                is_admitted || !handshakes.contains(&HandshakeOutcome::Admit),
                "one side admits alone in {self:#?}"
            );
            let [one, other] = pair.map(|at| self.machines[at].disk.recovery.as_ref());
            assert!(
                !is_admitted || one.zip(other).is_none_or(|(a, b)| a == b),
                "rivals admit each other in {self:#?}"
            );
            states.push(next);
        }
        states
    }

    /// Asserts that two duplicates do not both keep running after each has connected to a common
    /// peer twice, in either order.
    fn assert_duplicates_are_resolved(&self) {
        let [first, second, clone] = &self.machines[..] else { return };
        let (original, peer) = if clone.disk.node == first.disk.node { (0, 1) } else { (1, 0) };
        if [first, second, clone].iter().any(|it| it.process.is_none()) {
            return;
        }
        for [one, other] in [[original, 2], [2, original]] {
            let mut states = vec![self.clone()];
            for duplicate in [one, other, one, other] {
                states =
                    states.iter().flat_map(|state| state.handshakes([duplicate, peer])).collect();
                states.retain(|state| state.machines.iter().all(|it| it.process.is_some()));
                states.dedup_by_key(|state| codec::encode(state));
            }
            assert!(states.is_empty(), "both duplicates run after {self:#?}");
        }
    }
}

/// Visits every state. Returns the number of states, and the number that have a fenced disk.
fn explore(budget: ActionBudget) -> (usize, usize) {
    let (mut seen, mut open, mut fenced) = (BTreeSet::new(), vec![State::first(budget)], 0);
    while let Some(state) = open.pop() {
        if !seen.insert(xxhash_rust::xxh3::xxh3_128(&codec::encode(&state))) {
            continue;
        }
        fenced += usize::from(state.machines.iter().any(|it| it.disk.fence.is_some()));
        state.assert_duplicates_are_resolved();
        let count = state.machines.len();
        for at in 0..count {
            open.extend(state.successors(at));
            open.extend((0..count).flat_map(|other| state.handshakes([at, other])));
        }
    }
    (seen.len(), fenced)
}

#[test]
fn without_cloned_disks_and_recoveries_no_node_is_rejected() {
    let (states, fenced) =
        explore(ActionBudget { starts: 6, snapshots: 0, recoveries: 0, decisions: 0 });
    assert!(states > 1000, "{states}");
    assert_eq!(fenced, 0);
}

#[test]
fn duplicates_and_rivals_never_both_continue() {
    let (states, fenced) =
        explore(ActionBudget { starts: 3, snapshots: 1, recoveries: 2, decisions: 1 });
    println!("{states} states, {fenced} with a fenced disk");
    assert!(fenced > 1000, "{fenced}");
}
