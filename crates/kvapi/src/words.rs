//! Text shared by `kvctl`, its libraries and the web UI.

use std::fmt::Write as _;

use placement::NodeState;
use placement::units::format_bytes;

use crate::admin::{ClusterStatus, NodeInfo, NodeStage, NodeStatus};
use crate::kv::Health;
use crate::plans::{Achieved, PlanPreview};

/// The condition of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeCondition {
    /// The node is healthy.
    Up,
    /// Some of the node's heartbeats are missing.
    Suspect,
    /// The node responds, but has no disk space for writes.
    DiskFull,
    /// The node does not respond.
    Down,
}

impl ClusterStatus {
    /// The node's current condition. The recorded health can be out of date, because it is not
    /// updated while the membership service has no leader.
    #[must_use]
    pub fn condition_of(&self, node: &NodeStatus) -> NodeCondition {
        match (&node.info, node.health) {
            (None, _) => NodeCondition::Down,
            (Some(info), _) if !info.disk_ok => NodeCondition::DiskFull,
            (Some(_), Health::Suspect | Health::Down)
                if self.availability.can_change_membership =>
            {
                NodeCondition::Suspect
            }
            (Some(_), Health::Up | Health::Suspect | Health::Down) => NodeCondition::Up,
        }
    }
}

impl NodeInfo {
    /// How full the node's file system is, in percent; `None` if its size is unknown.
    #[must_use]
    pub fn disk_used_percent(&self) -> Option<u64> {
        let used = u128::from(self.disk_total.saturating_sub(self.disk_available));
        (self.disk_total > 0).then(|| (100 * used).div_ceil(self.disk_total.into()) as u64)
    }
}

impl NodeStatus {
    /// The replicas that the ring assigns to the node, or that it keeps for the grace period of its drain.
    #[must_use]
    pub fn replicas_held(&self) -> u32 {
        match &self.info {
            Some(info) if self.state == placement::NodeState::Draining => info.partitions,
            _ => self.replicas,
        }
    }

    /// The node's membership state. If two nodes share a name, the new one is `replacement`.
    #[must_use]
    pub fn state_name(&self) -> String {
        match (self.stage, self.state) {
            (NodeStage::Replacement, NodeState::Spare) => "replacement".to_owned(),
            (_, state) => state.to_string(),
        }
    }
}

impl Achieved {
    /// Describes the failures that the ring tolerates.
    #[must_use]
    pub fn protection(&self) -> String {
        let tolerates = match (self.survives_zone_loss, self.survives_node_loss) {
            (true, _) => "tolerates the loss of any one zone",
            (false, true) => "tolerates the loss of any one node",
            (false, false) => "tolerates no loss",
        };
        let zones = match self.zones_covered_min {
            1 => "1 zone".to_owned(),
            zones => format!("{zones} zones"),
        };
        format!("{} in {zones}, {tolerates}", count(self.copies, "replica"))
    }
}

impl PlanPreview {
    /// The beginning of the entry in [`PlanPreview::risks`] that gives the balance of bytes and requests.
    pub const SKEW_PREFIX: &str = "max-to-mean per unit of weight: ";

    /// The balance of bytes and requests before and after the plan, if there is enough load to measure.
    #[must_use]
    pub fn skew(&self) -> Option<&String> {
        self.risks.iter().find(|it| it.starts_with(Self::SKEW_PREFIX))
    }

    /// The warnings to review before applying the plan.
    #[must_use]
    pub fn cautions(&self) -> Vec<String> {
        let mut cautions = self.ended_plans();
        cautions.extend(self.warnings.iter().map(|it| format!("{} ({})", it.detail, it.code)));
        if !self.silent.is_empty() {
            let names = self.silent.join(", ");
            cautions.push(format!("no response from {names}, so the sizes above may be too low"));
        }
        cautions
    }

    /// Describes how applying this plan affects earlier plans.
    #[must_use]
    pub fn ended_plans(&self) -> Vec<String> {
        let cancelled = self.cancels.map(|plan| {
            format!(
                "Plan {plan} is running and will be cancelled. Its changes to dead nodes are \
                 superseded. Any other changes will be staged again. A rebalance, a rollback or a \
                 plan of `kvctl apply` is dropped."
            )
        });
        let ended = self.ends_rollback_of.map(|plan| {
            format!(
                "Applying this plan ends the grace period of plan {plan} and deletes its old \
                 replicas. Plan {plan} can then no longer be rolled back."
            )
        });
        cancelled.into_iter().chain(ended).collect()
    }
}

/// Truncates text to this many characters, ending with `...`.
pub fn shortened(text: &str, characters_max: usize) -> String {
    if text.chars().count() <= characters_max {
        return text.to_owned();
    }
    let kept: String = text.chars().take(characters_max.saturating_sub(3)).collect();
    format!("{}...", kept.trim_end())
}

/// Formats bytes on one line, escaping control characters and invalid UTF-8.
pub fn printable(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\\' => text.push_str("\\\\"),
                character if character.is_control() => text.extend(character.escape_default()),
                character => text.push(character),
            }
        }
        for byte in chunk.invalid() {
            write!(text, "\\x{byte:02x}").expect("writing to a string cannot fail");
        }
    }
    text
}

/// Formats a duration in seconds, minutes, hours or days.
pub fn span(milliseconds: u64) -> String {
    match milliseconds.div_ceil(1000) {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds.div_ceil(60)),
        seconds @ 7200..172_800 => format!("{:.1} h", seconds as f64 / 3600.0),
        seconds => format!("{} days", (seconds as f64 / 8640.0).round() / 10.0),
    }
}

/// Formats a number with its noun, such as `1 zone` or `3 zones`.
pub fn count(number: impl Into<u64>, thing: &str) -> String {
    match number.into() {
        1 => format!("1 {thing}"),
        number => format!("{number} {thing}s"),
    }
}

/// Formats a byte count with a binary unit.
#[must_use]
pub fn bytes(count: u64) -> String {
    format_bytes(count, 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_text_is_truncated_with_an_ellipsis() {
        assert_eq!(
            (shortened("abcdef", 6), shortened("abcdefg", 6)),
            ("abcdef".into(), "abc...".into())
        );
    }

    #[test]
    fn any_bytes_are_printed_on_one_line() {
        assert_eq!(printable("grüße/1".as_bytes()), "grüße/1");
        assert_eq!(printable(b"a\tb\nc\\"), "a\\tb\\nc\\\\");
        assert_eq!(printable(b"\xff\x00k"), "\\xff\\u{0}k");
    }
}
