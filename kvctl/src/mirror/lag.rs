//! How far the mirror is behind, for people.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::output;

/// How often that is told.
const TELL_EVERY: Duration = Duration::from_secs(10);

/// How far the mirror was behind since that was last told.
#[derive(Debug)]
pub struct Lag {
    copied: usize,
    longest: Duration,
    tell_at: Instant,
}

impl Lag {
    /// Nothing is copied yet.
    pub fn new() -> Self {
        Self { copied: 0, longest: Duration::ZERO, tell_at: Instant::now() + TELL_EVERY }
    }

    /// So many keys were copied, of which the first one was heard of at this time.
    pub fn note(&mut self, copied: usize, since: Option<std::time::Instant>) {
        self.copied += copied;
        let behind = since.map(|since| since.elapsed()).unwrap_or_default();
        self.longest = self.longest.max(behind);
    }

    /// Waits until there is something to tell.
    pub async fn wait(&self) {
        sleep_until(self.tell_at).await;
    }

    /// Tells it.
    pub fn tell(&mut self) {
        let (copied, behind) = (self.copied as u64, self.longest.as_secs_f64());
        output::note(&match copied {
            0 => "following: up to date".to_owned(),
            copied => format!(
                "following: up to {behind:.1} s behind, {} replicated",
                output::count(copied, "change")
            ),
        });
        *self = Self::new();
    }
}
