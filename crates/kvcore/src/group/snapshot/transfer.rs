//! One snapshot transfer, as its leader sees it.
//!
//! A transfer starts with the offer. It ends when the replica has installed the snapshot and has
//! nearly caught up with the log. The backoff after a failure doubles, so that nothing is retried in a
//! tight loop.
//!
//! A snapshot is kept only for a transfer that starts soon. If the receiver leaves the offer waiting,
//! the snapshot is released. The receiver finds it missing when its turn comes, and gets a new one.

use super::offers::{OFFER_STALLS_MAX, retry_backoff};
use super::rates::Rate;
use super::replay::{Position, Replay};
use crate::group::log::{GroupLog, SnapshotChoice};
use crate::ids::LogIndex;
use crate::message::{TransferFailure, TransferProgress};
use crate::settings::Settings;
use crate::time::Time;

/// The state of the snapshot transfer to one replica, as seen by its leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransferState {
    /// The bytes of chunks that the replica has received.
    pub bytes_done: u64,
    /// The bytes of all chunks, or 0 until a snapshot is built.
    pub bytes_total: u64,
    /// The number of failed attempts.
    pub failures: u32,
    /// The last failure, until a later attempt makes steady progress.
    pub last_failure: Option<TransferFailure>,
    /// When the transfer is retried. `None` while an attempt is in progress.
    pub next_attempt: Option<Time>,
}

/// How much a transfer has to lose if the log is truncated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LogNeed {
    /// The replica has received nothing yet.
    Unstarted,
    Running {
        snapshot_bytes: u64,
    },
    /// The replica replays log, and would finish sooner with a new snapshot.
    Replaceable {
        snapshot_bytes: u64,
    },
    /// The transfer has stopped, and may resume.
    Interrupted {
        /// The size of the log when it last ran.
        log_bytes: u64,
    },
}

/// The most log that is kept for a transfer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogLimit {
    pub bytes: u64,
    /// Whether the free space on a disk is what limits it.
    pub is_disk_short: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Transfer {
    pub phase: Phase,
    /// The index of the snapshot that was last offered or reported.
    pub index: LogIndex,
    pub bytes_total: u64,
    bytes_done: u64,
    failures: u32,
    /// The number of failures since the backoff was last reset.
    consecutive_failures: u32,
    last_failure: Option<TransferFailure>,
    /// The limit that last applied while it ran, or the first that the log exceeded in this attempt.
    limit: LogLimit,
    is_over_limit: bool,
    /// Whether this attempt has received a chunk. Until then it waits in the receiver's queue.
    is_started: bool,
    attempted_at: Time,
    last_activity: Time,
    log_bytes_when_running: u64,
    /// The bytes of chunks and of entries that the replica has received in all attempts.
    bytes_moved: u64,
    transfer_rate: Rate,
    write_rate: Rate,
    /// The replay that followed this attempt's snapshot, if this leader has seen the whole transfer.
    replay: Option<Replay>,
    /// When this attempt received its first chunk. `None` if it resumed an earlier attempt.
    started_at: Option<Time>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// The replica is receiving a snapshot, or is about to.
    Receiving,
    /// The replica still waits for its turn, and its snapshot is released.
    Queued,
    /// The snapshot is installed, and the replica has the log up to `matched`.
    CatchingUp { matched: LogIndex },
    /// The last attempt has ended, and the next attempt does not start before `until`.
    Waiting { until: Time },
}

impl Transfer {
    pub fn new(log: &GroupLog, now: Time) -> Self {
        Self {
            phase: Phase::Waiting { until: Time::ZERO },
            index: LogIndex(0),
            bytes_total: 0,
            bytes_done: 0,
            failures: 0,
            consecutive_failures: 0,
            last_failure: None,
            limit: LogLimit::default(),
            is_over_limit: false,
            is_started: false,
            attempted_at: now,
            last_activity: now,
            log_bytes_when_running: 0,
            bytes_moved: 0,
            transfer_rate: Rate::starting_at(0, now),
            write_rate: Rate::starting_at(log.appended_bytes(), now),
            replay: None,
            started_at: None,
        }
    }

    pub fn state(&self) -> TransferState {
        TransferState {
            bytes_done: self.bytes_done,
            bytes_total: self.bytes_total,
            failures: self.failures,
            last_failure: self.last_failure.clone(),
            next_attempt: match self.phase {
                Phase::Waiting { until } => Some(until),
                Phase::Receiving | Phase::Queued | Phase::CatchingUp { .. } => None,
            },
        }
    }

