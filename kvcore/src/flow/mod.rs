//! Flow control: writes are slowed, then rejected, before a store would stall.
//!
//! Each node measures its [`Pressure`] and reports it in its heartbeats. A leader admits a write by the loads of its
//! group's voters:
//!
//! * While a majority keeps up, nothing is held back. A node that does not keep up is left behind: it stops taking
//!   entries, hands its leaderships over, and catches up later.
//! * Otherwise the voter under the highest pressure sets the pace, so that none is left behind and every write that
//!   was admitted commits in time.

pub mod log_space;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use placement::NodeId;
use serde::{Deserialize, Serialize};

use self::log_space::LogSpace;
use crate::time::Time;

/// Pressure, in thousandths of a limit, from which writes are slowed, and at which they are rejected.
const SLOW: u16 = 600;
const REJECT: u16 = 1000;
/// Pressure at which a follower stops taking entries. The margin is for writes that leaders have already admitted.
const STOP: u16 = 1200;
/// What a leader takes beyond [`REJECT`] while its followers keep up, so that it has time to hand over.
const LEADER_MARGIN: u16 = 900;
/// Bytes per second that a node admits at [`SLOW`]. The rate falls with the square of what is left to the limit.
const RATE_MAX: u64 = 64 << 20;
const RATE_MIN: u64 = 256 << 10;
/// A write that would wait longer than this for its turn is rejected.
const DELAY_MAX: Duration = Duration::from_millis(500);
/// A node stays strained for so many times as long as it was under pressure, up to [`STRAINED_MAX`]: pressure drops
/// whenever a long compaction ends, although the node is no faster than before.
const STRAINED_FACTOR: u32 = 4;
const STRAINED_MAX: Duration = Duration::from_secs(180);
/// A node counts as behind for this long after it last refused entries.
const BEHIND_FOR: Duration = Duration::from_secs(10);
/// A node that is behind and still at its limit after this long hands its leaderships over. At [`HAND_OVER`] it
/// does not wait.
const HAND_OVER_AFTER: Duration = Duration::from_secs(2);
const HAND_OVER: u16 = 1300;
/// A node that has been silent for this long is not counted on.
const SILENCE_MAX: Duration = Duration::from_millis(1500);

/// What limits the writes that a node can take. New kinds are added at the end: the position is sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Limit {
    /// Memtables that wait to be flushed.
    #[default]
    Memtables,
    /// Files in level 0.
    Level0,
    /// Bytes that wait to be compacted.
    PendingCompaction,
    /// Committed entries that wait to be applied.
    ApplyBacklog,
    /// The store is stalling writes.
    WriteStall,
}

impl Limit {
    /// All limits.
    pub const ALL: [Self; 5] = [
        Self::Memtables,
        Self::Level0,
        Self::PendingCompaction,
        Self::ApplyBacklog,
        Self::WriteStall,
    ];

    /// Its name in metrics and messages.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Memtables => "memtables",
            Self::Level0 => "level0_files",
            Self::PendingCompaction => "pending_compaction",
            Self::ApplyBacklog => "apply_backlog",
            Self::WriteStall => "write_stall",
        }
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self {
            Self::Memtables => "too many memtables are waiting to be flushed",
            Self::Level0 => "too many level-0 files are waiting to be compacted",
            Self::PendingCompaction => "too many bytes are waiting to be compacted",
            Self::ApplyBacklog => "too many committed writes are waiting for disk reads",
            Self::WriteStall => "RocksDB is stalling writes",
        };
        write!(formatter, "{what} (limit: {})", self.name())
    }
}

/// How close a node is to a limit. The higher pressure compares as greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Pressure {
    /// Thousandths of the limit; writes are rejected at 1000.
    pub per_mille: u16,
    /// The limit.
    pub limit: Limit,
}

impl Pressure {
    /// That of a store which is stalling writes.
    pub const STALLED: Self = Self { per_mille: 2 * REJECT, limit: Limit::WriteStall };

    /// The pressure of having `amount` of something of which `amount_max` is the limit.
    #[must_use]
    pub fn of(limit: Limit, amount: u64, amount_max: u64) -> Self {
        let per_mille = amount.saturating_mul(REJECT.into()) / amount_max.max(1);
        Self { per_mille: u16::try_from(per_mille).unwrap_or(u16::MAX), limit }
    }

    /// The pressure under which a node admits at most `bytes_per_second`. The result is rounded, because each change of
    /// pressure is sent to all nodes.
    #[must_use]
    pub fn for_rate(limit: Limit, bytes_per_second: u64) -> Self {
        const STEP: u16 = 25;
        let span = u64::from(REJECT - SLOW);
        let left = (bytes_per_second.saturating_mul(span * span) / RATE_MAX).isqrt();
        let left = u16::try_from(left).unwrap_or(u16::MAX) / STEP * STEP;
        Self { per_mille: REJECT.saturating_sub(left), limit }.if_felt()
    }

    /// The same, but none at all where it has no effect: those changes are nobody's concern.
    #[must_use]
    pub fn if_felt(self) -> Self {
        if self.per_mille < SLOW { Self::default() } else { self }
    }
}

/// How well a node keeps up with writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Pace {
    /// It has not been under pressure lately.
    #[default]
    KeepsUp,
    /// It is under pressure, or was lately.
    Strained,
    /// It refuses entries, or did lately.
    Behind,
}

