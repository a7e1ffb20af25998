//! Gives nodes a file of the wanted kind, and then damages it.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use kvapi::plans::PlanPhase;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};

use super::files::{self, StoredFile};
use super::sequence::{Damage, Defect, Fault, FileKind, Scenario};
use super::testbed::{NODES, PARTITIONS, Testbed};
use super::workload::Workload;
use crate::cluster::{Node, READY_DEADLINE};
use crate::plans::{kvctl_ok, newest_plan};
use crate::wait::wait_for;

/// Size of a range whose first and last third have their middles more than two table blocks and two
/// disk blocks apart, so that damage at both places cannot reach the same key.
const RANGE_BYTES_MIN: u64 = 40 << 10;
/// Bytes of a value that identify it in a file.
const NEEDLE_BYTES: usize = 12;
/// A compaction can remove a file that was just created.
const PREPARATIONS_MAX: usize = 3;

/// Causes one fault that damages files.
#[derive(Debug)]
pub struct Injector<'a> {
    testbed: &'a mut Testbed,
    fault: &'a Fault,
    defect: Defect,
    rng: SmallRng,
    /// Earlier copies of the victims' data directories.
    copies: Vec<DirectoryCopy>,
}

#[derive(Debug)]
struct DirectoryCopy {
    node: usize,
    moment: &'static str,
    path: PathBuf,
}

/// A place to damage.
#[derive(Debug)]
struct Target {
    node: usize,
    file: StoredFile,
    offset: u64,
}

/// Stops the victims, and damages their files. Leaves the stopped nodes down.
pub async fn damage_stopped_nodes(
    testbed: &mut Testbed,
    workload: &mut Workload,
    fault: &Fault,
) -> anyhow::Result<()> {
    let mut injector = Injector::new(testbed, fault)?;
    injector.prepare(workload).await?;
    if fault.scenario == Scenario::Lagging {
        injector.leave_a_node_behind(workload).await?;
    }
    if fault.scenario == Scenario::Join {
        injector.start_paused_join().await?;
    }

    let stopped: Vec<usize> = fault.victims().iter().copied().chain(fault.late_node).collect();
    injector.testbed.stop(&stopped, fault.is_killed).await?;
    injector.damage_files(workload)
}

impl<'a> Injector<'a> {
    pub fn new(testbed: &'a mut Testbed, fault: &'a Fault) -> anyhow::Result<Self> {
        let defect = fault.defect.context("the scenario damages no file")?;
        let mut copies = Vec::new();
        if defect.file == FileKind::Format {
            let path = testbed.initial_copy();
            let node = fault.victim();
            copies.push(DirectoryCopy { node, moment: "before the bootstrap", path });
        }
        Ok(Self { testbed, fault, defect, rng: fault.rng(), copies })
    }

    /// Damages a file of each victim, which must be stopped or paused.
    pub fn damage_files(mut self, workload: &Workload) -> anyhow::Result<()> {
        for target in self.choose_targets(workload)? {
            let change = self.damage(&target)?;
            let node = self.testbed.cluster.node(target.node);
            let path = target.file.path.strip_prefix(&node.data_dir)?.display();
            let bytes = target.file.bytes;
            self.testbed.note(format!("{} {path} of {bytes} bytes: {change}", node.name))?;
        }
        Ok(())
    }

    /// Writes until the victims have a file of the wanted kind.
    async fn prepare(&mut self, workload: &mut Workload) -> anyhow::Result<()> {
        if self.defect.damage == Damage::OlderCopy {
            // A new store has no earlier file of most kinds.
            self.write_history(workload).await?;
        }

        for _ in 0..PREPARATIONS_MAX {
            self.write_history(workload).await?;

            let has_file = |node: &usize| {
                let data_dir = &self.testbed.cluster.node(*node).data_dir;
                files::newest(data_dir, self.defect.file).is_ok()
            };
            if self.fault.victims().iter().all(has_file) {
                return Ok(());
            }
        }
        bail!("a node has no file of the kind {:?}", self.defect.file)
    }

    /// Leaves current values in a file of the wanted kind. It compacts and restarts only where the
    /// kind needs that, because both remove traces of earlier faults.
    async fn write_history(&mut self, workload: &mut Workload) -> anyhow::Result<()> {
        let victims = self.fault.victims();
        let file = self.defect.file;
        let damages_all = self.fault.scenario == Scenario::All;

        // After a compaction, all nodes flush the same keys.
        if file == FileKind::DeepTable || damages_all {
            self.testbed.write(workload, 30).await?;
            self.testbed.compact(victims).await?;
        }

        if file == FileKind::Peers {
            // Only a peer's start changes a victim's `PEERS`.
            self.testbed.restart(&self.fault.nodes[1..2]).await?;
        } else if !matches!(file, FileKind::DeepTable | FileKind::Wal | FileKind::Format) {
            // A start flushes the WAL to level 0, and rewrites the small files.
            self.testbed.write(workload, if damages_all { 80 } else { 30 }).await?;
            self.testbed.restart(victims).await?;
        }

        // Most values in the damaged file must stay current, and nearly all if three damaged places
        // have to matter.
        let percent = if damages_all { 2 } else { 10 };
        self.testbed.write(workload, percent).await?;
        self.copy_directories("between two writes")?;
        self.testbed.write(workload, percent).await
    }

