//! Builds this node's report, and requests the reports of other nodes.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use futures_util::future::join_all;
use kvadmin::status::words::format_partitions;
use kvadmin::view::View;
use kvapi::alarms::AlarmKind;
use kvcore::GroupId;
use kvcore::event::Alarm;
use kvcore::group::{GroupSummary, Role};
use kvcore::health::{Sickness, Signal};
use kvcore::message::FreeSpace;
use kvcore::report::{
    AlarmReport, Downtime, NodeReport, NodeStats, RaftReport, ReplicaReads, ReplicaReport,
};
use parking_lot::Mutex;
use placement::{NodeId, PartitionId};
use storage::{CountedReplica, Database, DiskGuard, DiskSpace, ReplicaSize};
use tokio::time::timeout;

use super::rates::{MINUTE, RECENT, RequestSamples};
use crate::core_handle::CoreHandle;
use crate::core_handle::groups::{GroupTable, Requests};
use crate::identity::local::LocalNode;
use crate::observability::alarms::Alarms;
use crate::observability::rejections;
use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::runtime::clock;
use crate::transport::Peers;

const SICK_DISK_WAIT: Duration = Duration::from_millis(100);

/// Builds this node's report and collects the reports of other nodes. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Reporter {
    parts: ReporterParts,
    summaries: Arc<ArcSwap<Vec<GroupSummary>>>,
    samples: Arc<Mutex<RequestSamples>>,
    disk_usage: Arc<ArcSwap<DiskUsage>>,
    downtimes: Arc<ArcSwap<BTreeMap<NodeId, Downtime>>>,
    /// Held while the disk is measured, so that a hung disk blocks only one thread.
    measuring: Arc<tokio::sync::Mutex<()>>,
}

/// The components that a report is built from.
#[derive(Clone, Debug)]
pub(crate) struct ReporterParts {
    pub local: LocalNode,
    pub peers: Peers,
    pub core: CoreHandle,
    pub groups: GroupTable,
    pub database: Database,
    pub disk: Arc<DiskGuard>,
    pub alarms: Alarms,
    pub settings: Arc<BTreeMap<String, String>>,
    pub has_volatile_storage: bool,
}

/// The part of a report that needs the disk.
#[derive(Debug)]
struct DiskUsage {
    space: Option<DiskSpace>,
    sizes: BTreeMap<PartitionId, ReplicaSize>,
}

impl Reporter {
    pub(crate) fn new(parts: ReporterParts) -> Self {
        let usage = DiskUsage { space: parts.disk.space().ok(), sizes: BTreeMap::new() };
        let disk_usage = Arc::new(ArcSwap::from_pointee(usage));
        Self {
            parts,
            summaries: Arc::default(),
            samples: Arc::default(),
            downtimes: Arc::default(),
            disk_usage,
            measuring: Arc::default(),
        }
    }

    pub(crate) fn parts(&self) -> &ReporterParts {
        &self.parts
    }

    /// Stores the latest replica summaries.
    pub(crate) fn note_summaries(&self, summaries: Vec<GroupSummary>) {
        // A blocked core returns none.
        if !summaries.is_empty() || self.parts.core.health().stall().is_none() {
            self.summaries.store(Arc::new(summaries));
        }
    }

    pub(crate) fn note_downtimes(&self, downtimes: BTreeMap<NodeId, Downtime>) {
        self.downtimes.store(Arc::new(downtimes));
    }

    /// Samples the request counts of all replicas. Call it about once per second.
    pub(crate) fn note_requests(&self) {
        let groups = self.parts.groups.load();
        let counts = groups
            .local()
            .filter_map(|(group, _, replica)| Some((group.partition()?, replica.request_counts())))
            .collect();
        self.samples.lock().add(Instant::now(), counts);
    }

    /// Returns the last stored replica summaries.
    #[must_use]
    pub fn summaries(&self) -> Arc<Vec<GroupSummary>> {
        self.summaries.load_full()
    }

