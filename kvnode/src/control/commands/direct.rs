//! Starts plans without staging them, and forgets spares.

use std::sync::Arc;
use std::time::Instant;

use kvadmin::commands::CommandRejection;
use kvadmin::commands::staging::{add_pending_evictions, resolve_changes};
use kvadmin::status::draft::{Basis, DiskRule, Prepared};
use kvadmin::view::View;
use kvapi::plans::StartPlanRequest;
use kvcore::cluster::{ClusterCommand, ClusterRejection, PlanProposal};
use migration::PlanId;
use placement::{Change, NodeName, ReplicationFactor, Weight};

use super::draft::prepared_with;
use super::membership::{confirmed_view, current_view, submit, wait_until_visible};
use super::{CommandError, propose};
use crate::control::survey;
use crate::runtime::clock;
use crate::service::AdminService;

/// A plan that was started, or only checked.
pub struct Started {
    /// The view from which the plan was computed.
    pub view: Arc<View>,
    pub prepared: Prepared,
    /// `None` in a dry run.
    pub plan: Option<PlanId>,
}

/// Computes a plan and starts it, if the epoch is still the expected one.
pub async fn start(
    service: &dyn AdminService,
    request: &StartPlanRequest,
    rule: DiskRule,
    deadline: Instant,
) -> Result<Started, CommandError> {
    let view = confirmed_view(service, deadline).await?;
    if view.epoch() != request.base_epoch {
        let stale = ClusterRejection::StaleEpoch { base: request.base_epoch, epoch: view.epoch() };
        return Err(stale.into());
    }

    let changes = changes_of(&view, request)?;
    let reports = survey::reports(service, deadline).await;
    let prepared = prepared_with(&view, changes, reports, rule, Basis::Fresh).await??;
    if request.dry_run {
        return Ok(Started { view, prepared, plan: None });
    }

    let proposal = prepared.proposal(clock::wall_ms());
    let plan = propose(service, PlanProposal { is_direct: true, ..proposal }, deadline).await?;
    Ok(Started { view, prepared, plan: Some(plan) })
}

fn changes_of(view: &View, request: &StartPlanRequest) -> Result<Vec<Change>, CommandError> {
    let malformed = |reason: String| CommandError::from(CommandRejection::Malformed { reason });
    let mut changes = resolve_changes(view, &request.changes)?;

    for change in &mut changes {
        if let Change::Replace { old, new } = change
            && view.state.is_down(*old)
        {
            *change = Change::ReplaceLost { old: *old, new: new.clone() };
        }
        if let Change::Join(new) | Change::Replace { new, .. } | Change::ReplaceLost { new, .. } =
            change
            && let Some(weight) = request.weights.get(&new.name)
        {
            new.weight = Weight::new(*weight).map_err(|error| malformed(error.to_string()))?;
        }
    }
    if changes.iter().any(|change| change.lost().is_some()) {
        add_pending_evictions(view, &[], &mut changes);
    }

    if let Some(factor) = request.replication_factor {
        let factor =
            ReplicationFactor::new(factor).map_err(|error| malformed(error.to_string()))?;
        changes.push(Change::ReplicationFactor { factor, may_lower: false });
    }
    Ok(changes)
}

/// Forgets the spare with this name, which must be down. An unknown name is not an error.
pub async fn forget(
    service: &dyn AdminService,
    name: &NodeName,
    deadline: Instant,
) -> Result<(), CommandError> {
    let view = current_view(service).await?;
    let Some(node) = view.state.node_named(name).map(|record| record.registration.id) else {
        return Ok(());
    };

    submit(service, ClusterCommand::Forget(node), deadline).await?;
    wait_until_visible(service, |state| !state.nodes.contains_key(&node)).await;
    Ok(())
}
