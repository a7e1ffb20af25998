//! Runs a series of membership changes concurrently with clients and faults. Nodes join; then they
//! are drained, the join is rolled back, or the cluster evicts a node automatically.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use kvapi::plans::{PlanPhase, PlanRecord};
use rand::RngExt;

use crate::cluster::{Cluster, READY_DEADLINE};
use crate::network::Outage;
use crate::plans::{PLAN_DEADLINE, kvctl, newest_plan, wait_plan};
use crate::wait::wait_for;

/// The indexes of the spares that the plans need, one in each zone.
const SPARES: std::ops::Range<usize> = 3..6;
/// Timeout for retrying a `kvctl` command. Group 0 may just have lost its leader.
const COMMAND_DEADLINE: Duration = Duration::from_secs(60);

/// The kind of membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    /// All nodes that are not members join.
    Join,
    /// Three nodes are drained.
    Drain,
    /// The last join is rolled back.
    Rollback,
    /// A node is killed, stays down, and is evicted.
    Loss,
    /// A node is cut off from all other nodes and evicted, while it is running and clients can
    /// reach it.
    Isolation,
}

/// Runs membership plans, one at a time.
#[derive(Debug)]
pub struct Churn {
    /// The changes that follow a join, in rotation.
    reductions: Vec<Change>,
    /// The nodes that are not members after the current plan.
    non_members: Vec<usize>,
    /// ID of the last plan.
    last: u64,
    active: Option<ActivePlan>,
    summaries: Vec<String>,
}

#[derive(Debug)]
struct ActivePlan {
    change: Change,
    nodes: Vec<usize>,
    since: Instant,
    /// The faults that were injected during the plan.
    faults: Vec<String>,
}

impl Churn {
    /// `may_cut` enables the change that needs network faults.
    pub fn new(may_cut: bool) -> Self {
        let mut reductions = vec![Change::Drain, Change::Rollback, Change::Loss];
        reductions.extend(may_cut.then_some(Change::Isolation));
        Self {
            reductions,
            non_members: SPARES.collect(),
            last: 0,
            active: None,
            summaries: Vec::new(),
        }
    }

    /// Returns a summary line for each plan whose new replicas began to serve.
    pub fn summaries(&self) -> &[String] {
        &self.summaries
    }

    /// Finishes the current plan and starts the next. Before a rollback, waits only until the
    /// current plan serves.
    pub async fn start_next(
        &mut self,
        cluster: &Cluster,
        random: &mut impl RngExt,
    ) -> anyhow::Result<()> {
        let mut change = Change::Join;
        if self.non_members.is_empty() {
            change = self.reductions[0];
            self.reductions.rotate_left(1);
        }
        let nodes = match change {
            Change::Join => self.non_members.clone(),
            Change::Drain => SPARES.collect(),
            Change::Rollback => {
                self.wait_serving(cluster).await?.context("there is no join to roll back")?.nodes
            }
            // Spare the first node, because tests query it.
            Change::Loss => vec![random.random_range(1..SPARES.end)],
            // Pick a spare, because Compose would keep restarting any other node.
            Change::Isolation => vec![random.random_range(SPARES)],
        };
        self.finish_plan(cluster).await?;
        let since = Instant::now();
        self.last = self.start(cluster, change, &nodes).await?.id;
        self.non_members = if change == Change::Join { Vec::new() } else { nodes.clone() };
        self.active = Some(ActivePlan { change, nodes, since, faults: Vec::new() });
        Ok(())
    }

    async fn start(
        &self,
        cluster: &Cluster,
        change: Change,
        nodes: &[usize],
    ) -> anyhow::Result<PlanRecord> {
        let staged = |verb| {
            let staged = [vec![verb], names(cluster, nodes)].concat();
            [vec!["plan", "clear"], staged, vec!["plan", "apply", "--yes"]]
        };
        let lost = cluster.node(nodes[0]);
        match change {
            Change::Join => start_plan(cluster, &staged("join"), self.last).await,
            Change::Drain => start_plan(cluster, &staged("drain"), self.last).await,
            Change::Rollback => {
                // Name the plan by its ID, because the command may be retried.
                let last = self.last.to_string();
                start_plan(cluster, &[vec!["migrate", "rollback", &last, "--yes"]], self.last).await
            }
            Change::Loss => {
                lost.check_running()?;
                lost.kill()?;
                self.trigger_repair(cluster).await
            }
            Change::Isolation => {
                let outage =
                    Outage::cut(&[lost.host()?], &cluster.hosts(|it| it.name != lost.name)?)?;
                self.trigger_repair(cluster).await?;
                let plan = wait_plan(
                    cluster,
                    "the repair's end",
                    self.last,
                    deadline(cluster),
                    is_finished,
                )
                .await?;
                outage.heal()?;
                let status = lost.wait_exit(READY_DEADLINE).await?;
                ensure!(status.success(), "the evicted node {} exited with {status}", lost.name);
                Ok(plan)
            }
        }
    }

