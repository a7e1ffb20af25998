//! Finds a connection whose unread responses hold memory that other requests wait for.

use tokio::time::{Instant, sleep};

use super::app::App;
use super::watchdog::Activity;
use crate::frontend::limits::LARGE_RESPONSE_BYTES;
use crate::frontend::quotas::ConnectionQuotas;
use crate::frontend::reading::Progress;

/// Returns when the connection should be closed. Starts no timer until the connection has a large
/// response.
pub async fn stalled(app: &App, activity: &Activity, quotas: &ConnectionQuotas) {
    loop {
        activity.large_response.notified().await;
        let mut progress = Progress::starting_at(activity.bytes_written());
        let mut holding_since = Instant::now();

        loop {
            sleep(Progress::CHECK_INTERVAL).await;
            let is_blocked = activity.is_write_blocked();
            if !is_blocked && quotas.response_bytes() == 0 {
                break;
            }

            let is_stalled = progress.is_stalled(activity.bytes_written());
            if !is_stalled || quotas.response_bytes() < LARGE_RESPONSE_BYTES {
                holding_since = Instant::now();
            }

            // An HTTP/2 client can also stall by not opening its flow control window. An open
            // request may hold the memory instead, but only until it times out.
            let may_be_executing = activity.has_open_requests()
                && holding_since.elapsed() < app.limits().request_timeout;
            let waits_for_client = is_blocked || !may_be_executing;

            let responses = &quotas.get().unwrap_or(app.quotas()).responses;
            if is_stalled && waits_for_client && responses.is_contended() {
                return;
            }
        }
    }
}
