//! What an import can lose. Each loss stops the import, unless `--allow` names it.

use clap::ValueEnum;

use super::Args;
use crate::exit::{Exit, Failure};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Loss {
    /// Keys with a lease or session, and Redis hash fields with a TTL, never expire.
    NoExpiry,
    /// Redis keys that are neither strings nor hashes are skipped.
    OtherTypes,
    /// The flags of Consul keys are dropped.
    NoFlags,
    /// The source has only some of the keys, or none.
    Partial,
}

impl Loss {
    /// Returns the flag that accepts this loss.
    pub fn flag(self) -> String {
        let value = self.to_possible_value().expect("no loss is hidden");
        format!("--allow {}", value.get_name())
    }

    pub fn is_allowed(self, args: &Args) -> bool {
        args.allow.contains(&self)
    }

    /// Fails with `message` unless this loss is allowed.
    pub fn require(self, args: &Args, message: &str) -> Result<(), Failure> {
        if self.is_allowed(args) {
            return Ok(());
        }
        let hint = format!("to accept that, pass {}", self.flag());
        Err(Failure::new(Exit::CheckFailed, message).with_hint(hint))
    }
}
