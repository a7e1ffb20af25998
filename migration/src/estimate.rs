//! Estimates a plan's rate and remaining time from successive states of its record.
//!
//! A plan is a pipeline: each move is transferred, then verified, and each stage has its own rate.
//! The stages share a node's pacer, so verification can fall behind the transfers, and gets their
//! share when they end. After the cut-over, all moves are verified again. The estimates are for
//! display only; no decision depends on them.

use crate::ids::PlanId;
use crate::moves::Move;
use crate::plan::Plan;
use crate::stage::{Stage, Step};

/// The cost of a move's round trips, expressed as bytes transferred.
const MOVE_OVERHEAD_BYTES: f64 = 256.0 * 1024.0;
/// A throttle does not slow the round trips, so they cost at most what it allows in this time.
const MOVE_OVERHEAD_SECONDS: f64 = 0.05;
/// Bounds on a rate's averaging window, which is a third of the time measured so far.
const WINDOW_MS: (f64, f64) = (8_000.0, 600_000.0);
/// The assumed ratio of the verification rate to the rate of paced transfers, after the transfers
/// end. The real ratio is about 1 under heavy load and 3 to 4 under light load. This value is
/// within a factor of two of both.
const VERIFY_SPEEDUP: f64 = 1.8;
/// Transfers below this rate, in bytes per millisecond, count as slowed by the pacer. It is twice
/// the pacer's floor.
const PACED_RATE_MAX: f64 = 64.0 * 1024.0 * 1024.0 / 1000.0;
/// The verification rate to assume under a throttle until it is measured, in bytes per millisecond.
/// A throttle does not slow verification.
const THROTTLED_VERIFY_RATE: f64 = 100.0 * 1024.0;
/// The time that a measured rate needs to settle, because verifications finish in bursts.
const GUESS_MS: f64 = 4_000.0;
/// Verification speeds up after it begins: the pacer raises its rate, and nodes read partitions in
/// different orders. Early measurements are therefore raised by this fraction, which decays to zero
/// over `RAMP_MS`.
const RAMP_SPEEDUP: f64 = 0.7;
const RAMP_MS: f64 = 30_000.0;
/// The time from the last verification until the ring is published.
const PUBLICATION_MS: f64 = 400.0;

/// A plan's transfer rate and remaining time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Estimate {
    /// Bytes transferred per second; 0 while nothing is being transferred.
    pub bytes_per_second: u64,
    /// Milliseconds until the ring is published or, after that, until the new owners are verified.
    /// `None` while the plan is paused or blocked, and until a rate is known.
    pub left_ms: Option<u64>,
}

/// Measures one plan. Times are milliseconds on any monotonic clock.
#[derive(Clone, Copy, Debug)]
pub struct Meter {
    plan: PlanId,
    throttle: u64,
    at_ms: u64,
    work: Work,
    transfer: Rate,
    verify: Rate,
}

/// The work of a plan's current phase, in bytes with the overhead of each move.
#[derive(Clone, Copy, Debug, Default)]
struct Work {
    is_published: bool,
    is_stopped: bool,
    transfer: Amount,
    verify: Amount,
    /// The total size of the transfers in progress. At least half of it is verified after the last
    /// transfer ends.
    in_flight: f64,
    /// The mean size of a move.
    move_size: f64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Amount {
    done: f64,
    left: f64,
    is_busy: bool,
}

/// A decaying average of work per busy time. Progress is recorded in discrete steps.
#[derive(Clone, Copy, Debug, Default)]
struct Rate {
    bytes: f64,
    ms: f64,
    total_ms: f64,
    /// Busy time since the last step.
    pending_ms: f64,
    /// The typical time between two steps.
    gap_ms: f64,
    /// An initial estimate, which measurements phase out during their first [`GUESS_MS`].
    guess: Option<f64>,
    /// Whether to discard the next sample. Many verifications run concurrently, so the time until
    /// the first one ends does not reflect the rate.
    is_filling: bool,
}

impl Meter {
    /// Starts measuring a plan. If the plan has already made progress, its average rate is the
    /// first sample.
    #[must_use]
    pub fn new(plan: &Plan, throttle: u64, now_ms: u64) -> Self {
        let work = Work::of(plan, throttle);
        let mut transfer = Rate::default();
        let recorded_ms = plan.moves.iter().map(|it| it.progress.at_ms).max().unwrap_or(0);
        transfer.add(work.transfer.done, recorded_ms.saturating_sub(plan.applied_at_ms) as f64);
        transfer.pending_ms = 0.0;
        Self { plan: plan.id, throttle, at_ms: now_ms, work, transfer, verify: Rate::default() }
    }

    #[must_use]
    pub fn plan(&self) -> PlanId {
        self.plan
    }