    async fn leave_a_node_behind(&self, workload: &mut Workload) -> anyhow::Result<()> {
        let [victim, lagging, _] = self.fault.nodes;
        let cluster = &self.testbed.cluster;

        self.testbed.terminate(&[lagging]).await?;
        self.testbed.note(format!("{} lags", cluster.node(lagging).name))?;
        self.testbed.write(workload, 15).await?;

        if let Some(late_node) = self.fault.late_node {
            self.testbed.note(format!("{} returns late", cluster.node(late_node).name))?;
        }
        if self.fault.is_killed {
            wait_for_mark(cluster.node(victim)).await?;
        }
        Ok(())
    }

    /// Applies a join whose transfers are paused, so that it is still in progress at the damage.
    async fn start_paused_join(&mut self) -> anyhow::Result<()> {
        let zone = self.testbed.cluster.node(self.rng.random_range(0..NODES)).zone.clone();
        let spare = self.testbed.cluster.add_spare(&zone).await?;
        let name = self.testbed.cluster.node(spare).name.clone();

        kvctl_ok(&self.testbed.cluster, &["settings", "--bytes-per-second", "0"]).await?;
        kvctl_ok(&self.testbed.cluster, &["join", &name]).await?;
        kvctl_ok(&self.testbed.cluster, &["plan", "apply", "--yes"]).await?;
        let plan = wait_for("the plan", READY_DEADLINE, async || {
            let plan = newest_plan(&self.testbed.cluster).await;
            let plan = plan.map_err(|error| format!("{error:#}"))?;
            let is_new = plan.phase == PlanPhase::Moving;
            if is_new { Ok(plan) } else { Err(format!("plan {} is {}", plan.id, plan.phase)) }
        })
        .await?;

        ensure!(!plan.moves.is_empty(), "the join moves no replica");
        self.testbed.note(format!("{name} joins {zone}"))
    }

    fn choose_targets(&mut self, workload: &Workload) -> anyhow::Result<Vec<Target>> {
        if self.fault.scenario == Scenario::Discard {
            self.targets_at_the_same_key(workload)
        } else if self.fault.scenario != Scenario::All {
            Ok(vec![self.any_target()?])
        } else if self.defect.damage.is_local() {
            self.targets_in_the_same_file()
        } else {
            self.targets_in_different_partitions()
        }
    }

    fn any_target(&mut self) -> anyhow::Result<Target> {
        let node = self.fault.victim();
        let candidates = files::list(&self.testbed.cluster.node(node).data_dir, self.defect.file)?;
        // Weighted, so that the small tables of system rows do not take half of the faults.
        let file = candidates.choose_weighted(&mut self.rng, |file| file.bytes);
        let file = file.context("the node has no such file")?.clone();
        Ok(Target { node, offset: self.rng.random_range(0..file.bytes), file })
    }

    /// Chooses the file with the same keys on each node, and a different third of about one
    /// partition's bytes in it.
    fn targets_in_the_same_file(&mut self) -> anyhow::Result<Vec<Target>> {
        let partition = self.rng.random_range(0..PARTITIONS);
        let mut targets = Vec::new();

        for (third, &node) in (0..).zip(self.fault.victims()) {
            let file = match self.defect.file {
                FileKind::DeepTable => self.deep_table(node, partition)?,
                kind => files::newest(&self.testbed.cluster.node(node).data_dir, kind)?,
            };
            let (start, bytes) = estimate_range(&file, partition);
            ensure!(bytes >= RANGE_BYTES_MIN, "too few keys are in {file:?}");
            targets.push(Target { node, file, offset: start + bytes * (2 * third + 1) / 6 });
        }
        Ok(targets)
    }

    fn targets_in_different_partitions(&mut self) -> anyhow::Result<Vec<Target>> {
        let mut partitions: Vec<u32> = (0..PARTITIONS).collect();
        partitions.shuffle(&mut self.rng);

        let mut targets = Vec::new();
        for (&node, partition) in self.fault.victims().iter().zip(partitions) {
            let file = self.deep_table(node, partition)?;
            targets.push(Target { node, offset: self.rng.random_range(0..file.bytes), file });
        }
        Ok(targets)
    }

    /// Finds one key's value in the deep tables of each node. Its offsets differ, because a node
    /// keeps older values while a backup reads them.
    fn targets_at_the_same_key(&mut self, workload: &Workload) -> anyhow::Result<Vec<Target>> {
        let value = workload.choose_inner_value(&mut self.rng).context("no key has a value")?;
        // The random end of a value is stored as it is, also in a compressed block.
        let needle = &value.as_bytes()[value.len() - NEEDLE_BYTES..];
        self.fault.victims().iter().map(|node| self.find_in_deep_tables(*node, needle)).collect()
    }