    /// Returns the snapshot to offer, unless it is simply the newest.
    pub fn snapshot_choice(&self, now: Time) -> Option<SnapshotChoice> {
        match self.phase {
            Phase::Receiving | Phase::Queued => Some(SnapshotChoice::None),
            Phase::Waiting { until } if now < until => Some(SnapshotChoice::None),
            Phase::Waiting { .. } => Some(SnapshotChoice::At(self.index)),
            Phase::CatchingUp { .. } => None,
        }
    }

    /// Returns whether the replica is receiving its snapshot, or may soon resume it.
    pub fn uses_snapshot(&self, now: Time, settings: &Settings) -> bool {
        match self.phase {
            Phase::Receiving => true,
            Phase::Waiting { .. } => {
                self.bytes_done > 0 && now.since(self.last_activity) < settings.snapshot_retention
            }
            Phase::Queued | Phase::CatchingUp { .. } => false,
        }
    }

    /// Returns the index after which the transfer needs the log, and how badly.
    pub fn log_need(&self, now: Time, settings: &Settings) -> Option<(LogIndex, LogNeed)> {
        let running = LogNeed::Running { snapshot_bytes: self.bytes_total };
        let interrupted = LogNeed::Interrupted { log_bytes: self.log_bytes_when_running };

        match self.phase {
            Phase::Receiving if self.is_started => Some((self.index, running)),
            Phase::Receiving => Some((self.index, LogNeed::Unstarted)),
            Phase::CatchingUp { matched } if self.is_silent(now, settings) => {
                Some((matched, interrupted))
            }
            Phase::CatchingUp { matched }
                if self.replay.is_some_and(|replay| replay.is_snapshot_faster()) =>
            {
                Some((matched, LogNeed::Replaceable { snapshot_bytes: self.bytes_total }))
            }
            Phase::CatchingUp { matched } => Some((matched, running)),
            Phase::Waiting { .. } if self.uses_snapshot(now, settings) => {
                Some((self.index, interrupted))
            }
            Phase::Waiting { .. } | Phase::Queued => None,
        }
    }

    /// Records the limit of a running transfer that needs `bytes` of log.
    pub fn note_limit(&mut self, bytes: u64, limit: LogLimit) {
        if !self.is_over_limit {
            self.limit = limit;
        }
        self.is_over_limit = bytes > limit.bytes;
    }

    pub fn overrun(&self) -> TransferFailure {
        TransferFailure::LogOverrun { kept_bytes: self.limit.bytes }
    }

    pub fn is_silent(&self, now: Time, settings: &Settings) -> bool {
        now.since(self.last_activity) >= settings.scaled(settings.snapshot_stall)
    }

    /// Returns whether the receiver has left its offer waiting for so long that a new snapshot is better.
    pub fn is_offer_stale(&self, truncated: LogIndex, now: Time, settings: &Settings) -> bool {
        let wait_max = settings.scaled(settings.snapshot_stall) * OFFER_STALLS_MAX;
        !self.is_started && (self.index < truncated || now.since(self.attempted_at) >= wait_max)
    }

    /// Records an offer of a snapshot, which begins an attempt.
    pub fn note_offered(&mut self, index: LogIndex, bytes_total: u64, now: Time) {
        let bytes_done = if self.index == index { self.bytes_done } else { 0 };
        self.note_receiving(TransferProgress { index, bytes_done, bytes_total }, now);
    }

    /// Records the progress of an attempt, which may be a new attempt.
    pub fn note_receiving(&mut self, progress: TransferProgress, now: Time) {
        if self.phase == Phase::Receiving && self.index == progress.index {
            self.bytes_moved += progress.bytes_done.saturating_sub(self.bytes_done);
        } else {
            self.attempted_at = now;
            self.is_started = false;
            self.is_over_limit = false;
            self.replay = None;
            self.started_at = (progress.bytes_done == 0).then_some(now);
        }

        self.phase = Phase::Receiving;
        self.index = progress.index;
        self.bytes_done = progress.bytes_done;
        self.bytes_total = progress.bytes_total;
        self.last_activity = now;
        if progress.bytes_done > 0 {
            self.note_started(now);
        }
    }

    /// Records that the receiver has requested a chunk.
    pub fn note_started(&mut self, now: Time) {
        if !std::mem::replace(&mut self.is_started, true) {
            self.transfer_rate = Rate::starting_at(self.bytes_moved, now);
            self.started_at = self.started_at.and(Some(now));
        }
        self.last_activity = now;
    }

    pub fn note_activity(&mut self, now: Time) {
        self.last_activity = now;
    }

