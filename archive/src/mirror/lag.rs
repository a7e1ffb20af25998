//! Tracks the replication lag and reports it periodically.

use std::time::Duration;

use kvapi::words;
use tokio::time::{Instant, sleep_until};

/// How often that is told.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// How far the mirror was behind since that was last told.
#[derive(Debug)]
pub struct Lag {
    copied: usize,
    longest: Duration,
    report_at: Instant,
}

impl Lag {
    /// Nothing is copied yet.
    pub fn new() -> Self {
        Self { copied: 0, longest: Duration::ZERO, report_at: Instant::now() + REPORT_INTERVAL }
    }

    /// So many keys were copied, of which the first one was heard of at this time.
    pub fn note(&mut self, copied: usize, since: Option<std::time::Instant>) {
        self.copied += copied;
        let behind = since.map(|since| since.elapsed()).unwrap_or_default();
        self.longest = self.longest.max(behind);
    }

    /// Waits until there is something to tell.
    pub async fn wait(&self) {
        sleep_until(self.report_at).await;
    }

    /// Describes the lag, and starts a new interval.
    pub fn take_report(&mut self) -> String {
        let (copied, behind) = (self.copied as u64, self.longest.as_secs_f64());
        *self = Self::new();
        match copied {
            0 => "following: up to date".to_owned(),
            copied => format!(
                "following: up to {behind:.1} s behind, {} replicated",
                words::count(copied, "change")
            ),
        }
    }
}
