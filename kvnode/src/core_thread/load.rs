//! Reports this node's flow control state in metrics and in the log.

use std::time::{Duration, Instant};

use kvcore::flow::{Limit, Load, Pace};
use metrics::{counter, gauge};

/// Write pressure fluctuates under heavy load, so it is logged at most this often.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Reports the node's load.
#[derive(Debug)]
pub(super) struct LoadReport {
    /// The last pace that was logged, and when.
    logged: (Pace, Option<Instant>),
}

impl LoadReport {
    pub fn new() -> Self {
        for limit in Limit::ALL {
            counter!("ringkv_writes_throttled_total", "limit" => limit.name()).increment(0);
        }
        let mut report = Self { logged: (Pace::KeepsUp, None) };
        report.changed(Load::default());
        report
    }

    pub fn changed(&mut self, load: Load) {
        for limit in Limit::ALL {
            let per_mille = if limit == load.pressure.limit { load.pressure.per_mille } else { 0 };
            gauge!("ringkv_write_pressure_ratio", "limit" => limit.name())
                .set(f64::from(per_mille) / 1000.0);
        }
        gauge!("ringkv_refusing_entries").set(u8::from(load.rejects_entries()));
        let (logged, at) = self.logged;
        let limit = load.pressure.limit;
        let is_due = at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL);
        match (logged, load.pace) {
            (Pace::KeepsUp | Pace::Strained, Pace::Behind) => {
                tracing::warn!(
                    "this node is overloaded and accepts no writes until it recovers: {limit}"
                );
            }
            (Pace::KeepsUp, Pace::Strained) if is_due && load.pressure.per_mille > 0 => {
                tracing::warn!("this node is under write pressure: {limit}");
            }
            (Pace::Strained | Pace::Behind, Pace::KeepsUp) => {
                tracing::info!("this node is no longer under write pressure");
            }
            _ => return,
        }
        self.logged = (load.pace, Some(Instant::now()));
    }

    /// Counts a throttled write.
    pub fn rejected(limit: Limit) {
        counter!("ringkv_writes_throttled_total", "limit" => limit.name()).increment(1);
    }
}
