//! Waits between the comparisons of a file with its cluster, and says what for.

use std::time::{Duration, Instant};

use crate::exit::{Exit, Failure};
use crate::output::note;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The minimum interval between two lines about progress.
const PRINT_INTERVAL: Duration = Duration::from_secs(2);

/// Limits how long a command waits without progress.
#[derive(Debug)]
pub struct Waiting {
    timeout: Duration,
    progressed_at: Instant,
    printed: Option<(String, Instant)>,
}

impl Waiting {
    pub fn new(timeout: Duration) -> Self {
        Self { timeout, progressed_at: Instant::now(), printed: None }
    }

    /// Restarts the timeout.
    pub fn record_progress(&mut self) {
        self.progressed_at = Instant::now();
    }

    /// Pauses for work that is in progress, which may take any time.
    pub async fn for_progress(&mut self, line: String) {
        self.record_progress();
        self.pause(line).await;
    }

    /// Pauses for an obstacle to go away, or returns it once the timeout has passed.
    pub async fn for_obstacle(&mut self, obstacle: Failure) -> Result<(), Failure> {
        if self.progressed_at.elapsed() >= self.timeout {
            return Err(obstacle);
        }
        self.pause(format!("waiting: {}", obstacle.message)).await;
        Ok(())
    }

    /// Repeats a request while the cluster is unavailable.
    pub async fn retry<T>(
        &mut self,
        request: impl AsyncFn() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        loop {
            match request().await {
                Err(failure) if matches!(failure.exit, Exit::Unreachable | Exit::Unknown) => {
                    self.for_obstacle(failure).await?;
                }
                outcome => return outcome,
            }
        }
    }

    async fn pause(&mut self, line: String) {
        let is_due =
            |(last, at): &(String, Instant)| *last != line && at.elapsed() >= PRINT_INTERVAL;
        if self.printed.as_ref().is_none_or(is_due) {
            note(&line);
            self.printed = Some((line, Instant::now()));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
