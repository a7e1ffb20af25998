//! Plans that follow one another while clients and faults go on: nodes join, and then they drain, the join is rolled back, or
//! the cluster gives a node up by itself.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use kvapi::plans::{PlanPhase, PlanRecord};
use rand::Rng;

use crate::cluster::{Cluster, READY_DEADLINE};
use crate::network::Outage;
use crate::plans::{PLAN_DEADLINE, kvctl, newest_plan, wait_plan};
use crate::wait::wait_for;

/// The positions of the spares that the plans need, one in each zone.
const SPARES: std::ops::Range<usize> = 3..6;
/// Time for kvctl to get an order through: group 0 may just have lost its leader.
const ORDER_DEADLINE: Duration = Duration::from_secs(60);

/// What a plan is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    /// All nodes join that are no members.
    Join,
    /// Three drain.
    Drain,
    /// The last join is undone.
    Rollback,
    /// One dies for good, and is given up.
    Loss,
    /// One is given up although it lives and clients reach it: it is cut off from all other nodes.
    Isolation,
}

/// Plans, one at a time.
#[derive(Debug)]
pub struct Growth {
    /// What follows a join, by turns.
    reductions: Vec<Change>,
    /// Nodes that are no members once the plan under way has ended.
    outside: Vec<usize>,
    /// Id of the last plan.
    last: u64,
    under_way: Option<UnderWay>,
    told: Vec<String>,
}

#[derive(Debug)]
struct UnderWay {
    change: Change,
    nodes: Vec<usize>,
    since: Instant,
    /// What happened meanwhile.
    meanwhile: Vec<String>,
}

impl Growth {
    /// Plans for a cluster whose network may be cut, or not.
    pub fn new(may_cut: bool) -> Self {
        let mut reductions = vec![Change::Drain, Change::Rollback, Change::Loss];
        reductions.extend(may_cut.then_some(Change::Isolation));
        Self { reductions, outside: SPARES.collect(), last: 0, under_way: None, told: Vec::new() }
    }

    /// A line about each plan that came to serve.
    pub fn told(&self) -> &[String] {
        &self.told
    }

