//! Builds the next ring: allocates tokens to the new members, as close to the current tokens as
//! possible.

use std::collections::BTreeMap;

use super::staging::Staged;
use super::{Change, PlanRejection, PlanRules};
use crate::ids::NodeId;
use crate::restrictions::Restrictions;
use crate::snapshot::{RingSnapshot, SnapshotParts};
use crate::tokens::{Detour, Goal, Token, TokenPolicy, allocate, allocate_measured, redirect};
use crate::topology::{NodeSpec, Topology};
use crate::weighting::BalanceBy;

/// Returns a preview of the next ring, with an activation time of 0, and the nodes that it bypasses.
pub(super) fn snapshot(
    base: &RingSnapshot,
    staged: &Staged,
    rules: &PlanRules,
    goal: Goal<'_>,
) -> Result<(RingSnapshot, Vec<NodeId>), PlanRejection> {
    let inherited = inherit(base, staged)?;
    let nodes: Vec<&NodeSpec> =
        staged.topology.nodes().iter().filter(|node| node.state.receives_tokens()).collect();
    let ring_of = |tokens| {
        let parts = parts(base, staged.topology.clone(), tokens);
        RingSnapshot::publish(
            SnapshotParts { replication_factor: staged.factor, ..parts },
            Some(base),
        )
    };

    let only_replaces =
        staged.keeps_members_and_factor(&inherited) && staged.rebalance.by == BalanceBy::COUNT;
    let tokens = if only_replaces {
        inherited.tokens().collect()
    } else if goal.measures() == BalanceBy::COUNT || nodes.is_empty() {
        allocate_tokens(&inherited, staged, rules)?
    } else if rules.policy == TokenPolicy::Balanced {
        allocate_measured(&nodes, staged.factor, &inherited, goal)
    } else {
        return Err(PlanRejection::RandomPolicy);
    };
    let even = ring_of(tokens)?;

    // Under the random policy, hashes alone place the replicas.
    if rules.policy == TokenPolicy::Random || *goal.restrictions == Restrictions::default() {
        return Ok((even, Vec::new()));
    }

    let named = staged.changes.iter().flat_map(Change::nodes).collect();
    let detour = Detour { restrictions: goal.restrictions, named, lost: &staged.removed };
    match redirect(&nodes, base, &even, goal, &detour) {
        Some((tokens, bypassed)) => Ok((ring_of(tokens)?, bypassed)),
        None => Ok((even, Vec::new())),
    }
}

/// Returns the current ring with each replaced node swapped for its replacement. At this step, the
/// replacement has the old node's tokens, weight and zone.
fn inherit(base: &RingSnapshot, staged: &Staged) -> Result<RingSnapshot, PlanRejection> {
    let successor = |node: NodeId| staged.replacements.get(&node).copied().unwrap_or(node);
    let spec_of = |node: &NodeSpec| match staged.replacements.get(&node.id) {
        Some(new) => {
            let new = staged.topology.get(*new).expect("replacements are members");
            NodeSpec { weight: node.weight, zone: node.zone.clone(), ..new.clone() }
        }
        None => node.clone(),
    };
    let topology = Topology::new(base.nodes().iter().map(spec_of).collect())?;
    let tokens =
        base.tokens().map(|token| Token { node: successor(token.node), ..token }).collect();
    Ok(RingSnapshot::publish(parts(base, topology, tokens), Some(base))?)
}

fn allocate_tokens(
    inherited: &RingSnapshot,
    staged: &Staged,
    rules: &PlanRules,
) -> Result<Vec<Token>, PlanRejection> {
    let tokens = allocate(
        &staged.topology,
        inherited.partition_bits(),
        staged.factor,
        rules.vnodes_per_node,
        Some(inherited),
        rules.policy,
    )?;
    match rules.policy {
        TokenPolicy::Balanced => Ok(tokens),
        TokenPolicy::Random => Ok(keep_inherited(inherited, staged, tokens)),
    }
}

/// Random allocation ignores the current ring, so this restores the `inherited` tokens of every
/// node whose weight is unchanged. Only the other nodes use their `drawn` tokens.
fn keep_inherited(inherited: &RingSnapshot, staged: &Staged, drawn: Vec<Token>) -> Vec<Token> {
    let weights: BTreeMap<NodeId, _> =
        inherited.nodes().iter().map(|node| (node.id, node.weight)).collect();
    let keeps = |token: &Token| {
        let weight = staged.topology.get(token.node).map(|node| node.weight);
        weight.is_some() && weight == weights.get(&token.node).copied()
    };
    let kept = inherited.tokens().filter(&keeps);
    kept.chain(drawn.into_iter().filter(|token| !keeps(token))).collect()
}

fn parts(base: &RingSnapshot, topology: Topology, tokens: Vec<Token>) -> SnapshotParts {
    SnapshotParts {
        partition_bits: base.partition_bits(),
        replication_factor: base.replication_factor(),
        topology,
        tokens,
        activated_at_ms: 0,
    }
}
