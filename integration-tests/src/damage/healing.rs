//! Starts the damaged nodes, continues the workload, and decides whether the cluster heals.
//!
//! An error in this module means that the cluster is not healthy yet, unless it is a
//! [`WrongValue`].

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};

use super::oracle::WrongValue;
use super::scenario::Setup;
use super::supervisor::Supervisor;
use super::trial::Scenario;
use super::verdict::{Diagnosis, Verdict};
use super::workload::{Reads, Workload};
use crate::cluster::{Cluster, Node, READY_DEADLINE};
use crate::plans::kvctl_command;
use crate::wait::{holds_within, wait_for};

/// Timeout of a request. It covers an election.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a `kvctl` command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(15);
/// Time that replicas have to apply what is committed, before the stale reads.
const CONVERGENCE_DEADLINE: Duration = Duration::from_secs(2);
/// How long the late node stays down, which allows the other two nodes several elections.
const LATE_NODE_DELAY: Duration = Duration::from_secs(3);
/// How long a join waits for the damaged node, which can then be the source of a transfer.
const JOIN_DELAY_MAX: Duration = Duration::from_secs(3);

/// The pace and the amount of the writes after the damage. More writes would hide the damage by
/// overwriting the damaged values.
const WRITE_INTERVAL: Duration = Duration::from_millis(500);
const WRITE_PERCENT: usize = 2;
const WRITE_ROUNDS_MAX: usize = 12;

/// Lines of each log in a diagnosis.
const LOG_LINES: usize = 4;

struct Observer<'a> {
    setup: &'a Setup,
    cluster: &'a Cluster,
    supervisor: &'a Supervisor<'a>,
    workload: &'a mut Workload,
    write_rounds: usize,
    next_write_at: Instant,
    has_scrubbed: bool,
}

/// Starts the stopped nodes, and returns the verdict. The only error is a [`WrongValue`].
pub async fn observe(setup: &Setup, workload: &mut Workload) -> anyhow::Result<Verdict> {
    let supervisor = Supervisor::new(&setup.cluster);
    let mut observer = Observer {
        setup,
        cluster: &setup.cluster,
        supervisor: &supervisor,
        workload,
        write_rounds: 0,
        next_write_at: Instant::now(),
        has_scrubbed: false,
    };

    match Box::pin(observer.heal_and_restart()).await {
        Ok(()) => Ok(Verdict::Healed),
        Err(error) if error.is::<WrongValue>() => Err(error),
        Err(error) => {
            let diagnosis = Box::pin(observer.diagnose(format!("{error:#}")));
            Ok(Verdict::NeedsOperator(supervisor.during(diagnosis).await?))
        }
    }
}

impl<'a> Observer<'a> {
    async fn heal_and_restart(&mut self) -> anyhow::Result<()> {
        let supervisor = self.supervisor;
        supervisor.during(Box::pin(self.start_nodes())).await?;

        let healing = self.wait_until(self.setup.trial.heal_deadline, Self::check_healed);
        supervisor.during(Box::pin(healing)).await?;

        self.cluster.annotate_logs("healed; all nodes restart")?;
        supervisor.restart_all().await?;
        let restart = self.wait_until(READY_DEADLINE, Self::check_restarted);
        supervisor.during(Box::pin(restart)).await.context("after the last restart")
    }

