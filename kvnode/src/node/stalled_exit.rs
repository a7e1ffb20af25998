//! Ends a process that stays stalled while its peers work, so that a supervisor can restart or move it.

use std::time::{Duration, Instant};

use kvcore::decisions::stalled_exit::peers_serve_without;
use kvcore::health::Sickness;

use crate::runtime::clock::next_second;
use crate::runtime::listen;
use crate::status::node_report::{Reporter, ReporterParts};

/// The number of intervals into which the timeout is divided. Checks are counted instead of timed, so
/// that a paused machine does not use up the timeout.
const INTERVALS: u32 = 5;
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn exit_if_stalled(reporter: Reporter, timeout: Duration) {
    let ReporterParts { core, local, .. } = reporter.parts();
    let stall = || core.health().stall().filter(|it| it.stops_replication());
    let mut confirmed = 0;
    loop {
        let Some(view) = stall().and_then(|_| local.view().load()) else {
            confirmed = 0;
            next_second().await;
            continue;
        };
        let reports = reporter.all(&view, Instant::now() + REPORT_TIMEOUT).await;
        confirmed =
            if peers_serve_without(&view.state, local.id(), &reports) { confirmed + 1 } else { 0 };
        if let Some(stall) = stall().filter(|_| confirmed > INTERVALS) {
            storage::flush_log_and_print(Some(format!(
                "stopping after stall_timeout: {}, and other nodes serve this node's partitions. \
                 Start the node again once the disk works, or replace it with `kvctl replace`",
                Sickness::Stalled(stall)
            )));
            listen::disconnect_all();
            storage::exit(storage::EXIT_STORE_FAILED);
        }
        // Any progress in between restarts the count.
        let next_check = Instant::now() + timeout / INTERVALS;
        while stall().is_some() && Instant::now() < next_check {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}
