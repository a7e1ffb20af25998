//! The cluster of a sequence, and the operations that several faults share.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use anyhow::{Context, bail, ensure};
use futures_util::future::try_join_all;
use parking_lot::Mutex;

use super::backups::Backups;
use super::volume::Volume;
use super::workload::Workload;
use crate::cluster::{Cluster, ClusterOptions, Node, READY_DEADLINE};
use crate::plans::{kvctl_command, kvctl_ok, wait_check};
use crate::shim::Shim;
use crate::wait::wait_for;

/// Number of nodes, without a joining node.
pub const NODES: usize = 3;
pub const ALL_NODES: [usize; NODES] = [0, 1, 2];
pub const PARTITIONS: u32 = 4;
pub const DISK_RESERVE_BYTES: u64 = 128 << 20;

/// Timeout of a write in a cluster with a majority, which is the nodes' maximum.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a `kvctl` command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(15);
/// `kvctl scrub` itself waits longer for damaged replicas than their repair takes.
const SCRUB_WAIT_MAX: Duration = Duration::from_secs(2);
const DAY: Duration = Duration::from_hours(24);

#[derive(Debug)]
pub struct Testbed {
    pub backups: Backups,
    /// Each node's volume. They are dropped before the cluster, whose directory has the mount points.
    pub volumes: Vec<Volume>,
    pub cluster: Cluster,
    /// The files with a read error, which must stay open.
    pub unreadable: Vec<File>,
    /// Time that the cluster has to heal after a fault.
    pub heal_deadline: Duration,
    /// What has happened during the current fault.
    notes: Mutex<Vec<String>>,
}

impl Testbed {
    /// Starts a cluster on volumes, with a backup and a mirror.
    pub async fn start(heal_deadline: Duration) -> anyhow::Result<Self> {
        let shim = Shim::build()?;
        let reserve = format!("--disk-reserve-bytes={DISK_RESERVE_BYTES}");
        let options = ClusterOptions {
            nodes: NODES,
            partitions: PARTITIONS,
            arguments: vec!["--rejoin".to_owned(), reserve],
            preload: Some(shim.clone()),
            ..ClusterOptions::default()
        };
        let cluster = Cluster::start_without_bootstrap(options).await?;

        let mut volumes = Vec::new();
        for node in cluster.nodes() {
            // Otherwise the shim prepares for power cuts, with hard links to the node's files.
            shim.measure(&node.name)?;
            node.kill()?;
            volumes.push(Volume::create(node)?);
            node.start()?;
        }
        for node in ALL_NODES {
            cluster.wait_status(node, "/livez", 200).await?;
        }
        cluster.node(0).snapshot(&initial_copy(&cluster))?;

        cluster.bootstrap().await?;
        cluster.wait_ready().await?;
        kvctl_ok(&cluster, &["settings", "--grace", "1s"]).await?;

        let backups = Box::pin(Backups::start(&cluster, heal_deadline)).await?;
        let notes = Mutex::default();
        Ok(Self { backups, volumes, cluster, unreadable: Vec::new(), heal_deadline, notes })
    }

    /// Ends all processes, and removes their data.
    pub fn discard(self) {
        self.backups.discard();
        drop(self.volumes);
        self.cluster.discard();
    }

    /// Ends all processes, and returns the directory with the logs and copies of the volumes.
    pub fn keep(self) -> anyhow::Result<PathBuf> {
        self.backups.discard();
        Node::kill_all(self.cluster.nodes().iter());
        for (node, volume) in self.cluster.nodes().iter().zip(self.volumes) {
            volume.copy_to(&node.data_dir.with_file_name("volume-copy"))?;
        }
        Ok(self.cluster.keep())
    }

    /// Returns a copy of a data directory from before the bootstrap.
    pub fn initial_copy(&self) -> PathBuf {
        initial_copy(&self.cluster)
    }

    /// Records an event, for the fault's line and in the nodes' logs.
    pub fn note(&self, event: String) -> anyhow::Result<()> {
        self.cluster.annotate_logs(&event)?;
        self.notes.lock().push(event);
        Ok(())
    }

    pub fn take_notes(&self) -> Vec<String> {
        std::mem::take(&mut *self.notes.lock())
    }

    /// Writes `percent` of the keys, until a whole round succeeds.
    pub async fn write(&self, workload: &mut Workload, percent: usize) -> anyhow::Result<()> {
        let mut last = String::new();
        for node in self.running().into_iter().cycle().take(NODES) {
            match workload.write(node, percent, WRITE_TIMEOUT).await? {
                None => return Ok(()),
                Some(error) => last = error,
            }
            workload.read(&[node], WRITE_TIMEOUT).await?;
        }
        bail!("although a majority is healthy, {last}")
    }

