//! Turns a node's own measurements and its peers' reports into verdicts.

use std::time::Duration;

use placement::NodeId;

use super::figures::{Comparison, LatencyWindow};
use super::peers::Peers;
use super::probation::Probation;
use super::{ClusterHealth, Figures, Fitness, HealthReport, Measurements, Sickness, Signal, Stall};
use crate::time::Time;

#[derive(Debug, Default)]
pub(crate) struct Monitor {
    pub peers: Peers,
    pub stall: Option<Stall>,
    /// How much longer than usual the heartbeat interval is, because the cluster is large.
    pub heartbeat_stretch: Duration,
    window: LatencyWindow,
    /// Since when every comparison has shown this node as an outlier.
    slow_since: Option<Time>,
    /// Always [`Sickness::Slow`].
    outlier: Option<Sickness>,
    /// When a single sample last showed a latency spike.
    last_spike_at: Option<Time>,
    has_recent_spike: bool,
    /// The probation after steady slowness.
    recovery: Probation,
    is_in_maintenance: bool,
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
        self.peers.note_silences(now);
        self.window.record(measured, link);

        let peers = self.peers.figures(is_comparable);
        self.update_spike(&peers, now);
        self.update_outlier(&peers, now);

        if self.outlier.is_some() {
            self.recovery.extend(now);
        }
    }

    /// Remembers a latency spike until a heartbeat has reported it. If all nodes have a spike and
    /// only some report it, those nodes look flaky.
    fn update_spike(&mut self, peers: &[Figures], now: Time) {
        if self.window.has_latency_spike(peers) {
            self.last_spike_at = Some(now);
        }
        self.has_recent_spike =
            self.last_spike_at.is_some_and(|at| now.since(at) <= self.heartbeat_stretch);
    }

    /// Delays the verdict until the peers' figures can show whether they have slowed down too.
    fn update_outlier(&mut self, peers: &[Figures], now: Time) {
        let slow = Signal::ALL.into_iter().find_map(|signal| self.compare(signal, peers));
        self.slow_since = slow.and(self.slow_since.or(Some(now)));

        let is_confirmed =
            self.slow_since.is_some_and(|at| now.since(at) >= self.heartbeat_stretch);
        self.outlier = slow.filter(|_| is_confirmed);
    }

    fn compare(&self, signal: Signal, peers: &[Figures]) -> Option<Sickness> {
        match self.window.compare(signal, peers) {
            Comparison::Outlier { own, peers } => Some(Sickness::Slow { signal, own, peers }),
            // Missing figures do not show a recovery.
            Comparison::Unknown => self
                .outlier
                .filter(|slow| matches!(slow, Sickness::Slow { signal: of, .. } if *of == signal)),
            Comparison::Normal => None,
        }
    }

    /// Counts this node's own faults as the peers will, from the heartbeats that it is about to send.
    pub fn note_own_heartbeat(&mut self, disk_ok: bool, now: Time) {
        let report = self.describe(HealthReport::default(), self.sickness(now));
        if let Some(fault) = report.own_fault(disk_ok) {
            self.peers.own_faults.note_fault(fault, now);
        } else {
            self.peers.own_faults.note_healthy(now);
        }
    }

    /// Forgets this node's past faults while it is in maintenance. It stays a witness of its peers.
    pub fn note_maintenance(&mut self, is_on: bool) {
        if is_on {
            self.recovery = Probation::default();
        }
        if std::mem::replace(&mut self.is_in_maintenance, is_on) != is_on {
            self.peers.pardon_self();
        }
    }

    /// Returns the report for a heartbeat to `to`.
    pub fn report(
        &self,
        to: NodeId,
        own: Option<Sickness>,
        is_stopping: bool,
        now: Time,
    ) -> HealthReport {
        self.describe(HealthReport { is_stopping, ..self.peers.report_on(to, now) }, own)
    }

    fn describe(&self, report: HealthReport, own: Option<Sickness>) -> HealthReport {
        HealthReport {
            figures: self.window.figures,
            fitness: own.map_or(Fitness::Fit, Sickness::fitness),
            // Steady slowness counts as one episode, however its samples vary.
            is_slow: self.has_recent_spike || self.outlier.is_some(),
            ..report
        }
    }

    pub fn verdicts(&self, local: NodeId, now: Time) -> ClusterHealth {
        let own = self.sickness(now);
        let all = self.peers.fitness(now).chain(own.map(|sickness| (local, sickness.fitness())));
        let unfit = all.filter(|(_, fitness)| *fitness != Fitness::Fit).collect();

        ClusterHealth { own, unfit, silent: self.peers.recently_silent(now).collect() }
    }

    fn sickness(&self, now: Time) -> Option<Sickness> {
        let current = self.stall.map(Sickness::Stalled).or(self.outlier);
        let recovering =
            self.recovery.remaining(now).map(|remaining| Sickness::Recovering { remaining });
        current.or_else(|| self.peers.verdict_on_self(now)).or(recovering)
    }
}
