//! Identifies the cluster that a request is meant for.
//!
//! Another cluster can appear at the same addresses, and a recovery can drop acknowledged writes. A
//! tool that does not notice either may destroy the last copy of the data.

use std::fmt;

use http::{HeaderMap, HeaderName, HeaderValue};
use uuid::Uuid;

/// In a response: `ID.RECOVERIES` of the node's cluster. In a request: `ID` or `ID.RECOVERIES`; a
/// node of another cluster or history returns 409.
pub const KV_CLUSTER: HeaderName = HeaderName::from_static("kv-cluster");

/// A cluster, and optionally one of its histories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterPin {
    /// The cluster's ID.
    pub cluster: u128,
    /// How many times partitions were recovered without a majority. `None` matches any number.
    pub recoveries: Option<u64>,
}

impl ClusterPin {
    /// Identifies a cluster after this many recoveries, or after any number if `None`.
    #[must_use]
    pub fn new(cluster: u128, recoveries: Option<u64>) -> Self {
        Self { cluster, recoveries }
    }

    /// Parses the header's value; `None` if it is malformed.
    #[must_use]
    pub fn parse(header: &HeaderValue) -> Option<Self> {
        let text = header.to_str().ok()?;
        let (cluster, recoveries) = match text.split_once('.') {
            Some((cluster, recoveries)) => (cluster, Some(recoveries.parse().ok()?)),
            None => (text, None),
        };
        let history = Self { cluster: Uuid::try_parse(cluster).ok()?.as_u128(), recoveries };
        (history.to_string() == text).then_some(history)
    }

    /// Returns the header's value.
    ///
    /// # Panics
    /// Never, because all of its characters are valid in headers.
    #[must_use]
    pub fn header(self) -> HeaderValue {
        self.to_string().try_into().expect("it has only hex digits, hyphens and a dot")
    }

    pub(crate) fn of_response(headers: &HeaderMap) -> Option<Self> {
        Self::parse(headers.get(KV_CLUSTER)?)
    }
}

impl fmt::Display for ClusterPin {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", Uuid::from_u128(self.cluster))?;
        self.recoveries.map_or(Ok(()), |recoveries| write!(formatter, ".{recoveries}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_form_is_parsed() {
        for history in [ClusterPin::new(0xab, None), ClusterPin::new(u128::MAX, Some(3))] {
            assert_eq!(ClusterPin::parse(&history.header()), Some(history));
        }
        let id = Uuid::from_u128(7).to_string();
        for malformed in ["", "7", &format!("{id}."), &format!("{id}.+1"), &format!("{id}.1.2")] {
            assert_eq!(ClusterPin::parse(&malformed.try_into().unwrap()), None, "{malformed}");
        }
    }
}