    /// Records the plan's latest state.
    #[must_use]
    pub fn observe(mut self, plan: &Plan, throttle: u64, now_ms: u64) -> Self {
        // The overhead depends on the throttle, so only work under the same throttle is comparable.
        self.advance(Work::of(plan, self.throttle), now_ms);

        if throttle != self.throttle {
            self.throttle = throttle;
            self.work = Work::of(plan, throttle);
            self.transfer = Rate::default();
        }
        self
    }

    /// Returns the estimate at `now_ms`, extrapolated from the last observed state.
    #[must_use]
    pub fn estimate(mut self, now_ms: u64) -> Estimate {
        self.advance(self.work, now_ms);
        let is_transferring = self.work.transfer.is_busy;
        let rate = self.transfer.per_ms().filter(|_| is_transferring).unwrap_or(0.0);
        Estimate {
            bytes_per_second: (rate * 1000.0) as u64,
            left_ms: self.left_ms().map(|it| it as u64),
        }
    }

    fn advance(&mut self, work: Work, now_ms: u64) {
        let passed_ms = now_ms.saturating_sub(self.at_ms) as f64;
        let before = std::mem::replace(&mut self.work, work);
        self.at_ms = now_ms;
        if before.is_published != work.is_published {
            // After publication, verification does not compete with transfers, so its earlier rate
            // is only an initial estimate. A rollback has no sizes, and may not have compared
            // anything yet.
            let has_sizes = work.move_size > move_overhead(self.throttle);
            self.verify = Rate::guess(self.verify.per_ms().filter(|_| has_sizes));
            return;
        }
        let stages = [
            (&mut self.transfer, before.transfer, work.transfer),
            (&mut self.verify, before.verify, work.verify),
        ];
        for (rate, before, now) in stages {
            rate.add(now.done - before.done, if before.is_busy { passed_ms } else { 0.0 });
        }
        if before.transfer.left > 0.0 && work.transfer.left == 0.0 {
            self.verify = Rate::guess(self.verify_rate_alone());
        }
    }

    fn left_ms(&self) -> Option<f64> {
        let Work { is_published, is_stopped, transfer, verify, in_flight, .. } = self.work;
        if is_stopped || (is_published && verify.left == 0.0) {
            return None;
        }
        let publication_ms = if is_published { 0.0 } else { PUBLICATION_MS };
        if verify.left == 0.0 {
            return Some(publication_ms);
        }
        if transfer.left == 0.0 {
            return Some(self.verify.time_ms(verify.left, self.verify.per_ms()?) + publication_ms);
        }
        let transfer_ms = self.transfer.time_ms(transfer.left, self.transfer.per_ms()?);
        let verified_meanwhile = self.verify_rate_now()? * transfer_ms;
        let backlog = (verify.left - verified_meanwhile).max(in_flight / 2.0);
        Some(transfer_ms + backlog / self.verify_rate_alone()? + publication_ms)
    }

    /// Returns the verification rate while transfers are running.
    fn verify_rate_now(&self) -> Option<f64> {
        let transfer = self.transfer.per_ms()?;
        let is_throttled = transfer * 1000.0 > self.throttle as f64 / 2.0;
        let assumed = if is_throttled { transfer.max(THROTTLED_VERIFY_RATE) } else { transfer };
        // No move has been verified yet, which bounds the rate.
        let at_most = self.work.move_size / self.verify.pending_ms.max(1.0);
        Some(self.verify.per_ms().unwrap_or(assumed.min(at_most)))
    }

    /// Returns the expected verification rate after the transfers end.
    fn verify_rate_alone(&self) -> Option<f64> {
        let transfer = self.transfer.per_ms()?;
        let verify = self.verify_rate_now()?;
        let is_starved = verify < transfer / 4.0;
        let faster = transfer * VERIFY_SPEEDUP;
        Some(if is_starved { faster } else { faster.min(PACED_RATE_MAX).max(transfer).max(verify) })
    }
}

impl Rate {
    fn add(&mut self, bytes: f64, busy_ms: f64) {
        self.pending_ms += busy_ms;
        if bytes <= 0.0 {
            return;
        }
        let step_ms = std::mem::take(&mut self.pending_ms);
        if std::mem::take(&mut self.is_filling) {
            return;
        }
        self.total_ms += step_ms;
        let window_ms = (self.total_ms / 3.0).clamp(WINDOW_MS.0, WINDOW_MS.1);
        let kept = window_ms / (window_ms + step_ms);
        self.bytes = self.bytes * kept + bytes;
        self.ms = self.ms * kept + step_ms;
        self.gap_ms = step_ms.max(self.gap_ms * kept);
    }

