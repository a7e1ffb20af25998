//! What a node has seen of its peers, and what they have seen of it.
//!
//! A node counts each peer's faults, and accuses a peer that fails repeatedly. A flaky node sees its peers
//! fail too, so a node is flaky only if most of its peers accuse it.

use std::collections::BTreeMap;
use std::time::Duration;

use placement::NodeId;

use super::faults::FaultHistory;
use super::loss::{LinkLoss, LossWindow};
use super::probation::Probation;
use super::{Accusation, Fault, Figures, Fitness, HealthReport, Segments, Sickness};
use crate::time::Time;

/// A peer that has been silent for this long is no witness.
const WITNESS_AGE_MAX: Duration = Duration::from_secs(30);
/// After a silence, the time that a peer's groups get to elect their leaders.
const RETURN_TIME: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct Peers {
    peers: BTreeMap<NodeId, Peer>,
    /// Only for the comparison with the peers' faults.
    pub(super) own_faults: FaultHistory,
}

/// A peer's heartbeat.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Received {
    pub report: HealthReport,
    pub disk_ok: bool,
    pub at: Time,
    /// When the peer counts as silent, unless another heartbeat arrives.
    pub overdue_at: Time,
}

#[derive(Debug, Default)]
struct Peer {
    /// The last heartbeat of the peer's current process.
    last: Option<Received>,
    /// When its heartbeats were last seen to be overdue.
    silent_at: Option<Time>,
    faults: FaultHistory,
    loss: LossWindow,
    probation: Probation,
    /// The latest cause of the probation.
    cause: Option<Fault>,
}

impl Peers {
    /// Records a heartbeat. Returns whether a verdict may have changed.
    pub fn note_heartbeat(&mut self, from: NodeId, received: Received) -> bool {
        let Received { report, disk_ok, at: now, .. } = received;
        if self.peer(from).is_silent(now) {
            self.note_silences(now);
        }

        match report.own_fault(disk_ok) {
            Some(fault) => self.note_fault(from, fault, now),
            None => self.peer(from).faults.note_healthy(now),
        }

        let before = self.peer(from).last.replace(received).map(|last| last.report);
        let verdicts = |report: HealthReport| {
            (
                report.fitness,
                report.is_stopping,
                report.probation_seconds > 0,
                report.accusation.is_some(),
            )
        };
        verdicts(before.unwrap_or_default()) != verdicts(report)
    }

    /// Records that a peer has a new process.
    pub fn note_restart(&mut self, node: NodeId, now: Time) {
        if self.peer(node).last.take().is_some_and(|last| !last.report.is_stopping) {
            self.note_fault(node, Fault::Crash, now);
        }
    }

    /// Records the peers whose heartbeats are overdue.
    pub fn note_silences(&mut self, now: Time) {
        // Count all silences before comparing any, because they may have a common cause.
        let mut silences = Vec::new();
        for (node, peer) in self.peers.iter_mut().filter(|(_, peer)| peer.is_silent(now)) {
            peer.silent_at = Some(now);
            silences.push((*node, peer.faults.note_fault(Fault::Silence, now)));
        }

        for (node, is_relapse) in silences {
            self.judge(node, is_relapse, now);
        }
    }

    /// Records the segments of one second. `is_congested` excuses a node's loss.
    pub fn note_segments(
        &mut self,
        sent: &BTreeMap<NodeId, Segments>,
        is_congested: impl Fn(NodeId) -> bool,
        now: Time,
    ) {
        for (node, peer) in &mut self.peers {
            peer.loss.record(sent.get(node).copied().unwrap_or_default());
        }

        let live = self.peers.iter().filter(|(_, peer)| peer.is_witness(now));
        let mut links: Vec<_> = live.map(|(node, peer)| (*node, peer.link_loss())).collect();
        links.sort_by(|(_, one), (_, other)| one.share().total_cmp(&other.share()));

        // The better half is the standard, so that several lossy nodes do not hide each other.
        let (better, worse) = links.split_at(links.len().div_ceil(2));
        let standard = better.iter().fold(LinkLoss::default(), |sum, (_, link)| sum.plus(*link));

        for (node, link) in worse {
            if link.is_lossy() && link.exceeds(standard) && !is_congested(*node) {
                let peer = self.peer(*node);
                peer.cause = Some(Fault::PacketLoss);
                peer.probation.extend(now);
            }
        }
    }

    fn note_fault(&mut self, node: NodeId, fault: Fault, now: Time) {
        let is_relapse = self.peer(node).faults.note_fault(fault, now);
        self.judge(node, is_relapse, now);
    }

    /// The rule for probations: repeated faults start one, and any further fault prolongs it.
    fn judge(&mut self, node: NodeId, is_relapse: bool, now: Time) {
        let typical = self.typical_score(node, now);
        let peer = self.peer(node);

        let repeated = peer.faults.repeated_fault(typical, now);
        if repeated.is_none() && peer.probation.remaining(now).is_none() {
            return;
        }

        peer.cause = repeated.or(peer.cause);
        if is_relapse {
            peer.probation.begin(now);
        } else {
            peer.probation.extend(now);
        }
    }

    /// Returns the median score of all nodes other than `suspect`.
    fn typical_score(&self, suspect: NodeId, now: Time) -> u32 {
        let others = self.peers.iter().filter(|(node, _)| **node != suspect);
        let histories = others.map(|(_, peer)| &peer.faults).chain([&self.own_faults]);

        let mut scores: Vec<u32> = histories.map(|history| history.score(now)).collect();
        scores.sort_unstable();
        scores[scores.len() / 2]
    }

