//! Starts the damaged nodes, continues the workload, and decides whether the cluster heals.
//!
//! An error in this module means that the cluster is not healthy yet, unless it is a
//! [`WrongValue`].

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};

use super::oracle::WrongValue;
use super::sequence::{Fault, Scenario};
use super::supervisor::Supervisor;
use super::testbed::{ALL_NODES, Testbed};
use super::workload::{Reads, Workload};
use crate::cluster::{Cluster, Node, READY_DEADLINE};
use crate::wait::holds_within;

/// Timeout of a request. It covers an election.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Time that replicas have to apply what is committed, before the stale reads.
const CONVERGENCE_DEADLINE: Duration = Duration::from_secs(2);
/// How long the late node stays down, which allows the other two nodes several elections.
const LATE_NODE_DELAY: Duration = Duration::from_secs(3);
/// How long a join waits for the damaged node, which can then be the source of a transfer.
const JOIN_DELAY_MAX: Duration = Duration::from_secs(3);

/// The pace and the amount of the writes after the damage. More writes would hide the damage by
/// overwriting the damaged values.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
const WRITE_PERCENT: usize = 2;
const WRITE_ROUNDS_MAX: usize = 12;

/// Lines of each log in a diagnosis.
const LOG_LINES: usize = 4;

pub struct Observer<'a> {
    testbed: &'a Testbed,
    cluster: &'a Cluster,
    supervisor: &'a Supervisor<'a>,
    workload: &'a mut Workload,
    write_rounds: usize,
    next_round_at: Instant,
    has_scrubbed: bool,
}

impl<'a> Observer<'a> {
    pub fn new(
        testbed: &'a Testbed,
        supervisor: &'a Supervisor<'a>,
        workload: &'a mut Workload,
    ) -> Self {
        Self {
            testbed,
            cluster: &testbed.cluster,
            supervisor,
            workload,
            write_rounds: 0,
            next_round_at: Instant::now(),
            has_scrubbed: false,
        }
    }

    /// Starts the stopped nodes, and waits until the cluster has healed.
    pub async fn heal(&mut self, fault: &Fault) -> anyhow::Result<()> {
        let supervisor = self.supervisor;
        supervisor.during(Box::pin(self.start_nodes(fault))).await?;

        let scrubs_first = fault.scrubs_first;
        let deadline = self.testbed.heal_deadline;
        let healing = self.wait_until(deadline, async |it| it.check_healed(scrubs_first).await);
        supervisor.during(Box::pin(healing)).await
    }

    /// Restarts all nodes, and checks that the cluster stays healthy.
    pub async fn restart_and_check(&mut self) -> anyhow::Result<()> {
        let supervisor = self.supervisor;
        self.cluster.annotate_logs("all nodes restart")?;
        supervisor.restart_all().await?;

        let restart = self.wait_until(READY_DEADLINE, Self::check_restarted);
        supervisor.during(Box::pin(restart)).await
    }

    async fn start_nodes(&mut self, fault: &Fault) -> anyhow::Result<()> {
        for index in ALL_NODES {
            let node = self.cluster.node(index);
            if !node.is_started() && Some(index) != fault.late_node {
                node.start()?;
            }
        }

        if let Some(late_node) = fault.late_node {
            let until = Instant::now() + LATE_NODE_DELAY;
            while Instant::now() < until {
                self.write_and_read().await?;
            }
            self.cluster.node(late_node).start()?;
        }

        if fault.scenario == Scenario::Join {
            let ready = self.cluster.wait_node_ready(fault.victim());
            // The join continues even if the damaged node is not ready.
            let _ = tokio::time::timeout(JOIN_DELAY_MAX, ready).await;
            self.testbed.kvctl(&["settings", "--bytes-per-second", "64MiB"]).await?;
        }
        Ok(())
    }

