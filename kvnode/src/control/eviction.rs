//! Evicts nodes automatically, on group 0's leader. The decisions are in
//! [`kvcore::decisions::eviction`].
//!
//! An eviction plan follows the same rules as an operator's plan. If the rules reject it, nothing
//! changes and an alarm reports the reason.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvadmin::status::advice::{IGNORE_DISK_SPACE, disk_space_advice};
use kvadmin::status::draft::{DraftRejection, RepairRejection, prepare_repair};
use kvadmin::status::millis;
use kvadmin::status::plans::{name_of, with_names};
use kvadmin::status::sizes::Shortage;
use kvadmin::status::words::all_of;
use kvadmin::view::View;
use kvapi::alarms::AlarmKind;
use kvcore::GroupId;
use kvcore::cluster::{ClusterCommand, ClusterOutcome, ClusterRejection};
use kvcore::decisions::eviction::{Attempt, Eviction, EvictionTimers};
use kvcore::report::{Downtime, Reports};
use placement::{Change, NodeId};

use crate::core_handle::groups::GroupTable;
use crate::observability::alarms::Alarms;
use crate::observability::journal::{Journal, Kind};
use crate::router::Router;
use crate::runtime::clock;
use crate::status::node_report::Reporter;
use crate::view::ViewHandle;

/// Timeout for node reports, and for group 0's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The task that evicts dead nodes and starts their repair.
pub(crate) struct Evictor {
    pub view: ViewHandle,
    pub groups: GroupTable,
    pub reporter: Reporter,
    pub router: Arc<Router>,
    pub alarms: Alarms,
    pub journal: Journal,
}

/// The reason why dead nodes cannot be evicted.
struct EvictionFailure {
    nodes: BTreeSet<NodeId>,
    reason: String,
    /// The nodes that had too little disk space to replace a dead node, at the last attempt.
    shortages: Vec<Shortage>,
}

impl Evictor {
    /// Checks for due evictions every second, until the node stops.
    pub async fn run(self) {
        let mut timers = EvictionTimers::default();
        let mut failure = None;
        let mut epoch = self.view.epoch();
        loop {
            clock::next_second().await;
            let Some(view) = self.view.load() else { continue };
            if std::mem::replace(&mut epoch, view.epoch()) != view.epoch() {
                // The reason and the advice applied to the previous ring.
                failure = None;
            }

            let now = clock::now();
            timers.observe(&view.state, self.view.age().unwrap_or_default(), now);
            self.reporter.note_downtimes(self.downtimes(&view, &timers));

            let group0 = self.groups.load().get(GroupId::CLUSTER).cloned();
            if !group0.is_some_and(|group| group.is_leader) {
                failure = None;
                self.alarms.set_condition(AlarmKind::NotRepaired, None);
                continue;
            }

            if let Some(without) = timers.outdated_voters(&view.state, now) {
                let full = self.full_nodes(&view).await;
                let command = ClusterCommand::ChooseGroup0 { without, full };
                // A failure is retried a second later.
                let _ = self.router.cluster(command, Instant::now() + RESPONSE_TIMEOUT).await;
            }

            for spare in timers.overdue_spares(&view.state, now) {
                let command = ClusterCommand::Forget(spare);
                // A failure is retried a second later.
                let _ = self.router.cluster(command, Instant::now() + RESPONSE_TIMEOUT).await;
            }

            failure = match timers.decide(&view.state, now) {
                Eviction::None => None,
                Eviction::RetryLater => failure,
                Eviction::Blocked(nodes, obstacle) => Some(EvictionFailure {
                    nodes,
                    reason: obstacle.to_string(),
                    shortages: Vec::new(),
                }),
                Eviction::Due(attempts) => self.try_in_order(&view, attempts).await,
            };
            self.update_alarm(&view, failure.as_ref());
        }
    }

    async fn full_nodes(&self, view: &Arc<View>) -> BTreeSet<NodeId> {
        let reports = self.reporter.all(view, Instant::now() + RESPONSE_TIMEOUT).await;
        reports.iter().filter(|(_, it)| it.free_bytes() == Some(0)).map(|(node, _)| *node).collect()
    }

    /// The timers start over when this node restarts, but the journal remembers when a node went down.
    fn downtimes(&self, view: &View, timers: &EvictionTimers) -> BTreeMap<NodeId, Downtime> {
        let unix_ms =
            |time| self.router.clock_ms().saturating_sub(millis(clock::now().since(time)));
        let down = view.state.nodes.iter().filter(|(id, _)| view.state.is_down(**id));
        down.filter_map(|(id, record)| {
            let unplanned_since_ms = timers.unplanned_since(*id).map(unix_ms);
            let last = self
                .journal
                .about(&record.registration.name, &[Kind::NodeDown, Kind::NodeBack])
                .pop();
            let since_ms = last
                .filter(|it| it.is(Kind::NodeDown))
                .map(|it| it.at_ms)
                .or(unplanned_since_ms)?;
            Some((*id, Downtime { since_ms, unplanned_since_ms }))
        })
        .collect()
    }

    /// Starts the first repair that the rules accept. Otherwise returns why the first attempt has failed.
    async fn try_in_order(
        &self,
        view: &Arc<View>,
        attempts: Vec<Attempt>,
    ) -> Option<EvictionFailure> {
        let reports = self.reporter.all(view, Instant::now() + RESPONSE_TIMEOUT).await;

        let mut first_failure = None;
        for attempt in attempts {
            let nodes: BTreeSet<NodeId> =
                attempt.changes().iter().filter_map(Change::lost).collect();
            let Err(reason) = self.evict(view, attempt, reports.clone()).await else { return None };

            let shortages = nodes
                .iter()
                .flat_map(|node| Shortage::of_replacing(view, &reports, *node))
                .collect();
            first_failure.get_or_insert(EvictionFailure { nodes, reason, shortages });
        }
        first_failure
    }