    /// Starts the next plan, once the one under way has come to its end or serves and can be rolled back.
    pub async fn go_on(&mut self, cluster: &Cluster, random: &mut impl Rng) -> anyhow::Result<()> {
        let mut change = Change::Join;
        if self.outside.is_empty() {
            change = self.reductions[0];
            self.reductions.rotate_left(1);
        }
        let nodes = match change {
            Change::Join => self.outside.clone(),
            Change::Drain => SPARES.collect(),
            Change::Rollback => self.serve(cluster).await?.context("nobody has joined")?.nodes,
            // The first node is the one that tests ask.
            Change::Loss => vec![random.random_range(1..SPARES.end)],
            // Compose would start one of the others again and again.
            Change::Isolation => vec![random.random_range(SPARES)],
        };
        self.end(cluster).await?;
        let since = Instant::now();
        self.last = self.start(cluster, change, &nodes).await?.id;
        self.outside = if change == Change::Join { Vec::new() } else { nodes.clone() };
        self.under_way = Some(UnderWay { change, nodes, since, meanwhile: Vec::new() });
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
            Change::Join => begin(cluster, &staged("join"), self.last).await,
            Change::Drain => begin(cluster, &staged("drain"), self.last).await,
            Change::Rollback => {
                // By its number, since the order may be repeated.
                let last = self.last.to_string();
                begin(cluster, &[vec!["migrate", "rollback", &last, "--yes"]], self.last).await
            }
            Change::Loss => {
                lost.check_running()?;
                lost.kill()?;
                self.let_repair(cluster).await
            }
            Change::Isolation => {
                let outage =
                    Outage::cut(&[lost.host()?], &cluster.hosts(|it| it.name != lost.name)?)?;
                self.let_repair(cluster).await?;
                let plan = wait_plan(
                    cluster,
                    "the repair's end",
                    self.last,
                    deadline(cluster),
                    is_finished,
                )
                .await?;
                outage.heal()?;
                let status = lost.ended(READY_DEADLINE).await?;
                ensure!(status.success(), "{} came too late, and ended with {status}", lost.name);
                Ok(plan)
            }
        }
    }

    /// Makes the cluster impatient until it has begun a repair. Other faults would set off further ones.
    async fn let_repair(&self, cluster: &Cluster) -> anyhow::Result<PlanRecord> {
        order(cluster, &["settings", "--repair-after", "3s"]).await?;
        let plan = wait_plan(cluster, "a repair", self.last, PLAN_DEADLINE, |_| true).await?;
        order(cluster, &["settings", "--repair-after", "10m"]).await?;
        Ok(plan)
    }

    /// Notes what is about to happen to the cluster, with the stages in which it finds the moves. Returns whether some do
    /// not serve yet.
    pub async fn note(&mut self, cluster: &Cluster, what: &str) -> bool {
        let Some(under_way) = &mut self.under_way else { return false };
        // Nobody may be there to ask.
        let plan = newest_plan(cluster).await.ok();
        let stages = plan.as_ref().map_or("unknown".to_owned(), PlanRecord::stages);
        under_way.meanwhile.push(format!("{what} ({stages})"));
        plan.is_some_and(|plan| !has_moved(&plan))
    }

    /// Brings the plan under way to its end. Who has left comes back as a spare, with an empty disk if it was given up.
    pub async fn end(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        let Some(UnderWay { change, nodes, .. }) = self.serve(cluster).await? else {
            return Ok(());
        };
        if !matches!(change, Change::Loss | Change::Isolation) {
            order(cluster, &["migrate", "finish", "--yes"]).await?;
        }
        wait_plan(cluster, "the plan's end", self.last - 1, deadline(cluster), is_finished).await?;
        for index in nodes {
            let node = cluster.node(index);
            match change {
                Change::Join | Change::Rollback => continue,
                Change::Drain => {
                    let status = node.ended(READY_DEADLINE).await?;
                    ensure!(status.success(), "{} left with {status}", node.name);
                }
                Change::Loss | Change::Isolation => node.wipe()?,
            }
            node.start()?;
            cluster.wait_registered(index).await?;
        }
        Ok(())
    }

    /// Waits until the plan under way serves, and tells of it.
    async fn serve(&mut self, cluster: &Cluster) -> anyhow::Result<Option<UnderWay>> {
        let Some(under_way) = self.under_way.take() else { return Ok(None) };
        let what =
            format!("{:?} of {}", under_way.change, names(cluster, &under_way.nodes).join(" "));
        let plan = wait_plan(cluster, &what, self.last - 1, deadline(cluster), has_moved).await?;
        self.told.push(format!(
            "plan {}, {what}: {} moves in {:.1} s; meanwhile {}",
            plan.id,
            plan.moves.len(),
            under_way.since.elapsed().as_secs_f64(),
            under_way.meanwhile.join(", ")
        ));
        Ok(Some(under_way))
    }
}

/// Time for the moves of a plan, of which there are more with more partitions.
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

/// Gives the orders that start a plan. They may be lost with the leader that took them; the records say whether
/// they were.
pub(crate) async fn begin(
    cluster: &Cluster,
    orders: &[Vec<&str>],
    after: u64,
) -> anyhow::Result<PlanRecord> {
    wait_for(&format!("{orders:?} to be under way"), ORDER_DEADLINE, async || {
        match newest_plan(cluster).await {
            Ok(plan) if plan.id > after => return Ok(()),
            Ok(_) | Err(_) => {}
        }
        for order in orders {
            run(cluster, order).await.map_err(|error| format!("{error:#}"))?;
        }
        Ok(())
    })
    .await?;
    wait_plan(cluster, "the plan on record", after, PLAN_DEADLINE, |_| true).await
}

/// Gives an order until it is taken.
pub(crate) async fn order(cluster: &Cluster, arguments: &[&str]) -> anyhow::Result<()> {
    wait_for(&format!("{arguments:?} to be taken"), ORDER_DEADLINE, async || {
        run(cluster, arguments).await.map_err(|error| format!("{error:#}"))
    })
    .await
}

async fn run(cluster: &Cluster, arguments: &[&str]) -> anyhow::Result<()> {
    let output = kvctl(cluster, arguments).await.context("kvctl cannot be run")?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "kvctl {arguments:?} ended with {}: {said}", output.status);
    Ok(())
}
