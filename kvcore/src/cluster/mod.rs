//! Group 0's state machine: the cluster state, the commands that change it, and node health detection.
//!
//! `apply` is deterministic, so all replicas of group 0 reach the same state. It checks the safety rules itself, because the state may have changed since a command was proposed. Every node keeps a copy of the state as its view.

mod access_tokens;
mod advances;
mod apply;
mod changes;
mod command;
mod founding;
mod health;
mod histories;
mod majorities;
mod names;
mod node_state;
mod once;
mod plans;
mod rate_limits;
mod recovery;
mod rules;
mod settings;
mod state;
mod survivors;
mod voters;

pub use access_tokens::{AccessToken, AccessTokenId, AccessTokens, Scopes};
pub use advances::{
    NextAdvance, advances, are_copies_close, end_of_repair, is_comparison_wanted, stuck_moves,
};
pub use apply::apply;
pub use changes::{RecentChanges, ViewChange, changed, checksum};
pub use command::{ClusterCommand, ClusterOutcome, ClusterRefusal, PlanProposal};
pub use founding::{FOUNDING_REVISION, Founder, Founding, FoundingError, found};
pub use health::{HealthMonitor, HealthSettings};
pub use histories::{Parting, RecoveryId, RecoveryName};
pub use node_state::node_state;
pub use once::{CommandId, OnceCommand, RecentOutcomes};
pub use plans::{leads_nowhere, rollback_order};
pub use rate_limits::{RateLimit, RateLimits};
pub use recovery::{Continuation, Recovery, RecoveryOrder, RecoveryOrigin, Survivor, refounded};
pub use rules::{is_repair, returned};
pub use settings::{ClusterSettings, CopyLimits, SettingsChange};
pub use state::{
    ClusterState, Departure, EpochRecord, Health, NodeRecord, Registration, ViewError,
    check_successor,
};
pub use survivors::{Remnant, history_of, is_part_of, newest_state};
pub(crate) use voters::group0_without;

#[cfg(test)]
pub(crate) mod tests;