    /// Builds this node's current report.
    pub async fn own(&self) -> NodeReport {
        let core = &self.parts.core;
        let answers = self.ask_core().await;
        let is_out_of_space = answers.is_none();
        let (mut summaries, stats) = answers.unwrap_or_default();
        if summaries.is_empty() {
            // The core is too busy to respond.
            summaries = self.summaries().to_vec();
        }
        // A blocked thread cannot step down.
        let groups = self.parts.groups.load_full();
        let is_blocked = |group| groups.get(group).is_some_and(|it| it.is_blocked);
        let blocked = summaries.iter_mut().filter(|it| is_out_of_space || is_blocked(it.group));
        for summary in blocked.filter(|it| it.role == Role::Leader) {
            (summary.role, summary.leader) = (Role::Follower, None);
        }

        let mut measured = pin!(async {
            let reporter = self.clone();
            let guard = Arc::clone(&self.measuring).lock_owned().await;
            let measure = move || {
                reporter.measure_disk();
                drop(guard);
            };
            // This fails only if the runtime is shutting down, which also ends the caller.
            let _ = tokio::task::spawn_blocking(measure).await;
        });
        // A node with a sick disk must still report that, so it falls back to its last measurement.
        let is_sick = || {
            matches!(
                core.health().sickness(),
                Some(Sickness::Stalled(_) | Sickness::Slow { signal: Signal::Read, .. })
            )
        };
        while timeout(SICK_DISK_WAIT, &mut measured).await.is_err() && !is_sick() {}
        self.build_report(&summaries, stats)
    }

    /// Returns `None` if the core is waiting for free space, which can take any time.
    async fn ask_core(&self) -> Option<(Vec<GroupSummary>, NodeStats)> {
        let ReporterParts { core, database, .. } = &self.parts;
        let mut answers = pin!(async { tokio::join!(core.summaries(), core.stats()) });
        loop {
            match timeout(SICK_DISK_WAIT, &mut answers).await {
                Ok(answers) => return Some(answers),
                Err(_) if database.is_waiting_for_space() => return None,
                Err(_) => {}
            }
        }
    }

    /// Counts the replicas' keys and bytes in the background, so that plans find them measured.
    pub(crate) async fn count_replicas(self) {
        const PAUSE_MIN: Duration = Duration::from_millis(400);

        loop {
            let reporter = self.clone();
            let count =
                move || reporter.parts.database.count_replicas(&reporter.counted_replicas());

            match tokio::task::spawn_blocking(count).await {
                Ok(Some(pause)) => tokio::time::sleep(pause.max(PAUSE_MIN)).await,
                Ok(None) => clock::next_second().await,
                Err(_interrupted) => return,
            }
        }
    }

    fn counted_replicas(&self) -> Vec<CountedReplica> {
        let groups = self.parts.groups.load();
        let replicas = groups.local().filter_map(|(group, _, replica)| {
            Some(CountedReplica {
                partition: group.partition()?,
                generation: replica.gate.generation(),
            })
        });
        replicas.collect()
    }

    /// May block on disk reads.
    fn measure_disk(&self) {
        let counted = self.counted_replicas();
        let sizes =
            counted.iter().map(|it| it.partition).zip(self.parts.database.replica_sizes(&counted));
        self.disk_usage.store(Arc::new(DiskUsage {
            space: self.parts.disk.space().ok(),
            sizes: sizes.collect(),
        }));
    }

    /// Returns the reports of all nodes in the directory that respond before `deadline`.
    pub(crate) async fn all(&self, view: &View, deadline: Instant) -> BTreeMap<NodeId, NodeReport> {
        let fetch = async |node: NodeId| {
            if node == self.parts.local.id() {
                return Some((node, self.own().await));
            }
            match self.parts.peers.call(node, PeerRequest::Report, deadline).await {
                Ok(PeerResponse::Report(report)) => Some((node, *report)),
                Ok(_) | Err(_) => None,
            }
        };
        // Skip evicted nodes: they are about to stop, if they are running at all.
        let nodes = view.state.nodes.keys().filter(|node| !view.state.is_evicted(**node));
        join_all(nodes.map(|node| fetch(*node))).await.into_iter().flatten().collect()
    }

