//! Why a configuration was refused.

use std::net::SocketAddr;
use std::path::PathBuf;

use thiserror::Error;

/// Why a configuration was refused; one line each.
#[derive(Debug, Error)]
pub enum ConfigError {
    /// The command line is not understood.
    #[error("{reason}; see `kvnode --help`")]
    Usage {
        /// What is wrong with it.
        reason: String,
    },
    /// A value is none that the setting takes.
    #[error("{place}: invalid value {found:?}: expected {expected}")]
    Value {
        /// Where the value stands.
        place: String,
        /// The value.
        found: String,
        /// What the setting takes.
        expected: String,
    },
    /// The file has a key that is no setting.
    #[error("{}: unknown key `{key}`: keys are the flags of `kvnode --help`, with `_` for `-`", file.display())]
    UnknownKey {
        /// The file.
        file: PathBuf,
        /// The key.
        key: String,
    },
    /// A setting is given under both its name and its alias in one place.
    #[error("{place}: both {name} and its former name {alias} are set; use only {name}")]
    BothNames {
        /// The command line, the environment or the file.
        place: String,
        /// The name, as it is spelled there.
        name: String,
        /// The alias, as it is spelled there.
        alias: String,
    },
    /// The file is not TOML.
    #[error("{}: {reason}", file.display())]
    Syntax {
        /// The file.
        file: PathBuf,
        /// What is wrong, and where.
        reason: String,
    },
    /// The file cannot be read.
    #[error("cannot read {}", file.display())]
    File {
        /// The file.
        file: PathBuf,
        /// The system's word.
        source: std::io::Error,
    },
    /// Settings contradict each other.
    #[error("{rule}")]
    Rule {
        /// The rule that is broken.
        rule: String,
    },
    /// An address would be open to others, without protection.
    #[error(
        "{name} {address} is not a loopback address: pass --credentials, or --insecure to run \
         without encryption and authentication"
    )]
    Insecure {
        /// The setting.
        name: &'static str,
        /// The address.
        address: SocketAddr,
    },
}

impl ConfigError {
    /// The exit code of a start that fails for this reason.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Usage { .. }
            | Self::Value { .. }
            | Self::UnknownKey { .. }
            | Self::BothNames { .. }
            | Self::Syntax { .. }
            | Self::Rule { .. } => 2,
            Self::File { .. } => 3,
            Self::Insecure { .. } => 4,
        }
    }
}