    /// Applies a plan that rebuilds the dead nodes' replicas on other nodes.
    async fn evict(
        &self,
        view: &Arc<View>,
        attempt: Attempt,
        reports: Reports,
    ) -> Result<(), String> {
        let computed = {
            let view = Arc::clone(view);
            tokio::task::spawn_blocking(move || {
                prepare_repair(&view, &attempt, reports, clock::wall_ms())
            })
            .await
        };
        let command =
            computed.map_err(|error| error.to_string())?.map_err(|rejection| match rejection {
                // Automatic repair has no flag to override the rule.
                RepairRejection::Draft(DraftRejection::DiskSpace(shortage)) => shortage.to_string(),
                RepairRejection::Draft(rejection) => {
                    explain(view, rejection.rule(), rejection.to_string())
                }
                RepairRejection::Blocked(obstacle) => obstacle.to_string(),
            })?;

        match self.router.cluster(command, Instant::now() + RESPONSE_TIMEOUT).await {
            Ok(ClusterOutcome::Rejected(ClusterRejection::Unprotected { rule, reason })) => {
                Err(explain(view, &rule, reason))
            }
            Ok(ClusterOutcome::Rejected(rejection)) => Err(rejection.to_string()),
            Ok(_) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Raises and logs the alarm that a repair is blocked, or clears it. An unchanged alarm is not
    /// logged again.
    fn update_alarm(&self, view: &View, failure: Option<&EvictionFailure>) {
        let Some(EvictionFailure { nodes, reason, shortages }) = failure else {
            self.alarms.set_condition(AlarmKind::NotRepaired, None);
            return;
        };

        let names = all_of(nodes.iter().map(|node| name_of(view, *node)));
        let reason = with_names(reason, view);
        let state = &view.state;
        let is_replaced =
            |node: &NodeId| state.successor(*node).is_some_and(|it| !state.is_down(it));
        let shortage_of = |node: &NodeId| {
            shortages.iter().find(|it| Some(it.node) == state.successor(*node)).copied()
        };

        let spare = nodes.iter().find_map(|node| spare_in_zone(view, *node, shortages));
        let spare = spare.map_or("SPARE".to_owned(), |spare| name_of(view, spare));

        let is_evicted = nodes.iter().any(|node| state.is_evicted(*node));
        let lost = if is_evicted {
            "will not come back"
        } else if nodes.len() > 1 {
            "have been down for too long"
        } else {
            "has been down for too long"
        };

        let blocked = format!("Automatic repair is blocked: {reason}");
        let help = match nodes.iter().find(|node| is_replaced(node)) {
            Some(node) => match shortage_of(node) {
                Some(shortage) => format!(
                    "Automatic repair is blocked: {} `kvctl replace {} --now {IGNORE_DISK_SPACE}`",
                    disk_space_advice(view, shortage),
                    name_of(view, *node)
                ),
                // The reason is from the last attempt, which may have been before the replacement
                // registered.
                None => format!(
                    "Its replacement has registered. If the repair does not start within a minute, \
                     run `kvctl replace {} --now`",
                    name_of(view, *node)
                ),
            },
            None if is_evicted => {
                format!("Join a spare with `kvctl join {spare} --now`. {blocked}")
            }
            // A replacement could not copy anything either.
            None if view.ring.owners_per_partition() < 3 => format!("Restart {names}. {blocked}"),
            None if nodes.len() > 1 && state.blocked_repair().is_some() => format!(
                "Restart them, or evict them and add a spare: `kvctl join {spare} --now`. {blocked}"
            ),
            None if nodes.len() > 1 => format!("Restart or replace them. {blocked}"),
            None => format!(
                "Restart it, or replace it with a spare in the same zone: `kvctl replace {names} \
                 {spare} --now`. {blocked}"
            ),
        };

        let detail = format!("{names} {lost}. {help}");
        if self.alarms.set_condition(AlarmKind::NotRepaired, Some(detail.clone())) {
            tracing::warn!(node = %names, "{detail}");
        }
    }
}

/// Explains why a rule rejects an eviction, in terms of what the cluster lacks.
fn explain(view: &View, rule: &str, reason: String) -> String {
    let replicas = view.ring.owners_per_partition();
    match rule {
        "redundancy" if replicas > 3 => format!(
            "too few nodes would remain for {replicas} replicas, and spares are not used automatically"
        ),
        "redundancy" | "zone-cover" => {
            "the zone has no other active node, and spares are not used automatically".to_owned()
        }
        _ => reason,
    }
}

/// Finds a spare in the node's zone that is up, has enough disk space, and is not another node's
/// replacement.
fn spare_in_zone(view: &View, node: NodeId, shortages: &[Shortage]) -> Option<NodeId> {
    let state = &view.state;
    let zone = &view.node(node)?.registration.zone;
    let is_spare =
        |id: NodeId| !state.is_needed(id) && !state.is_down(id) && state.predecessor(id).is_none();
    let mut nodes = state.nodes.iter().filter(|(id, _)| shortages.iter().all(|it| it.node != **id));
    nodes.find(|(id, it)| it.registration.zone == *zone && is_spare(**id)).map(|(id, _)| *id)
}
