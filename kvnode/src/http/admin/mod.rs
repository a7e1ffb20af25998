//! The admin API, the health probes and the web UI.

pub(crate) mod access;
pub(crate) mod backup;
pub(crate) mod balance;
pub(crate) mod changes;
pub(crate) mod closure;
pub(crate) mod cluster;
pub(crate) mod compaction;
pub(crate) mod cuts;
mod databases;
pub(crate) mod diagnostics;
pub(crate) mod du;
pub(crate) mod events;
pub(crate) mod hot_keys;
pub(crate) mod last_backup;
pub(crate) mod maintenance;
pub(crate) mod overview;
pub(crate) mod plans;
pub(crate) mod probes;
pub(crate) mod quotas;
pub(crate) mod rate_limits;
pub(crate) mod recording;
pub(crate) mod recovery;
pub(crate) mod scrub;
pub(crate) mod tokens;
pub(crate) mod ui;
