//! Describes a cluster that rejects clients.

use kvcore::partition::Closure;
use kvcore::report::Reports;

use super::most_advanced_replicas;

/// The partitions that reject clients.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClosedPartitions {
    pub closure: Closure,
    count: usize,
    /// Whether no partition is known to be open.
    is_whole: bool,
}

impl ClosedPartitions {
    pub fn find(reports: &Reports) -> Option<Self> {
        let replicas = most_advanced_replicas(reports);
        let closures = replicas.iter().filter_map(|(_, replica)| replica.raft.closure);
        let closure = closures.clone().max()?;
        let count = closures.count();
        Some(Self { closure, count, is_whole: count == replicas.len() })
    }

    /// Returns a clause that follows a sentence about all partitions.
    pub fn summary(self) -> String {
        let Self { closure, count, is_whole } = self;
        match is_whole {
            true => format!("the cluster is {closure}, and rejects clients"),
            false => format!("{count} of them are {closure}, and reject clients"),
        }
    }

    pub fn warning(self) -> String {
        let Self { closure, count, is_whole } = self;
        let scope = if is_whole { String::new() } else { format!(" in {count} of its partitions") };
        format!(
            "the cluster is {closure}, and rejects reads and writes{scope}: {}",
            next_step(closure)
        )
    }
}

/// Returns what an operator can do about a closure.
#[must_use]
pub fn next_step(closure: Closure) -> &'static str {
    match closure {
        Closure::Filling => {
            "finish `kvctl restore` or `kvctl mirror --cut-over`; `kvctl reopen` opens the cluster \
             as it is"
        }
        Closure::Retired => "use the mirror's destination; `kvctl reopen` returns to this cluster",
    }
}
