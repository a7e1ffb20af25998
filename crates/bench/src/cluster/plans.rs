//! Applies membership plans to a ringkv cluster and waits for their stages.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use kvapi::plans::{MIGRATIONS_PATH, Migrations, MoveStage, PlanPhase, PlanRecord};

use super::{Cluster, wait};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The size and duration of a plan's data transfer.
#[derive(Clone, Copy, Debug)]
pub struct TransferStats {
    /// Total size of the snapshots.
    pub bytes: u64,
    /// The time from `plan apply` until the new ring was published.
    pub until_cutover: Duration,
}

impl TransferStats {
    /// Returns the transfer rate up to the cutover.
    pub fn mebibytes_per_second(self) -> f64 {
        self.bytes as f64 / f64::from(1 << 20) / self.until_cutover.as_secs_f64()
    }
}

impl Cluster {
    /// Applies the staged changes and waits until the new replicas serve. Calls `on_poll` before
    /// each poll and returns early if it fails.
    pub fn apply_plan(&self, mut on_poll: impl FnMut() -> Result<()>) -> Result<TransferStats> {
        let previous = self.newest_plan()?.map_or(0, |plan| plan.id);
        let (started, mut until_cutover) = (Instant::now(), None);
        self.kvctl(&["plan", "apply", "--yes"])?;
        loop {
            on_poll()?;
            if let Some(plan) = self.newest_plan()?.filter(|plan| plan.id > previous) {
                if let Some(reason) = &plan.reason {
                    bail!("plan {} was aborted: {reason}", plan.id);
                }
                if plan.is_serving()
                    || plan
                        .moves
                        .iter()
                        .any(|it| matches!(it.stage, MoveStage::Swapping | MoveStage::Serving))
                {
                    let until_cutover = *until_cutover.get_or_insert_with(|| started.elapsed());
                    if plan.is_serving() {
                        return Ok(TransferStats { bytes: plan.bytes_total, until_cutover });
                    }
                }
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Ends the grace period, which deletes the old replicas, and waits for the plan to finish.
    pub fn end_grace(&self) -> Result<()> {
        self.kvctl(&["migrate", "end-grace", "--yes"])?;
        let is_finished = |plan: &PlanRecord| plan.phase == PlanPhase::Finished;
        wait("the end of the plan", || self.newest_plan().ok().flatten().filter(is_finished))?;
        Ok(())
    }

    /// Stages the join of a node. A drained node exits, so it is restarted first.
    pub fn stage_join(&self, node: &str) -> Result<()> {
        wait("the spare", || {
            // This fails or has no effect while the node is running.
            let _ = self.kvctl(&["dev", "start", node]);
            self.kvctl(&["join", node]).ok()
        })?;
        Ok(())
    }

    fn newest_plan(&self) -> Result<Option<PlanRecord>> {
        let Migrations { plans, .. } = serde_json::from_value(self.admin_get(MIGRATIONS_PATH)?)?;
        Ok(plans.into_iter().max_by_key(|plan| plan.id))
    }
}
