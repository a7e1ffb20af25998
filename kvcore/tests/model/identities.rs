//! Explores every interleaving of a few starts, disk clones, disk rollbacks, recoveries, operator decisions and handshakes.
//!
//! Two nodes run on three machines, and `kvcore::identity` makes the decisions. Whether a probe succeeds and which side has a majority are left open, so every combination is tried.

use std::collections::{BTreeMap, BTreeSet};

use kvcore::cluster::{RecoveryId, RecoveryName};
use kvcore::codec;
use kvcore::identity::{
    Decisions, Fence, Incarnation, Introduction, Lineage, Meeting, Party, Verdict, judge,
};
use placement::NodeId;
use serde::Serialize;

#[derive(Clone, Debug, Default, Serialize)]
struct Disk {
    node: u8,
    lineage: Lineage,
    admitted: BTreeMap<u8, Incarnation>,
    recovery: Option<RecoveryName>,
    decisions: Decisions,
    fence: Option<Fence>,
}

#[derive(Clone, Debug, Default, Serialize)]
struct Machine {
    disk: Disk,
    process: Option<Incarnation>,
}

/// How often each action may still occur.
#[derive(Clone, Copy, Debug, Serialize)]
struct Budget {
    starts: u8,
    snapshots: u8,
    recoveries: u8,
    decisions: u8,
}

#[derive(Clone, Debug, Serialize)]
struct State {
    machines: Vec<Machine>,
    snapshot: Option<Disk>,
    left: Budget,
}

impl State {
    fn first(left: Budget) -> Self {
        let machine = |node| {
            let mut disk = Disk { node, ..Disk::default() };
            Machine { process: Some(disk.lineage.start(100 + u64::from(node))), disk }
        };
        Self { machines: vec![machine(0), machine(1)], snapshot: None, left }
    }

