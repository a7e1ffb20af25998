//! Turns measurements, heartbeats and restarts into verdicts.

use std::collections::BTreeMap;
use std::time::Duration;

use placement::NodeId;

use super::figures::{Comparison, Window};
use super::probation::Probation;
use super::{ClusterHealth, Fitness, HealthReport, Measurements, Sickness, Signal, Stall};
use crate::time::Time;

#[derive(Debug, Default)]
pub(crate) struct Monitor {
    window: Window,
    stall: Option<Stall>,
    /// Whether a fit peer has reported since the stall began. Blocked peers report nothing.
    has_seen_fit_peer: bool,
    /// Always [`Sickness::Slow`].
    outlier: Option<Sickness>,
    probation: Probation,
    peers: BTreeMap<NodeId, Peer>,
}

#[derive(Debug, Default)]
struct Peer {
    /// The last report of the peer's current process, and its arrival time.
    last: Option<(HealthReport, Time)>,
    crashes: Probation,
}

impl Monitor {
    /// Records one second's measurements, and compares them with those of the comparable peers.
    pub fn measure(
        &mut self,
        measured: Measurements,
        link: Option<Duration>,
        is_comparable: impl Fn(NodeId) -> bool,
        now: Time,
    ) {
        self.window.record(measured, link);
        let peers = self.peers.iter().filter(|(node, _)| is_comparable(**node));
        let peers: Vec<_> = peers.filter_map(|(_, it)| Some(it.last?.0.figures)).collect();
        self.outlier =
            Signal::ALL.into_iter().find_map(|signal| match self.window.compare(signal, &peers) {
                Comparison::Outlier { own, peers } => Some(Sickness::Slow { signal, own, peers }),
                // Missing figures do not show a recovery.
                Comparison::Unknown => self
                    .outlier
                    .filter(|it| matches!(it, Sickness::Slow { signal: of, .. } if *of == signal)),
                Comparison::Normal => None,
            });
        if self.outlier.is_some() {
            match self.probation.remaining(now) {
                Some(_) => self.probation.extend(now),
                None => self.probation.begin(now),
            }
        }
    }

    /// Records whether this node is stalled. A stall that peers share leads to no probation.
    pub fn note_stall(&mut self, stall: Option<Stall>, is_shared: bool, now: Time) {
        let was_stalled = std::mem::replace(&mut self.stall, stall).is_some();
        if !was_stalled {
            self.has_seen_fit_peer = false;
        } else if stall.is_none() && self.has_seen_fit_peer && !is_shared {
            match self.probation.remaining(now) {
                Some(_) => self.probation.extend(now),
                None => self.probation.begin_if_repeated(now),
            }
        }
    }

    /// Records a peer's report. Returns whether a verdict may have changed.
    pub fn note_report(&mut self, from: NodeId, report: HealthReport, now: Time) -> bool {
        self.has_seen_fit_peer |= report.fitness == Fitness::Fit;
        let verdicts = |it: HealthReport| (it.fitness, it.is_stopping, it.probation_seconds > 0);
        let before = self.peers.entry(from).or_default().last.replace((report, now));
        verdicts(before.map(|(it, _)| it).unwrap_or_default()) != verdicts(report)
    }

    /// Records that a peer has a new process.
    pub fn note_restart(&mut self, node: NodeId, now: Time) {
        if let Some(peer) = self.peers.get_mut(&node)
            && peer.last.take().is_some_and(|(report, _)| !report.is_stopping)
        {
            peer.crashes.begin_if_repeated(now);
        }
    }

    /// Forgets the past faults of a peer, or of this node.
    pub fn end_probation(&mut self, peer: Option<NodeId>) {
        match peer {
            Some(node) => self.peers.entry(node).or_default().crashes = Probation::default(),
            None => self.probation = Probation::default(),
        }
    }

    pub fn retain_peers(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.peers.retain(|node, _| is_member(*node));
    }

    /// Returns the report for a heartbeat to `to`.
    pub fn report(
        &self,
        to: NodeId,
        own: Option<Sickness>,
        is_stopping: bool,
        now: Time,
    ) -> HealthReport {
        let probation = self.peers.get(&to).and_then(|it| it.crashes.remaining(now));
        HealthReport {
            figures: self.window.figures,
            fitness: own.map_or(Fitness::Fit, Sickness::fitness),
            is_stopping,
            probation_seconds: probation
                .map_or(0, |it| u16::try_from(it.as_secs()).unwrap_or(u16::MAX)),
        }
    }

    pub fn verdicts(&self, local: NodeId, now: Time) -> ClusterHealth {
        let own = self.sickness(now);
        let peers = self.peers.iter().map(|(node, peer)| (*node, peer.fitness(now)));
        let all = peers.chain(own.map(|it| (local, it.fitness())));
        ClusterHealth { own, unfit: all.filter(|(_, it)| *it != Fitness::Fit).collect() }
    }

    fn sickness(&self, now: Time) -> Option<Sickness> {
        let reports = self.peers.values().filter_map(|it| it.last);
        let until =
            reports.map(|(it, at)| at + Duration::from_secs(it.probation_seconds.into())).max();
        let crashing =
            until.filter(|it| now < *it).map(|it| Sickness::Crashing { remaining: it.since(now) });
        let recovering =
            self.probation.remaining(now).map(|remaining| Sickness::Recovering { remaining });
        self.stall.map(Sickness::Stalled).or(self.outlier).or(crashing).or(recovering)
    }
}

impl Peer {
    fn fitness(&self, now: Time) -> Fitness {
        let report = self.last.map(|(it, _)| it).unwrap_or_default();
        match self.crashes.remaining(now) {
            _ if report.is_stopping => Fitness::LastResort,
            Some(_) => report.fitness.min(Fitness::Probation),
            None => report.fitness,
        }
    }
}
