//! A node's periodic background tasks.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvadmin::status::{outpaced, stalls};
use kvapi::alarms::AlarmKind;
use kvcore::Event;
use kvcore::flow::Pressure;
use kvcore::flow::log_space::DiskHeadroom;
use kvcore::message::FreeSpace;
use kvcore::settings::ELECTION_TIMEOUT;
use metrics::{counter, gauge};
use storage::snapshot::Snapshots;
use storage::{Database, DiskGuard, WriteMeter};
use tokio::sync::watch;

use super::time::{self, SkewAlarm};
use crate::admission::{Admission, Timing};
use crate::core_handle::groups::GroupTable;
use crate::core_handle::space_lease::DiskSample;
use crate::core_handle::{Activity, CoreHandle, KeptCuts};
use crate::observability::log_once::LogOnce;
use crate::rate_limits::Limiter;
use crate::router::Router;
use crate::runtime::clock::next_second;
use crate::runtime::memory::{Memory, Purpose};
use crate::snapshot::SnapshotSource;
use crate::status::node_report::{Reporter, ReporterParts};
use crate::view::ViewHandle;

/// Interval for checking the store and the replicas.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(1);
/// While all replicas are idle, they are summarized only this often. A node may have thousands.
const SUMMARIES_AGE_MAX: Duration = Duration::from_secs(10);
/// Interval for checking the free disk space. A fast disk writes 100 MiB in this time.
const DISK_POLL: Duration = Duration::from_millis(100);
/// The free space is reported to the core again when it has changed by more than 1/32.
const HEADROOM_STEP_DIVISOR: u64 = 32;

/// Polls readiness, so that the node records when it first becomes ready even if no probe arrives.
pub(super) async fn await_readiness(router: Arc<Router>) {
    while router.ready().is_err() {
        tokio::time::sleep(HOUSEKEEPING_INTERVAL).await;
    }
}

/// Reports the free disk space to the core. If it is scarce, flushes the memtables and drops idle
/// snapshots.
pub(super) async fn watch_disk(
    disk: Arc<DiskGuard>,
    database: Database,
    snapshots: Snapshots,
    core: CoreHandle,
    mut synced: watch::Receiver<()>,
) {
    let checks = LogOnce::default();
    let mut reported = FreeSpace::Enough;
    let mut reported_spare = None;

    loop {
        let disk = Arc::clone(&disk);
        let database = database.clone();
        let snapshots = snapshots.clone();
        let cuts = core.cuts().clone();
        let check = move || {
            let unflushed = database.unflushed_bytes();
            let free_space = disk.check(unflushed)?;
            let headroom = disk.headroom(unflushed)?;
            cuts.set_spare_bytes(headroom.spare_bytes);

            if cuts.has_leases() {
                let free_bytes = disk.space()?.available;
                let written_bytes = database.written_bytes();
                drop_cuts(&cuts, DiskSample { free_bytes, headroom, written_bytes });
            }

            if database.is_repair_delayed() {
                release_damaged_files(&cuts, &snapshots);
            }

            if database.is_short_of_space() {
                drop_idle_snapshots(&snapshots, free_space, headroom);
            }

            if free_space != FreeSpace::Enough {
                database.free_log_files(disk.reserve() / 8, disk.space()?.available);
            } else {
                database.flush_early(headroom.wal_budget());
            }
            Ok::<_, std::io::Error>((free_space, headroom))
        };

        match tokio::task::spawn_blocking(check).await {
            Ok(Ok((free_space, headroom))) => {
                checks.succeeded(&());
                report_headroom(headroom, &mut reported_spare, &core).await;
                if free_space != reported {
                    core.deliver(Event::FreeSpace(free_space)).await;
                    if free_space < reported {
                        core.deliver(Event::RetryTransfers).await;
                    }
                    reported = free_space;
                }
            }
            Ok(Err(error)) if checks.failed((), &error.to_string()) => {
                tracing::warn!("cannot determine the free disk space: {error}");
            }
            Ok(Err(_known)) => {}
            Err(_interrupted) => return,
        }
        pause(&mut synced, reported == FreeSpace::Enough).await;
    }
}

/// Drops the cuts that are idle, or that keep too much data on disk.
fn drop_cuts(cuts: &KeptCuts, disk: DiskSample) {
    for (cut, reason) in cuts.to_drop(disk) {
        cuts.release(cut);
        tracing::warn!(%cut, "dropped the cut of a backup, because {reason}");
    }
}

