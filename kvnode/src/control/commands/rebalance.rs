//! Stages a rebalance, by the measures that are known well enough.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvadmin::commands::CommandRejection;
use kvadmin::status::draft::{DiskRule, DraftRejection};
use kvadmin::status::measurements;
use kvadmin::status::traffic::{Traffic, UnknownRates};
use kvadmin::view::View;
use kvcore::cluster::ClusterRejection;
use kvcore::report::Reports;
use placement::{BalanceBy, Change, PlanRejection, Rebalance, Subject, TokenPolicy};

use super::CommandError;
use super::draft::add_to_draft;
use super::membership::current_view;
use crate::control::survey;
use crate::service::AdminService;

/// How long to wait for sizes that are not measured yet. Each report continues their counts.
const SIZES_TIMEOUT: Duration = Duration::from_secs(2);
const SIZES_POLL: Duration = Duration::from_millis(50);

/// Stages a rebalance by those of the requested measures that have enough load.
pub async fn stage_rebalance(
    service: &dyn AdminService,
    rebalance: Rebalance,
    rule: DiskRule,
    deadline: Instant,
) -> Result<(), CommandError> {
    let view = current_view(service).await?;
    let state = &view.state;
    if state.settings.policy == TokenPolicy::Random {
        return Err(DraftRejection::from(PlanRejection::RandomPolicy).into());
    }
    if state.draft.iter().any(|change| change.rebalance().is_some()) {
        return Err(ClusterRejection::SubjectStaged { subject: Subject::Balance }.into());
    }
    if let Some(plan) = state.plans.iter().find(|plan| plan.is_in_progress()) {
        return Err(ClusterRejection::PlanInProgress { plan: plan.id }.into());
    }

    let reports = complete_reports(service, &view, rebalance.by, deadline).await?;
    let significant = measurements::significant(&view, &measurements::current(&view, &reports));
    let by = BalanceBy {
        bytes: rebalance.by.bytes && significant.bytes,
        requests: rebalance.by.requests && uses_requests(&view, &reports, rebalance.by).await?,
    };
    if by == BalanceBy::COUNT {
        return Err(DraftRejection::from(PlanRejection::NothingToDo).into());
    }

    let change = Change::Rebalance(Rebalance { by, ..rebalance });
    add_to_draft(service, (view, reports), vec![change], rule, deadline).await
}

/// Returns a report from every member, with all sizes if the rebalance needs them.
async fn complete_reports(
    service: &dyn AdminService,
    view: &View,
    by: BalanceBy,
    deadline: Instant,
) -> Result<Reports, CommandError> {
    let until = Instant::now() + SIZES_TIMEOUT;

    loop {
        let reports = survey::reports(service, deadline).await;
        if let Some(silent) = view.ring.nodes().iter().find(|node| !reports.contains_key(&node.id))
        {
            return Err(CommandRejection::Unmeasured {
                reason: format!("{} does not respond", silent.name),
            }
            .into());
        }

        let unknown = measurements::unknown(view, &measurements::current(view, &reports).bytes);
        if unknown == 0 || !by.bytes {
            return Ok(reports);
        }
        if Instant::now() >= until {
            let reason = format!(
                "the nodes are still measuring {unknown} of the partitions: try again in a few minutes"
            );
            return Err(CommandRejection::Unmeasured { reason }.into());
        }

        tokio::time::sleep(SIZES_POLL).await;
    }
}

/// Returns whether the current requests are a sound basis. An operator who asks for requests alone accepts
/// a quiet hour, and gets an error instead of a plan by bytes.
async fn uses_requests(
    view: &Arc<View>,
    reports: &Reports,
    requested: BalanceBy,
) -> Result<bool, CommandError> {
    let is_explicit = requested == BalanceBy::REQUESTS;
    let traffic = if is_explicit {
        Traffic::of(view, reports)
    } else {
        measurements::typical_traffic(view, reports)
    };
    let traffic = match traffic {
        Ok(traffic) => traffic,
        Err(reason) if is_explicit && reason != UnknownRates::Light => {
            return Err(CommandRejection::Unmeasured { reason: reason.to_string() }.into());
        }
        Err(_) => return Ok(false),
    };

    let view = Arc::clone(view);
    let helps = tokio::task::spawn_blocking(move || !measurements::would_overload(&view, &traffic));
    helps.await.map_err(|error| CommandError::Interrupted { reason: error.to_string() })
}
