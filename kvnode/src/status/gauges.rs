//! Cluster gauges for alerting, as this node sees the cluster.
//!
//! A scrape queries no other node, so it is cheap, and an isolated node reports its isolation.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use kvadmin::hot_keys::HottestKeys;
use kvadmin::status::downtime::eviction_time;
use kvadmin::status::plans::stage;
use kvadmin::status::warnings::token_expiries;
use kvadmin::view::View;
use kvapi::alarms::{AlarmKind, WarningKind};
use kvapi::plans::MoveStage;
use kvcore::cluster::{Health, Quota};
use kvcore::decisions::survey::Survey;
use kvcore::report::{NodeReport, RaftRole, ReplicaReport, Reports};
use migration::Plan;
use placement::NodeId;

use crate::observability::metrics::gauge;
use crate::runtime::clock;

/// The cluster state is confirmed every two seconds. A view older than this means that group 0 is
/// unreachable from this node, even if hung nodes still accept connections.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(10);

/// Renders the gauges in the Prometheus text format. `own` holds only this node's report.
pub fn render(view: &View, here: NodeId, own: &Reports, view_age: Duration) -> String {
    let mut text = String::new();
    availability(&mut text, view, here, own, view_age < CONFIRMED_WITHIN);
    let one = |value: f64| [(String::new(), value)];
    let name = "ringkv_view_age_seconds";
    let help = "Time since this node's cluster state was last confirmed as current.";
    gauge(&mut text, name, help, &one(view_age.as_secs_f64()));

    if let Some(report) = own.get(&here) {
        alarms(&mut text, view, here, report);
    }
    warnings(&mut text, view, own);
    gauge(
        &mut text,
        "ringkv_feature_level",
        "The cluster's feature level.",
        &one(view.state.level.get().into()),
    );
    let help = "Partitions that this node leads, and that an operator has made read-only.";
    gauge(
        &mut text,
        "ringkv_partitions_read_only",
        help,
        &one(kvadmin::status::read_only_partitions(view, own).count() as f64),
    );
    plans(&mut text, view);
    quotas(&mut text, view);
    text
}

fn quotas(text: &mut String, view: &View) {
    type Measure = fn(&Quota) -> Option<u64>;
    let measures: [(&str, &str, Measure); 3] = [
        ("ringkv_quota_bytes", "Storage quota of a key prefix.", |it| Some(it.bytes_max)),
        ("ringkv_quota_used_bytes", "Last measured usage of a quota, if known.", |it| {
            Some(it.usage?.bytes)
        }),
        (
            "ringkv_quota_written_bytes",
            "Bytes written under a quota since its usage was measured.",
            |it| Some(it.usage?.written_since),
        ),
    ];

    for (name, help, measure) in measures {
        let sample = |(prefix, quota): (&Bytes, &Quota)| {
            Some((prefix_label(prefix), measure(quota)? as f64))
        };
        gauge(text, name, help, &Vec::from_iter(view.state.quotas.iter().filter_map(sample)));
    }
}

