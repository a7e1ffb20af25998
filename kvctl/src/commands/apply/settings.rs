//! The table `[settings]` of a cluster's file. Its keys are the flags of `kvctl settings`.

use std::collections::BTreeMap;

use kvapi::plans::{ClusterSettings, SettingsRequest};

use crate::commands::migrate::throttle::{millis, parse_span};
use crate::input::{boolean, parse_amount, positive};

/// A setting that a file can declare.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Setting {
    RepairAfter,
    Grace,
    BytesPerSecond,
    MovesPerNode,
    MembershipVoters,
    ScrubEvery,
    ElectionTimeout,
    ReadLeases,
}

/// Values in milliseconds, bytes or as counts. A switch is 0 or 1.
pub type Settings = BTreeMap<Setting, u64>;

const DURATION_UNITS: [(&str, u64); 4] = [("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)];
const SIZE_UNITS: [(&str, u64); 4] =
    [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("", 1)];

impl Setting {
    pub const ALL: [Self; 8] = [
        Self::RepairAfter,
        Self::Grace,
        Self::BytesPerSecond,
        Self::MovesPerNode,
        Self::MembershipVoters,
        Self::ScrubEvery,
        Self::ElectionTimeout,
        Self::ReadLeases,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::RepairAfter => "repair_after",
            Self::Grace => "grace",
            Self::BytesPerSecond => "bytes_per_second",
            Self::MovesPerNode => "moves_per_node",
            Self::MembershipVoters => "membership_voters",
            Self::ScrubEvery => "scrub_every",
            Self::ElectionTimeout => "election_timeout",
            Self::ReadLeases => "read_leases",
        }
    }

    /// Rejects what the cluster would reject, so that a dry run does too.
    pub fn parse(self, text: &str) -> Result<u64, String> {
        match self {
            Self::Grace => parse_span(text).map(millis),
            Self::RepairAfter => match parse_span(text).map(millis)? {
                1..1000 => Err("expected 0 or at least 1s".to_owned()),
                delay => Ok(delay),
            },
            Self::ScrubEvery => match parse_span(text).map(millis)? {
                1..60_000 => Err("expected 0 or at least 1m".to_owned()),
                period => Ok(period),
            },
            Self::ElectionTimeout => match parse_span(text).map(millis)? {
                timeout @ 800..=20_000 => Ok(timeout),
                _ => Err("expected 800ms to 20s".to_owned()),
            },
            // The cluster would raise such a rate, and never match the file.
            Self::BytesPerSecond => match parse_amount(text)? {
                1..1024 => Err("expected 0 or at least 1KiB: add a unit, as in 32MiB".to_owned()),
                rate => Ok(rate),
            },
            Self::ReadLeases => boolean(text).map(u64::from),
            Self::MovesPerNode => positive::<u32>(text).map(u64::from),
            Self::MembershipVoters => match positive::<u32>(text)? {
                voters @ (3 | 5) => Ok(voters.into()),
                _ => Err("expected 3 or 5".to_owned()),
            },
        }
    }

    /// Formats a value exactly, as TOML.
    pub fn format(self, value: u64) -> String {
        match self {
            Self::RepairAfter | Self::Grace | Self::ScrubEvery | Self::ElectionTimeout => {
                format_with(DURATION_UNITS, value)
            }
            Self::BytesPerSecond => format_size(value),
            Self::MovesPerNode | Self::MembershipVoters => value.to_string(),
            Self::ReadLeases => (value > 0).to_string(),
        }
    }

    pub fn value_in(self, settings: &ClusterSettings) -> u64 {
        match self {
            Self::RepairAfter => settings.repair_after_ms,
            Self::Grace => settings.grace_ms,
            Self::BytesPerSecond => settings.copy_bytes_per_second,
            Self::MovesPerNode => settings.moves_per_node.into(),
            Self::MembershipVoters => settings.membership_voters.into(),
            Self::ScrubEvery => settings.scrub_every_ms,
            Self::ElectionTimeout => settings.election_timeout_ms,
            Self::ReadLeases => settings.read_leases.into(),
        }
    }
}

/// Formats a number of bytes exactly, as TOML.
pub fn format_size(bytes: u64) -> String {
    format_with(SIZE_UNITS, bytes)
}

fn format_with(units: [(&str, u64); 4], value: u64) -> String {
    match units.into_iter().find(|(_, size)| value > 0 && value.is_multiple_of(*size)) {
        Some((unit, size)) => format!("\"{}{unit}\"", value / size),
        None => value.to_string(),
    }
}

/// Builds the request that sets these values.
pub fn request(settings: &Settings) -> SettingsRequest {
    let value = |setting| settings.get(&setting).copied();
    let count = |setting| u32::try_from(value(setting)?).ok();

    SettingsRequest {
        copy_bytes_per_second: value(Setting::BytesPerSecond),
        moves_per_node: count(Setting::MovesPerNode),
        grace_ms: value(Setting::Grace),
        repair_after_ms: value(Setting::RepairAfter),
        membership_voters: count(Setting::MembershipVoters),
        scrub_every_ms: value(Setting::ScrubEvery),
        election_timeout_ms: value(Setting::ElectionTimeout),
        enable_redis_databases: false,
        read_leases: value(Setting::ReadLeases).map(|it| it > 0),
    }
}
