//! Checks plan reviews against reality, by failing each node and zone whose failure a review calls
//! harmless.

use std::sync::Arc;
use std::time::Duration;

use kvadmin::status::draft::{Draft, prepare};
use kvadmin::status::{self, preview};
use kvadmin::view::View;
use kvapi::plans::PlanPreview;
use kvcore::faults::Hold;
use kvcore::partition::WriteOutcome;
use kvcore::report::AlarmReport;
use kvcore::{GroupId, Reply};
use migration::Step;
use placement::Change;

use super::test_cluster::{FOREVER, TestCluster, serving_leader};
use crate::simulation::Setup;
use crate::simulation::profile::SECONDS;

/// A cluster with one spare, in which some nodes are dead and changes are about to be applied.
#[derive(Clone, Copy)]
struct Scenario {
    members: usize,
    dead: &'static [usize],
    changes: fn(&TestCluster, usize) -> Vec<Change>,
}

impl Scenario {
    fn set_up(self) -> (TestCluster, Vec<Change>) {
        let setup = Setup {
            initial_nodes: self.members,
            spares: 1,
            zones: 3,
            partition_bits: 3,
            ..Setup::scripted(1)
        };
        let mut cluster = TestCluster::with(setup);
        self.dead.iter().for_each(|node| cluster.world.kill(*node, FOREVER / 2));
        cluster.run(8 * SECONDS);
        let changes = (self.changes)(&cluster, self.members);
        (cluster, changes)
    }

    /// Returns whether all partitions accept writes after the victims fail, either before the plan
    /// or while it is held at `step`.
    fn survives(self, victims: &[usize], step: Option<Step>) -> bool {
        let (mut cluster, changes) = self.set_up();
        if let Some(step) = step {
            cluster.hold(Some(Hold::At(step)));
            cluster.plan(&changes);
            cluster.run(10 * SECONDS);
        }
        victims.iter().for_each(|node| cluster.world.kill(*node, FOREVER / 2));
        cluster.run(5 * SECONDS);
        cluster.cluster_state().ring.partition_bits().partitions().all(|partition| {
            let Some(leader) = serving_leader(&cluster.world, GroupId::of_partition(partition))
            else {
                return false;
            };
            let request = cluster.world.put(leader, partition, &format!("k{partition}"), "v");
            cluster.run(SECONDS / 2);
            matches!(cluster.response(request), Some(Reply::Written(WriteOutcome::Put(_))))
        })
    }

    /// Returns how many claims of harmlessness were checked.
    fn check(self) -> usize {
        let (cluster, changes) = self.set_up();
        let (review, state) = (review(&cluster, &changes), cluster.cluster_state());
        let live = || (0..=self.members).filter(|node| !self.dead.contains(node));
        let registration = |node: usize| &state.nodes[&cluster.id(node)].registration;
        let mut claims: Vec<(Vec<usize>, Option<Step>)> = Vec::new();
        for node in live() {
            let is_named = |risk: &String| {
                risk.contains("any one node")
                    || risk.split([' ', ',']).any(|it| it == registration(node).name.as_str())
            };
            if review.risks.iter().any(|risk| risk.contains("unaffected") && is_named(risk)) {
                claims.extend([Step::Copying, Step::Swapping].map(|step| (vec![node], Some(step))));
            }
            if review.before.survives_node_loss {
                claims.push((vec![node], None));
            }
            if review.before.survives_zone_loss && node < 3 {
                let zone = live().filter(|it| registration(*it).zone == registration(node).zone);
                claims.push((zone.collect(), None));
            }
        }
        for (victims, step) in &claims {
            assert!(
                self.survives(victims, *step),
                "{victims:?} at {step:?} is not harmless: {review:#?}"
            );
        }
        claims.len()
    }
}

fn view_of(cluster: &TestCluster) -> View {
    cluster.world.admin_view(&cluster.cluster_state())
}

fn review(cluster: &TestCluster, changes: &[Change]) -> PlanPreview {
    let view = Arc::new(view_of(cluster));
    let prepared = Some(prepare(&view, changes, cluster.world.reports()));
    let draft = preview::draft(&Draft { view, prepared });
    draft.preview.unwrap_or_else(|| panic!("{:?}", draft.refusal))
}

#[test]
fn what_the_review_of_a_healthy_cluster_calls_harmless_is_harmless() {
    assert!(
        Scenario { members: 4, dead: &[], changes: |it, spare| vec![it.join(spare)] }.check() > 10
    );
}

#[test]
fn what_a_review_calls_harmless_beside_a_dead_node_is_harmless() {
    let scenarios = [
        Scenario { members: 4, dead: &[1], changes: |it, _| vec![Change::Remove(it.id(1))] },
        Scenario { members: 4, dead: &[0], changes: |it, _| vec![Change::Remove(it.id(0))] },
        Scenario { members: 4, dead: &[1], changes: |it, spare| vec![it.replace(1, spare)] },
        Scenario { members: 5, dead: &[2], changes: |it, spare| vec![it.join(spare)] },
    ];
    assert!(scenarios.map(Scenario::check).iter().sum::<usize>() > 0);
}

#[test]
fn status_does_not_advise_replacing_a_dead_node_that_is_being_drained() {
    let (mut cluster, _) = Scenario { members: 4, dead: &[], changes: |_, _| Vec::new() }.set_up();
    cluster.hold(Some(Hold::At(Step::Copying)));
    cluster.plan(&[Change::Drain(cluster.id(3))]);
    cluster.world.kill(3, FOREVER / 2);
    cluster.run(8 * SECONDS);
    let view = view_of(&cluster);
    let hint = status::status(&view, Duration::ZERO, &cluster.world.reports(), false)
        .hint
        .unwrap_or_default();
    assert!(hint.contains("kvctl remove") && !hint.contains("kvctl replace"), "{hint}");
}

#[test]
fn a_review_does_not_say_that_replicas_move_from_a_dead_node_that_keeps_them() {
    let changes = |it: &TestCluster, _| vec![Change::Remove(it.id(1))];
    let (cluster, changes) = Scenario { members: 6, dead: &[1, 3], changes }.set_up();
    let risks = review(&cluster, &changes).risks;
    let moved: Vec<_> = risks.iter().filter(|risk| risk.contains("move from")).collect();
    assert!(moved.iter().all(|risk| risk.contains("move from n1 (down)")), "{risks:?}");
    assert!(risks.iter().any(|risk| risk.contains("has to wait for n3")), "{risks:?}");
}

#[test]
fn status_lists_an_alarm_once_if_all_nodes_raise_it() {
    let (cluster, _) = Scenario { members: 3, dead: &[], changes: |_, _| Vec::new() }.set_up();
    let mut reports = cluster.world.reports();
    for report in reports.values_mut() {
        report
            .alarms
            .push(AlarmReport { code: "leader-churn".to_owned(), detail: "churn".to_owned() });
    }

    let view = view_of(&cluster);
    let alarms = status::status(&view, Duration::ZERO, &reports, false).alarms;
    assert_eq!(alarms.len(), 1, "{alarms:?}");
}

#[test]
fn a_review_lists_no_dead_node_as_a_sender() {
    let changes = |it: &TestCluster, spare| vec![it.join(spare)];
    let (cluster, changes) = Scenario { members: 3, dead: &[0], changes }.set_up();

    let flows = review(&cluster, &changes).flows;
    assert!(!flows.is_empty() && flows.iter().all(|flow| flow.source != "n0"), "{flows:?}");
}