    /// Moves all values that were written so far to the deep tables of some nodes.
    pub async fn compact(&self, nodes: &[usize]) -> anyhow::Result<()> {
        self.wait_for_convergence(READY_DEADLINE).await?;

        let mut arguments = vec!["compact"];
        arguments.extend(nodes.iter().map(|node| self.cluster.node(*node).name.as_str()));
        self.kvctl(&arguments).await.map(drop)
    }

    pub async fn stop(&self, nodes: &[usize], is_killed: bool) -> anyhow::Result<()> {
        if is_killed {
            Node::kill_all(nodes.iter().map(|node| self.cluster.node(*node)));
        } else {
            self.terminate(nodes).await?;
        }
        self.note(if is_killed { "SIGKILL" } else { "clean stop" }.to_owned())
    }

    pub async fn terminate(&self, nodes: &[usize]) -> anyhow::Result<()> {
        let stops = nodes.iter().map(|node| self.cluster.node(*node).terminate(READY_DEADLINE));
        for (_, status) in try_join_all(stops).await? {
            ensure!(status.success(), "a healthy node stopped with {status}");
        }
        Ok(())
    }

    pub fn start_nodes(&self, nodes: &[usize]) -> anyhow::Result<()> {
        nodes.iter().try_for_each(|node| self.cluster.node(*node).start())
    }

    pub async fn restart(&self, nodes: &[usize]) -> anyhow::Result<()> {
        self.wait_for_convergence(READY_DEADLINE).await?;
        self.terminate(nodes).await?;
        self.start_nodes(nodes)?;
        self.cluster.wait_ready().await
    }

    /// Drains the fourth node, if there is one, so that each node has every partition again.
    pub async fn drain_joined_node(&self) -> anyhow::Result<()> {
        let Some(node) = self.running().get(NODES).copied() else { return Ok(()) };

        // A repair that supersedes the join stages it again.
        if !self.cluster.status(0).await?.staged.is_empty() {
            kvctl_ok(&self.cluster, &["plan", "apply", "--yes"]).await?;
            wait_check(&self.cluster, self.heal_deadline).await?;
        }

        kvctl_ok(&self.cluster, &["drain", &node.name, "--now", "--yes"]).await?;
        node.wait_exit(self.heal_deadline).await?;
        wait_check(&self.cluster, self.heal_deadline).await
    }

    /// Makes the stores that nodes have replaced and deleted a day old. A node replaces its store at
    /// most three times a day.
    pub fn backdate_replaced_stores(&self) -> anyhow::Result<()> {
        for node in self.running() {
            for entry in fs::read_dir(node.data_dir.join("damaged")).into_iter().flatten() {
                let path = entry?.path();
                if !path.join("db").exists() {
                    File::open(path)?.set_modified(SystemTime::now() - DAY)?;
                }
            }
        }
        Ok(())
    }

    /// Makes the nodes look for damage. The scrub continues after this returns, and may fail.
    pub async fn start_scrub(&self) {
        let _ = tokio::time::timeout(SCRUB_WAIT_MAX, self.kvctl(&["scrub"])).await;
    }

    /// Returns what `kvctl status` advises.
    pub async fn next_step(&self) -> anyhow::Result<String> {
        let status = self.kvctl(&["status"]).await?;
        let (_, rest) = status.split_once("next step").context("the status has no next step")?;
        let paragraph = rest.split("\n\n").next().unwrap_or_default();
        let words = paragraph.split_whitespace().take_while(|word| *word != "warning");
        Ok(words.collect::<Vec<_>>().join(" "))
    }

    /// Waits until every replica of the running nodes has applied what is committed now.
    pub async fn wait_for_convergence(&self, deadline: Duration) -> anyhow::Result<()> {
        let mut committed = BTreeMap::new();
        for index in self.cluster.running() {
            for replica in self.cluster.info(index).await?.replicas.unwrap_or_default() {
                let highest = committed.entry(replica.partition).or_insert(0);
                *highest = replica.commit_index.max(*highest);
            }
        }

        wait_for("the replicas to converge", deadline, async || {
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

    /// Runs a command that must succeed, and returns its output.
    pub async fn kvctl(&self, arguments: &[&str]) -> anyhow::Result<String> {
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

    pub fn running(&self) -> Vec<&Node> {
        self.cluster.nodes().iter().filter(|node| node.is_started()).collect()
    }
}

fn initial_copy(cluster: &Cluster) -> PathBuf {
    cluster.directory().join("initial")
}
