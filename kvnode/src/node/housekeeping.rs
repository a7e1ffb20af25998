//! A node's periodic background tasks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvcore::Event;
use kvcore::flow::Pressure;
use kvcore::flow::log_space::DiskHeadroom;
use kvcore::message::DiskRoom;
use metrics::{counter, gauge};
use storage::snapshot::Snapshots;
use storage::{Database, DiskGuard, WriteMeter};
use tokio::sync::watch;

use crate::core_handle::{Activity, CoreHandle};
use crate::observability::log_once::LogOnce;
use crate::rate_limits::Limiter;
use crate::router::Router;
use crate::runtime::clock::next_second;
use crate::runtime::memory::{Memory, Purpose};
use crate::snapshot::SnapshotSource;
use crate::status::node_report::{Reporter, ReporterParts};

/// Interval for checking the store and the replicas.
const HOUSEKEEPING: Duration = Duration::from_secs(1);
/// While all replicas are idle, they are summarized only this often. A node may have thousands.
const SUMMARIES_AGE_MAX: Duration = Duration::from_secs(10);
/// Interval for checking the free disk space. A fast disk writes 100 MiB in this time.
const DISK_POLL: Duration = Duration::from_millis(100);
/// The free space is reported to the core again when it has changed by more than 1/32.
const HEADROOM_STEP_ONE_IN: u64 = 32;

/// Polls readiness, so that the node records when it first becomes ready even if no probe arrives.
pub(super) async fn await_readiness(router: Arc<Router>) {
    while router.ready().is_err() {
        tokio::time::sleep(HOUSEKEEPING).await;
    }
}

