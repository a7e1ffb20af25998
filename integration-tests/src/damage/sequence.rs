//! The faults of the campaign, and how a seed chooses a sequence of them.

use std::fmt;
use std::time::Duration;

use anyhow::ensure;
use clap::ValueEnum;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};

use super::Purpose;
use super::testbed::{ALL_NODES, NODES};

/// The faults that one cluster gets. It displays as the arguments that repeat it.
#[derive(Clone, Debug, PartialEq, Eq, clap::Parser)]
#[command(args_override_self = true)]
pub struct Sequence {
    /// Chooses the workload, the faults, their nodes and the damaged bytes.
    #[arg(long, env = "RINGKV_SEED")]
    pub seed: u64,
    /// Number of faults in a sequence.
    #[arg(long, default_value_t = 20)]
    faults: usize,
    /// Run only these scenarios.
    #[arg(long = "scenario", value_delimiter = ',')]
    scenarios: Vec<Scenario>,
    /// Damage only these kinds of file.
    #[arg(long = "file", value_delimiter = ',')]
    files: Vec<FileKind>,
    /// Cause only these kinds of damage.
    #[arg(long = "damage", value_delimiter = ',')]
    damages: Vec<Damage>,
    /// Time that the cluster has to heal after each fault.
    #[arg(long, default_value_t = 60)]
    heal_seconds: u64,
    /// Keep the data directories and logs of a sequence that fails.
    #[arg(long)]
    pub keep: bool,
}

/// One step of a sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    pub scenario: Scenario,
    /// What happens to a file, if the scenario damages files.
    pub defect: Option<Defect>,
    /// All nodes, in the order in which the scenario gives them roles. The victim is first.
    pub nodes: [usize; NODES],
    /// Whether nodes are stopped with SIGKILL.
    pub is_killed: bool,
    /// An intact node that returns later than the damaged and the lagging node.
    pub late_node: Option<usize>,
    /// Whether the scrub precedes the first stale reads. Otherwise those reads find the damage on
    /// followers, and can reveal a wrong value that the scrub would have repaired.
    pub scrubs_first: bool,
    seed: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Defect {
    pub file: FileKind,
    pub damage: Damage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Scenario {
    /// One node is damaged.
    One,
    /// One node is damaged, and another node has missed the last writes.
    Lagging,
    /// One node is damaged while a fourth node joins.
    Join,
    /// All three nodes are damaged, at different keys.
    All,
    /// All three nodes are damaged at the same keys, which are then discarded.
    Discard,
    /// A running node is damaged while its free space is below the reserve.
    LowDisk,
    /// A node has no free space for a while.
    FullDisk,
    /// All nodes start on empty mount points, and their volumes are mounted later.
    LateMount,
    /// Another node's volume is mounted over the directory of a running node.
    WrongMount,
    /// A node restarts with an empty volume.
    LostVolume,
    /// A node starts once without its volume, and then returns on it.
    MissingVolume,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum FileKind {
    Level0Table,
    DeepTable,
    Blob,
    LogTable,
    MetaTable,
    Wal,
    Manifest,
    Current,
    Synced,
    SyncedManifest,
    Starts,
    Peers,
    Format,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Damage {
    FlippedBit,
    /// An aligned block of 4 KiB is overwritten with zeros.
    ZeroedBlock,
    Truncation,
    Deletion,
    /// The file gets the contents of an earlier file of its kind.
    OlderCopy,
    /// Reads of an aligned block of 4 KiB fail with EIO, until the file is replaced.
    ReadError,
    /// The control, which is chosen only if it is named.
    None,
}

impl Sequence {
    pub fn heal_deadline(&self) -> Duration {
        Duration::from_secs(self.heal_seconds)
    }

    /// Returns the faults of the seed. Every allowed scenario occurs if there are enough faults.
    pub(super) fn choose_faults(&self) -> anyhow::Result<Vec<Fault>> {
        let mut rng = Purpose::Sequence.rng(self.seed);
        let mut possible = allowed(&self.scenarios);
        possible.retain(|scenario| !self.defects(*scenario).is_empty());
        ensure!(!possible.is_empty(), "no scenario allows these files and kinds of damage");

        let mut scenarios = possible.clone();
        while scenarios.len() < self.faults {
            scenarios.push(*possible.choose_weighted(&mut rng, |scenario| scenario.weight())?);
        }
        scenarios.shuffle(&mut rng);
        scenarios.truncate(self.faults);

        Ok(scenarios.into_iter().map(|scenario| self.choose_fault(scenario, &mut rng)).collect())
    }

    fn choose_fault(&self, scenario: Scenario, rng: &mut SmallRng) -> Fault {
        let defect = *self.defects(scenario).choose(rng).expect("the scenario is possible");
        let mut nodes = ALL_NODES;
        nodes.shuffle(rng);
        let has_late_node = scenario == Scenario::Lagging && rng.random();

        Fault {
            scenario,
            defect,
            nodes,
            is_killed: rng.random(),
            late_node: has_late_node.then_some(nodes[2]),
            scrubs_first: rng.random(),
            seed: rng.random(),
        }
    }

    /// Returns the choices for [`Fault::defect`]. Naming a file or a kind of damage leaves out the
    /// scenarios that damage no file, unless they are named too.
    fn defects(&self, scenario: Scenario) -> Vec<Option<Defect>> {
        if !scenario.damages_files() {
            let is_unfiltered = self.files.is_empty() && self.damages.is_empty();
            let is_wanted = is_unfiltered || self.scenarios.contains(&scenario);
            return if is_wanted { vec![None] } else { Vec::new() };
        }

        let mut damages = allowed(&self.damages);
        if self.damages.is_empty() {
            damages.retain(|damage| *damage != Damage::None);
        }

        let mut defects = Vec::new();
        for file in allowed(&self.files) {
            let candidates = damages.iter().map(|&damage| Defect { file, damage });
            defects.extend(candidates.filter(|defect| scenario.allows(*defect)).map(Some));
        }
        defects
    }
}

impl fmt::Display for Sequence {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "--seed {} --faults {}", self.seed, self.faults)?;
        write_filter(formatter, "--scenario", &self.scenarios)?;
        write_filter(formatter, "--file", &self.files)?;
        write_filter(formatter, "--damage", &self.damages)
    }
}

impl Fault {
    pub fn victim(&self) -> usize {
        self.nodes[0]
    }

    /// Returns the nodes whose files are damaged.
    pub fn victims(&self) -> &[usize] {
        let damages_all = matches!(self.scenario, Scenario::All | Scenario::Discard);
        if damages_all { &self.nodes } else { &self.nodes[..1] }
    }

    /// Returns the generator for the scenario's own choices.
    pub fn rng(&self) -> SmallRng {
        Purpose::Fault.rng(self.seed)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&name(&self.scenario))?;
        match self.defect {
            Some(Defect { file, damage }) => {
                write!(formatter, " {} {}", name(&file), name(&damage))
            }
            None => Ok(()),
        }
    }
}

