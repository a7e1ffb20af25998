//! Follows each alarm from the node that raises it to the status, the page and the metrics.

use std::collections::BTreeMap;
use std::time::Duration;

use kvadmin::status::status;
use kvadmin::test_cluster::{first_view, name, reports, view_of};
use kvapi::alarms::{AlarmKind, Severity};
use kvcore::cluster::Health;

use kvadmin::status::alarms::of_cluster;
use kvadmin::view::View;
use kvcore::report::Reports;
use placement::NodeId;

use crate::observability::alarms::Alarms;
use crate::observability::traffic::RecentTraffic;
use crate::status::gauges;
use crate::status::page::PageInput;

const HERE: NodeId = NodeId::from_u128(1);
const PEER: NodeId = NodeId::from_u128(2);

fn raise(kind: AlarmKind) -> (View, Reports) {
    let view = first_view();
    let mut state = (*view.state).clone();
    let mut reports = reports(&view, &[]);
    let own = reports.get_mut(&HERE).unwrap();

    if kind == AlarmKind::NodeDown {
        state.nodes.get_mut(&PEER).unwrap().health = Health::Down;
        reports.remove(&PEER);
    } else if kind == AlarmKind::PeerUnreachable {
        own.relayed.insert(PEER, NodeId::from_u128(3));
    } else {
        let alarms = Alarms::default();
        match kind.facts().lifetime.limit() {
            Some(_) => alarms.notice(kind, "the cause".to_owned()),
            None => alarms.set_and_log(kind, Some("the cause".to_owned())),
        }
        own.alarms = alarms.reports();
    }
    (view_of(state), reports)
}

#[test]
fn the_status_the_page_and_the_metrics_agree_on_each_alarm() {
    for &kind in AlarmKind::ALL {
        let facts = kind.facts();
        let (view, reports) = raise(kind);

        let status = status(&view, Duration::ZERO, &reports, false);
        let [alarm] = &of_cluster(&view, &status.nodes, &reports)[..] else { panic!("{kind:?}") };
        assert_eq!((alarm.kind(), alarm.severity), (Some(kind), facts.severity));
        assert_eq!(status.alarms, [alarm.clone().into()]);
        assert!(
            status.hint.is_some() || facts.severity < Severity::Critical,
            "{kind:?} has no next step"
        );

        let input = PageInput {
            here: &name("n1"),
            at_ms: 0,
            view: &view,
            reports: &reports,
            status: &status,
            draft: None,
            events: &[],
            hot_keys: &BTreeMap::new(),
            traffic: &RecentTraffic::default(),
        };
        let page = input.cluster();
        assert_eq!((&*page.alarms[0].code, &page.next_step), (facts.code, &status.hint));
        assert_ne!(page.condition, webui::Condition::Good, "{kind:?}");

        let own = Reports::from([(HERE, reports[&HERE].clone())]);
        let metrics = gauges::render(&view, HERE, &own, Duration::ZERO);
        let series = metrics.lines().filter(|line| line.starts_with("ringkv_alarms_active"));
        let active: Vec<_> = series.filter(|line| !line.ends_with(" 0")).collect();
        assert_eq!(active, [format!("ringkv_alarms_active{{code=\"{}\"}} 1", facts.code)]);
    }
}

#[test]
fn the_next_step_names_every_node_whose_clock_may_be_wrong() {
    let (view, mut reports) = raise(AlarmKind::ClockSkew);
    let next_step = |reports: &Reports| status(&view, Duration::ZERO, reports, false).hint.unwrap();
    assert!(next_step(&reports).starts_with("synchronize the clock on n1:"));

    reports.get_mut(&PEER).unwrap().alarms = reports[&HERE].alarms.clone();
    assert!(next_step(&reports).starts_with("synchronize the clocks on n1 and n2:"));
}

#[test]
fn the_next_step_names_an_outpaced_replica_rather_than_its_saturated_link() {
    let (view, mut reports) = raise(AlarmKind::ReplicaOutpaced);
    reports.get_mut(&HERE).unwrap().stats.slowest_link = Some((PEER, Duration::from_secs(5)));

    let status = status(&view, Duration::ZERO, &reports, false);

    assert_eq!(status.timing.slow.len(), 1);
    assert_eq!(status.hint.as_deref(), Some("the cause"));
}