/// What a node reports for flow control.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    /// Its pressure, if that has an effect.
    pub pressure: Pressure,
    /// How well it keeps up.
    pub pace: Pace,
}

impl Load {
    /// Whether the node takes no entries of partitions now.
    #[must_use]
    pub fn refuses_entries(self) -> bool {
        self.pressure.per_mille >= STOP
    }
}

/// A voter of a group, as its leader sees it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Voter {
    pub load: Load,
    /// Whether it is alive and being sent new entries.
    pub follows: bool,
}

/// The pressure by which a leader with the load `own` admits writes. It is among the voters.
pub(crate) fn pressure_of_group(own: Load, voters: &[Voter]) -> Pressure {
    let quorum = voters.len() / 2 + 1;
    let following = || voters.iter().filter(|voter| voter.follows).map(|voter| voter.load);
    let not_behind = || following().filter(|load| load.pace != Pace::Behind);
    let of_voters = if following().filter(|load| load.pace == Pace::KeepsUp).count() >= quorum {
        None
    } else if not_behind().count() >= quorum {
        not_behind().map(|load| load.pressure).max()
    } else {
        voters.iter().map(|voter| voter.load.pressure).max()
    };
    let per_mille = own.pressure.per_mille.saturating_sub(LEADER_MARGIN);
    Pressure { per_mille, ..own.pressure }.max(of_voters.unwrap_or_default())
}

/// A node's part in flow control.
#[derive(Clone, Debug, Default)]
pub(crate) struct Flow {
    /// The last word of the store.
    pub store: Pressure,
    pub log_space: LogSpace,
    here: Load,
    measured: Time,
    strained_until: Time,
    /// Since when the node is behind, and until when.
    behind: Option<(Time, Time)>,
    /// What the others reported last, and when.
    others: BTreeMap<NodeId, (Load, Time)>,
    /// How many of these reports are of a node that does not keep up.
    others_loaded: usize,
    /// The writes admitted so far have had their turn then. Clones share it, so all shards admit writes at one rate.
    next_turn: Arc<AtomicU64>,
}

impl Flow {
    pub fn here(&self) -> Load {
        self.here
    }

    /// Whether any node, this one included, does not keep up.
    pub fn is_active(&self) -> bool {
        self.others_loaded > 0 || self.here != Load::default()
    }

    /// What another node reported last; none if it has been silent since.
    pub fn of(&self, node: NodeId, now: Time) -> Option<Load> {
        let (load, at) = self.others.get(&node)?;
        (now.since(*at) < SILENCE_MAX).then_some(*load)
    }

    /// A node has reported its load. Its silence counts from `at`.
    pub fn heard(&mut self, node: NodeId, load: Load, at: Time) {
        let before = self.others.insert(node, (load, at)).map(|(load, _)| load);
        self.others_loaded -= usize::from(before.unwrap_or_default() != Load::default());
        self.others_loaded += usize::from(load != Load::default());
    }

    /// Works out this node's load from the store's pressure and that of its own backlog. Returns it if it changed.
    pub fn measure(&mut self, backlog: Pressure, now: Time) -> Option<Load> {
        let pressure = self.store.max(backlog).if_felt();
        let elapsed = now.since(std::mem::replace(&mut self.measured, now));
        if self.here.pressure.per_mille >= SLOW {
            let until = self.strained_until.max(now) + elapsed * (STRAINED_FACTOR + 1);
            self.strained_until = until.min(now + STRAINED_MAX);
        }
        self.behind = match self.behind.filter(|(_, until)| now < *until) {
            behind if pressure.per_mille < STOP => behind,
            behind => Some((behind.map_or(now, |(since, _)| since), now + BEHIND_FOR)),
        };
        let pace = if self.behind.is_some() {
            Pace::Behind
        } else if pressure.per_mille >= SLOW || now < self.strained_until {
            Pace::Strained
        } else {
            Pace::KeepsUp
        };
        let load = Load { pressure, pace };
        (std::mem::replace(&mut self.here, load) != load).then_some(load)
    }

    /// Whether this node should let others lead.
    pub fn hands_over(&self, now: Time) -> bool {
        let per_mille = self.here.pressure.per_mille;
        let has_lasted = self.behind.is_some_and(|(since, _)| now.since(since) >= HAND_OVER_AFTER);
        per_mille >= HAND_OVER || (has_lasted && per_mille >= REJECT)
    }

    /// When a write of so many bytes may be proposed under a pressure; the limit if it is rejected.
    pub fn admit(&self, pressure: Pressure, bytes: usize, now: Time) -> Result<Time, Limit> {
        if pressure.per_mille < SLOW {
            return Ok(now);
        }
        if pressure.per_mille >= REJECT {
            return Err(pressure.limit);
        }
        let (left, span) = (u64::from(REJECT - pressure.per_mille), u64::from(REJECT - SLOW));
        let rate = (RATE_MAX * left * left / (span * span)).max(RATE_MIN);
        let takes = Duration::from_micros(bytes as u64 * 1_000_000 / rate);
        // The pressure is another by the time that a huge write would have had its turn.
        let takes = takes.min(4 * DELAY_MAX);
        let turn = |next| Time::from_nanos(next).max(now);
        let after =
            |next| (turn(next).since(now) <= DELAY_MAX).then(|| (turn(next) + takes).as_nanos());
        let before = self.next_turn.fetch_update(Ordering::Relaxed, Ordering::Relaxed, after);
        before.map(turn).map_err(|_| pressure.limit)
    }
}

#[cfg(test)]
mod tests;