    /// Forgets a peer's past faults.
    pub fn pardon(&mut self, node: NodeId) {
        let peer = self.peer(node);
        *peer = Peer { last: peer.last, ..Peer::default() };
    }

    /// Forgets this node's past faults, and what they have made it see of its peers.
    pub fn pardon_self(&mut self) {
        self.own_faults = FaultHistory::default();
        for peer in self.peers.values_mut() {
            peer.faults = FaultHistory::default();
            peer.loss = LossWindow::default();
        }
    }

    pub fn retain(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.peers.retain(|node, _| is_member(*node));
    }

    pub fn figures(&self, is_comparable: impl Fn(NodeId) -> bool) -> Vec<Figures> {
        let comparable = self.peers.iter().filter(|(node, _)| is_comparable(**node));
        comparable.filter_map(|(_, peer)| Some(peer.last?.report.figures)).collect()
    }

    pub fn fitness(&self, now: Time) -> impl Iterator<Item = (NodeId, Fitness)> {
        self.peers.iter().map(move |(node, peer)| (*node, peer.fitness(now)))
    }

    pub fn recently_silent(&self, now: Time) -> impl Iterator<Item = NodeId> {
        let is_recent = move |at| now.since(at) < RETURN_TIME;
        let silent =
            self.peers.iter().filter(move |(_, peer)| peer.silent_at.is_some_and(is_recent));
        silent.map(|(node, _)| *node)
    }

    /// Returns the part of a report that is about its receiver.
    pub fn report_on(&self, node: NodeId, now: Time) -> HealthReport {
        let Some(peer) = self.peers.get(&node) else { return HealthReport::default() };
        let report = HealthReport { loss: peer.loss.total(), ..HealthReport::default() };

        match peer.accusation(now) {
            Some(Accusation { fault: Fault::Crash, seconds }) => {
                HealthReport { probation_seconds: seconds, ..report }
            }
            accusation => HealthReport { accusation, ..report },
        }
    }

    /// Returns the probation that the peers have imposed on this node.
    pub fn verdict_on_self(&self, now: Time) -> Option<Sickness> {
        // A new process is a fact, so one witness is enough.
        let heartbeats = self.peers.values().filter_map(|peer| peer.last);
        let for_crashes =
            heartbeats.filter_map(|last| last.rest_of(last.report.probation_seconds, now));
        if let Some(remaining) = for_crashes.max() {
            return Some(Sickness::Crashing { remaining });
        }

        let mut accusations: Vec<_> =
            self.peers.values().filter_map(|peer| peer.accuses(now)).collect();
        let fault = accusations.iter().map(|(_, fault)| *fault).max()?;

        let disagrees = |peer: &&Peer| {
            let can_tell = fault != Fault::PacketLoss || peer.link_loss().is_conclusive();
            peer.is_witness(now) && can_tell && peer.accuses(now).is_none()
        };
        let witnesses = accusations.len() + self.peers.values().filter(disagrees).count();
        let quorum = (witnesses / 2 + 1).max(2);

        accusations.sort_unstable();
        let (remaining, _) = accusations.into_iter().nth_back(quorum - 1)?;
        Some(Sickness::Flaky { fault, remaining })
    }

    fn peer(&mut self, node: NodeId) -> &mut Peer {
        self.peers.entry(node).or_default()
    }
}

impl Peer {
    fn report(&self) -> HealthReport {
        self.last.map(|last| last.report).unwrap_or_default()
    }

    fn is_silent(&self, now: Time) -> bool {
        self.last.is_some_and(|last| now > last.overdue_at && !last.report.is_stopping)
    }

    fn is_witness(&self, now: Time) -> bool {
        self.last.is_some_and(|last| now.since(last.at) < WITNESS_AGE_MAX)
    }

    fn link_loss(&self) -> LinkLoss {
        self.loss.total().plus(self.report().loss)
    }

    /// Returns this node's accusation of the peer.
    fn accusation(&self, now: Time) -> Option<Accusation> {
        let seconds = self.probation.remaining(now)?.as_secs();
        Some(Accusation { fault: self.cause?, seconds: u16::try_from(seconds).unwrap_or(u16::MAX) })
    }

    /// Returns for how long and why the peer accuses this node.
    fn accuses(&self, now: Time) -> Option<(Duration, Fault)> {
        let Accusation { fault, seconds } = self.report().accusation?;
        Some((self.last?.rest_of(seconds, now)?, fault))
    }

    fn fitness(&self, now: Time) -> Fitness {
        let report = self.report();
        if report.is_stopping {
            return Fitness::LastResort;
        }

        // The peer has shown these faults itself, so they need no second witness.
        let fault = self.accusation(now).map(|accusation| accusation.fault);
        let is_proven = matches!(fault, Some(Fault::Crash | Fault::Stall));
        if is_proven { report.fitness.min(Fitness::Probation) } else { report.fitness }
    }
}

impl Received {
    /// Returns what remains of a time that began with this heartbeat.
    fn rest_of(&self, seconds: u16, now: Time) -> Option<Duration> {
        let until = self.at + Duration::from_secs(seconds.into());
        (now < until).then(|| until.since(now))
    }
}