    /// Repeats `check` until it succeeds. Gives up early on a wrong value, or if a node stays down.
    async fn wait_until(
        &mut self,
        deadline: Duration,
        check: impl AsyncFn(&mut Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        // Unlike `wait_for`, this cancels no write at the deadline.
        holds_within("health", deadline, async || match check(self).await {
            Err(error) if error.is::<WrongValue>() => Ok(Err(error)),
            Err(error) if self.supervisor.check().is_ok() => Err(format!("{error:#}")),
            Err(_) | Ok(()) => Ok(self.supervisor.check()),
        })
        .await?
    }

    async fn check_healed(&mut self, scrubs_first: bool) -> anyhow::Result<()> {
        let reads = self.write_and_read().await?;
        self.check_ready().await?;

        if !self.has_scrubbed {
            self.has_scrubbed = true;
            if !scrubs_first {
                ignore_unavailability(self.check_reads().await)?;
            }

            self.cluster.annotate_logs("scrub")?;
            self.testbed.start_scrub().await;
        }
        fail_on(reads.error)?;

        self.check_status().await?;
        self.testbed.kvctl(&["scrub"]).await?;
        self.check_writes().await?;
        self.check_reads().await?;
        self.check_status().await
    }

    async fn check_restarted(&mut self) -> anyhow::Result<()> {
        self.check_ready().await?;
        self.check_reads().await?;
        self.check_export().await?;
        self.check_backup().await?;
        self.check_status().await
    }

    /// Looks for wrong values in a cluster that has not healed, and describes its state.
    pub async fn diagnose(&mut self) -> anyhow::Result<String> {
        ignore_unavailability(self.check_reads().await)?;
        ignore_unavailability(self.check_export().await)?;
        ignore_unavailability(self.check_backup().await)?;
        let reads = self.workload.read(&self.testbed.running(), REQUEST_TIMEOUT).await?;

        let next_step = self.testbed.next_step().await;
        let next_step = next_step.unwrap_or_else(|error| format!("{error:#}"));
        let mut lines = vec![format!("{} keys are unreadable", reads.unreadable)];
        lines.push(format!("next step: {next_step}"));
        lines.extend(self.cluster.nodes().iter().map(describe_node));
        Ok(lines.join("\n"))
    }

    /// Waits until the next round is due, writes some keys, and reads all keys.
    async fn write_and_read(&mut self) -> Result<Reads, WrongValue> {
        tokio::time::sleep_until(self.next_round_at.into()).await;
        self.next_round_at = Instant::now() + ROUND_INTERVAL;

        let nodes = self.testbed.running();
        let may_write = self.write_rounds < WRITE_ROUNDS_MAX;
        if may_write && let Some(node) = nodes.iter().cycle().nth(self.write_rounds) {
            self.workload.write(node, WRITE_PERCENT, REQUEST_TIMEOUT).await?;
            self.write_rounds += 1;
        }
        self.workload.read(&nodes, REQUEST_TIMEOUT).await
    }

    async fn check_ready(&self) -> anyhow::Result<()> {
        for index in self.cluster.running() {
            self.cluster.http_get(index, "/readyz").await?;
        }
        Ok(())
    }

    async fn check_status(&self) -> anyhow::Result<()> {
        let status = self.cluster.status(0).await?;
        if let Some(alarm) = status.alarms.iter().find(|alarm| alarm.code == "unreadable-data") {
            bail!("{}: {}", alarm.code, alarm.detail);
        }
        if let Some(plan) = status.plan {
            bail!("plan {} is {}: {:?}", plan.id, plan.phase, plan.stages);
        }
        self.testbed.kvctl(&["check"]).await.map(drop)
    }

    async fn check_writes(&mut self) -> anyhow::Result<()> {
        for node in self.testbed.running() {
            fail_on(self.workload.write(node, WRITE_PERCENT, REQUEST_TIMEOUT).await?)?;
        }
        Ok(())
    }

    /// Reads all keys through every running node, first linearizably and then from its replicas.
    async fn check_reads(&mut self) -> anyhow::Result<()> {
        let exits = self.supervisor.exit_count();
        let nodes = self.testbed.running();
        let reads = self.workload.read(&nodes, REQUEST_TIMEOUT).await?;

        self.testbed.wait_for_convergence(CONVERGENCE_DEADLINE).await?;
        // After a leader's exit, no replica may know that its last entry is committed.
        ensure!(self.supervisor.exit_count() == exits, "a node has exited");
        let stale_error = self.workload.read_stale(&nodes, &reads.readable).await?;
        fail_on(reads.error.or(stale_error))
    }

    async fn check_export(&self) -> anyhow::Result<()> {
        let lines = self.testbed.kvctl(&["export", "-", "--no-snapshot"]).await?;
        self.workload.check_export("the export", &lines)
    }

    async fn check_backup(&self) -> anyhow::Result<()> {
        let directory = tempfile::tempdir_in(self.cluster.directory())?;
        let target = directory.path().to_str().context("the path is not UTF-8")?;
        self.testbed.kvctl(&["backup", "create", target, "--read-timeout", "3s"]).await?;

        let lines = self.testbed.kvctl(&["backup", "export", target]).await?;
        self.workload.check_export("the backup", &lines)
    }
}

fn fail_on(error: Option<String>) -> anyhow::Result<()> {
    match error {
        Some(error) => bail!(error),
        None => Ok(()),
    }
}

fn ignore_unavailability(result: anyhow::Result<()>) -> anyhow::Result<()> {
    match result {
        Err(error) if error.is::<WrongValue>() => Err(error),
        Err(_) | Ok(()) => Ok(()),
    }
}

fn describe_node(node: &Node) -> String {
    let state = if node.is_started() { "runs" } else { "is down" };
    let tail = launcher::log_tail(&node.log_path, LOG_LINES).replace('\n', "\n  ");
    format!("{} {state}\n  {tail}", node.name)
}
