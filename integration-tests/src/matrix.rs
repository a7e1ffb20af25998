//! The kill matrix: kills each kind of victim in each stage of a join and a drain, and verifies the data afterwards.
//!
//! Stages are hit deterministically: nodes hold their plans in the step that a hold file names. A cell passes only if a move was recorded in that step when the victim was killed.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};

use crate::caller::Caller;
use crate::cluster::{Cluster, READY_DEADLINE};
use crate::history::{Call, Outcome};
use crate::ledger::Ledger;
use crate::load::{Load, LoadOptions};
use crate::measure::key_in;
use crate::plans::{HoldFile, kvctl_ok, newest_plan, wait_check, wait_plan};
use crate::wait::hold;
use kvapi::plans::{MoveRecord, MoveStage, PlanPhase, PlanRecord};

/// Timeout for a plan to reach a stage, and for a released plan to finish.
const PLAN_DEADLINE: Duration = Duration::from_secs(120);
/// How long the victims stay down.
const ABSENCE: Duration = Duration::from_millis(1500);
/// Minimum interval between the writes of one writer.
const PACE: Duration = Duration::from_millis(20);
/// Number of keys that each cell writes and then deletes.
const DOOMED: usize = 40;

/// The nodes that run an earlier release.
#[derive(Clone, Debug)]
pub struct Older {
    /// `kvnode-faults` of an earlier release.
    pub program: PathBuf,
    /// Node numbers, counting from 1. The fourth node joins and leaves, and shares its zone with the first.
    pub nodes: Vec<usize>,
}

/// The membership change of a cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// A fourth node joins.
    Join,
    /// The fourth node is drained.
    Drain,
}

/// The point in a plan at which the victim is killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// Moves are pending.
    Joining,
    /// New replicas receive their snapshots.
    Copying,
    /// New replicas replay the log.
    CatchingUp,
    /// The first move is verified.
    Verified,
    /// All moves are verified, but the epoch is not published.
    BeforePublish,
    /// The epoch is published, but no group has changed its voters.
    AfterPublish,
    /// Groups are in their joint configuration.
    Swapping,
    /// The grace period, in which the old owners keep replicating.
    Grace,
    /// Old replicas are being removed.
    Retiring,
}

/// The node to kill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Victim {
    /// The node that loses the replica.
    Source,
    /// The node that gains the replica.
    Target,
    /// The leader of the partition.
    Leader,
    /// The leader of group 0.
    GroupZero,
    /// Both the target and the source.
    TargetAndSource,
}

/// One cell of the matrix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cell {
    pub operation: Operation,
    pub place: Place,
    pub victim: Victim,
}

impl fmt::Display for Cell {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:?} {:?} {:?}", self.operation, self.place, self.victim)
    }
}

impl Place {
    /// All kill points, in the order in which a plan reaches them.
    pub const ALL: [Self; 9] = [
        Self::Joining,
        Self::Copying,
        Self::CatchingUp,
        Self::Verified,
        Self::BeforePublish,
        Self::AfterPublish,
        Self::Swapping,
        Self::Grace,
        Self::Retiring,
    ];

    /// Returns the stage in which the move is recorded at this point.
    pub fn step(self) -> MoveStage {
        match self {
            Self::Joining => MoveStage::Pending,
            Self::Copying => MoveStage::Copying,
            Self::CatchingUp => MoveStage::CatchingUp,
            Self::Verified | Self::BeforePublish => MoveStage::Verified,
            Self::AfterPublish | Self::Swapping => MoveStage::Swapping,
            Self::Grace => MoveStage::Serving,
            Self::Retiring => MoveStage::Retiring,
        }
    }

    /// Returns the content of the hold file for this point.
    pub fn held(self) -> &'static str {
        match self {
            Self::Swapping => "joint",
            other => other.step().name(),
        }
    }

    /// Returns whether the plan has reached this point.
    pub fn is_reached(self, plan: &PlanRecord) -> bool {
        let there = plan.at(self.step()).count();
        match self {
            Self::BeforePublish | Self::AfterPublish => there == plan.moves.len(),
            _ => there > 0,
        }
    }
}

impl Victim {
    pub const ALL: [Self; 5] =
        [Self::Source, Self::Target, Self::Leader, Self::GroupZero, Self::TargetAndSource];
}

/// Returns all cells in execution order, with joins and drains alternating.
pub fn cells() -> Vec<Cell> {
    let pairs = Place::ALL.into_iter().flat_map(|place| Victim::ALL.map(|victim| (place, victim)));
    pairs
        .flat_map(|(place, victim)| {
            [Operation::Join, Operation::Drain].map(|operation| Cell { operation, place, victim })
        })
        .collect()
}

/// Returns one of `parts` parts of the matrix. A join stays together with the following drain, so that no extra plan is needed between cells.
pub fn part_of(cells: &[Cell], part: usize, parts: usize) -> Vec<Cell> {
    let parts = parts.max(1);
    let pairs = cells.chunks(2).enumerate().filter(|(number, _)| number % parts == part % parts);
    pairs.flat_map(|(_, pair)| pair.to_vec()).collect()
}