    /// Returns the states that one action on a machine can lead to.
    fn moves(&self, at: usize) -> Vec<Self> {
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
        add(!runs && !is_fenced && self.left.starts > 0, &|machine, state| {
            machine.process = Some(machine.disk.lineage.start(state.left.starts.into()));
            state.left.starts -= 1;
        });
        add(self.left.snapshots > 0, &|machine, state| {
            state.snapshot = Some(machine.disk.clone());
            state.left.snapshots -= 1;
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
            runs && machine.disk.recovery.is_none() && self.left.recoveries > 0,
            &|machine, state| {
                let (id, survivor) = (
                    RecoveryId(state.left.recoveries.into()),
                    NodeId::from_u128(machine.disk.node.into()),
                );
                machine.disk.recovery =
                    Some(RecoveryName { id, at_ms: 0, survivor: Some(survivor) });
                state.left.recoveries -= 1;
            },
        );
        add(is_fenced && self.left.decisions > 0, &|machine, state| {
            let Disk { fence, decisions, lineage, .. } = &mut machine.disk;
            assert!(fence.take().is_some_and(|fence| decisions.keep(&fence, lineage, 1)));
            state.left.decisions -= 1;
        });
        next
    }

    /// Returns the state after one process has dialed another, and the outcome for each side.
    fn meet(
        &self,
        pair: [usize; 2],
        majorities: [bool; 2],
        probes: bool,
    ) -> Option<(Self, [Meeting; 2])> {
        let [one, other] = pair.map(|at| &self.machines[at]);
        if one.disk.node == other.disk.node {
            return None;
        }
        let introduce = |here: &Machine, peer: &Machine, has_majority| {
            let admitted = here.disk.admitted.get(&peer.disk.node).copied();
            let introduction = Introduction {
                incarnation: here.process?,
                admitted,
                has_majority,
                recoveries: here.disk.recovery.iter().cloned().collect(),
                decisions: here.disk.decisions.clone(),
            };
            let includes = admitted.is_some_and(|it| peer.disk.lineage.includes(it));
            let answers = probes
                && admitted.is_some()
                && self.machines.iter().any(|it| it.process == admitted);
            let verdict = judge(admitted, peer.process?, includes);
            Some((
                introduction,
                if verdict == Verdict::New && answers { Verdict::Twin } else { verdict },
            ))
        };
        let sides = [introduce(one, other, majorities[0])?, introduce(other, one, majorities[1])?];
        let [dialler, acceptor] = sides
            .each_ref()
            .map(|(introduction, verdict)| Party { introduction, verdict: *verdict });
        let meetings =
            [Meeting::of(dialler, acceptor, true), Meeting::of(acceptor, dialler, false)];
        let mut next = self.clone();
        for ((at, peer), meeting) in pair.into_iter().zip([other, one]).zip(&meetings) {
            let machine = &mut next.machines[at];
            match meeting {
                Meeting::Admit => {
                    machine.disk.admitted.extend(peer.process.map(|it| (peer.disk.node, it)))
                }
                Meeting::Reject(_) => {}
                Meeting::Stop(fence) => {
                    (machine.disk.fence, machine.process) = (Some(fence.clone()), None)
                }
            }
        }
        Some((next, meetings))
    }

    /// Returns and checks the states that one handshake can lead to.
    fn meetings(&self, pair: [usize; 2]) -> Vec<Self> {
        let mut states = Vec::new();
        for bits in 0..8 {
            let Some((next, meetings)) =
                self.meet(pair, [bits & 1 > 0, bits & 2 > 0], bits & 4 > 0)
            else {
                break;
            };
            let is_admitted = meetings == [Meeting::Admit, Meeting::Admit];
            let one_stops = meetings.iter().any(|it| matches!(it, Meeting::Stop(_)));
            assert!(
                is_admitted != one_stops,
                "both admit, or one stops: {meetings:?} in {self:#?}"
            );
            assert!(
                is_admitted || !meetings.contains(&Meeting::Admit),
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

    /// Asserts that two duplicates do not both keep running after each has connected to a common peer twice, in either order.
    fn twins_are_resolved(&self) {
        let [first, second, clone] = &self.machines[..] else { return };
        let (original, peer) = if clone.disk.node == first.disk.node { (0, 1) } else { (1, 0) };
        if [first, second, clone].iter().any(|it| it.process.is_none()) {
            return;
        }
        for [one, other] in [[original, 2], [2, original]] {
            let mut states = vec![self.clone()];
            for twin in [one, other, one, other] {
                states = states.iter().flat_map(|state| state.meetings([twin, peer])).collect();
                states.retain(|state| state.machines.iter().all(|it| it.process.is_some()));
                states.dedup_by_key(|state| codec::encode(state));
            }
            assert!(states.is_empty(), "both duplicates run after {self:#?}");
        }
    }
}

/// Visits every state. Returns the number of states, and the number that have a fenced disk.
fn explore(budget: Budget) -> (usize, usize) {
    let (mut seen, mut open, mut fenced) = (BTreeSet::new(), vec![State::first(budget)], 0);
    while let Some(state) = open.pop() {
        if !seen.insert(xxhash_rust::xxh3::xxh3_128(&codec::encode(&state))) {
            continue;
        }
        fenced += usize::from(state.machines.iter().any(|it| it.disk.fence.is_some()));
        state.twins_are_resolved();
        let count = state.machines.len();
        for at in 0..count {
            open.extend(state.moves(at));
            open.extend((0..count).flat_map(|other| state.meetings([at, other])));
        }
    }
    (seen.len(), fenced)
}

#[test]
fn without_copies_and_recoveries_no_node_is_rejected() {
    let (states, fenced) = explore(Budget { starts: 6, snapshots: 0, recoveries: 0, decisions: 0 });
    assert!(states > 1000, "{states}");
    assert_eq!(fenced, 0);
}

#[test]
fn twins_and_rivals_never_both_continue() {
    let (states, fenced) = explore(Budget { starts: 3, snapshots: 1, recoveries: 2, decisions: 1 });
    println!("{states} states, {fenced} with a fenced disk");
    assert!(fenced > 1000, "{fenced}");
}