    fn build_report(&self, summaries: &[GroupSummary], stats: NodeStats) -> NodeReport {
        let ReporterParts { local: node, peers, disk, .. } = &self.parts;
        let space = self.disk_usage.load().space;
        let cluster_group = summaries.iter().find(|it| it.group == GroupId::CLUSTER);
        let view = node.view();

        let (replicas, sizes) = self.replicas(summaries);
        let data_bytes = sizes.iter().map(|size| size.bytes_on_disk).sum();
        let live = replicas.iter().zip(&sizes).map(|(it, size)| (it.partition, size.live_bytes));
        let live_bytes = live.collect();
        let guessed = replicas.iter().zip(&sizes).filter(|(_, size)| !size.is_measured);
        let unmeasured = guessed.map(|(replica, _)| replica.partition).collect();

        let view_age = view.age().unwrap_or_default();

        NodeReport {
            disk_available: space.map_or(0, |space| space.available),
            disk_total: space.map_or(0, |space| space.total),
            disk_reserve: disk.reserve(),
            replicas,
            cluster_group: cluster_group.map(RaftReport::of),
            disk_ok: disk.free_space() == FreeSpace::Enough,
            data_bytes,
            log_bytes: summaries.iter().map(|summary| summary.log_bytes).sum(),
            epoch: view.epoch(),
            revision: view.revision().get(),
            view_age_ms: u64::try_from(view_age.as_millis()).unwrap_or(u64::MAX),
            unix_ms: clock::wall_ms(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            alarms: self.active_alarms(summaries),
            unreachable: peers.unreachable(),
            relayed: peers.relayed(),
            has_volatile_storage: self.parts.has_volatile_storage,
            stats,
            redis_rejected: rejections::counts(),
            live_bytes,
            settings: BTreeMap::clone(&self.parts.settings),
            downtimes: BTreeMap::clone(&self.downtimes.load()),
            unmeasured,
            sickness: self.parts.core.health().sickness(),
            ..self.minute_rates()
        }
    }

    /// Returns a report that has only the rates for plans.
    fn minute_rates(&self) -> NodeReport {
        let samples = self.samples.lock();
        let mut report =
            NodeReport { has_partial_rates: !samples.covers(MINUTE), ..NodeReport::default() };

        for (partition, Requests { leader_reads, follower_reads, stale_reads, writes }) in
            samples.rates(MINUTE)
        {
            if follower_reads + stale_reads > 0 {
                report.replica_reads.insert(
                    partition,
                    ReplicaReads { follower: follower_reads, stale: stale_reads },
                );
            }
            report.minute_rates.insert(partition, leader_reads + writes);
        }
        report
    }

    pub(super) fn active_alarms(&self, summaries: &[GroupSummary]) -> Vec<AlarmReport> {
        [self.history_alarms(summaries), trust_alarms(summaries), self.alarms()].concat()
    }

    /// Returns the alarms for replicas whose logs conflict with their leaders', and for recent
    /// identity and recovery events.
    fn history_alarms(&self, summaries: &[GroupSummary]) -> Vec<AlarmReport> {
        let groups = |is_affected: fn(&GroupSummary) -> bool| {
            let affected = summaries.iter().filter(|it| is_affected(it));
            let partitions: Vec<_> =
                affected.clone().filter_map(|it| it.group.partition()).collect();
            let membership = affected.count() > partitions.len();
            let partitions = (!partitions.is_empty()).then(|| format_partitions(&partitions));
            let parts = membership
                .then(|| "the membership service".to_owned())
                .into_iter()
                .chain(partitions);
            Some(parts.collect::<Vec<_>>().join(" and ")).filter(|text| !text.is_empty())
        };
        let name = &self.parts.local.registration().name;
        let set_aside = groups(|it| it.is_set_aside).map(|groups| format!(
            "replicas with writes that the cluster does not have are set aside ({groups}). To keep those writes, stop \
             {name} and run `kvnode backup --partial` on its data directory. Then run `kvctl scrub --repair {name}`"
        ));
        let disputed = groups(|it| it.is_disputed).map(|groups| {
            format!(
                "replicas conflict with a leader, and no majority is available to resolve the \
                 conflict ({groups}): start all nodes, and repair replicas that are set aside"
            )
        });

        let alarm =
            |detail| AlarmReport { code: AlarmKind::HistoryDiffers.code().to_owned(), detail };
        set_aside.into_iter().chain(disputed).map(alarm).collect()
    }

    /// Updates the alarms of the disk, and returns all alarms.
    fn alarms(&self) -> Vec<AlarmReport> {
        let alarms = &self.parts.alarms;
        alarms.set_condition(AlarmKind::UnreadableData, self.damaged_files());
        for finding in self.parts.database.take_findings() {
            alarms.notice(AlarmKind::DiskDamage, finding);
        }
        let unchecked = self.parts.database.unchecked().map(|(partition, cause)| {
            format!("the scrub of partition {partition} cannot read {cause}")
        });
        alarms.set_and_log(AlarmKind::ScrubFailed, unchecked);
        alarms.set_condition(AlarmKind::DiskFull, self.lack_of_space());
        alarms.reports()
    }

    fn damaged_files(&self) -> Option<String> {
        if let Some(file) = self.parts.database.irreplaceable_file() {
            return Some(format!(
                "the file {file} with Raft votes is damaged: \
                 replace this node, using a new, empty data directory"
            ));
        }

        let damaged = self.parts.database.damaged_files();
        let is_reported = self
            .parts
            .alarms
            .list()
            .iter()
            .any(|alarm| matches!(alarm, Alarm::UnreadableData { .. }));

        (!damaged.is_empty() && !is_reported).then(|| {
            format!(
                "damaged files stay in use until their replicas are rebuilt, and older backups, \
                 scrubs and transfers have ended ({})",
                damaged.join(", "),
            )
        })
    }

    fn lack_of_space(&self) -> Option<String> {
        let reserve = migration::readable_bytes(self.parts.disk.reserve());

        match self.parts.disk.free_space() {
            _ if self.parts.database.is_waiting_for_space() => {
                Some("the disk has no free space at all: the node waits for space".to_owned())
            }
            FreeSpace::Enough => None,
            FreeSpace::Low => Some(format!(
                "free space is below the reserve of {reserve}: leaderships move to nodes with free space"
            )),
            FreeSpace::Full => Some(format!(
                "free space is below half of the reserve of {reserve}: the node has stopped accepting \
                 replicated writes"
            )),
        }
    }

    /// Returns the partition replicas, and their sizes in the same order.
    fn replicas(&self, summaries: &[GroupSummary]) -> (Vec<ReplicaReport>, Vec<ReplicaSize>) {
        let rates = self.samples.lock().rates(RECENT);
        let mut local: Vec<_> = summaries
            .iter()
            .filter_map(|summary| Some((summary.group.partition()?, summary)))
            .collect();
        local.sort_by_key(|(partition, _)| *partition);
        let usage = self.disk_usage.load();
        let sizes: Vec<_> =
            local.iter().map(|(it, _)| usage.sizes.get(it).copied().unwrap_or_default()).collect();
        let replicas = local.iter().zip(&sizes).map(|(&(partition, summary), size)| {
            let rates = rates.get(&partition).copied().unwrap_or_default();
            ReplicaReport {
                partition,
                raft: RaftReport::of(summary),
                keys: size.keys,
                bytes: size.bytes,
                millireads: rates.leader_reads + rates.follower_reads + rates.stale_reads,
                milliwrites: rates.writes,
            }
        });
        let replicas = replicas.collect();
        (replicas, sizes)
    }
}

/// Returns the alarms for replicas that are known to be wrong, or that may be.
fn trust_alarms(summaries: &[GroupSummary]) -> Vec<AlarmReport> {
    let alarm = |kind: AlarmKind, is_affected: fn(&GroupSummary) -> bool, text: &str| {
        let affected = summaries.iter().filter(|summary| is_affected(summary));
        let partitions: Vec<_> = affected.filter_map(|summary| summary.group.partition()).collect();
        (!partitions.is_empty()).then(|| AlarmReport {
            code: kind.code().to_owned(),
            detail: format!("{}: {text}", format_partitions(&partitions)),
        })
    };

    let untrusted = alarm(
        AlarmKind::UnreadableData,
        |summary| summary.needs_snapshot.is_some(),
        "this node's data may be wrong, and is not served until a snapshot has replaced it",
    );
    let disputed = alarm(
        AlarmKind::ReplicasDiffer,
        |summary| {
            summary.role == kvcore::group::Role::Leader && !summary.state.disputed().is_empty()
        },
        "requests for the keys that differ are rejected until `kvctl scrub --repair` names the faulty node",
    );
    untrusted.into_iter().chain(disputed).collect()
}
