//! Storage quotas on key prefixes, each with its last known usage.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::command::{ClusterOutcome, ClusterRejection};

/// The current quotas, by key prefix.
pub type Quotas = BTreeMap<Bytes, Quota>;

/// A soft limit on the live keys and values with one prefix, before compression and replication.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    pub bytes_max: u64,
    /// `None` if it is unknown.
    pub usage: Option<QuotaUsage>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaUsage {
    /// The result of the last sample.
    pub bytes: u64,
    /// The bytes that were written after the sample. They may have replaced other data.
    pub written_since: u64,
}

impl Quota {
    /// The maximum number of prefixes with a quota. Every node stores all of them.
    pub const COUNT_MAX: usize = 1000;
    /// Operators are warned from this usage.
    pub const WARNING_PERCENT: u64 = 80;

    /// Returns whether writes that can add data are rejected. Unknown usage rejects nothing.
    #[must_use]
    pub fn is_exceeded(&self) -> bool {
        self.usage.is_some_and(|usage| usage.bytes >= self.bytes_max)
    }

    /// Returns whether operators are warned, which they also are if the quota is exceeded.
    #[must_use]
    pub fn is_nearly_exceeded(&self) -> bool {
        self.usage.is_some_and(|usage| usage.bytes >= self.warning_bytes())
    }

    pub(crate) fn warning_bytes(&self) -> u64 {
        self.bytes_max / 100 * Self::WARNING_PERCENT
    }
}

impl QuotaUsage {
    /// Returns the usage if no write has replaced anything.
    #[must_use]
    pub fn upper_bound(self) -> u64 {
        self.bytes.saturating_add(self.written_since)
    }
}

/// Sets or removes the quota of a prefix.
pub(super) fn set(
    quotas: &mut Quotas,
    prefix: Bytes,
    bytes_max: Option<u64>,
) -> Result<ClusterOutcome, ClusterRejection> {
    let Some(bytes_max) = bytes_max else {
        quotas.remove(&prefix);
        return Ok(ClusterOutcome::Done);
    };

    let old = quotas.get(&prefix);
    if old.is_none() && quotas.len() >= Quota::COUNT_MAX {
        return Err(ClusterRejection::TooManyQuotas);
    }

    // The sample of a prefix far below its old quota can be very old, so it must not block writes.
    let is_usable = |old: &&Quota| old.is_exceeded() || !Quota { bytes_max, ..**old }.is_exceeded();
    let usage = old.filter(is_usable).and_then(|old| old.usage);
    quotas.insert(prefix, Quota { bytes_max, usage });
    Ok(ClusterOutcome::Done)
}

/// Records new usages, except for quotas that have been changed or removed meanwhile.
pub(super) fn record_usage(quotas: &mut Quotas, measured: Quotas) -> ClusterOutcome {
    for (prefix, new) in measured {
        if let Some(quota) = quotas.get_mut(&prefix).filter(|it| it.bytes_max == new.bytes_max) {
            *quota = new;
        }
    }
    ClusterOutcome::Done
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_sample_for_the_current_quota_blocks_writes() {
        let prefix = Bytes::from("a/");
        let usage = Some(QuotaUsage { bytes: 500, written_since: 0 });
        let measured = |bytes_max| Quotas::from([(prefix.clone(), Quota { bytes_max, usage })]);
        let mut quotas = measured(1000);

        set(&mut quotas, prefix.clone(), Some(400)).expect("there is room");
        record_usage(&mut quotas, measured(1000));
        assert_eq!(quotas[&prefix], Quota { bytes_max: 400, usage: None });

        record_usage(&mut quotas, measured(400));
        set(&mut quotas, prefix.clone(), Some(450)).expect("there is room");
        assert!(quotas[&prefix].is_exceeded());

        set(&mut quotas, prefix.clone(), None).expect("a removal succeeds");
        record_usage(&mut quotas, measured(450));
        assert!(quotas.is_empty());
    }
}
