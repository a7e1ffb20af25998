//! What a node looks after from time to time.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvcore::Event;
use kvcore::flow::Pressure;
use kvcore::message::DiskRoom;
use storage::{Database, DiskGuard};

use crate::core_handle::CoreHandle;
use crate::observability::log_once::LogOnce;
use crate::rate_limits::Limiter;
use crate::router::Router;
use crate::snapshot::SnapshotSource;
use crate::status::node_report::{Reporter, ReporterParts};

/// How often store and replicas are looked at.
const HOUSEKEEPING: Duration = Duration::from_secs(1);
/// How often it is looked how full the disk is: a fast one takes a hundred MiB in that time.
const DISK_POLL: Duration = Duration::from_millis(100);

/// Notices when the node is first ready, also if nobody probes it then.
pub(super) async fn await_readiness(router: Arc<Router>) {
    while router.ready().is_err() {
        tokio::time::sleep(HOUSEKEEPING).await;
    }
}

/// Tells the core how much room the disk has, and writes out what memory holds where that is scarce.
pub(super) async fn watch_disk(disk: Arc<DiskGuard>, database: Database, core: CoreHandle) {
    let checks = LogOnce::default();
    let mut told = DiskRoom::Enough;
    loop {
        let (disk, database) = (Arc::clone(&disk), database.clone());
        let look = move || {
            let room = disk.check(database.unflushed_bytes())?;
            if room != DiskRoom::Enough {
                database.free_log_files(disk.reserve() / 8, disk.space()?.available);
            }
            Ok::<_, std::io::Error>(room)
        };
        match tokio::task::spawn_blocking(look).await {
            Ok(Ok(room)) => {
                checks.succeeded(&());
                if room != told {
                    core.deliver(Event::DiskRoom(room)).await;
                    if room < told {
                        core.deliver(Event::RetryCopies).await;
                    }
                    told = room;
                }
            }
            Ok(Err(error)) if checks.failed((), &error.to_string()) => {
                tracing::warn!("cannot determine the free disk space: {error}");
            }
            Ok(Err(_known)) => {}
            Err(_interrupted) => return,
        }
        tokio::time::sleep(DISK_POLL).await;
    }
}

/// Tells the core how close the store is to stalling writes.
pub(super) async fn watch_pressure(database: Database, core: CoreHandle) {
    let mut told = Pressure::default();
    loop {
        let database = database.clone();
        let look = tokio::task::spawn_blocking(move || database.pressure().if_felt());
        let Ok(pressure) = look.await else { return };
        if std::mem::replace(&mut told, pressure) != pressure {
            core.deliver(Event::StorePressure(pressure)).await;
        }
        tokio::time::sleep(DISK_POLL).await;
    }
}

/// Looks at store and replicas from time to time.
pub(super) async fn keep_house(router: Arc<Router>, reporter: Reporter, snapshots: SnapshotSource) {
    let ReporterParts { core, database, .. } = reporter.parts().clone();
    loop {
        let store = database.clone();
        if tokio::task::spawn_blocking(move || store.publish_stats()).await.is_err() {
            return;
        }
        let now = core.summaries().await;
        reporter.note(now);
        snapshots.tidy();
        core.hint(Event::Misrouted { per_mille: router.take_misrouted_per_mille() });
        tokio::time::sleep(HOUSEKEEPING).await;
    }
}

/// Takes over what is limited, and this node's shares of the limits.
pub(super) async fn share_rate_limits(limiter: Limiter, router: Arc<Router>) {
    loop {
        if let Some(view) = router.view() {
            limiter.take_over(&view.state.rate_limits, view.state.nodes.len());
        }
        tokio::time::sleep(HOUSEKEEPING).await;
        let Some(asked) = limiter.asked() else { continue };
        // Without an answer the last shares hold.
        if let Ok(shares) = router.rate_shares(asked, Instant::now() + HOUSEKEEPING).await {
            limiter.take_shares(&shares);
        }
    }
}

/// How often the file is looked at that says where plans are held back.
#[cfg(feature = "faults")]
const HOLD_POLL: Duration = Duration::from_millis(20);

/// Holds plans back where a test's file says, as long as it says so.
#[cfg(feature = "faults")]
pub(super) async fn follow_hold(core: CoreHandle, file: std::path::PathBuf) {
    let mut last = None;
    loop {
        let text = tokio::fs::read_to_string(&file).await.unwrap_or_default();
        let hold = kvcore::faults::Hold::named(text.trim());
        if hold != last {
            core.deliver(Event::Hold(hold)).await;
            last = hold;
        }
        tokio::time::sleep(HOLD_POLL).await;
    }
}
