//! The continuous backup and the mirror that run during a sequence.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use parking_lot::Mutex;
use tokio::process::{Child, Command};

use super::workload::Workload;
use crate::cluster::{Cluster, ClusterOptions, find_binary};
use crate::plans::{kvctl_command, kvctl_ok};
use crate::wait::wait_for;

/// The flag that the mirror asks for when its source has lost keys.
const ACCEPT_LOSS: &str = "--after-recovery";
/// The key in which the mirror keeps its progress, as an export shows it.
const MIRROR_KEY: &str = "\"ringkv/mirror\"";
/// Lines that a failed command ends with.
const ERROR_LINES: usize = 3;

#[derive(Debug)]
pub struct Backups {
    archiver: Job,
    /// The archiver's target.
    target: String,
    mirror: Job,
    /// The source and the destination, as the mirror's arguments.
    clusters: [String; 2],
    destination: Cluster,
    /// Time that the archiver and the mirror have to catch up.
    deadline: Duration,
}

/// A `kvctl` command that runs until it fails. It is killed on drop.
#[derive(Debug)]
struct Job {
    log_path: PathBuf,
    process: Mutex<(Command, Child)>,
}

impl Backups {
    pub async fn start(source: &Cluster, deadline: Duration) -> anyhow::Result<Self> {
        let options =
            ClusterOptions { nodes: 1, zones: 1, partitions: 1, ..ClusterOptions::default() };
        let destination = Cluster::start(options).await?;
        let clusters = [source, &destination].map(cluster_argument);
        let mirror = Job::start(mirror_command(&clusters)?, source.directory().join("mirror.log"))?;

        let target = source.directory().join("backups").display().to_string();
        let nodes: Vec<_> = source.nodes().iter().collect();
        let follow = kvctl_command(&nodes, &["backup", "follow", &target, "--interval", "2s"])?;
        let archiver = Job::start(follow, source.directory().join("archiver.log"))?;

        Ok(Self { archiver, target, mirror, clusters, destination, deadline })
    }

    pub fn discard(self) {
        self.destination.discard();
    }

    /// Restarts the commands that have failed, as a supervisor would.
    pub fn restart_stopped(&self) -> anyhow::Result<()> {
        self.archiver.restart_if_stopped()?;
        self.mirror.restart_if_stopped()
    }

    /// Checks that the newest recovery point and the mirror get all acknowledged writes.
    pub async fn check(&self, workload: &Workload) -> anyhow::Result<()> {
        self.wait_for_mirror(workload).await?;

        let check_point = async || {
            self.archiver.restart_if_stopped()?;
            let export = ["backup", "export", &self.target, "--at", "latest"];
            let lines = kvctl_ok(&self.destination, &export).await?;
            workload.check_export("the newest recovery point", &lines)
        };
        wait_for("the archiver to catch up", self.deadline, async || {
            check_point().await.map_err(|error| self.archiver.describe(&error))
        })
        .await?;
        kvctl_ok(&self.destination, &["backup", "verify", &self.target]).await.map(drop)
    }

    pub async fn wait_for_mirror(&self, workload: &Workload) -> anyhow::Result<()> {
        let check = async || {
            self.mirror.restart_if_stopped()?;
            self.check_mirror(workload).await
        };
        wait_for("the mirror to catch up", self.deadline, async || {
            check().await.map_err(|error| self.mirror.describe(&error))
        })
        .await
    }

    /// Waits until the mirror reports that its source has lost keys, and checks that it has kept them.
    pub async fn wait_for_stopped_mirror(&self, workload: &Workload) -> anyhow::Result<()> {
        let check = || {
            ensure!(self.mirror.is_stopped()?, "the mirror is running");
            if self.mirror.last_lines().contains(ACCEPT_LOSS) {
                return Ok(());
            }
            self.mirror.restart_if_stopped()?;
            bail!("the mirror has failed for another reason")
        };
        let stop = wait_for("the mirror to stop", self.deadline, async || {
            check().map_err(|error| self.mirror.describe(&error))
        });
        let stop = stop.await;

        self.check_mirror(workload).await.context("after the discard")?;
        stop
    }

    /// Lets the mirror delete the keys that its source has lost.
    pub async fn resume_mirror_after_loss(&self, workload: &Workload) -> anyhow::Result<()> {
        let mut accepting = mirror_command(&self.clusters)?;
        accepting.arg(ACCEPT_LOSS);
        self.mirror.replace(accepting)?;
        self.wait_for_mirror(workload).await?;

        // A restart must not accept the next loss.
        self.mirror.replace(mirror_command(&self.clusters)?)
    }

    async fn check_mirror(&self, workload: &Workload) -> anyhow::Result<()> {
        let export = kvctl_ok(&self.destination, &["export", "-", "--no-snapshot"]).await?;
        let lines: Vec<&str> = export.lines().filter(|line| !line.contains(MIRROR_KEY)).collect();
        workload.check_export("the mirror", &lines.join("\n"))
    }
}

impl Job {
    fn start(mut command: Command, log_path: PathBuf) -> anyhow::Result<Self> {
        let child = spawn(&mut command, &log_path)?;
        Ok(Self { log_path, process: Mutex::new((command, child)) })
    }

    /// Kills the process, and runs another command.
    fn replace(&self, mut command: Command) -> anyhow::Result<()> {
        let child = spawn(&mut command, &self.log_path)?;
        *self.process.lock() = (command, child);
        Ok(())
    }

    fn is_stopped(&self) -> anyhow::Result<bool> {
        let (_, child) = &mut *self.process.lock();
        Ok(child.try_wait()?.is_some())
    }

    fn restart_if_stopped(&self) -> anyhow::Result<()> {
        if self.is_stopped()? {
            let (command, child) = &mut *self.process.lock();
            *child = spawn(command, &self.log_path)?;
        }
        Ok(())
    }

    fn last_lines(&self) -> String {
        launcher::log_tail(&self.log_path, ERROR_LINES)
    }

    fn describe(&self, error: &anyhow::Error) -> String {
        format!("{error:#}; its log ends with:\n{}", self.last_lines())
    }
}

fn spawn(command: &mut Command, log_path: &Path) -> anyhow::Result<Child> {
    let log = launcher::open_log(log_path)?;
    command.stdout(log.try_clone()?).stderr(log).kill_on_drop(true);
    command.spawn().context("cannot start kvctl")
}

fn mirror_command(clusters: &[String; 2]) -> anyhow::Result<Command> {
    let mut command = Command::new(find_binary("kvctl", "KVCTL")?);
    command.arg("mirror").args(clusters);
    Ok(command)
}

fn cluster_argument(cluster: &Cluster) -> String {
    match cluster.credentials() {
        Some(credentials) => credentials.directory.display().to_string(),
        None => cluster.addresses().join(","),
    }
}
