//! The flags and the output for the tokens, rate limits and quotas of a restore or a mirror.

use backup::{AccessChoice, RestoredAccess};
use kvapi::access::{AccessAction, AccessEntry};
use serde::Serialize;

use crate::output::{self, unwrapped_entry, utc};

/// Options for the access that a restore or a mirror copies.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct AccessArgs {
    /// Leave out the tokens, rate limits and quotas, as for a staging copy.
    #[arg(long)]
    no_access: bool,
    /// Also copy the admin tokens. Whoever can write the source of the copy could have added one.
    #[arg(long, conflicts_with = "no_access")]
    admin_tokens: bool,
}

/// The list that a restore has installed.
#[derive(Debug, Serialize)]
pub struct AccessSummary<'a> {
    cluster: &'a str,
    saved_ms: u64,
    entries: &'a [AccessEntry],
}

impl AccessArgs {
    pub fn choice(self) -> AccessChoice {
        match (self.no_access, self.admin_tokens) {
            (true, _) => AccessChoice::Nothing,
            (false, false) => AccessChoice::WithoutAdminTokens,
            (false, true) => AccessChoice::Everything,
        }
    }
}

impl<'a> AccessSummary<'a> {
    /// Returns `None` if no list was installed, and then says why on stderr.
    pub fn of(access: &'a RestoredAccess) -> Option<Self> {
        let reason = match access {
            RestoredAccess::Installed { cluster, saved_ms, report } => {
                return Some(Self { cluster, saved_ms: *saved_ms, entries: &report.entries });
            }
            RestoredAccess::LeftOut => "The tokens, rate limits and quotas were left out.",
            RestoredAccess::Missing => {
                "warning: the backup location has no tokens, rate limits or quotas for this cluster, \
                 because releases before 0.7.0 did not save them: create them again."
            }
        };
        output::note(reason);
        None
    }

    /// Returns a line for the list, and a line for each of its entries.
    pub fn describe(&self) -> String {
        let origin = match self.entries {
            [] => format!("no tokens, rate limits or quotas as of {}", utc(self.saved_ms)),
            _ => format!("as of {}, from cluster {}", utc(self.saved_ms), self.cluster),
        };
        let mut text = unwrapped_entry("access", &origin);

        for AccessEntry { kind, name, action, detail, .. } in self.entries {
            let state = match action {
                AccessAction::Remove => " is removed",
                AccessAction::Skip => " is left out",
                _ => "",
            };
            text.push_str(&unwrapped_entry(&kind.to_string(), &format!("{name}{state}: {detail}")));
        }
        text
    }
}
