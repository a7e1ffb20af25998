//! What operators ask each node when they look for a cause. Since feature level 17.

use serde::{Deserialize, Serialize};

use crate::observability::clients::slow::SlowEntry;
use crate::observability::clients::tokens::TokenUses;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiagnosticQuery {
    SlowRequests {
        limit: usize,
    },
    TokenUses,
    /// Return the log level, after changing it if a level is given.
    LogLevel(Option<String>),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Diagnostic {
    SlowRequests(Vec<SlowEntry>),
    TokenUses(TokenUses),
    LogLevel(String),
}

impl DiagnosticQuery {
    /// Returns the approximate size in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            Self::SlowRequests { .. } | Self::TokenUses => 0,
            Self::LogLevel(level) => level.as_ref().map_or(0, String::len),
        }
    }
}

impl Diagnostic {
    /// Returns the approximate size in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            Self::SlowRequests(entries) => SlowEntry::BYTES_MAX * entries.len(),
            Self::TokenUses(uses) => 32 * uses.tokens.len(),
            Self::LogLevel(level) => level.len(),
        }
    }
}
