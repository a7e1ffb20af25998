//! The digest that identifies a plan.

use super::Change;
use crate::snapshot::{Checksum, RingSnapshot};

/// Returns the XXH3-128 of the base checksum, the preview checksum (which covers the members and
/// tokens of the next ring), and the changes in order. Integers are big-endian.
pub(super) fn digest(base: &RingSnapshot, changes: &[Change], target: &RingSnapshot) -> Checksum {
    let mut bytes = Vec::new();
    bytes.extend_from_slice(&base.checksum().as_u128().to_be_bytes());
    bytes.extend_from_slice(&target.checksum().as_u128().to_be_bytes());
    for change in changes {
        put_change(&mut bytes, change);
    }
    Checksum::of(&bytes)
}

/// Appends the parts of a change that the resulting members and tokens do not capture: its kind and
/// its nodes. The kind determines how many bytes follow.
fn put_change(bytes: &mut Vec<u8>, change: &Change) {
    let kind: u8 = match change {
        Change::Join(_) => 0,
        Change::Drain(_) => 1,
        Change::Remove(_) => 2,
        Change::Replace { .. } => 3,
        Change::Reweight { .. } => 4,
        Change::ReplaceLost { .. } => 5,
        Change::Rezone { .. } => 6,
        Change::ReplicationFactor { .. } => 7,
        Change::Rebalance(it) => 8 + u8::from(it.by.bytes) + 2 * u8::from(it.by.requests),
    };
    bytes.push(kind);
    for node in change.nodes() {
        bytes.extend_from_slice(&node.as_u128().to_be_bytes());
    }
}
