//! The background tasks that find overdue locks and old decisions, and [clean them up](cleanup).

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::stream::{self, StreamExt};
use kvadmin::status::words::format_partitions;
use kvapi::alarms::AlarmKind;
use kvcore::partition::transaction::Lock;
use kvcore::read_gate::ReadGate;
use kvcore::routing::Policy;
use kvcore::transaction::driver::cleanup::{self, ORPHAN_SWEEP_SECONDS};
use kvcore::transaction::recovery::{self, FORGET_IDS_MAX};
use metrics::{counter, gauge};
use placement::PartitionId;
use storage::ReadPoint;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::JoinSet;

use super::Router;
use super::request::{Request, unpack};
use crate::core_handle::recoveries::Recovery;
use crate::observability::alarms::Alarms;
use crate::rpc::error::RequestError;
use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::rpc::transactions::TransactionStatus;
use crate::runtime::clock::{self, next_second};

/// How often a node forgets its transactions' decisions, with one command for each home.
const FORGET_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum orphaned decisions that one sweep removes from a partition.
const ORPHANS_MAX: usize = 8 * FORGET_IDS_MAX;
/// A lock that has been overdue for this long raises an alarm. Its recovery has failed by then.
const ALARM_AFTER_MS: u64 = 5000;

impl Router {
    /// Returns a leader's report on its transactions. `bytes` is the size of the request that waits
    /// for it.
    pub(super) async fn transaction_status(
        &self,
        partition: PartitionId,
        with_locks: bool,
        (bytes, deadline): (usize, Instant),
    ) -> Result<TransactionStatus, RequestError> {
        let message = PeerRequest::TransactionStatus { partition, with_locks };
        let policy = Policy::READ.with_bytes(bytes);
        let request = Request::new(message, policy, unpack!(PeerResponse::TransactionStatus));
        self.call_leader(partition, request, deadline).await
    }

    /// Recovers the locks that readers, writers and the sweep report. Runs until the node stops.
    pub(crate) async fn recover_locks(
        self: Arc<Self>,
        mut requests: UnboundedReceiver<(PartitionId, Recovery)>,
    ) {
        let mut running = JoinSet::new();
        while let Some((partition, recovery)) = requests.recv().await {
            while running.try_join_next().is_some() {}
            let router = Arc::clone(&self);
            running.spawn(async move {
                match recovery {
                    Recovery::Overdue(lock) => router.recover(partition, lock).await,
                    Recovery::Wound(holder) => cleanup::wound(&*router, partition, holder).await,
                }
                router.store.recoveries.finish(partition, recovery);
            });
        }
    }

    async fn recover(&self, partition: PartitionId, lock: Lock) {
        let Some(is_committed) = cleanup::recover(self, partition, lock).await else { return };
        let decision = if is_committed { "committed" } else { "aborted" };
        counter!("ringkv_transactions_recovered_total", "decision" => decision).increment(1);
        tracing::debug!(%partition, transaction = %lock.holder, decision, "recovered overdue locks");
    }

    /// Finds the abandoned locks in the partitions that this node leads, once a second. Raises an
    /// alarm for those that cannot be recovered.
    pub(crate) async fn sweep_locks(self: Arc<Self>, alarms: Alarms) {
        let mut reported = BTreeSet::new();
        loop {
            next_second().await;
            let led = self.led_with(|gate| gate.locks().intents() + gate.locks().decisions() > 0);
            let sum =
                |count: fn(&ReadGate) -> u64| led.iter().map(|(_, it)| count(it)).sum::<u64>();
            gauge!("ringkv_transaction_intents").set(sum(|it| it.locks().intents()) as f64);
            gauge!("ringkv_transaction_decisions").set(sum(|it| it.locks().decisions()) as f64);
            let mut oldest_ms = 0;
            let mut stuck = Vec::new();
            for (partition, gate) in led.iter().filter(|(_, gate)| gate.locks().intents() > 0) {
                let clock_ms = gate.clock_ms(clock::now());
                let locks = self.store.intent_locks(*partition, |_| true, usize::MAX).await;
                for lock in locks.unwrap_or_default() {
                    oldest_ms = oldest_ms.max(clock_ms.saturating_sub(lock.since_ms));
                    if recovery::is_abandoned(&lock, clock_ms) {
                        self.store.recoveries.request(*partition, Recovery::Overdue(lock));
                    }
                    stuck.extend(
                        lock.is_overdue(clock_ms.saturating_sub(ALARM_AFTER_MS))
                            .then_some(lock.home),
                    );
                }
            }
            gauge!("ringkv_transaction_oldest_lock_seconds").set(oldest_ms as f64 / 1000.0);
            report_stuck(&alarms, &stuck, &mut reported);
        }
    }

    /// Removes the decisions of this node's finished transactions. Runs until the node stops.
    pub(crate) async fn forget_decisions(self: Arc<Self>) {
        loop {
            for _ in 0..FORGET_INTERVAL.as_secs() {
                next_second().await;
            }
            cleanup::forget_due(&*self, Instant::now()).await;
        }
    }

    /// Removes the decisions that coordinators have left in the partitions that this node leads.
    /// Runs until the node stops.
    pub(crate) async fn sweep_decisions(self: Arc<Self>) {
        loop {
            for _ in 0..ORPHAN_SWEEP_SECONDS {
                next_second().await;
            }
            let homes = stream::iter(self.led_with(|gate| gate.locks().decisions() > 0));
            let sweep = async |(home, gate): (_, Arc<ReadGate>)| {
                self.forget_orphans(home, gate.clock_ms(clock::now())).await;
            };
            homes.for_each_concurrent(8, sweep).await;
        }
    }

    async fn forget_orphans(&self, home: PartitionId, clock_ms: u64) {
        let list = move |point: &ReadPoint| {
            let mut orphans = Vec::new();
            point.decisions(home, |id, decision| {
                if recovery::is_orphaned(&decision, clock_ms) {
                    orphans.push((id, decision.verdict));
                }
                if orphans.len() < ORPHANS_MAX {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                }
            })?;
            Ok(orphans)
        };
        let orphans = self.store.list(home, list).await.unwrap_or_default();
        cleanup::forget_orphans(self, home, orphans).await;
    }

    /// Returns the partitions that this node leads and whose gates match.
    fn led_with(&self, matches: fn(&ReadGate) -> bool) -> Vec<(PartitionId, Arc<ReadGate>)> {
        let groups = self.store.groups.load();
        let led = groups.local().filter(|(_, group, it)| group.is_leader && matches(&it.gate));
        led.filter_map(|(group, _, it)| Some((group.partition()?, Arc::clone(&it.gate)))).collect()
    }
}

/// Sets or clears the alarm for locks that cannot be recovered, given the home of each. Logs
/// whenever the homes change.
fn report_stuck(alarms: &Alarms, stuck: &[PartitionId], reported: &mut BTreeSet<PartitionId>) {
    let homes: BTreeSet<_> = stuck.iter().copied().collect();
    let detail = (!homes.is_empty()).then(|| {
        let homes = format_partitions(&homes.iter().copied().collect::<Vec<_>>());
        format!(
            "keys on this node stay locked, because their transactions cannot be decided without \
             {homes}: restore a majority of the replicas there"
        )
    });
    if homes != *reported {
        match &detail {
            Some(detail) => tracing::warn!(alarm = AlarmKind::LocksStuck.code(), "{detail}"),
            None => {
                tracing::info!("no keys on this node wait for an undecided transaction anymore")
            }
        }
        alarms.set_condition(AlarmKind::LocksStuck, detail);
        *reported = homes;
    }
}
