//! Progress reporting for long operations. A terminal gets one line with a bar, the amount, the
//! rate and the remaining time, which is erased at the end. Other outputs get a plain line
//! periodically.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::output::{amount, bytes, note, rate, span};
use crate::terminal;

/// Redraw interval. Work that finishes sooner shows nothing.
const DRAW_INTERVAL: Duration = Duration::from_millis(200);
/// Without a terminal, a line is printed this often.
const PRINT_INTERVAL: Duration = Duration::from_secs(10);
/// The window over which the rate is measured.
const RATE_WINDOW: Duration = Duration::from_secs(10);
/// Width of the bar in characters, without its ends.
const BAR_WIDTH: u64 = 12;

/// The unit in which progress is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Unit {
    /// Items of work, such as partitions.
    Items,
    Bytes,
    /// Elapsed seconds, which advance automatically.
    Seconds,
}

/// A description of the work.
#[derive(Clone, Copy, Debug)]
struct Task {
    unit: Unit,
    /// The total amount, if known.
    total: Option<u64>,
    /// The label, such as `partitions read`.
    what: &'static str,
    /// Whether to print nothing without a terminal.
    is_quiet: bool,
}

/// Counters shared between the command and the drawing thread.
#[derive(Debug, Default)]
struct Counts {
    done: AtomicU64,
    /// Replaces the task's total, unless it is 0.
    total: AtomicU64,
}

/// A progress display that lasts until it is dropped. Threads may share it.
#[derive(Debug)]
pub struct Progress {
    counts: Arc<Counts>,
    /// The drawing thread, which exits when the sender is dropped.
    drawing: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl Progress {
    /// Starts a display for `total` items. `what` is the label, such as `partitions read`.
    pub fn new(total: impl TryInto<u64>, what: &'static str) -> Self {
        let total = Some(count(total));
        Self::start(Task { unit: Unit::Items, total, what, is_quiet: false })
    }

    /// Like `new`, but prints nothing without a terminal.
    pub fn quiet(total: impl TryInto<u64>, what: &'static str) -> Self {
        let total = Some(count(total));
        Self::start(Task { unit: Unit::Items, total, what, is_quiet: true })
    }

    /// Starts a display for `total` bytes, if known.
    pub fn of_bytes(total: Option<u64>, what: &'static str) -> Self {
        Self::start(Task { unit: Unit::Bytes, total, what, is_quiet: false })
    }

    /// Starts a display for an unknown number of items.
    pub fn without_total(what: &'static str) -> Self {
        Self::start(Task { unit: Unit::Items, total: None, what, is_quiet: false })
    }

    /// Starts a display for work of a fixed duration.
    pub fn lasting(time: Duration, what: &'static str) -> Self {
        let total = Some(time.as_secs_f64().ceil() as u64);
        Self::start(Task { unit: Unit::Seconds, total, what, is_quiet: true })
    }

    fn start(task: Task) -> Self {
        let counts = Arc::<Counts>::default();
        let (working, has_ended) = mpsc::channel();
        let counted = Arc::clone(&counts);
        let thread = std::thread::Builder::new().name("progress".to_owned());
        // If the thread cannot start, the work continues without a display.
        let drawing = thread.spawn(move || follow(task, &counted, &has_ended)).ok();
        Self { counts, drawing: drawing.map(|thread| (working, thread)) }
    }

    /// Sets the completed amount. An amount set right at the start was completed earlier, and does
    /// not count toward the rate.
    pub fn set(&self, done: impl TryInto<u64>) {
        self.counts.done.store(count(done), Ordering::Relaxed);
    }

    /// Sets the total, for work whose size becomes known after it has started.
    pub fn set_total(&self, total: u64) {
        self.counts.total.store(total, Ordering::Relaxed);
    }

    /// Adds to the completed amount.
    pub fn add(&self, done: u64) {
        self.counts.done.fetch_add(done, Ordering::Relaxed);
    }

    /// Erases the progress line. Equivalent to dropping the value.
    pub fn end(self) {}
}

/// Converts a count or length to `u64`, saturating.
fn count(number: impl TryInto<u64>) -> u64 {
    number.try_into().unwrap_or(u64::MAX)
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some((working, thread)) = self.drawing.take() {
            drop(working);
            // Wait for the thread to erase its line before anything else is printed.
            let _ = thread.join();
        }
    }
}

fn follow(mut task: Task, counts: &Counts, has_ended: &mpsc::Receiver<()>) {
    let is_drawn = terminal::has_status_line();
    let started = Instant::now();
    let mut speed = Speed::default();
    let mut printed_at = started;

    while has_ended.recv_timeout(DRAW_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let now = Instant::now();
        let done = match task.unit {
            Unit::Items | Unit::Bytes => counts.done.load(Ordering::Relaxed),
            Unit::Seconds => now.duration_since(started).as_secs(),
        };
        if let total @ 1.. = counts.total.load(Ordering::Relaxed) {
            task.total = Some(total);
        }

        let line = task.describe(done, speed.update(now, done));
        if is_drawn {
            let bar = task.total.map(|total| format!("{} ", bar(done, total)));
            terminal::draw(&format!("{}{line}", bar.unwrap_or_default()));
        } else if !task.is_quiet && now.duration_since(printed_at) >= PRINT_INTERVAL {
            note(&line);
            printed_at = now;
        }
    }
    terminal::draw("");
}