    /// Records that the replica has installed the snapshot, and has the log up to `matched`.
    pub fn note_matched(&mut self, matched: LogIndex, log: &GroupLog, now: Time) {
        match self.phase {
            Phase::CatchingUp { matched: before } if matched <= before => return,
            Phase::CatchingUp { matched: before } => {
                self.bytes_moved += log.bytes_after(before) - log.bytes_after(matched);
            }
            Phase::Receiving | Phase::Queued | Phase::Waiting { .. } => {
                self.bytes_done = self.bytes_total;
                self.last_failure = None;
                let start = self.position(matched, log, now);
                self.replay = self.started_at.map(|at| Replay::new(now.since(at), start));
            }
        }
        self.phase = Phase::CatchingUp { matched };
        self.note_started(now);
    }

    /// Updates the rates. Clears a failure that is in the past, and ends a backoff whose cause is.
    pub fn measure(&mut self, log: &GroupLog, now: Time, settings: &Settings) {
        let window = settings.scaled(settings.snapshot_stall);
        self.write_rate.update(log.appended_bytes(), window, now);

        if let Phase::CatchingUp { matched } = self.phase {
            let position = self.position(matched, log, now);
            if let Some(replay) = &mut self.replay {
                replay.update(position, window);
            }
        }

        let need = self.log_need(now, settings);
        if let Some((_, LogNeed::Running { .. } | LogNeed::Replaceable { .. })) = need {
            self.log_bytes_when_running = log.progress.log_bytes;
            self.transfer_rate.update(self.bytes_moved, window, now);
            if self.transfer_rate.get().is_some_and(|rate| rate > 0) {
                self.last_failure = None;
            }
        }

        if self.is_overrun() && self.would_fit() {
            self.retry(now.max(self.last_activity + settings.snapshot_retry_min));
        }
    }

    fn position(&self, matched: LogIndex, log: &GroupLog, now: Time) -> Position {
        Position { at: now, bytes_moved: self.bytes_moved, backlog_bytes: log.bytes_after(matched) }
    }

    fn is_overrun(&self) -> bool {
        matches!(self.last_failure, Some(TransferFailure::LogOverrun { .. }))
    }

    /// Returns whether, at the measured rates, another attempt would stay within the last log limit.
    fn would_fit(&self) -> bool {
        let write_rate = u128::from(self.write_rate.get().unwrap_or(0));
        let transfer_rate = u128::from(self.transfer_rate.get().unwrap_or(0));
        write_rate * u128::from(self.bytes_total) <= transfer_rate * u128::from(self.limit.bytes)
    }

    /// Returns the write rate, the transfer rate and the log's limit, if writes outpace the transfer.
    pub fn outpaced(&self) -> Option<(u64, u64, LogLimit)> {
        let write_rate = self.write_rate.get()?;
        let transfer_rate = self.transfer_rate.get()?;

        let is_running = self.is_started && !matches!(self.phase, Phase::Waiting { .. });
        // A transfer that moves nothing is paused or stalled, whatever is written.
        let is_slower = is_running && (1..write_rate).contains(&transfer_rate);
        let is_at_risk = self.is_overrun() || (is_running && self.limit.is_disk_short);
        let is_too_slow = is_at_risk && !self.would_fit();
        (is_slower || is_too_slow).then_some((write_rate, transfer_rate, self.limit))
    }

    /// Ends the backoff at `at`, or earlier.
    pub fn retry(&mut self, at: Time) {
        if let Phase::Waiting { until } = &mut self.phase {
            *until = at.min(*until);
            self.consecutive_failures = 0;
        }
    }

    /// Prepares a new offer for a receiver that has left the queue.
    pub fn dequeue(&mut self, settings: &Settings) {
        self.phase = Phase::Waiting { until: self.attempted_at + settings.snapshot_retry_min };
    }

    pub fn fail(
        &mut self,
        failure: TransferFailure,
        log: &GroupLog,
        now: Time,
        settings: &Settings,
    ) {
        let mut backoff = retry_backoff(self.consecutive_failures, settings);
        self.failures = self.failures.saturating_add(1);
        self.consecutive_failures = self.consecutive_failures.saturating_add(1);
        self.last_failure = Some(failure.bounded());

        if self.is_overrun() {
            // The attempt may have been shorter than a window.
            self.write_rate.update(log.appended_bytes(), settings.tick, now);
            self.transfer_rate.update(self.bytes_moved, settings.tick, now);
            self.bytes_done = 0;

            // Under the same load, the next attempt would fail too. The transfer rate may have
            // risen, which only an attempt can show.
            backoff =
                backoff.max(now.since(self.attempted_at).min(settings.snapshot_retry_blocked));
        }

        self.is_started = false;
        self.phase = Phase::Waiting { until: now + backoff };
        self.last_activity = now;
    }
}