/// Runs cells sequentially on one cluster, and returns a summary line for each.
///
/// # Errors
/// Stops at the first cell that fails.
pub async fn run(cells: &[Cell], older: Option<&Older>) -> anyhow::Result<Vec<String>> {
    let mut stage = Stage::open(older).await?;
    let mut lines = Vec::new();
    for (round, cell) in cells.iter().enumerate() {
        stage.bring_to_start_of(cell.operation).await?;
        let line = stage.play(*cell, round).await.with_context(|| format!("cell {cell}"))?;
        println!("{line}");
        lines.push(line);
    }
    let mut acknowledged = 0;
    let mut unknown = 0;
    for ledger in &stage.ledgers {
        // The writes of earlier cells must have survived the later cells.
        ledger.check_through(&stage.cluster.addresses(), 0).await?;
        acknowledged += ledger.totals().acknowledged;
        unknown += ledger.totals().unknown;
    }
    println!("{acknowledged} acknowledged writes, all there; {unknown} of unknown outcome");
    stage.cluster.finish()?;
    Ok(lines)
}

struct Stage {
    cluster: Cluster,
    /// The writes of each cell.
    ledgers: Vec<Arc<Ledger>>,
    hold_file: HoldFile,
    /// Index of the node that joins and is drained.
    guest: usize,
    is_member: bool,
    plan: u64,
    doomed: BTreeSet<String>,
}

impl Stage {
    async fn open(older: Option<&Older>) -> anyhow::Result<Self> {
        let hold_file = HoldFile::new("")?;
        let mut options = hold_file.options()?;
        let newer = older.and_then(|older| options.program.replace(older.program.clone()));
        let mut cluster = Cluster::start(options).await?;
        let guest = cluster.add_spare("z1").await?;
        if let Some((older, newer)) = older.zip(newer) {
            for node in (0..=guest).filter(|node| !older.nodes.contains(&(node + 1))) {
                cluster.node(node).terminate(READY_DEADLINE).await?;
                cluster.node(node).set_program(&newer);
                cluster.restart(node).await?;
            }
        }
        Ok(Self {
            cluster,
            ledgers: Vec::new(),
            hold_file,
            guest,
            is_member: false,
            plan: 0,
            doomed: BTreeSet::new(),
        })
    }

    fn guest_name(&self) -> String {
        self.cluster.node(self.guest).name.clone()
    }

    /// Makes the extra node a member before a drain, or a spare before a join.
    async fn bring_to_start_of(&mut self, operation: Operation) -> anyhow::Result<()> {
        match (operation, self.is_member) {
            (Operation::Join, true) => self.change("drain").await,
            (Operation::Drain, false) => self.change("join").await,
            (Operation::Join, false) | (Operation::Drain, true) => Ok(()),
        }
    }

    /// Joins or drains the extra node without faults.
    async fn change(&mut self, verb: &str) -> anyhow::Result<()> {
        self.start_plan(verb).await?;
        self.finish_plan().await?;
        Ok(())
    }

    async fn start_plan(&mut self, verb: &str) -> anyhow::Result<()> {
        let guest = self.guest_name();
        kvctl_ok(&self.cluster, &[verb, &guest]).await?;
        kvctl_ok(&self.cluster, &["plan", "apply", "--yes"]).await?;
        Ok(())
    }

    /// Releases the plan and waits until it has finished.
    async fn finish_plan(&mut self) -> anyhow::Result<()> {
        self.hold_file.release()?;
        let serving = |plan: &PlanRecord| plan.is_serving() || plan.phase == PlanPhase::Finished;
        let plan =
            wait_plan(&self.cluster, "a plan that serves", self.plan, PLAN_DEADLINE, serving)
                .await?;
        // Without a grace period the plan may finish at any time, and a finished plan rejects the command.
        if plan.grace_ends_at.is_some() {
            kvctl_ok(&self.cluster, &["migrate", "finish", "--yes"]).await?;
        }
        let finished = |plan: &PlanRecord| plan.phase == PlanPhase::Finished;
        let plan =
            wait_plan(&self.cluster, "the plan's end", self.plan, PLAN_DEADLINE, finished).await?;
        self.plan = plan.id;
        self.is_member = !self.is_member;
        if !self.is_member {
            // A drained node exits automatically. Restart it as a spare.
            let status = self.cluster.node(self.guest).ended(READY_DEADLINE).await?;
            ensure!(status.success(), "the drained node ended with {status}");
            self.cluster.node(self.guest).start()?;
            self.cluster.wait_registered(self.guest).await?;
        }
        Ok(())
    }

