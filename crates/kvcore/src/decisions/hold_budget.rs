//! Limits how long the cuts of tokens without the `admin` scope hold writes, in the whole cluster.
//!
//! The leader of [`KEEPER`] has the budget. A coordinator requests a grant before each attempt at a cut, and
//! reports how long the attempt took. An instant hold is charged at its limit in advance, so a coordinator
//! that dies gets no free hold.

use std::time::Duration;

use placement::PartitionId;
use serde::{Deserialize, Serialize};

use crate::Time;
use crate::partition::transaction::CutId;

/// The partition whose leader has the budget. Unlike group 0, every cut needs it anyway.
pub const KEEPER: PartitionId = PartitionId::new(0);
/// After a hold, writes run for this many times as long before the next hold starts.
pub const PAUSE_FACTOR: u32 = 2;
/// Instant holds may take the time divided by this. An archiver uses at most half of that.
const INSTANT_DIVISOR: u32 = 100;
/// An instant hold is granted while the unpaid hold time is below its limit divided by this. The limit grows
/// with the partitions, as the holds do, so a backup can follow a recovery point in a cluster of any size.
const BURST_DIVISOR: u32 = 2;

/// A coordinator's message to the keeper of the budget. Each may be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HoldCall {
    /// Requests an attempt whose holds lapse after `limit_ms`.
    Begin { cut: CutId, is_instant: bool, limit_ms: u32 },
    /// Reports the end of an attempt. After a failure, some holds may last until they lapse.
    End { cut: CutId, held_ms: u32, has_failed: bool },
}

/// The response to a [`HoldCall`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HoldVerdict {
    Accepted,
    /// Another cut, or the pause after it, is in progress.
    Busy,
    /// Only an atomic cut may be taken for now.
    Exhausted,
}

/// The holds that one node has granted.
#[derive(Debug, Default)]
pub struct HoldBudget {
    current: Option<Grant>,
    /// No hold is granted before this time.
    busy_until: Time,
    /// When the instant holds so far are paid for.
    paid_at: Time,
}

#[derive(Clone, Copy, Debug)]
struct Grant {
    cut: CutId,
    /// The instant hold time that was charged in advance.
    charged: Duration,
}

impl HoldBudget {
    pub fn handle(&mut self, call: HoldCall, now: Time) -> HoldVerdict {
        let duration = |millis: u32| Duration::from_millis(millis.into());
        match call {
            HoldCall::Begin { cut, is_instant, limit_ms } => {
                self.begin(cut, is_instant, duration(limit_ms), now)
            }
            HoldCall::End { cut, held_ms, has_failed } => {
                self.end(cut, duration(held_ms), has_failed, now);
                HoldVerdict::Accepted
            }
        }
    }

    fn begin(&mut self, cut: CutId, is_instant: bool, limit: Duration, now: Time) -> HoldVerdict {
        if self.current.is_some_and(|grant| grant.cut == cut) {
            return HoldVerdict::Accepted;
        }
        if now < self.busy_until {
            return HoldVerdict::Busy;
        }

        let unpaid = self.paid_at.since(now) / INSTANT_DIVISOR;
        if is_instant && unpaid >= limit / BURST_DIVISOR {
            return HoldVerdict::Exhausted;
        }

        let charged = if is_instant { limit } else { Duration::ZERO };
        self.current = Some(Grant { cut, charged });
        self.busy_until = now + limit;
        self.paid_at = self.paid_at.max(now) + charged * INSTANT_DIVISOR;
        HoldVerdict::Accepted
    }

    fn end(&mut self, cut: CutId, held: Duration, has_failed: bool, now: Time) {
        let Some(grant) = self.current.take_if(|grant| grant.cut == cut) else { return };

        self.busy_until = now + held * PAUSE_FACTOR;
        if !has_failed {
            self.paid_at = self.paid_at - grant.charged.saturating_sub(held) * INSTANT_DIVISOR;
        }
    }
}

#[cfg(test)]
mod tests;