    async fn start_nodes(&mut self) -> anyhow::Result<()> {
        for (index, node) in self.cluster.nodes().iter().enumerate() {
            if !node.is_started() && Some(index) != self.setup.late_node {
                node.start()?;
            }
        }

        if let Some(late_node) = self.setup.late_node {
            let until = Instant::now() + LATE_NODE_DELAY;
            let mut interval = tokio::time::interval(WRITE_INTERVAL);
            while Instant::now() < until {
                interval.tick().await;
                self.write_and_read().await?;
            }
            self.cluster.node(late_node).start()?;
        }

        if self.setup.trial.scenario == Scenario::Join {
            let ready = self.cluster.wait_node_ready(self.setup.victims[0]);
            // The join continues even if the damaged node is not ready.
            let _ = tokio::time::timeout(JOIN_DELAY_MAX, ready).await;
            self.kvctl(&["settings", "--bytes-per-second", "64MiB"]).await?;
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

    async fn check_healed(&mut self) -> anyhow::Result<()> {
        let reads = self.write_and_read().await?;
        self.check_ready().await?;

        if !self.has_scrubbed {
            self.has_scrubbed = true;
            if !self.setup.scrubs_first {
                ignore_unavailability(self.check_reads().await)?;
            }

            self.cluster.annotate_logs("scrub")?;
            // This scrub only has to find the damage.
            let _ = self.kvctl(&["scrub"]).await;
        }
        fail_on(reads.error)?;

        self.check_status().await?;
        self.kvctl(&["scrub"]).await?;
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
    async fn diagnose(&mut self, reason: String) -> anyhow::Result<Diagnosis> {
        ignore_unavailability(self.check_reads().await)?;
        ignore_unavailability(self.check_export().await)?;
        ignore_unavailability(self.check_backup().await)?;
        let reads = self.workload.read(&self.running(), REQUEST_TIMEOUT).await?;

        let next_step = self.next_step().await.unwrap_or_else(|error| format!("{error:#}"));
        let mut nodes = Vec::new();
        for (index, node) in self.cluster.nodes().iter().enumerate() {
            let exits = self.supervisor.exits_of(node);
            if self.setup.victims.contains(&index) || !exits.is_empty() {
                nodes.push(describe_node(node, &exits));
            }
        }
        Ok(Diagnosis { reason, next_step, unreadable_keys: reads.unreadable, nodes })
    }

    /// Writes some keys if that is due, and reads all keys.
    async fn write_and_read(&mut self) -> Result<Reads, WrongValue> {
        let nodes = self.running();
        let is_due = self.write_rounds < WRITE_ROUNDS_MAX && Instant::now() >= self.next_write_at;

        if is_due && let Some(node) = nodes.iter().cycle().nth(self.write_rounds) {
            self.workload.write(node, WRITE_PERCENT, REQUEST_TIMEOUT).await?;
            self.write_rounds += 1;
            self.next_write_at = Instant::now() + WRITE_INTERVAL;
        }
        self.workload.read(&nodes, REQUEST_TIMEOUT).await
    }

    async fn check_ready(&self) -> anyhow::Result<()> {
        for index in 0..self.cluster.nodes().len() {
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
        self.kvctl(&["check"]).await.map(drop)
    }

    async fn check_writes(&mut self) -> anyhow::Result<()> {
        for node in self.running() {
            fail_on(self.workload.write(node, WRITE_PERCENT, REQUEST_TIMEOUT).await?)?;
        }
        Ok(())
    }

    /// Reads all keys through every running node, first linearizably and then from its replicas.
    async fn check_reads(&mut self) -> anyhow::Result<()> {
        let exits = self.supervisor.exit_count();
        let nodes = self.running();
        let reads = self.workload.read(&nodes, REQUEST_TIMEOUT).await?;

        self.wait_for_convergence().await?;
        // After a leader's exit, no replica may know that its last entry is committed.
        ensure!(self.supervisor.exit_count() == exits, "a node has exited");
        let stale_error = self.workload.read_stale(&nodes, &reads.readable).await?;
        fail_on(reads.error.or(stale_error))
    }

    /// Waits until every replica of the running nodes has applied what is committed now.
    async fn wait_for_convergence(&self) -> anyhow::Result<()> {
        let mut committed = BTreeMap::new();
        for index in self.cluster.running() {
            for replica in self.cluster.info(index).await?.replicas.unwrap_or_default() {
                let highest = committed.entry(replica.partition).or_insert(0);
                *highest = replica.commit_index.max(*highest);
            }
        }

        wait_for("the replicas to converge", CONVERGENCE_DEADLINE, async || {
            for index in self.cluster.running() {
                let info = self.cluster.info(index).await.map_err(|error| format!("{error:#}"))?;
                for replica in info.replicas.unwrap_or_default() {
                    if Some(&replica.applied_index) < committed.get(&replica.partition) {
                        return Err(format!("{} is behind: {replica:?}", info.name));
                    }
                }
            }
            Ok(())
        })
        .await
    }

    async fn check_export(&self) -> anyhow::Result<()> {
        let lines = self.kvctl(&["export", "-"]).await?;
        self.workload.check_export("the export", &lines)
    }

    async fn check_backup(&self) -> anyhow::Result<()> {
        let directory = tempfile::tempdir_in(self.cluster.directory())?;
        let target = directory.path().to_str().context("the path is not UTF-8")?;
        self.kvctl(&["backup", "create", target, "--read-timeout", "3s"]).await?;

        let lines = self.kvctl(&["backup", "export", target]).await?;
        self.workload.check_export("the backup", &lines)
    }

    async fn next_step(&self) -> anyhow::Result<String> {
        let status = self.kvctl(&["status"]).await?;
        let (_, rest) = status.split_once("next step").context("the status has no next step")?;
        let paragraph = rest.split("\n\n").next().unwrap_or_default();
        Ok(paragraph.split_whitespace().collect::<Vec<_>>().join(" "))
    }

    /// Runs a command that must succeed, and returns its output.
    async fn kvctl(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let nodes = self.running();
        ensure!(!nodes.is_empty(), "no node is running");
        let name = format!("`kvctl {}`", arguments.join(" "));

        let mut command = kvctl_command(&nodes, arguments)?;
        let output = tokio::time::timeout(COMMAND_TIMEOUT, command.kill_on_drop(true).output());
        let output = output.await.with_context(|| format!("{name} hangs"))??;

        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        if !output.status.success() {
            let failed_checks: Vec<_> = text.lines().filter(|it| it.starts_with("FAIL")).collect();
            let error = String::from_utf8_lossy(&output.stderr);
            bail!("{name} fails: {} {}", error.trim_end(), failed_checks.join("\n"));
        }
        Ok(text)
    }

    fn running(&self) -> Vec<&'a Node> {
        self.cluster.nodes().iter().filter(|node| node.is_started()).collect()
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

fn describe_node(node: &Node, exits: &[String]) -> String {
    let state = if node.is_started() { "runs" } else { "is down" };
    let exits = if exits.is_empty() { "none".to_owned() } else { exits.join(", ") };

    let log = node.log();
    let lines: Vec<&str> = log.lines().collect();
    let tail = lines[lines.len().saturating_sub(LOG_LINES)..].join("\n  ");
    format!("{} {state}; exits: {exits}\n  {tail}", node.name)
}