    fn find_in_deep_tables(&self, node: usize, needle: &[u8]) -> anyhow::Result<Target> {
        let data_dir = &self.testbed.cluster.node(node).data_dir;
        for file in files::list(data_dir, FileKind::DeepTable)?.into_iter().rev() {
            let contents = fs::read(&file.path)?;
            if let Some(offset) = contents.windows(needle.len()).position(|it| it == needle) {
                return Ok(Target { node, file, offset: u64::try_from(offset)? });
            }
        }
        bail!("no deep table in {} has the chosen value", data_dir.display())
    }

    fn deep_table(&self, node: usize, partition: u32) -> anyhow::Result<StoredFile> {
        let tables = files::list(&self.testbed.cluster.node(node).data_dir, FileKind::DeepTable)?;
        let table = tables.into_iter().find(|table| table.partition == Some(partition));
        table.with_context(|| format!("partition {partition} has no deep table"))
    }

    /// Damages a file, and describes the change.
    fn damage(&mut self, target: &Target) -> anyhow::Result<String> {
        let path = &target.file.path;
        let offset = target.offset;

        match self.defect.damage {
            Damage::FlippedBit => {
                let bit = self.rng.random_range(0..8);
                files::flip_bit(path, offset, bit)?;
                Ok(format!("bit {bit} flipped at {offset}"))
            }
            Damage::ZeroedBlock => {
                files::zero_block(path, offset)?;
                Ok(format!("block zeroed at {offset}"))
            }
            Damage::Truncation => {
                // An empty file is a case of its own, which a random length would rarely reach.
                let bytes = if self.rng.random_ratio(1, 4) { 0 } else { offset };
                files::truncate(path, bytes)?;
                Ok(format!("truncated to {bytes}"))
            }
            Damage::Deletion => {
                fs::remove_file(path)?;
                Ok("deleted".to_owned())
            }
            Damage::OlderCopy => self.replace_with_older_copy(target),
            Damage::ReadError => {
                let shim = self.testbed.cluster.disk_shim().context("the nodes have no shim")?;
                let name = &self.testbed.cluster.node(target.node).name;
                self.testbed.unreadable.push(files::fail_reads(shim, name, path, offset)?);
                Ok(format!("block unreadable at {offset}"))
            }
            Damage::None => Ok("left intact".to_owned()),
        }
    }

    fn replace_with_older_copy(&mut self, target: &Target) -> anyhow::Result<String> {
        let current = fs::read(&target.file.path)?;

        let mut candidates = Vec::new();
        for copy in self.copies.iter().filter(|copy| copy.node == target.node) {
            for file in files::list(&copy.path, self.defect.file)? {
                let contents = fs::read(&file.path)?;
                let is_same_partition =
                    target.file.partition.is_none() || file.partition == target.file.partition;
                if contents != current && is_same_partition {
                    let name = file.path.strip_prefix(&copy.path)?.display();
                    candidates.push((format!("{name} from {}", copy.moment), contents));
                }
            }
        }

        let (origin, contents) =
            candidates.choose(&mut self.rng).context("no older copy differs")?;
        fs::write(&target.file.path, contents)?;
        Ok(format!("replaced with {origin}"))
    }

    /// Copies the victims' data directories, if the fault needs an older copy of a file.
    fn copy_directories(&mut self, moment: &'static str) -> anyhow::Result<()> {
        if self.defect.damage != Damage::OlderCopy {
            return Ok(());
        }
        let parent = self.testbed.cluster.directory().join("copies");
        fs::create_dir_all(&parent)?;

        for &node in self.fault.victims() {
            let path = parent.join(self.copies.len().to_string());
            if path.exists() {
                fs::remove_dir_all(&path)?;
            }
            self.testbed.cluster.node(node).snapshot(&path)?;
            self.copies.push(DirectoryCopy { node, moment, path });
        }
        Ok(())
    }
}

/// Estimates the offset and the size of a partition's values in a data table or a blob file. Both
/// are sorted by partition.
fn estimate_range(file: &StoredFile, partition: u32) -> (u64, u64) {
    if file.partition.is_some() {
        return (0, file.data_bytes);
    }
    let bytes = file.data_bytes / u64::from(PARTITIONS);
    (bytes * u64::from(partition), bytes)
}

/// Waits until a node's `SYNCED` mark covers the WAL as it is now. Damage beyond the mark looks
/// like a power failure, so beside a lagging node it may lose writes, as the manual says.
async fn wait_for_mark(node: &Node) -> anyhow::Result<()> {
    let wal = files::newest(&node.data_dir, FileKind::Wal)?;
    let stem = wal.path.file_stem().unwrap_or_default().to_string_lossy();
    let end: (u64, u64) = (stem.parse()?, wal.bytes);

    wait_for("the synced mark", READY_DEADLINE, async || {
        let bytes = fs::read(node.data_dir.join("SYNCED")).map_err(|error| error.to_string())?;
        let ([log, offset, ..], _) = bytes.as_chunks() else { return Err(format!("{bytes:?}")) };
        let mark = (u64::from_le_bytes(*log), u64::from_le_bytes(*offset));
        if mark >= end { Ok(()) } else { Err(format!("{mark:?} is before {end:?}")) }
    })
    .await
}