/// Reports the free disk space to the core. If it is scarce, flushes the memtables and drops idle snapshots.
pub(super) async fn watch_disk(
    disk: Arc<DiskGuard>,
    database: Database,
    offers: Snapshots,
    core: CoreHandle,
    mut synced: watch::Receiver<()>,
) {
    let checks = LogOnce::default();
    let mut told = DiskRoom::Enough;
    let mut told_spare = None;
    loop {
        let (disk, database, offers) = (Arc::clone(&disk), database.clone(), offers.clone());
        let look = move || {
            let unflushed = database.unflushed_bytes();
            let (room, headroom) = (disk.check(unflushed)?, disk.headroom(unflushed)?);
            if database.is_short_of_space() {
                drop_idle_snapshots(&offers, room, headroom);
            }
            if room != DiskRoom::Enough {
                database.free_log_files(disk.reserve() / 8, disk.space()?.available);
            } else {
                database.flush_early(headroom.wal_budget());
            }
            Ok::<_, std::io::Error>((room, headroom))
        };
        match tokio::task::spawn_blocking(look).await {
            Ok(Ok((room, headroom))) => {
                checks.succeeded(&());
                report_headroom(headroom, &mut told_spare, &core).await;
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
        pause(&mut synced, told == DiskRoom::Enough).await;
    }
}

fn drop_idle_snapshots(offers: &Snapshots, room: DiskRoom, headroom: DiskHeadroom) {
    let mut dropped = offers.discard_idle(headroom.idle_snapshot_budget(), Instant::now());
    if room != DiskRoom::Enough {
        dropped += offers.discard_abandoned(Instant::now());
    }
    if dropped > 0 {
        counter!("ringkv_snapshots_dropped_total").increment(dropped as u64);
        tracing::info!(
            dropped,
            "dropped idle snapshots to reclaim disk space; their transfers will be retried"
        );
    }
}

async fn report_headroom(headroom: DiskHeadroom, reported: &mut Option<u64>, core: &CoreHandle) {
    let spare = headroom.spare_bytes;
    if reported.is_none_or(|it| it.abs_diff(spare) > it / HEADROOM_STEP_ONE_IN) {
        *reported = Some(spare);
        gauge!("ringkv_log_retained_limit_bytes").set(headroom.log_budget() as f64);
        core.deliver(Event::DiskHeadroom(headroom)).await;
    }
}

/// Reports to the core how close the store is to stalling writes. Paces space reclamation while there is no write or disk pressure.
pub(super) async fn watch_pressure(
    disk: Arc<DiskGuard>,
    database: Database,
    core: CoreHandle,
    mut synced: watch::Receiver<()>,
) {
    let mut told = Pressure::default();
    let mut writes = WriteMeter::default();
    loop {
        let is_heavy = writes.sample(&database, Instant::now());
        let (database, disk) = (database.clone(), Arc::clone(&disk));
        let may_wait = told == Pressure::default() && disk.room() == DiskRoom::Enough;
        let rate = core.pacer().share().filter(|_| may_wait);
        let look = move || {
            // `watch_disk` reports errors.
            let headroom = is_heavy.then(|| disk.headroom(database.unflushed_bytes()).ok());
            let of_disk = headroom.flatten().map(DiskHeadroom::write_pressure);
            let pressure = database.pressure().if_felt().max(of_disk.unwrap_or_default());
            (pressure, database.pace_reclaiming(rate))
        };
        let Ok((pressure, paced)) = tokio::task::spawn_blocking(look).await else { return };
        if paced > 0 {
            // The store has already throttled itself.
            let _ = core.pacer().charge(paced);
        }
        if std::mem::replace(&mut told, pressure) != pressure {
            core.deliver(Event::StorePressure(pressure)).await;
        }
        pause(&mut synced, told == Pressure::default() && paced == 0).await;
    }
}

/// Waits until the next check of the store: up to a second while the store is healthy and nothing is written.
async fn pause(synced: &mut watch::Receiver<()>, is_well: bool) {
    if is_well && synced.has_changed().is_ok_and(|has_changed| !has_changed) {
        tokio::select! {
            () = next_second() => return,
            _ = synced.changed() => {}
        }
    }
    synced.mark_unchanged();
    tokio::time::sleep(DISK_POLL).await;
}

/// Publishes metrics, refreshes replica summaries and expires idle transfers and listings, once a second.
pub(super) async fn keep_house(router: Arc<Router>, reporter: Reporter, snapshots: SnapshotSource) {
    let ReporterParts { core, database, .. } = reporter.parts().clone();
    let mut noted = (None, Instant::now());
    loop {
        let store = database.clone();
        if tokio::task::spawn_blocking(move || store.publish_stats()).await.is_err() {
            return;
        }
        let Activity { busy_turns, awake, retained_log_bytes } = core.activity().await;
        gauge!("ringkv_log_retained_bytes").set(retained_log_bytes as f64);
        publish_memory(core.memory());
        gauge!("ringkv_replicas_awake").set(awake as f64);
        if noted.0 != Some(busy_turns) || noted.1.elapsed() >= SUMMARIES_AGE_MAX {
            noted = (Some(busy_turns), Instant::now());
            reporter.note_summaries(core.summaries().await);
        }
        reporter.note_requests();
        snapshots.tidy();
        router.store().listings.tidy();
        core.hint(Event::Misrouted { per_mille: router.take_misrouted_per_mille() });
        next_second().await;
    }
}

fn publish_memory(memory: &Memory) {
    for purpose in Purpose::ALL {
        let (pool, name) = (memory.pool(purpose), purpose.name());
        gauge!("ringkv_memory_used_bytes", "pool" => name).set(pool.used() as f64);
        gauge!("ringkv_memory_limit_bytes", "pool" => name).set(pool.limit() as f64);
    }
}

/// Updates the limiter with the cluster's rate limits and this node's shares of them.
pub(super) async fn share_rate_limits(limiter: Limiter, router: Arc<Router>) {
    loop {
        if let Some(view) = router.view() {
            limiter.take_over(&view.state.rate_limits, view.state.nodes.len());
        }
        next_second().await;
        let Some(asked) = limiter.asked() else { continue };
        // Without a response, the previous shares stay in effect.
        if let Ok(shares) = router.rate_shares(asked, Instant::now() + HOUSEKEEPING).await {
            limiter.take_shares(&shares);
        }
    }
}

/// Interval for reading the hold file.
#[cfg(feature = "faults")]
const HOLD_POLL: Duration = Duration::from_millis(20);

/// Holds plans at the stage that a test's file names, for as long as the file names it.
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
