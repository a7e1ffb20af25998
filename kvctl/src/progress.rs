//! How far long work is: on a terminal one line with a bar, the amount, the rate and the time left, which is gone
//! at the end; elsewhere a plain line from time to time.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::output::{amount, bytes, note, rate, span};
use crate::terminal;

/// How often the line is drawn. What ends sooner shows nothing.
const DRAW_EVERY: Duration = Duration::from_millis(200);
/// Without a terminal, a line is printed this often.
const TELL_EVERY: Duration = Duration::from_secs(10);
/// The rate is that of so long.
const RATE_OF: Duration = Duration::from_secs(10);
/// Characters of a bar between its ends.
const BAR_WIDTH: u64 = 12;

/// What is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Unit {
    /// What the work consists of, such as partitions.
    Pieces,
    Bytes,
    /// Seconds, which pass by themselves.
    Seconds,
}

/// What there is to do.
#[derive(Clone, Copy, Debug)]
struct Task {
    unit: Unit,
    /// How much there is; none if nobody knows.
    total: Option<u64>,
    /// What is done with it, such as `partitions read`.
    what: &'static str,
    /// Whether nothing is said without a terminal.
    is_quiet: bool,
}

/// What the command shares with the thread that draws.
#[derive(Debug, Default)]
struct Counts {
    done: AtomicU64,
    /// Replaces the task's total, unless it is 0.
    total: AtomicU64,
}

/// How far a command is, while this exists. Threads may share it.
#[derive(Debug)]
pub struct Progress {
    counts: Arc<Counts>,
    /// The thread that draws, which ends when the other end of its channel does.
    drawing: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl Progress {
    /// So many pieces are to be done; `what` says of what, and with what, such as `partitions read`.
    pub fn new(total: impl TryInto<u64>, what: &'static str) -> Self {
        let total = Some(count(total));
        Self::start(Task { unit: Unit::Pieces, total, what, is_quiet: false })
    }

    /// The same, with nothing to be said without a terminal.
    pub fn quiet(total: impl TryInto<u64>, what: &'static str) -> Self {
        let total = Some(count(total));
        Self::start(Task { unit: Unit::Pieces, total, what, is_quiet: true })
    }

    /// So many bytes are to be done, if that is known.
    pub fn of_bytes(total: Option<u64>, what: &'static str) -> Self {
        Self::start(Task { unit: Unit::Bytes, total, what, is_quiet: false })
    }

    /// Nobody knows how many pieces there are.
    pub fn without_end(what: &'static str) -> Self {
        Self::start(Task { unit: Unit::Pieces, total: None, what, is_quiet: false })
    }

    /// The work is over after some time.
    pub fn lasting(time: Duration, what: &'static str) -> Self {
        let total = Some(time.as_secs_f64().ceil() as u64);
        Self::start(Task { unit: Unit::Seconds, total, what, is_quiet: true })
    }

    fn start(task: Task) -> Self {
        let counts = Arc::<Counts>::default();
        let (working, has_ended) = mpsc::channel();
        let counted = Arc::clone(&counts);
        let thread = std::thread::Builder::new().name("progress".to_owned());
        // Without it the work goes on all the same.
        let drawing = thread.spawn(move || follow(task, &counted, &has_ended)).ok();
        Self { counts, drawing: drawing.map(|thread| (working, thread)) }
    }

    /// So much is done. What is said at once was done before, and does not count for the rate.
    pub fn set(&self, done: impl TryInto<u64>) {
        self.counts.done.store(count(done), Ordering::Relaxed);
    }

    /// Sets the total, for work whose size becomes known after it has started.
    pub fn set_total(&self, total: u64) {
        self.counts.total.store(total, Ordering::Relaxed);
    }

    /// So much more is done.
    pub fn add(&self, done: u64) {
        self.counts.done.fetch_add(done, Ordering::Relaxed);
    }

    /// Leaves nothing on the terminal, as dropping it does.
    pub fn end(self) {}
}

/// Lengths are counts, too.
fn count(number: impl TryInto<u64>) -> u64 {
    number.try_into().unwrap_or(u64::MAX)
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some((working, thread)) = self.drawing.take() {
            drop(working);
            // It has nothing to say, and whatever is printed next comes after its line was taken away.
            let _ = thread.join();
        }
    }
}

