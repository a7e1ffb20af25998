//! Finds zones that are probably a typo or a missing `--zone`. The ring takes each name for a separate failure domain, so
//! it may put two replicas into one real zone.

use std::collections::BTreeSet;

use kvcore::cluster::node_state;
use placement::{NodeSpec, NodeState, RingPlan, Zone};

use super::words::{all_of, sorted};
use crate::view::View;

/// The zone of a node that has no `--zone`.
const DEFAULT: &str = "default";
const CONSEQUENCE: &str = "the loss of one real zone can make partitions unavailable";

/// Returns a warning for each zone that a plan creates.
pub fn created_by(view: &View, plan: &RingPlan) -> Vec<String> {
    let before = zones(view.state.ring.nodes());
    let nodes = plan.target.snapshot().nodes();
    let warning = |zone: &&Zone| {
        let names = names_in(nodes, zone);
        let existing = all_of(&before);
        let slip = if zone.as_str() == DEFAULT { "--zone was left out" } else { "that is a typo" };
        format!(
            "this plan creates zone {zone} for {names}, beside {existing}. If {slip}, do not apply it: {CONSEQUENCE}"
        )
    };
    zones(nodes).difference(&before).map(warning).collect()
}

/// Returns warnings about the zones of members and spares.
pub fn suspicious(view: &View) -> Vec<String> {
    let members = view.state.ring.nodes();
    let zones = zones(members);
    let mut warnings = Vec::new();
    let fix = "Restart each affected node with the right --zone, and follow `kvctl status`";

    for (index, zone) in zones.iter().enumerate() {
        if zone.as_str() == DEFAULT && zones.len() > 1 {
            let names = names_in(members, zone);
            warnings.push(format!("zone default ({names}) is mixed with named zones. If --zone was left out, {CONSEQUENCE}. {fix}"));
        }
        let mut earlier = zones.iter().take(index);
        let lookalike = earlier.find(|other| letters_and_digits(other) == letters_and_digits(zone));
        if let Some(other) = lookalike {
            warnings.push(format!(
                "{other} and {zone} count as two zones. If they are the same, {CONSEQUENCE}. {fix}"
            ));
        }
    }

    let has_enough = zones.len() >= view.state.ring.replication_factor().as_usize().min(3);
    for spare in view.state.nodes.values().map(|it| &it.registration) {
        let is_unexpected =
            !zones.contains(&spare.zone) && (has_enough || spare.zone.as_str() == DEFAULT);
        let may_join = node_state(&view.state, spare.id) == NodeState::Spare
            && !view.state.is_needed(spare.id)
            && !view.state.is_down(spare.id);
        if is_unexpected && may_join {
            warnings.push(format!(
                "{} is in zone {}, which has no member: check its --zone before it joins",
                spare.name, spare.zone
            ));
        }
    }

    warnings
}

fn zones(nodes: &[NodeSpec]) -> BTreeSet<&Zone> {
    nodes.iter().map(|it| &it.zone).collect()
}

fn names_in(nodes: &[NodeSpec], zone: &Zone) -> String {
    all_of(sorted(nodes.iter().filter(|it| it.zone == *zone).map(|it| it.name.to_string())))
}

fn letters_and_digits(zone: &Zone) -> String {
    zone.as_str().to_lowercase().replace(|it: char| !it.is_alphanumeric(), "")
}

#[cfg(test)]
mod tests {
    use kvcore::cluster::Departure;
    use placement::NodeId;

    use super::*;
    use crate::test_cluster::{first_view, name, view_of};

    #[test]
    fn a_node_in_a_new_zone_gets_no_advice_to_join_once_it_is_evicted() {
        let node = NodeId::from_u128(4);
        let mut state = (*first_view().state).clone();
        let mut record = state.nodes[&NodeId::from_u128(1)].clone();
        record.registration.id = node;
        record.registration.name = name("n4");
        record.registration.zone = Zone::parse("z4").unwrap();
        state.nodes.insert(node, record);
        assert_eq!(suspicious(&view_of(state.clone())).len(), 1);

        let departure = Departure { name: name("n4"), is_evicted: true, epoch: state.epoch() };
        state.departed.insert(node, departure);
        assert_eq!(suspicious(&view_of(state)), [""; 0]);
    }
}
