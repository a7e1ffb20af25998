//! What callers must know about an operation before they run it: its access, and how it combines
//! with others.

use kvcore::partition::Condition;

use super::{Expiry, Operation, OperationKind, StringWrite};
use crate::access::KeyUse;
use crate::hash::HashWrite;

impl Operation {
    /// Whether the reply reveals the value, so that the caller needs read access.
    #[must_use]
    pub fn reads(&self) -> bool {
        if let OperationKind::WriteString(write) = &self.kind {
            return !matches!(write, StringWrite::IncrementFloat(_));
        }
        !self.writes()
    }

    /// Whether the operation may change its key.
    #[must_use]
    pub fn writes(&self) -> bool {
        !matches!(self.kind, OperationKind::Lookup(_) | OperationKind::ReadHash(_))
    }

    /// Returns whether the operation can create its key or enlarge its value.
    #[must_use]
    pub fn can_add_data(&self) -> bool {
        match &self.kind {
            OperationKind::Put { .. }
            | OperationKind::Increment(_)
            | OperationKind::Overwrite { .. } => true,
            OperationKind::WriteString(write) => matches!(
                write,
                StringWrite::GetAndSet { .. }
                    | StringWrite::PutIfEqual { .. }
                    | StringWrite::IncrementFloat(_)
            ),
            OperationKind::WriteHash(write) => !matches!(write, HashWrite::Delete(_)),
            OperationKind::Lookup(_)
            | OperationKind::ReadHash(_)
            | OperationKind::Delete
            | OperationKind::Expire(..) => false,
        }
    }

    /// Returns how many of a batch's writes the operation may take in a [group](crate::pipeline).
    #[must_use]
    pub fn batch_writes_max(&self) -> usize {
        let may_touch = matches!(
            self.kind,
            OperationKind::Expire(..) | OperationKind::WriteString(StringWrite::GetAndExpire(_))
        );
        if may_touch { 2 } else { 1 }
    }

    #[must_use]
    pub fn key_use(&self) -> KeyUse<'_> {
        KeyUse { key: &self.key, reads: self.reads(), writes: self.writes() }
    }

    /// Whether this is a write that depends on the value's type. Such a write must run in a
    /// transaction.
    #[must_use]
    pub fn writes_by_type(&self) -> bool {
        self.writes_string() || matches!(self.kind, OperationKind::WriteHash(_))
    }

    /// Whether this is a write that must fail on a hash. [`OperationKind::Increment`] fails anyway,
    /// because a hash is not a number.
    pub(crate) fn writes_string(&self) -> bool {
        matches!(self.kind, OperationKind::WriteString(_) | OperationKind::Overwrite { .. })
    }

    /// Whether the operation is always a single write. Several such operations on one key can share
    /// a log entry.
    #[must_use]
    pub fn is_one_write(&self) -> bool {
        matches!(
            self.kind,
            OperationKind::Put { .. } | OperationKind::Delete | OperationKind::Increment(_)
        )
    }

    /// Whether the operation replaces its key without depending on it.
    pub(crate) fn is_blind_write(&self) -> bool {
        matches!(
            self.kind,
            OperationKind::Put { condition: Condition::Always, expiry, .. } if expiry != Expiry::Kept
        )
    }
}
