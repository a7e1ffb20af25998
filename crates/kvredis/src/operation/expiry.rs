//! The expiry that a command sets, and the conditions of `EXPIRE`.

use kvcore::partition::Lifetime;

use super::Context;

/// When a value expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    Never,
    /// Keeps the expiry of the previous value.
    Kept,
    /// A time in Unix milliseconds, computed from a TTL, and possibly in the past. The leader
    /// receives the TTL, so the nodes' clocks need not agree.
    FromTtl(i64),
    /// A time in Unix milliseconds, given by the client, and possibly in the past. It is stored
    /// exactly.
    Absolute(i64),
}

impl Expiry {
    pub(super) fn lifetime(self, context: &Context) -> Lifetime {
        let unsigned = |at| u64::try_from(at).unwrap_or(0);
        match self {
            Self::Never => Lifetime::Unlimited,
            Self::Kept => Lifetime::Kept,
            Self::Absolute(at) if unsigned(at) > context.now_ms => Lifetime::Until(unsigned(at)),
            Self::FromTtl(at) | Self::Absolute(at) => {
                Lifetime::Millis(unsigned(at).saturating_sub(context.now_ms))
            }
        }
    }

    pub(super) fn is_past(self, context: &Context) -> bool {
        matches!(self.lifetime(context), Lifetime::Millis(0))
    }
}

/// The conditions under which `EXPIRE` changes a key's expiry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExpiryRule {
    /// `NX`.
    pub if_no_expiry: bool,
    /// `XX`.
    pub if_has_expiry: bool,
    /// `GT`: the new expiry is later. A key without an expiry counts as expiring last.
    pub if_greater: bool,
    /// `LT`: the new expiry is earlier.
    pub if_less: bool,
}

impl ExpiryRule {
    pub(super) fn allows(self, current: Option<u64>, expiry: Expiry) -> bool {
        let new = match expiry {
            Expiry::FromTtl(at) | Expiry::Absolute(at) => at,
            Expiry::Never | Expiry::Kept => i64::MAX,
        };
        let current = current.map(|at| i64::try_from(at).unwrap_or(i64::MAX));
        let violations = [
            self.if_no_expiry && current.is_some(),
            self.if_has_expiry && current.is_none(),
            self.if_greater && current.is_none_or(|current| new <= current),
            self.if_less && current.is_some_and(|current| new >= current),
        ];
        !violations.contains(&true)
    }
}