    /// Shortens `repair-after` until a repair has started. Then raises it again, so that other
    /// faults do not trigger more repairs.
    async fn trigger_repair(&self, cluster: &Cluster) -> anyhow::Result<PlanRecord> {
        kvctl_with_retries(cluster, &["settings", "--repair-after", "3s"]).await?;
        let plan = wait_plan(cluster, "a repair", self.last, PLAN_DEADLINE, |_| true).await?;
        kvctl_with_retries(cluster, &["settings", "--repair-after", "10m"]).await?;
        Ok(plan)
    }

    /// Records a fault that is about to be injected, with the current stages of the moves. Returns
    /// whether any move is not serving yet.
    pub async fn record_fault(&mut self, cluster: &Cluster, what: &str) -> bool {
        let Some(active) = &mut self.active else { return false };
        // The query fails if no node responds.
        let plan = newest_plan(cluster).await.ok();
        let stages = plan.as_ref().map_or("unknown".to_owned(), PlanRecord::stages);
        active.faults.push(format!("{what} ({stages})"));
        plan.is_some_and(|plan| !has_moved(&plan))
    }

    /// Finishes the current plan. Nodes that left restart as spares; an evicted node is wiped
    /// first.
    pub async fn finish_plan(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        let Some(ActivePlan { change, nodes, .. }) = self.wait_serving(cluster).await? else {
            return Ok(());
        };
        if !matches!(change, Change::Loss | Change::Isolation) {
            kvctl_with_retries(cluster, &["migrate", "end-grace", "--yes"]).await?;
        }
        wait_plan(cluster, "the plan's end", self.last - 1, deadline(cluster), is_finished).await?;
        for index in nodes {
            let node = cluster.node(index);
            match change {
                Change::Join | Change::Rollback => continue,
                Change::Drain => {
                    let status = node.wait_exit(READY_DEADLINE).await?;
                    ensure!(
                        status.success(),
                        "the drained node {} exited with {status}",
                        node.name
                    );
                }
                Change::Loss | Change::Isolation => node.wipe()?,
            }
            node.start()?;
            cluster.wait_registered(index).await?;
        }
        Ok(())
    }

    /// Waits until the current plan serves, and records its summary.
    async fn wait_serving(&mut self, cluster: &Cluster) -> anyhow::Result<Option<ActivePlan>> {
        let Some(active) = self.active.take() else { return Ok(None) };
        let what = format!("{:?} of {}", active.change, names(cluster, &active.nodes).join(" "));
        let plan = wait_plan(cluster, &what, self.last - 1, deadline(cluster), has_moved).await?;
        self.summaries.push(format!(
            "plan {}, {what}: {} moves in {:.1} s; meanwhile {}",
            plan.id,
            plan.moves.len(),
            active.since.elapsed().as_secs_f64(),
            active.faults.join(", ")
        ));
        Ok(Some(active))
    }
}

/// Returns the timeout for a plan's moves, which grows with the number of partitions.
fn deadline(cluster: &Cluster) -> Duration {
    PLAN_DEADLINE * cluster.partitions().div_ceil(64)
}

fn names<'a>(cluster: &'a Cluster, nodes: &[usize]) -> Vec<&'a str> {
    nodes.iter().map(|node| cluster.node(*node).name.as_str()).collect()
}

fn is_finished(plan: &PlanRecord) -> bool {
    plan.phase == PlanPhase::Finished
}

fn has_moved(plan: &PlanRecord) -> bool {
    plan.is_serving() || is_finished(plan)
}

/// Runs the commands that start a plan, and retries until a plan newer than `after` exists. A
/// command can be lost with the leader that accepted it.
pub(crate) async fn start_plan(
    cluster: &Cluster,
    commands: &[Vec<&str>],
    after: u64,
) -> anyhow::Result<PlanRecord> {
    wait_for(&format!("{commands:?} to start a plan"), COMMAND_DEADLINE, async || {
        match newest_plan(cluster).await {
            Ok(plan) if plan.id > after => return Ok(()),
            Ok(_) | Err(_) => {}
        }
        for command in commands {
            run(cluster, command).await.map_err(|error| format!("{error:#}"))?;
        }
        Ok(())
    })
    .await?;
    wait_plan(cluster, "the plan's record", after, PLAN_DEADLINE, |_| true).await
}

/// Retries a `kvctl` command until it succeeds.
pub(crate) async fn kvctl_with_retries(
    cluster: &Cluster,
    arguments: &[&str],
) -> anyhow::Result<()> {
    wait_for(&format!("{arguments:?} to succeed"), COMMAND_DEADLINE, async || {
        run(cluster, arguments).await.map_err(|error| format!("{error:#}"))
    })
    .await
}

async fn run(cluster: &Cluster, arguments: &[&str]) -> anyhow::Result<()> {
    let output = kvctl(cluster, arguments).await.context("kvctl cannot be run")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "kvctl {arguments:?} ended with {}: {stderr}", output.status);
    Ok(())
}