/// Formats a progress bar, such as `[======>     ]`.
pub fn bar(done: u64, total: u64) -> String {
    let full = BAR_WIDTH * done.min(total) / total.max(1);
    let full = usize::try_from(full).unwrap_or_default();
    let head = if done < total { ">" } else { "" };
    format!("[{:<width$}]", "=".repeat(full) + head, width = BAR_WIDTH as usize)
}

impl Task {
    /// Formats a line such as `120 of 256 partitions read, 34/s, 4 s left`. The last two parts need
    /// a known rate.
    fn describe(&self, done: u64, per_second: Option<f64>) -> String {
        let amount = match (self.unit, self.total) {
            (Unit::Bytes, Some(total)) => amount(done, total),
            (Unit::Bytes, None) => bytes(done),
            (Unit::Items | Unit::Seconds, Some(total)) => format!("{done} of {total}"),
            (Unit::Items | Unit::Seconds, None) => done.to_string(),
        };
        let mut text = format!("{amount} {}", self.what);
        let Some(per_second) = per_second else { return text };
        match self.unit {
            Unit::Items => text.push_str(&format!(", {}/s", rate(per_second))),
            Unit::Bytes => text.push_str(&format!(", {}/s", bytes(per_second as u64))),
            Unit::Seconds => {}
        }
        if let Some(total) = self.total
            && per_second > 0.0
        {
            let left = total.saturating_sub(done) as f64 / per_second;
            text.push_str(&format!(", {} left", span((left * 1000.0) as u64)));
        }
        text
    }
}

/// Estimates the recent rate of progress.
#[derive(Debug, Default)]
struct Speed {
    /// The time and the completed amount at each increase.
    steps: VecDeque<(Instant, u64)>,
}

impl Speed {
    /// Records the completed amount and returns the rate, or `None` on the first sample. The rate
    /// decays while there is no progress.
    fn update(&mut self, now: Instant, done: u64) -> Option<f64> {
        if self.steps.back().is_none_or(|(_, before)| *before < done) {
            self.steps.push_back((now, done));
        }
        // Keep at least two samples, so that steps longer than the window also have a rate.
        while self.steps.len() > 2 && now.duration_since(self.steps[1].0) >= RATE_WINDOW {
            self.steps.pop_front();
        }
        let (since, before) = self.steps.front()?;
        let seconds = now.duration_since(*since).as_secs_f64();
        (seconds > 0.0).then(|| done.saturating_sub(*before) as f64 / seconds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_amount_rate_and_time_left() {
        let total = Some(256);
        let what = "partitions read";
        let is_quiet = false;
        let task = Task { unit: Unit::Items, total, what, is_quiet };
        assert_eq!(task.describe(120, None), "120 of 256 partitions read");
        assert_eq!(task.describe(120, Some(34.0)), "120 of 256 partitions read, 34/s, 4 s left");
        assert_eq!(task.describe(120, Some(0.0)), "120 of 256 partitions read, 0/s");
        let task = Task { total: None, what: "keys deleted", ..task };
        assert_eq!(task.describe(7000, Some(2.5)), "7000 keys deleted, 2.5/s");
        let task = Task { unit: Unit::Bytes, total: Some(3 << 20), what: "imported", is_quiet };
        assert_eq!(
            task.describe(3 << 19, Some((1 << 19) as f64)),
            "1.50 of 3.00 MiB imported, 512.00 KiB/s, 3 s left"
        );
        let task = Task { unit: Unit::Seconds, total: Some(10), what: "s measured", is_quiet };
        assert_eq!(task.describe(4, Some(1.0)), "4 of 10 s measured, 6 s left");
    }

    #[test]
    fn a_bar_is_full_at_the_end_and_not_before() {
        assert_eq!(bar(0, 256), "[>           ]");
        assert_eq!(bar(128, 256), "[======>     ]");
        assert_eq!(bar(255, 256), "[===========>]");
        assert_eq!(bar(256, 256), "[============]");
        assert_eq!(bar(0, 0), "[            ]", "the total is unknown");
    }

    #[test]
    fn the_rate_covers_only_the_last_seconds() {
        let start = Instant::now();
        let mut speed = Speed::default();
        let at = |seconds| start + Duration::from_secs(seconds);
        // Work done by an earlier attempt does not count toward the rate.
        assert_eq!(speed.update(at(0), 500), None);
        assert_eq!(speed.update(at(1), 500), Some(0.0));
        assert_eq!(speed.update(at(2), 520), Some(10.0));
        assert_eq!(speed.update(at(20), 520), Some(1.0), "it slows down");
        assert_eq!(speed.update(at(22), 540), Some(1.0), "the first seconds do not count any more");
    }
}