/// Drops the cuts and the idle snapshots that keep a damaged file from being removed.
fn release_damaged_files(cuts: &KeptCuts, snapshots: &Snapshots) {
    for cut in cuts.delaying_repair() {
        cuts.release(cut);
        tracing::warn!(%cut, "dropped the cut of a backup, because it keeps a damaged file");
    }

    let dropped = snapshots.discard_delaying_repair(Instant::now());
    counter!("ringkv_snapshots_dropped_total").increment(dropped as u64);
}

fn drop_idle_snapshots(snapshots: &Snapshots, free_space: FreeSpace, headroom: DiskHeadroom) {
    let mut dropped = snapshots.discard_idle(headroom.idle_snapshot_budget(), Instant::now());
    if free_space != FreeSpace::Enough {
        dropped += snapshots.discard_abandoned(Instant::now());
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
    if reported.is_none_or(|it| it.abs_diff(spare) > it / HEADROOM_STEP_DIVISOR) {
        *reported = Some(spare);
        gauge!("ringkv_log_retained_limit_bytes").set(headroom.log_budget() as f64);
        core.deliver(Event::DiskHeadroom(headroom)).await;
    }
}

/// Reports to the core how close the store is to stalling writes. Paces space reclamation while
/// there is no write or disk pressure.
pub(super) async fn watch_pressure(
    disk: Arc<DiskGuard>,
    database: Database,
    core: CoreHandle,
    mut synced: watch::Receiver<()>,
) {
    let mut reported = Pressure::default();
    let mut writes = WriteMeter::default();

    loop {
        let is_heavy = writes.sample(&database, Instant::now());
        let database = database.clone();
        let disk = Arc::clone(&disk);
        let may_wait = reported == Pressure::default() && disk.free_space() == FreeSpace::Enough;
        let rate = core.pacer().share().filter(|_| may_wait);

        let check = move || {
            // `watch_disk` reports errors.
            let headroom = is_heavy.then(|| disk.headroom(database.unflushed_bytes()).ok());
            let of_disk = headroom.flatten().map(DiskHeadroom::write_pressure);
            let pressure = database.pressure().if_significant().max(of_disk.unwrap_or_default());
            (pressure, database.pace_reclaiming(rate))
        };

        let Ok((pressure, paced)) = tokio::task::spawn_blocking(check).await else { return };
        if paced > 0 {
            // The store has already throttled itself.
            let _ = core.pacer().charge(paced);
        }

        if pressure != reported {
            reported = pressure;
            core.deliver(Event::StorePressure(pressure)).await;
        }
        pause(&mut synced, reported == Pressure::default() && paced == 0).await;
    }
}

/// Waits until the next check of the store: up to a second while the store is healthy and nothing
/// is written.
async fn pause(synced: &mut watch::Receiver<()>, is_healthy: bool) {
    if is_healthy && synced.has_changed().is_ok_and(|has_changed| !has_changed) {
        tokio::select! {
            () = next_second() => return,
            _ = synced.changed() => {}
        }
    }
    synced.mark_unchanged();
    tokio::time::sleep(DISK_POLL).await;
}

/// Publishes metrics, refreshes replica summaries and expires idle transfers and listings, once a
/// second.
pub(super) async fn run_housekeeping(
    router: Arc<Router>,
    reporter: Reporter,
    snapshots: SnapshotSource,
) {
    let ReporterParts { core, database, alarms, .. } = reporter.parts().clone();
    let mut summarized_turns = None;
    let mut summarized_at = Instant::now();
    let mut skew = SkewAlarm::default();

    loop {
        let store = database.clone();
        if tokio::task::spawn_blocking(move || store.publish_stats()).await.is_err() {
            return;
        }

        let Activity { busy_turns, awake, retained_log_bytes } = core.activity().await;
        gauge!("ringkv_log_retained_bytes").set(retained_log_bytes as f64);
        publish_memory(core.memory());
        gauge!("ringkv_backup_cuts_kept").set(core.cuts().count() as f64);

        let age = |began_ms| (router.clock_ms().saturating_sub(began_ms) / 1000) as f64;
        if let Some(began_ms) = router.view().and_then(|view| view.state.backed_up_ms()) {
            gauge!("ringkv_backup_age_seconds").set(age(began_ms));
        }
        if let Some(began_ms) = router.view().and_then(|view| view.state.last_point_ms) {
            gauge!("ringkv_recovery_point_age_seconds").set(age(began_ms));
        }
        gauge!("ringkv_replicas_awake").set(awake as f64);

        if summarized_turns != Some(busy_turns) || summarized_at.elapsed() >= SUMMARIES_AGE_MAX {
            summarized_turns = Some(busy_turns);
            summarized_at = Instant::now();
            reporter.note_summaries(core.summaries().await);
            super::backlogs::publish(&reporter.summaries(), &alarms);
            let stalled =
                router.view().and_then(|view| stalls::alarm(&view, &reporter.summaries()));
            alarms.set_and_log(AlarmKind::MoveStalled, stalled);
            let outpaced =
                router.view().and_then(|view| outpaced::alarm(&view, &reporter.summaries()));
            alarms.set_and_log(AlarmKind::ReplicaOutpaced, outpaced);
            let gap = time::gap_alarm(&reporter.summaries(), router.clock_ms());
            alarms.set_and_log(AlarmKind::TtlsExtended, gap);
        }
        let skew_ms = router.store().clock.skew_ms();
        alarms.set_and_log(AlarmKind::ClockSkew, skew.update(skew_ms, Instant::now()));
        alarms.set_and_log(AlarmKind::LeaderChurn, churn_alarm(&router.store().groups));
        reporter.note_requests();

        if let Some(view) = router.view() {
            let tokens = &view.state.access_tokens.by_id;
            let meters = &router.store().activity.tokens;
            meters.tick(Instant::now(), |id| tokens.contains_key(&id));
            meters.note_nodes(&view.state);

            let returning = reporter.parts().local.admissions().returning_nodes(&view);
            alarms.set_and_log(AlarmKind::EvictedNodeReturns, returning);
        }
        snapshots.expire_idle();
        router.store().scans.remove_expired_cursors();
        core.try_deliver(Event::Misrouted { per_mille: router.take_misrouted_per_mille() });
        next_second().await;
    }
}

fn churn_alarm(groups: &GroupTable) -> Option<String> {
    let now = Instant::now();
    let has_churn = groups.load().local().any(|(_, group, _)| group.churn.is_steady(now));

    let text =
        "leaders keep changing: look for a flaky network or paused nodes with `kvctl events`";
    has_churn.then(|| text.to_owned())
}

fn publish_memory(memory: &Memory) {
    for purpose in Purpose::ALL {
        let pool = memory.pool(purpose);
        let name = purpose.name();
        gauge!("ringkv_memory_used_bytes", "pool" => name).set(pool.used() as f64);
        gauge!("ringkv_memory_limit_bytes", "pool" => name).set(pool.limit() as f64);
    }
}

/// Tells the admission how long a commit takes on this cluster's disks and links.
pub(super) async fn tick_admission(admission: Admission, core: CoreHandle, view: ViewHandle) {
    /// Busier threads inflate the measurements, and the admission would then let their queues grow.
    const TURN_WAIT_MAX: Duration = Duration::from_millis(10);
    /// Round trips stay inflated for a few seconds.
    const SAMPLES: usize = 6;

    let mut round_trips = VecDeque::new();
    let mut commit = Duration::ZERO;
    loop {
        let measured = core.health().measurements();
        if measured.turn <= Some(TURN_WAIT_MAX)
            && let Some(sync) = measured.sync
        {
            let round_trip = core.stats().await.slowest_link.map(|(_, round_trip)| round_trip);
            round_trips.truncate(SAMPLES - 1);
            round_trips.push_front(round_trip.unwrap_or_default());
            commit = sync + round_trips.iter().min().copied().unwrap_or_default();
        }

        admission.tick(Timing { commit, election_timeout: view.scaled(ELECTION_TIMEOUT) });
        gauge!("ringkv_admission_waiting").set(admission.waiting() as f64);

        next_second().await;
    }
}

/// Updates the limiter with the cluster's rate limits and this node's shares of them.
pub(super) async fn share_rate_limits(limiter: Limiter, router: Arc<Router>) {
    loop {
        if let Some(view) = router.view() {
            limiter.set_limits(&view.state.rate_limits, view.state.nodes.len());
        }
        next_second().await;
        let Some(demand) = limiter.demand() else { continue };
        // Without a response, the previous shares stay in effect.
        if let Ok(shares) = router.rate_shares(demand, Instant::now() + HOUSEKEEPING_INTERVAL).await
        {
            limiter.set_shares(&shares);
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
        let hold = kvcore::faults::Hold::from_name(text.trim());
        if hold != last {
            core.deliver(Event::Hold(hold)).await;
            last = hold;
        }
        tokio::time::sleep(HOLD_POLL).await;
    }
}