    async fn play(&mut self, cell: Cell, round: usize) -> anyhow::Result<String> {
        let began = Instant::now();
        self.doom(round).await?;
        let prefix: &'static str = Box::leak(format!("cell-{round}").into_boxed_str());
        let options = LoadOptions { prefix, pace: PACE, ..LoadOptions::default() };
        let ledger = Arc::new(Ledger::default());
        let load = Load::start(&self.cluster.addresses(), &options, &ledger);
        if cell.place != Place::Grace {
            self.hold_file.set(cell.place.held())?;
        }
        let verb = match cell.operation {
            Operation::Join => "join",
            Operation::Drain => "drain",
        };
        self.start_plan(verb).await?;
        if cell.place == Place::Retiring {
            let serving = |plan: &PlanRecord| plan.is_serving();
            wait_plan(&self.cluster, "serving", self.plan, PLAN_DEADLINE, serving).await?;
            kvctl_ok(&self.cluster, &["migrate", "finish", "--yes"]).await?;
        }
        let reached = |plan: &PlanRecord| cell.place.is_reached(plan);
        let plan =
            wait_plan(&self.cluster, "the kill point", self.plan, PLAN_DEADLINE, reached).await?;
        let subject =
            plan.at(cell.place.step()).next().context("no move is in that stage")?.clone();
        let victims = self.victims(cell.victim, &subject).await?;
        // A held move does not advance, so it is still in this stage when the victim is killed.
        let recorded = self.recorded(&subject).await?;
        for victim in &victims {
            self.cluster.node(*victim).kill()?;
        }
        ensure!(
            recorded.step == Some(cell.place.step()),
            "the record says {} ({:?}), so the victim did not die in {:?}",
            recorded.stage,
            recorded.step,
            cell.place
        );
        hold(ABSENCE).await;
        self.hold_file.release()?;
        for victim in &victims {
            self.cluster.node(*victim).start()?;
        }
        for victim in &victims {
            self.cluster.wait_status(*victim, "/livez", 200).await?;
        }
        self.finish_plan().await?;
        let longest = load.stop().await?;
        self.check(&ledger).await?;
        self.ledgers.push(ledger);
        let names: Vec<&str> =
            victims.iter().map(|it| self.cluster.node(*it).name.as_str()).collect();
        Ok(format!(
            "{cell}: killed {} with the move of partition {} recorded as {}; ended after {:.1} s, \
             longest silence of a writer {:.1} s",
            names.join("+"),
            subject.partition,
            cell.place.step(),
            began.elapsed().as_secs_f64(),
            longest.as_secs_f64(),
        ))
    }

    /// Fetches the current record of a move.
    async fn recorded(&self, subject: &MoveRecord) -> anyhow::Result<MoveRecord> {
        let plan = newest_plan(&self.cluster).await?;
        let same = |moved: &&MoveRecord| {
            moved.partition == subject.partition && moved.gain == subject.gain
        };
        plan.moves.iter().find(same).cloned().context("the move's record has disappeared")
    }

    async fn victims(&self, victim: Victim, subject: &MoveRecord) -> anyhow::Result<Vec<usize>> {
        let of = |name: &Option<String>| {
            let name = name.as_deref().context("the move has no such node")?;
            self.cluster.index_of(name)
        };
        let mut victims = match victim {
            Victim::Source => vec![of(&subject.lose)?],
            Victim::Target => vec![of(&subject.gain)?],
            Victim::TargetAndSource => vec![of(&subject.gain)?, of(&subject.lose)?],
            Victim::Leader => {
                let key = key_in(subject.partition, self.cluster.partitions(), "matrix");
                vec![self.cluster.leader_of(0, key.as_bytes()).await?]
            }
            Victim::GroupZero => vec![self.cluster.cluster_leader(0).await?],
        };
        victims.dedup();
        Ok(victims)
    }

    /// Writes keys and deletes them, to check later that none reappears.
    async fn doom(&mut self, round: usize) -> anyhow::Result<()> {
        let mut caller = Caller::new(&self.cluster.addresses());
        for number in 0..DOOMED {
            let key = format!("doomed-{round}-{number}");
            let value = u64::try_from(number)?;
            for call in [Call::Put(value), Call::Delete] {
                let told = caller.call(number % 3, key.as_bytes(), call, READY_DEADLINE).await?;
                match told.outcome {
                    Outcome::Written(_) | Outcome::Deleted => {}
                    other => bail!("{key}: {other:?} {}", told.reason),
                }
            }
            self.doomed.insert(key);
        }
        Ok(())
    }

    /// Checks that `kvctl check` passes, that every acknowledged write is readable through every node, and that no deleted key has reappeared.
    async fn check(&self, ledger: &Ledger) -> anyhow::Result<()> {
        self.cluster.wait_ready().await?;
        wait_check(&self.cluster, PLAN_DEADLINE).await?;
        let addresses = self.cluster.addresses();
        for node in 0..self.cluster.nodes().len() {
            ledger.check_through(&addresses, node).await?;
        }
        let mut caller = Caller::new(&addresses);
        for (number, key) in self.doomed.iter().enumerate() {
            let node = number % addresses.len();
            let told = caller.call(node, key.as_bytes(), Call::Get, READY_DEADLINE).await?;
            ensure!(
                told.outcome == Outcome::Absent,
                "the deleted key {key} reappeared: {:?}",
                told.outcome
            );
        }
        Ok(())
    }
}
