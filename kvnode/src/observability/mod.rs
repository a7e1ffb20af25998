//! Logs, metrics, alarms and counts of traffic, for every other part to write to.

pub(crate) mod alarms;
pub mod hot_keys;
pub(crate) mod log_once;
pub mod logging;
pub mod metrics;
pub(crate) mod rejections;
pub mod traffic;