    /// Returns a rate that uses `per_ms` until it has measurements.
    fn guess(per_ms: Option<f64>) -> Self {
        Self { guess: per_ms, is_filling: per_ms.is_some(), ..Self::default() }
    }

    /// Returns the rate in bytes per millisecond. The rate falls while the next step is overdue.
    fn per_ms(&self) -> Option<f64> {
        let overdue_ms = (self.pending_ms - 2.0 * self.gap_ms).max(0.0);
        let measured =
            (self.bytes > 0.0 && self.ms > 0.0).then(|| self.bytes / (self.ms + overdue_ms));
        let weight = (self.total_ms / GUESS_MS).min(1.0);
        match (measured, self.guess) {
            (Some(measured), Some(guess)) => {
                let speedup = 1.0 + RAMP_SPEEDUP * (1.0 - self.total_ms / RAMP_MS).max(0.0);
                Some(weight * measured * speedup + (1.0 - weight) * guess)
            }
            (measured, guess) => measured.or(guess),
        }
    }

    /// Returns the time needed for `left` bytes, allowing for the unrecorded work since the last
    /// step.
    fn time_ms(&self, left: f64, per_ms: f64) -> f64 {
        let whole_ms = left / per_ms;
        (whole_ms - self.pending_ms).max(whole_ms / 4.0).max(self.pending_ms / 2.0)
    }
}

impl Work {
    fn of(plan: &Plan, throttle: u64) -> Self {
        let mut work = Self { is_published: !plan.is_moving(), ..Self::default() };
        let assumed = mean_bytes(plan);
        let overhead = move_overhead(throttle);
        work.move_size = assumed as f64 + overhead;

        for mv in plan.moves.iter().filter(|it| !it.stage.lacks_majority()) {
            let size = bytes_total(mv, assumed) as f64 + overhead;
            let step = mv.stage.step();
            work.is_stopped |= matches!(mv.stage, Stage::Blocked { .. } | Stage::Aborted(_));

            if work.is_published {
                work.verify.add(size, mv.after_swap.is_some() || step.is_none());
                work.verify.is_busy = work.verify.left > 0.0;
                continue;
            }
            if mv.gain.is_none() {
                continue;
            }

            work.verify.add(size, step > Some(Step::CatchingUp));
            work.verify.is_busy |= step == Some(Step::CatchingUp);
            if step > Some(Step::Copying) {
                work.transfer.done += size;
                continue;
            }

            let done = size.min(mv.progress.bytes_done as f64);
            work.transfer.done += done;
            work.transfer.left += size - done;
            if step == Some(Step::Copying) {
                work.transfer.is_busy = true;
                work.in_flight += size;
            }
        }

        if !work.is_published && (plan.paused || (throttle == 0 && work.transfer.left > 0.0)) {
            work.is_stopped = true;
            work.transfer.is_busy = false;
        }
        if work.is_stopped {
            work.verify.is_busy = false;
        }
        work
    }
}

impl Amount {
    fn add(&mut self, size: f64, is_done: bool) {
        *(if is_done { &mut self.done } else { &mut self.left }) += size;
    }
}

fn move_overhead(throttle: u64) -> f64 {
    match throttle {
        0 => MOVE_OVERHEAD_BYTES,
        _ => MOVE_OVERHEAD_BYTES.min(throttle as f64 * MOVE_OVERHEAD_SECONDS),
    }
}

/// Returns the bytes that a plan has transferred, and its total bytes to transfer.
#[must_use]
pub fn transferred_bytes(plan: &Plan) -> (u64, u64) {
    let assumed = mean_bytes(plan);
    let transfers = plan.moves.iter().filter(|mv| mv.gain.is_some());
    transfers.fold((0_u64, 0_u64), |(done, total), mv| {
        (
            done.saturating_add(mv.progress.bytes_done),
            total.saturating_add(bytes_total(mv, assumed)),
        )
    })
}

/// A transfer whose plan has no size for it gets one when it starts.
fn is_size_unknown(mv: &Move) -> bool {
    let is_early = matches!(mv.stage.step(), Some(Step::Pending | Step::Copying));
    is_early && mv.progress.bytes_total == 0
}

fn bytes_total(mv: &Move, assumed: u64) -> u64 {
    if is_size_unknown(mv) { assumed } else { mv.progress.bytes_total }
}

fn mean_bytes(plan: &Plan) -> u64 {
    let known = plan.moves.iter().filter(|it| it.gain.is_some() && !is_size_unknown(it));
    let (count, sum) = known.fold((0_u64, 0_u64), |(count, sum), mv| {
        (count + 1, sum.saturating_add(mv.progress.bytes_total))
    });
    sum / count.max(1)
}