fn follow(mut task: Task, counts: &Counts, has_ended: &mpsc::Receiver<()>) {
    let is_drawn = terminal::has_last_line();
    let started = Instant::now();
    let (mut speed, mut told) = (Speed::default(), started);
    while has_ended.recv_timeout(DRAW_EVERY) == Err(RecvTimeoutError::Timeout) {
        let now = Instant::now();
        let done = match task.unit {
            Unit::Pieces | Unit::Bytes => counts.done.load(Ordering::Relaxed),
            Unit::Seconds => now.duration_since(started).as_secs(),
        };
        if let total @ 1.. = counts.total.load(Ordering::Relaxed) {
            task.total = Some(total);
        }
        let line = task.in_words(done, speed.after(now, done));
        if is_drawn {
            let bar = task.total.map(|total| format!("{} ", bar(done, total)));
            terminal::draw(&format!("{}{line}", bar.unwrap_or_default()));
        } else if !task.is_quiet && now.duration_since(told) >= TELL_EVERY {
            note(&line);
            told = now;
        }
    }
    terminal::draw("");
}

/// A bar of which a part is full, such as `[======>           ]`.
pub fn bar(done: u64, total: u64) -> String {
    let full = BAR_WIDTH * done.min(total) / total.max(1);
    let full = usize::try_from(full).unwrap_or_default();
    let head = if done < total { ">" } else { "" };
    format!("[{:<width$}]", "=".repeat(full) + head, width = BAR_WIDTH as usize)
}

impl Task {
    /// Such as `120 of 256 partitions read, 34/s, 4 s left`, once the rate is known.
    fn in_words(&self, done: u64, per_second: Option<f64>) -> String {
        let amount = match (self.unit, self.total) {
            (Unit::Bytes, Some(total)) => amount(done, total),
            (Unit::Bytes, None) => bytes(done),
            (Unit::Pieces | Unit::Seconds, Some(total)) => format!("{done} of {total}"),
            (Unit::Pieces | Unit::Seconds, None) => done.to_string(),
        };
        let mut text = format!("{amount} {}", self.what);
        let Some(per_second) = per_second else { return text };
        match self.unit {
            Unit::Pieces => text.push_str(&format!(", {}/s", rate(per_second))),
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

/// How fast something went lately.
#[derive(Debug, Default)]
struct Speed {
    /// When more was done than before, and how much.
    steps: VecDeque<(Instant, u64)>,
}

impl Speed {
    /// The rate now that so much is done; none before there is a second look. It falls while nothing goes on.
    fn after(&mut self, now: Instant, done: u64) -> Option<f64> {
        if self.steps.back().is_none_or(|(_, before)| *before < done) {
            self.steps.push_back((now, done));
        }
        // Steps that take longer than that have a rate as well.
        while self.steps.len() > 2 && now.duration_since(self.steps[1].0) >= RATE_OF {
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
        let (total, what, is_quiet) = (Some(256), "partitions read", false);
        let task = Task { unit: Unit::Pieces, total, what, is_quiet };
        assert_eq!(task.in_words(120, None), "120 of 256 partitions read");
        assert_eq!(task.in_words(120, Some(34.0)), "120 of 256 partitions read, 34/s, 4 s left");
        assert_eq!(task.in_words(120, Some(0.0)), "120 of 256 partitions read, 0/s");
        let task = Task { total: None, what: "keys deleted", ..task };
        assert_eq!(task.in_words(7000, Some(2.5)), "7000 keys deleted, 2.5/s");
        let task = Task { unit: Unit::Bytes, total: Some(3 << 20), what: "imported", is_quiet };
        assert_eq!(
            task.in_words(3 << 19, Some((1 << 19) as f64)),
            "1.50 of 3.00 MiB imported, 512.00 KiB/s, 3 s left"
        );
        let task = Task { unit: Unit::Seconds, total: Some(10), what: "s measured", is_quiet };
        assert_eq!(task.in_words(4, Some(1.0)), "4 of 10 s measured, 6 s left");
    }

    #[test]
    fn a_bar_is_full_at_the_end_and_not_before() {
        assert_eq!(bar(0, 256), "[>           ]");
        assert_eq!(bar(128, 256), "[======>     ]");
        assert_eq!(bar(255, 256), "[===========>]");
        assert_eq!(bar(256, 256), "[============]");
        assert_eq!(bar(0, 0), "[            ]", "nobody knows yet");
    }

    #[test]
    fn the_rate_is_that_of_the_last_seconds() {
        let (start, mut speed) = (Instant::now(), Speed::default());
        let at = |seconds| start + Duration::from_secs(seconds);
        // What an earlier attempt has done is no speed of this one.
        assert_eq!(speed.after(at(0), 500), None);
        assert_eq!(speed.after(at(1), 500), Some(0.0));
        assert_eq!(speed.after(at(2), 520), Some(10.0));
        assert_eq!(speed.after(at(20), 520), Some(1.0), "it slows down");
        assert_eq!(speed.after(at(22), 540), Some(1.0), "the first seconds do not count any more");
    }
}