/// Returns a label that no other prefix has. Only escaped prefixes contain a backslash.
fn prefix_label(prefix: &[u8]) -> String {
    let is_plain = |text: &&str| !text.contains(|it: char| it == '\\' || it.is_control());
    let text = str::from_utf8(prefix).ok().filter(is_plain);

    let text = text.map_or_else(|| prefix.escape_ascii().to_string(), str::to_owned);
    format!("prefix=\"{}\"", text.replace('\\', r"\\").replace('"', r#"\""#))
}

fn alarms(text: &mut String, view: &View, here: NodeId, report: &NodeReport) {
    // Without the other nodes' reports, a peer that cannot be reached even through a relay counts as down.
    let peers =
        || view.state.nodes.keys().filter(|node| **node != here && !view.state.is_evicted(**node));
    let is_down =
        |node: &&NodeId| view.state.is_down(**node) || report.unreachable.contains_key(node);

    let count = |kind: AlarmKind| match kind {
        AlarmKind::NodeDown => peers().filter(is_down).count(),
        AlarmKind::PeerUnreachable => {
            peers().filter(|node| report.relayed.contains_key(node)).count()
        }
        _ => report.alarms.iter().filter(|alarm| alarm.code == kind.code()).count(),
    };

    let series: Vec<_> =
        AlarmKind::ALL.iter().map(|kind| by_code(kind.code(), count(*kind))).collect();
    gauge(text, "ringkv_alarms_active", "Active alarms on this node, by code.", &series);
}

fn warnings(text: &mut String, view: &View, own: &Reports) {
    let found = kvadmin::status::warnings::find(view, own, view.wall_ms());
    let count = |kind| found.iter().filter(|warning| warning.kind() == Some(kind)).count();

    let known_here = WarningKind::ALL.iter().filter(|kind| **kind != WarningKind::SettingsDiffer);
    let series: Vec<_> = known_here.map(|kind| by_code(kind.code(), count(*kind))).collect();
    gauge(
        text,
        "ringkv_warnings_active",
        "Active warnings as this node sees them, by code.",
        &series,
    );
}

fn by_code(code: &str, count: usize) -> (String, f64) {
    (format!("code=\"{code}\""), count as f64)
}

/// Renders round trips, the clock offset and deadlines. `now_ms` is the cluster's time.
pub fn times(view: &View, own: &NodeReport, now_ms: u64) -> String {
    let mut text = String::new();
    let seconds = |millis: u64| millis as f64 / 1000.0;
    let offset = (clock::wall_ms() as f64 - now_ms as f64) / 1000.0;
    let help = "How far this node's wall clock is ahead of the cluster's time.";
    gauge(&mut text, "ringkv_clock_offset_seconds", help, &[(String::new(), offset)]);

    // A dead node and its replacement share a name.
    let round_trips = own.stats.round_trips.iter().filter_map(|(peer, time)| {
        Some((format!("peer=\"{}\"", view.name_of(*peer)?), time.as_secs_f64()))
    });
    let series = Vec::from_iter(round_trips.collect::<BTreeMap<_, _>>());
    gauge(
        &mut text,
        "ringkv_peer_round_trip_seconds",
        "The shortest recent round trip to a peer.",
        &series,
    );

    let tokens = token_expiries(&view.state, now_ms)
        .map(|(at_ms, name)| (format!("token=\"{name}\""), seconds(at_ms)));
    let help = "Expiry time of a token, in Unix seconds.";
    gauge(&mut text, "ringkv_token_expiry_timestamp_seconds", help, &tokens.collect::<Vec<_>>());

    let evictions = own.downtimes.iter().filter_map(|(id, downtime)| {
        let node = &view.node(*id)?.registration;
        Some((
            format!("node=\"{}\",zone=\"{}\"", node.name, node.zone),
            seconds(eviction_time(view, *id, *downtime)?),
        ))
    });
    let help = "When a node that is down is due for eviction, in Unix seconds.";
    gauge(
        &mut text,
        "ringkv_node_eviction_timestamp_seconds",
        help,
        &evictions.collect::<Vec<_>>(),
    );
    text
}

/// Renders the rates of the node's hottest keys. The keys are not used as labels, because they may
/// be private and have high cardinality.
pub fn hottest_keys(keys: &HottestKeys) -> String {
    let per_second = 1000.0 / keys.span_ms.max(1) as f64;
    let kinds = [("reads", &keys.reads), ("writes", &keys.writes), ("bytes", &keys.bytes)];
    let series = kinds.map(|(kind, ranking)| {
        let weight = ranking.keys.first().map_or(0, |(_, weight)| *weight);
        (format!("kind=\"{kind}\""), weight as f64 * per_second)
    });
    let [reads, writes, bytes] = series;
    let mut text = String::new();
    let name = "ringkv_hottest_key_requests_per_second";
    let help = "Requests per second for the most read and the most written key on this node.";
    gauge(&mut text, name, help, &[reads, writes]);
    let name = "ringkv_hottest_key_bytes_per_second";
    let help =
        "Highest read or write throughput of a single key on this node, in bytes per second.";
    gauge(&mut text, name, help, &[(String::new(), bytes.1)]);
    text
}

/// Renders this node's load, for comparison with other nodes.
pub fn load(report: &NodeReport) -> String {
    let mut text = String::new();

    type Measure = fn(&ReplicaReport) -> u64;
    let measures: [(&str, &str, Measure); 3] = [
        ("ringkv_replicas", "Partition replicas on this node, by role.", |_| 1),
        ("ringkv_keys", "Estimated number of keys in this node's replicas, by role.", |it| it.keys),
        (
            "ringkv_data_bytes",
            "Estimated uncompressed size of keys and values in this node's replicas, by role.",
            |it| it.bytes,
        ),
    ];
    let roles = [
        (RaftRole::Leader, "leader"),
        (RaftRole::Follower, "follower"),
        (RaftRole::Learner, "learner"),
        (RaftRole::Candidate, "candidate"),
    ];

    for (name, help, measure) in measures {
        let series = roles.map(|(part, role)| {
            let replicas = report.replicas.iter().filter(|it| it.raft.role == part);
            (format!("role=\"{role}\""), replicas.map(measure).sum::<u64>() as f64)
        });
        gauge(&mut text, name, help, &series);
    }

    for (name, help, value) in [
        ("ringkv_log_bytes", "Size of the Raft logs in bytes.", report.log_bytes),
        (
            "ringkv_disk_available_bytes",
            "Free bytes on the file system of the data directory.",
            report.disk_available,
        ),
        (
            "ringkv_disk_size_bytes",
            "Size of the file system of the data directory in bytes.",
            report.disk_total,
        ),
        ("ringkv_disk_reserve_bytes", "Configured disk reserve in bytes.", report.disk_reserve),
    ] {
        gauge(&mut text, name, help, &[(String::new(), value as f64)]);
    }

    text
}

fn availability(text: &mut String, view: &View, here: NodeId, own: &Reports, is_confirmed: bool) {
    let is_unreachable =
        |node| own.get(&here).is_some_and(|report| report.unreachable.contains_key(&node));
    let is_live = |node| {
        let is_up = view.node(node).is_some_and(|record| record.health != Health::Down);
        node == here || (is_up && !is_unreachable(node))
    };
    let survey = Survey { state: &view.state, reports: own, is_live };
    let partitions = survey.partitions();
    let cluster_group = survey.cluster_group();

    let gauges = [
        ("ringkv_partitions", "Number of partitions in the cluster.", partitions.groups),
        (
            "ringkv_partitions_without_leader",
            "Partitions that are unavailable because they have no leader or no majority.",
            partitions.without_leader,
        ),
        (
            "ringkv_partitions_under_replicated",
            "Partitions with fewer live replicas than the replication factor.",
            partitions.under_replicated,
        ),
        (
            "ringkv_membership_available",
            "1 if this node can reach the leader of the membership service, otherwise 0.",
            if is_confirmed { cluster_group.with_leader() } else { 0 },
        ),
    ];
    for (name, help, value) in gauges {
        gauge(text, name, help, &[(String::new(), f64::from(value))]);
    }

    let most = |stopped: Option<&u32>| f64::from(stopped.copied().unwrap_or(0));
    let at_risk = [
        ("of=\"node\"".to_owned(), most(partitions.stopped_by_node.values().max())),
        ("of=\"zone\"".to_owned(), most(partitions.stopped_by_zone.values().max())),
    ];
    let help =
        "Maximum number of partitions that one more node or zone failure would make unavailable.";
    gauge(text, "ringkv_partitions_at_risk", help, &at_risk);

    if let Some(record) = view.node(here) {
        let node = &record.registration;
        let labels = format!("node=\"{}\",zone=\"{}\"", node.name, node.zone);
        gauge(text, "ringkv_node_info", "Name and zone of this node.", &[(labels, 1.0)]);
    }

    node_states(text, view, survey.is_live);
}

/// Writes which nodes are up, and which are in maintenance.
fn node_states(text: &mut String, view: &View, is_live: impl Fn(NodeId) -> bool) {
    // Skip evicted nodes. A node that lost its disk shares its name with its replacement, and
    // counts as down until the replacement has taken over.
    let mut up: BTreeMap<String, f64> = BTreeMap::new();
    let mut in_maintenance = Vec::new();
    for (id, record) in view.state.nodes.iter().filter(|(id, _)| !view.state.is_evicted(**id)) {
        let node = &record.registration;
        let labels = format!("node=\"{}\",zone=\"{}\"", node.name, node.zone);
        let is_up = f64::from(u8::from(is_live(*id)));
        if view.state.maintenance.contains(id) {
            in_maintenance.push((labels.clone(), 1.0));
        }
        up.entry(labels).and_modify(|known| *known = known.min(is_up)).or_insert(is_up);
    }

    let help = "1 if this node considers the node up, 0 if down.";
    gauge(text, "ringkv_node_up", help, &up.into_iter().collect::<Vec<_>>());

    let help = "1 for each node in maintenance mode.";
    gauge(text, "ringkv_node_maintenance", help, &in_maintenance);
}

/// Renders the gauges of unfinished plans. All are 0 if there is no such plan.
fn plans(text: &mut String, view: &View) {
    let open: Vec<&Plan> = view.state.plans.iter().filter(|plan| !plan.is_over()).collect();
    let mut stages: BTreeMap<MoveStage, u32> = BTreeMap::new();
    for mv in open.iter().flat_map(|plan| &plan.moves) {
        *stages.entry(stage(&mv.stage)).or_default() += 1;
    }
    let series = MoveStage::ALL.map(|stage| {
        let count = stages.get(&stage).copied().unwrap_or(0);
        (format!("stage=\"{}\"", stage.name()), f64::from(count))
    });
    let help = "Moves in running plans, by stage.";
    gauge(text, "ringkv_plan_moves", help, &series);

    let bytes = open.iter().map(|plan| migration::transferred_bytes(plan));
    let (done, total) = bytes.fold((0, 0), |sum, it| (sum.0 + it.0, sum.1 + it.1));
    let paused = open.iter().filter(|plan| plan.paused).count();
    let gauges = [
        ("ringkv_plan_copied_bytes", "Bytes transferred by running plans.", done),
        ("ringkv_plan_bytes", "Estimated total bytes to transfer for running plans.", total),
        ("ringkv_plans_paused", "Number of paused plans.", paused as u64),
    ];
    for (name, help, value) in gauges {
        gauge(text, name, help, &[(String::new(), value as f64)]);
    }
}
