//! The health of a node that is up: whether it is stalled, slower than its peers, or flaky.
//!
//! Each node judges itself, from its own measurements and its peers' heartbeats, so this works without
//! group 0. The peers count the faults that come and go. A verdict decides where to lead and to read.
//! It never affects votes, checksum gates or eviction.

mod faults;
mod figures;
mod links;
mod loss;
mod monitor;
mod peers;
mod probation;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use placement::NodeId;
use serde::{Deserialize, Serialize};

use crate::codec::Since;

pub use faults::Fault;
pub use figures::{Figures, Measurements, Signal, Workload};
pub(crate) use links::{Link, LinkMonitor};
pub use loss::{LinkLoss, Segments};
pub(crate) use monitor::Monitor;
pub(crate) use peers::Received;

/// What has made no progress for an election timeout. Variants are encoded by position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stall {
    Core,
    Syncs,
    Reads,
}

impl Stall {
    /// Whether the node can neither vote nor acknowledge entries.
    #[must_use]
    pub fn stops_replication(self) -> bool {
        self != Self::Reads
    }
}

/// Why a node should not lead. Variants are encoded by position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sickness {
    Stalled(Stall),
    Slow {
        signal: Signal,
        own: Duration,
        peers: Duration,
    },
    /// On probation after it was slow or stalled.
    Recovering {
        remaining: Duration,
    },
    /// On probation after repeated crashes.
    Crashing {
        remaining: Duration,
    },
    /// On probation after other repeated faults.
    Flaky {
        fault: Fault,
        remaining: Duration,
    },
}

impl Sickness {
    fn fitness(self) -> Fitness {
        match self {
            Self::Stalled(_) => Fitness::LastResort,
            // A lossy link causes no elections, so the node must give its leaderships away.
            Self::Slow { .. } | Self::Flaky { .. } => Fitness::Slow,
            Self::Recovering { .. } | Self::Crashing { .. } => Fitness::Probation,
        }
    }
}

impl fmt::Display for Sickness {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (cause, remaining) = match *self {
            Self::Stalled(Stall::Core) => return formatter.write_str("a Raft thread is blocked"),
            Self::Stalled(Stall::Syncs) => return formatter.write_str("disk syncs hang"),
            Self::Stalled(Stall::Reads) => return formatter.write_str("disk reads hang"),
            Self::Slow { signal, own, peers } => {
                let what = match signal {
                    Signal::Sync => "a disk sync takes",
                    Signal::Read => "a disk read takes",
                    Signal::Turn => "work waits for the Raft threads for",
                    Signal::Link => "the network delays a round trip by",
                };
                let own = own.as_millis();
                let peers = peers.as_secs_f64() * 1000.0;
                return write!(formatter, "{what} {own} ms, against {peers:.1} ms on its peers");
            }
            Self::Recovering { remaining } => ("it was slow or stalled", remaining),
            Self::Crashing { remaining } => ("it has crashed repeatedly", remaining),
            Self::Flaky { fault, remaining } => {
                let cause = match fault {
                    Fault::Slowness => "it keeps having spells of a slow disk or CPU",
                    Fault::Silence | Fault::Crash => "it keeps pausing or losing its network",
                    Fault::Stall => "it keeps stalling",
                    Fault::PacketLoss => "it loses network packets",
                };
                (cause, remaining)
            }
        };

        write!(
            formatter,
            "{cause}, and is on probation for another {} s",
            remaining.as_secs().max(1)
        )
    }
}

/// How suitable a node is as a leader, from worst to best. Variants are encoded by position.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Fitness {
    /// Stalled, stopping, in maintenance, low on disk space or behind with its writes.
    LastResort,
    Slow,
    Probation,
    /// A plan is taking the node out of the ring.
    Leaving,
    #[default]
    Fit,
}

impl Fitness {
    /// Whether the node transfers its leaderships to fitter nodes. A node on probation only receives
    /// none. Otherwise the first node to recover from a common fault would get them all.
    pub(crate) fn sheds_leaderships(self) -> bool {
        !matches!(self, Self::Fit | Self::Probation)
    }
}

/// The part of a node heartbeat that describes the sender's health.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthReport {
    pub figures: Figures,
    pub fitness: Fitness,
    /// Whether the sender is shutting down, so that its next start follows no crash.
    pub is_stopping: bool,
    /// The rest of the *receiver's* probation for the crashes that the sender has seen.
    pub probation_seconds: u16,
    /// The sender's request to put the receiver on probation for other faults.
    #[serde(with = "Since::<17>")]
    pub accusation: Option<Accusation>,
    /// Whether the sender is much slower than its peers at the moment.
    #[serde(with = "Since::<17>")]
    pub is_slow: bool,
    /// The loss from the sender to the receiver.
    #[serde(with = "Since::<17>")]
    pub loss: LinkLoss,
}

/// A repeated fault, and the rest of the probation for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accusation {
    fault: Fault,
    seconds: u16,
}

impl HealthReport {
    /// Returns the fault that the sender has at the moment.
    fn own_fault(&self, disk_ok: bool) -> Option<Fault> {
        if self.is_stopping {
            None
        } else if self.fitness == Fitness::LastResort {
            Some(Fault::Stall)
        } else {
            (self.is_slow || !disk_ok).then_some(Fault::Slowness)
        }
    }
}

/// One node's knowledge of the cluster's health.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterHealth {
    pub own: Option<Sickness>,
    /// The nodes that are not fit, which may include this node.
    unfit: BTreeMap<NodeId, Fitness>,
    /// The peers whose heartbeats are overdue, or were a moment ago.
    pub silent: BTreeSet<NodeId>,
}

impl ClusterHealth {
    #[must_use]
    pub fn fitness(&self, node: NodeId) -> Fitness {
        self.unfit.get(&node).copied().unwrap_or_default()
    }
}
