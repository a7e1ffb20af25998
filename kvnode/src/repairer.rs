//! Repairs without an operator: on group 0's leader, a member that has been down for long is given up by a plan of the
//! cluster's own, which restores its copies on other nodes. Group 0 itself replaces a voter that is gone.
//!
//! The plan is made like an operator's, under the same rules. Where they forbid it nothing changes, and an alarm says
//! what is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvcore::GroupId;
use kvcore::cluster::{
    ClusterCommand, ClusterOutcome, ClusterState, PlanProposal, outdated_group0, overdue,
};
use migration::PlanKind;
use placement::{Change, NodeId};
use tokio::time::sleep;

use crate::alarms::{Alarms, Standing};
use crate::clock;
use crate::describe::plans::{name_of, with_names};
use crate::describe::words::all_of;
use crate::draft::prepare;
use crate::groups::GroupTable;
use crate::reporter::Reporter;
use crate::router::Router;
use crate::view::{View, ViewHandle};

/// How often it is looked who is down.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Pause after a repair that was refused: it takes a survey of the whole cluster to try again.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// Time for other nodes to tell what they hold, and for group 0 to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// A node that has not heard of group 0 for so long, which no election takes, cannot know who was back meanwhile.
const VIEW_AGE_MAX: Duration = Duration::from_secs(30);

/// What repairs need of the node.
pub(crate) struct Repairer {
    pub view: ViewHandle,
    pub groups: GroupTable,
    pub reporter: Reporter,
    pub router: Arc<Router>,
    pub alarms: Alarms,
}

impl Repairer {
    /// Looks after the cluster for as long as the node runs.
    pub async fn run(self) {
        // Every node takes the time, so that whoever leads next goes on counting.
        let (mut down_since, mut missed_since) = (BTreeMap::new(), BTreeMap::new());
        let mut not_before = Instant::now();
        loop {
            sleep(LOOK_EVERY).await;
            let Some(view) = self.view.load() else { continue };
            let now = Instant::now();
            let is_expected = |node: &NodeId| view.state.maintenance.contains(node);
            let age = self.view.age().unwrap_or_default();
            note_who_is_down(&mut down_since, &view.state, age, now, |_| true);
            note_who_is_down(&mut missed_since, &view.state, age, now, |node| !is_expected(node));
            let group0 = self.groups.load().get(GroupId::CLUSTER).cloned();
            if !group0.is_some_and(|group| group.leads_here) {
                self.alarms.set_standing(Standing::Unrepaired, None);
                continue;
            }
            let durations = |since: &BTreeMap<NodeId, Instant>| -> BTreeMap<NodeId, Duration> {
                since.iter().map(|(node, since)| (*node, now - *since)).collect()
            };
            if let Some(without) = outdated_group0(&view.state, &durations(&down_since)) {
                let command = ClusterCommand::ChooseGroup0 { without };
                // It is looked at again a second later.
                let _ = self.router.cluster(command, now + ANSWER_TIMEOUT).await;
            }
            let trouble = match overdue(&view.state, &durations(&missed_since)) {
                None => None,
                Some((nodes, Err(obstacle))) => Some((nodes, obstacle.to_string())),
                Some((_, Ok(()))) if now < not_before => continue,
                Some((nodes, Ok(()))) => {
                    not_before = now + RETRY_PAUSE;
                    self.give_up(&view, &nodes).await.err().map(|reason| (nodes, reason))
                }
            };
            self.tell(&view, trouble);
        }
    }

    /// Applies the plan that restores the copies of nodes elsewhere.
    async fn give_up(&self, view: &Arc<View>, nodes: &BTreeSet<NodeId>) -> Result<(), String> {
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        let changes: Vec<Change> = nodes.iter().map(|node| change(view, *node)).collect();
        let reports = self.reporter.all(view, deadline).await;
        let made = {
            let (view, changes) = (Arc::clone(view), changes.clone());
            tokio::task::spawn_blocking(move || prepare(&view, &changes, reports)).await
        };
        let prepared = made.map_err(|error| error.to_string())?.map_err(|it| it.to_string())?;
        let order = PlanProposal::of(&prepared.plan, clock::wall_ms());
        let order = PlanProposal { kind: PlanKind::Repair, ..order };
        let command = ClusterCommand::Apply(Box::new(order));
        match self.router.cluster(command, deadline).await {
            Ok(ClusterOutcome::Refused(refusal)) => Err(refusal.to_string()),
            Ok(_) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Raises the alarm that copies are not restored, and logs it once; or ends it.
    fn tell(&self, view: &View, trouble: Option<(BTreeSet<NodeId>, String)>) {
        let Some((nodes, reason)) = trouble else {
            self.alarms.set_standing(Standing::Unrepaired, None);
            return;
        };
        let names = all_of(nodes.iter().map(|node| name_of(view, *node)));
        let reason = with_names(&reason, view);
        let (lost, help) = match nodes.iter().any(|node| view.state.is_barred(*node)) {
            true => (format!("{names} will not come back"), "Add a node with `kvctl join`"),
            false => (
                format!("{names} has been down for too long"),
                "Restart it, or add another node with `kvctl join`",
            ),
        };
        let detail = format!(
            "{lost}, and the affected replicas cannot be rebuilt elsewhere: {reason}. {help}"
        );
        if self.alarms.set_standing(Standing::Unrepaired, Some(detail.clone())) {
            tracing::warn!(node = %names, "{detail}");
        }
    }
}

/// Notes since when nodes have been down, of those that count, by a state of this age.
fn note_who_is_down(
    since: &mut BTreeMap<NodeId, Instant>,
    state: &ClusterState,
    age: Duration,
    now: Instant,
    counts: impl Fn(&NodeId) -> bool,
) {
    let is_down = |node: &NodeId| age < VIEW_AGE_MAX && counts(node) && state.is_down(*node);
    since.retain(|node, _| is_down(node));
    for node in state.nodes.keys().filter(|node| is_down(node)) {
        since.entry(*node).or_insert(now);
    }
}

/// A new node that has registered under the name of the old one takes its place; else all others do.
fn change(view: &View, node: NodeId) -> Change {
    match view.state.successor(node).and_then(|new| view.spec(new)) {
        Some(new) => Change::ReplaceLost { old: node, new },
        None => Change::Remove(node),
    }
}

#[cfg(test)]
mod tests {
    use kvcore::cluster::Health;

    use super::*;
    use crate::http::tests::fake::first_view;

    #[test]
    fn a_node_that_was_back_is_down_since_it_failed_again() {
        let (mut state, node) = ((*first_view().state).clone(), NodeId::from_u128(2));
        let (mut since, mut now) = (BTreeMap::new(), Instant::now());
        for health in [Health::Down, Health::Up, Health::Down, Health::Down] {
            now += LOOK_EVERY;
            state.nodes.get_mut(&node).unwrap().health = health;
            note_who_is_down(&mut since, &state, Duration::ZERO, now, |_| true);
        }
        assert_eq!(since, BTreeMap::from([(node, now - LOOK_EVERY)]));
    }

    #[test]
    fn a_node_that_was_cut_off_counts_anew() {
        let (mut state, node) = ((*first_view().state).clone(), NodeId::from_u128(2));
        state.nodes.get_mut(&node).unwrap().health = Health::Down;
        let (mut since, mut now) = (BTreeMap::new(), Instant::now());
        for age in [Duration::ZERO, VIEW_AGE_MAX, Duration::ZERO] {
            now += VIEW_AGE_MAX;
            note_who_is_down(&mut since, &state, age, now, |_| true);
        }
        assert_eq!(since, BTreeMap::from([(node, now)]));
    }
}
