//! The trials of the campaign, and how a seed chooses one.

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use rand::seq::IndexedRandom;

use super::Purpose;

/// One run of the campaign. It displays as the arguments that repeat it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trial {
    /// Chooses the workload, the nodes, the file among those of its kind, and the damaged bytes.
    pub seed: u64,
    pub scenario: Scenario,
    pub file: FileKind,
    pub damage: Damage,
    /// Time that the cluster has to heal.
    pub heal_deadline: Duration,
    /// Whether the nodes' data and logs are kept if the cluster does not heal.
    pub keeps_failure: bool,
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

/// Restricts the trials that a seed can choose. An empty list allows every value.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Filter {
    /// Run only these scenarios.
    #[arg(long = "scenario", value_delimiter = ',')]
    pub scenarios: Vec<Scenario>,
    /// Damage only these kinds of file.
    #[arg(long = "file", value_delimiter = ',')]
    pub files: Vec<FileKind>,
    /// Cause only these kinds of damage.
    #[arg(long = "damage", value_delimiter = ',')]
    pub damages: Vec<Damage>,
}

impl Trial {
    pub const HEAL_DEADLINE: Duration = Duration::from_secs(60);

    /// Returns the trial of a seed, or `None` if the filter allows no trial. All scenarios are
    /// equally likely.
    pub fn choose(seed: u64, filter: &Filter) -> Option<Self> {
        let mut rng = Purpose::Combination.rng(seed);

        let mut scenarios = allowed(&filter.scenarios);
        scenarios.retain(|scenario| !filter.combinations(*scenario).is_empty());
        let scenario = *scenarios.choose(&mut rng)?;
        let (file, damage) = *filter.combinations(scenario).choose(&mut rng)?;

        let heal_deadline = Self::HEAL_DEADLINE;
        Some(Self { seed, scenario, file, damage, heal_deadline, keeps_failure: false })
    }
}

impl fmt::Display for Trial {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seed = self.seed;
        let scenario = name(&self.scenario);
        let file = name(&self.file);
        let damage = name(&self.damage);
        write!(
            formatter,
            "--seed {seed} --trials 1 --scenario {scenario} --file {file} --damage {damage}"
        )
    }
}

impl Scenario {
    /// Returns whether every key keeps an intact copy, and every Raft group a majority of intact
    /// votes.
    pub fn allows(self, file: FileKind, damage: Damage) -> bool {
        if self != Self::All {
            return true;
        }
        // Only a deep table is limited to one partition, so that the nodes can lose different keys
        // with whole files.
        let spans_partitions = matches!(file, FileKind::Level0Table | FileKind::Blob);
        file == FileKind::DeepTable || spans_partitions && damage.is_local()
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

impl Filter {
    fn combinations(&self, scenario: Scenario) -> Vec<(FileKind, Damage)> {
        let mut damages = allowed(&self.damages);
        if self.damages.is_empty() {
            damages.retain(|damage| *damage != Damage::None);
        }

        let mut combinations = Vec::new();
        for file in allowed(&self.files) {
            let possible = damages.iter().filter(|damage| scenario.allows(file, **damage));
            combinations.extend(possible.map(|damage| (file, *damage)));
        }
        combinations
    }
}

fn allowed<T: ValueEnum>(named: &[T]) -> Vec<T> {
    if named.is_empty() { T::value_variants().to_vec() } else { named.to_vec() }
}

/// Returns a value's name on the command line.
fn name(value: &impl ValueEnum) -> String {
    value.to_possible_value().expect("no variant is skipped").get_name().to_owned()
}
