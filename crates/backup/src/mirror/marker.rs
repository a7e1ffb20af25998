//! The value of the key that identifies a cluster as a mirror, and records its progress.
//!
//! Releases up to 0.5.0 take `token` to mean that the comparison has finished. They ignore the
//! position of an unfinished comparison, drop it when they write the marker, and compare everything.

use bytes::Bytes;
use kvapi::{Client, GetOptions};
use serde::{Deserialize, Serialize};

use super::Side;
use super::discards::Discards;
use super::partition_set::PartitionSet;
use crate::Error;

pub const KEY: &str = kvapi::claim::MIRROR_KEY;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marker {
    /// ID of the source cluster.
    pub of: String,
    /// ID of the run that may write.
    pub run: u64,
    /// Set until the closed destination is known to be empty. No key is copied before that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unchecked: bool,
    /// The watch's resume token. `None` until a comparison of both clusters has completed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    token: Option<String>,
    /// The source's partitions that an unfinished comparison has completed.
    #[serde(default, skip_serializing_if = "PartitionSet::is_empty")]
    compared: PartitionSet,
    /// The watch's resume token during a comparison. All earlier changes in `compared` are copied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    compared_token: Option<String>,
    /// A token that covers every change that may have been copied. Used to detect that the source
    /// was restored from disk snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seen: Option<String>,
    /// The recovery counts of the source and the destination when the claim was acquired.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_recoveries: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own_recoveries: Option<u64>,
    /// The source's discards that preceded the first copy, or that the operator has accepted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_discards: Option<Discards>,
}

impl Marker {
    pub fn new(of: String) -> Self {
        Self { of, ..Self::default() }
    }

    /// Returns a cluster's marker and its version.
    pub async fn read(client: &Client) -> Result<Option<(Self, u64)>, Error> {
        let found = client.get(KEY.as_bytes(), GetOptions::default()).await?;
        let Some(value) = found.into_value() else { return Ok(None) };
        let marker = serde_json::from_slice(&value.bytes).map_err(|_| {
            Error::conflict(format!("the key {KEY} does not contain a valid mirror marker"))
        })?;
        Ok(Some((marker, value.version)))
    }

    pub fn encode(&self) -> Bytes {
        serde_json::to_vec(self).expect("a marker has only strings and numbers").into()
    }

    /// Returns whether the source has lost writes that the mirror has seen.
    pub async fn is_ahead_of(&self, source: &Side) -> Result<bool, Error> {
        match self.seen.as_deref().or(self.resume_token()) {
            Some(token) => Ok(source.client().is_rolled_back(Bytes::new(), token).await?),
            None => Ok(false),
        }
    }

    /// Returns whether no run has begun to copy keys.
    pub fn is_new(&self) -> bool {
        self.seen.is_none() && self.resume_token().is_none() && self.source_discards.is_none()
    }

    /// Returns whether a comparison of both clusters has completed.
    pub fn is_synced(&self) -> bool {
        self.token.is_some()
    }

    /// Returns whether the changes after the resume token bring a partition of the source up to date.
    pub fn is_compared(&self, partition: usize) -> bool {
        self.is_synced() || (self.compared_token.is_some() && self.compared.contains(partition))
    }

    /// Returns the watch's resume token, or `None` if there is no work to keep.
    pub fn resume_token(&self) -> Option<&str> {
        let compared_token = self.compared_token.as_deref().filter(|_| !self.compared.is_empty());
        self.token.as_deref().or(compared_token)
    }

    /// Records that the changes before `token` are copied, in all compared partitions.
    pub fn advance(&mut self, token: String) {
        match self.is_synced() {
            true => self.token = Some(token),
            false => self.compared_token = Some(token),
        }
    }

    pub fn add_compared(&mut self, partition: usize) {
        self.compared.insert(partition);
    }

    pub fn finish_comparison(&mut self) {
        self.token = self.compared_token.take();
        self.compared = PartitionSet::default();
    }

    /// Drops all progress, but keeps the evidence of what may have been copied.
    pub fn start_over(&mut self) {
        self.seen = self.seen.as_deref().or(self.resume_token()).map(str::to_owned);
        self.token = None;
        self.compared = PartitionSet::default();
        self.compared_token = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn half_compared() -> Marker {
        let mut marker = Marker::new("source".to_owned());
        marker.advance("first".to_owned());
        marker.add_compared(1);
        marker.advance("second".to_owned());
        marker
    }

    #[test]
    fn only_a_finished_comparison_has_the_token_that_earlier_releases_read() {
        let mut marker = half_compared();
        let unfinished = r#"{"of":"source","run":0,"compared":[[1,1]],"compared_token":"second"}"#;
        assert_eq!(marker.encode(), unfinished);
        assert!(marker.is_compared(1) && !marker.is_compared(0) && !marker.is_synced());
        assert_eq!(marker.resume_token(), Some("second"));

        marker.finish_comparison();
        assert_eq!(marker.encode(), r#"{"of":"source","run":0,"token":"second"}"#);
        assert!(marker.is_compared(0) && marker.is_synced());
    }

    #[test]
    fn starting_over_leaves_only_the_evidence() {
        let mut marker = half_compared();
        marker.start_over();

        assert_eq!(marker.encode(), r#"{"of":"source","run":0,"seen":"second"}"#);
        assert!(!marker.is_compared(1) && marker.resume_token().is_none());
    }
}
