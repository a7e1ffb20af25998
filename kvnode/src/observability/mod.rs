//! Logging, metrics, alarms and traffic statistics. All other modules may write to them.

pub(crate) mod alarms;
pub mod clients;
pub mod hot_keys;
pub mod journal;
pub(crate) mod log_once;
pub mod logging;
pub mod metrics;
pub(crate) mod rejections;
pub mod traffic;
