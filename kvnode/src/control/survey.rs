//! How long a request waits for the responses of all nodes.

use std::time::{Duration, Instant};

use kvcore::report::Reports;

use crate::service::AdminService;

/// The delay that a hung node causes at the default election timeout. A dead node causes none.
pub const TIMEOUT: Duration = Duration::from_secs(1);

/// Collects the reports of the nodes that respond in time.
pub async fn reports(service: &dyn AdminService, request_deadline: Instant) -> Reports {
    service.reports(true, deadline(service, request_deadline)).await
}

/// Returns when a survey that starts now gives up on a node.
///
/// A node that misses it is shown as down, so the timeout grows with the election timeout.
pub fn deadline(service: &dyn AdminService, request_deadline: Instant) -> Instant {
    let now = Instant::now();
    let scaled = service.views().scaled(TIMEOUT);

    // The request must succeed even if a node hangs. It may need two surveys, and clients try
    // another node after half of their timeout.
    let available = request_deadline.saturating_duration_since(now) / 4;
    now + scaled.min(available).max(TIMEOUT)
}
