//! The verdict of a trial, and the rule that a campaign must meet.

use std::fmt;

use super::trial::{Damage, Scenario, Trial};

/// Share of the trials with one damaged node that must heal.
const HEALED_PERCENT_MIN: usize = 95;

/// The result of a trial. The first line of its display is a summary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The cluster became healthy without an operator, and stayed healthy through a restart.
    Healed,
    /// A response, a backup or an export contradicted the acknowledged writes.
    WrongValue(String),
    /// The cluster served no wrong value, but did not heal.
    NeedsOperator(Diagnosis),
    /// The harness could not set up the trial.
    Inconclusive(String),
}

/// What an operator finds in a cluster that has not healed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Diagnosis {
    /// The first condition of health that does not hold.
    pub reason: String,
    /// The next step that `kvctl status` recommends.
    pub next_step: String,
    /// Number of keys that no node returns.
    pub unreadable_keys: usize,
    /// The exit codes and the last log lines of each node that was damaged or has exited.
    pub nodes: Vec<String>,
}

impl Verdict {
    pub fn is_healed(&self) -> bool {
        *self == Self::Healed
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Healed => write!(formatter, "healed"),
            Self::WrongValue(detail) => write!(formatter, "WRONG VALUE\n{detail}"),
            Self::Inconclusive(reason) => write!(formatter, "INCONCLUSIVE\n{reason}"),
            Self::NeedsOperator(Diagnosis { reason, next_step, unreadable_keys, nodes }) => {
                writeln!(formatter, "needs an operator, {unreadable_keys} keys unreadable")?;
                write!(formatter, "{reason}\nnext step: {next_step}\n{}", nodes.join("\n"))
            }
        }
    }
}

/// The verdicts of a campaign.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    one_node: Tally,
    all_nodes: Tally,
    controls: Tally,
    wrong_values: usize,
    /// Trials that damaged all nodes, and left a key unreadable.
    lost_keys: usize,
    inconclusive: usize,
}

#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    trials: usize,
    healed: usize,
}

impl Summary {
    pub fn record(&mut self, trial: &Trial, verdict: &Verdict) {
        let damages_all = trial.scenario == Scenario::All;
        let tally = if trial.damage == Damage::None {
            &mut self.controls
        } else if damages_all {
            &mut self.all_nodes
        } else {
            &mut self.one_node
        };
        tally.trials += 1;

        match verdict {
            Verdict::Healed => tally.healed += 1,
            Verdict::WrongValue(_) => self.wrong_values += 1,
            Verdict::Inconclusive(_) => self.inconclusive += 1,
            Verdict::NeedsOperator(diagnosis) => {
                self.lost_keys += usize::from(damages_all && diagnosis.unreadable_keys > 0);
            }
        }
    }

    pub fn has_passed(&self) -> bool {
        let failures = self.wrong_values + self.lost_keys + self.inconclusive;
        let heals_enough = 100 * self.one_node.healed >= HEALED_PERCENT_MIN * self.one_node.trials;
        failures == 0 && heals_enough && self.controls.healed == self.controls.trials
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { one_node, all_nodes, controls, wrong_values, lost_keys, inconclusive } = self;
        writeln!(formatter, "one damaged node:     {one_node}; {HEALED_PERCENT_MIN}% must heal")?;
        writeln!(formatter, "three damaged nodes:  {all_nodes}; {lost_keys} lost a key")?;
        writeln!(formatter, "controls:             {controls}")?;
        writeln!(formatter, "wrong values:         {wrong_values}")?;
        write!(formatter, "inconclusive:         {inconclusive}")
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} of {} trials healed", self.healed, self.trials)
    }
}