impl Scenario {
    fn damages_files(self) -> bool {
        match self {
            Self::One | Self::Lagging | Self::Join | Self::All | Self::Discard | Self::LowDisk => {
                true
            }
            Self::FullDisk
            | Self::LateMount
            | Self::WrongMount
            | Self::LostVolume
            | Self::MissingVolume => false,
        }
    }

    /// Returns how likely the scenario is to occur again. Those with many defects are favored.
    fn weight(self) -> u32 {
        if matches!(self, Self::One | Self::Lagging | Self::All) { 8 } else { 1 }
    }

    /// Returns whether a defect has the effect that the scenario describes.
    fn allows(self, Defect { file, damage }: Defect) -> bool {
        let is_deep = file == FileKind::DeepTable;
        if self == Self::Discard {
            return is_deep && damage.is_local() && damage != Damage::None;
        }
        if self == Self::LowDisk {
            return is_deep && damage.is_local();
        }
        // Only a deep table is limited to one partition, so that the nodes can lose different keys
        // with whole files.
        let spans_partitions = matches!(file, FileKind::Level0Table | FileKind::Blob);
        self != Self::All || is_deep || spans_partitions && damage.is_local()
    }
}

impl Damage {
    /// Returns whether the damage is limited to one block of the file.
    pub fn is_local(self) -> bool {
        match self {
            Self::FlippedBit | Self::ZeroedBlock | Self::ReadError | Self::None => true,
            Self::Truncation | Self::Deletion | Self::OlderCopy => false,
        }
    }
}

fn allowed<T: ValueEnum>(named: &[T]) -> Vec<T> {
    if named.is_empty() { T::value_variants().to_vec() } else { named.to_vec() }
}

/// Returns a value's name on the command line.
fn name(value: &impl ValueEnum) -> String {
    value.to_possible_value().expect("no variant is skipped").get_name().to_owned()
}

fn write_filter(
    formatter: &mut fmt::Formatter<'_>,
    flag: &str,
    values: &[impl ValueEnum],
) -> fmt::Result {
    if values.is_empty() {
        return Ok(());
    }
    let names: Vec<String> = values.iter().map(name).collect();
    write!(formatter, " {flag} {}", names.join(","))
}
