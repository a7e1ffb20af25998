//! Collects this node's report, and presents the [cluster's status](kvadmin::status) as gauges, pages and
//! events.

pub(crate) mod changes;
pub mod gauges;
pub(crate) mod node_report;
pub mod page;
mod rates;
#[cfg(test)]
mod tests;
