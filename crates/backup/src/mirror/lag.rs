//! Tracks the replication lag and reports it periodically.
//!
//! The lag is measured from the last confirmation by the source's leaders. A silent source never
//! counts as up to date.

use std::pin::Pin;
use std::time::Duration;

use kvapi::words;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::Observer;

const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// The mirror reports itself as up to date only if the last confirmation is more recent than this.
pub const UP_TO_DATE_AGE_MAX: Duration = Duration::from_secs(6);

/// How long a due report waits for the changes that are being copied.
const STALLED_AFTER: Duration = Duration::from_secs(2);

/// The replication lag since the last report.
#[derive(Debug)]
pub struct Lag {
    /// What the reports are about.
    subject: &'static str,
    copied: u64,
    /// The longest delay of a copied change. `None` if any delay has no known bound.
    longest: Option<Duration>,
    /// All writes that were acknowledged before this time are copied.
    complete_at: Option<std::time::Instant>,
    report_at: Instant,
}

impl Lag {
    pub fn new() -> Self {
        Self {
            subject: "following",
            copied: 0,
            longest: Some(Duration::ZERO),
            complete_at: None,
            report_at: Instant::now() + REPORT_INTERVAL,
        }
    }

    /// Tracks the lag of a part of the data, which says nothing about the whole destination.
    pub fn during_comparison() -> Self {
        Self { subject: "new changes during the comparison", ..Self::new() }
    }

    /// Records copied changes. None of them was acknowledged before `since`, and all writes
    /// acknowledged before `complete_at` are now copied.
    pub fn record(
        &mut self,
        copied: usize,
        since: Option<std::time::Instant>,
        complete_at: Option<std::time::Instant>,
    ) {
        self.complete_at = complete_at;
        if copied > 0 {
            self.copied += copied as u64;
            self.longest =
                self.longest.zip(since).map(|(longest, since)| longest.max(since.elapsed()));
        }
    }

    /// Waits until a report is due.
    pub async fn wait(&self) {
        sleep_until(self.report_at).await;
    }

    /// Runs `work`, which may wait for a cluster, and keeps reporting the lag meanwhile.
    pub async fn report_during<T>(
        &mut self,
        mut work: Pin<Box<impl Future<Output = T>>>,
        observer: &dyn Observer,
    ) -> T {
        loop {
            let due = self.report_at.max(Instant::now() + STALLED_AFTER);
            if let Ok(done) = timeout_at(due, &mut work).await {
                return done;
            }
            let lag = match self.complete_at {
                Some(at) => format!("up to {:.1} s behind", at.elapsed().as_secs_f64()),
                None => "lag unknown".to_owned(),
            };
            observer.note(&format!("{}: {lag}, still copying", self.subject));
            self.report_at = Instant::now() + REPORT_INTERVAL;
        }
    }

    /// Describes the lag, and starts a new interval. `age` and `problem` come from the watch, whose
    /// changes must all have been copied.
    pub fn take_report(&mut self, age: Option<Duration>, problem: Option<String>) -> String {
        let next = Self { subject: self.subject, complete_at: self.complete_at, ..Self::new() };
        let Self { subject, copied, longest, .. } = std::mem::replace(self, next);
        let seconds = |time: Duration| format!("{:.1} s", time.as_secs_f64());
        let lag = match (age, longest) {
            (Some(age), _) if problem.is_none() && copied == 0 && age < UP_TO_DATE_AGE_MAX => {
                return format!("{subject}: up to date as of {} ago", seconds(age));
            }
            (Some(age), Some(longest)) => format!("up to {} behind", seconds(age.max(longest))),
            (Some(age), None) => format!("catching up, now up to {} behind", seconds(age)),
            (None, _) => "lag unknown".to_owned(),
        };
        let cause = match (problem, age) {
            (Some(problem), _) => format!("; in the source, {problem}"),
            (None, None) => "; the source has confirmed nothing yet".to_owned(),
            (None, Some(_)) => String::new(),
        };
        format!("{subject}: {lag}, {} replicated{cause}", words::count(copied, "change"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_quiet_mirror_is_up_to_date_only_with_a_recent_confirmation() {
        let report = |age: Option<u64>, problem: Option<&str>| {
            Lag::new().take_report(age.map(Duration::from_secs), problem.map(str::to_owned))
        };
        assert_eq!(report(Some(1), None), "following: up to date as of 1.0 s ago");
        assert_eq!(report(Some(40), None), "following: up to 40.0 s behind, 0 changes replicated");
        assert!(report(None, None).starts_with("following: lag unknown"));
        assert!(
            report(Some(5), Some("no leader")).ends_with("replicated; in the source, no leader")
        );
    }
}
