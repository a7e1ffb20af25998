//! The files that hold a cluster's tokens, rate limits and quotas.
//!
//! They belong to no backup: a restore uses the newest file, whatever the time of its data. Earlier releases
//! ignore their directory.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::chunk::ChunkId;
use crate::encryption::Naming;

/// The directory of access files.
pub const ACCESS: &str = "access";

const HEADER: &str = "ringkv access 1 ";

/// The name of an access file: `FAMILY.CLUSTER.NUMBER`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessName {
    /// The ID of the first cluster in a line of restores and mirrors.
    pub family: String,
    pub cluster: String,
    /// Each file of a cluster has a higher number than the one before.
    pub number: u64,
}

/// The contents of an access file. `L` is the list as the cluster's API returns it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessFile<L> {
    /// When the cluster first saved a list with these origins, in Unix milliseconds.
    pub first_saved_ms: u64,
    /// When the list was read from the cluster.
    pub saved_ms: u64,
    /// The revision of the cluster state.
    pub revision: u64,
    pub list: L,
}

/// Why an access file is invalid.
#[derive(Debug, Error)]
pub enum AccessFileError {
    #[error("it is corrupt, or a newer version of kvctl has written it")]
    Header,
    #[error("its checksum does not match")]
    Checksum,
    #[error("it is invalid: {0}")]
    Malformed(String),
}

impl AccessName {
    /// Returns the name for a cluster whose access was copied through `origins`, oldest first.
    #[must_use]
    pub fn new(cluster: &str, origins: &[String], number: u64) -> Self {
        let family = origins.first().map_or(cluster, String::as_str);
        Self { family: family.to_owned(), cluster: cluster.to_owned(), number }
    }

    /// Parses a file name. Returns `None` for somebody else's file.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        let is_id =
            |id: &str| id.len() == 36 && id.bytes().all(|it| it.is_ascii_hexdigit() || it == b'-');
        let (family, rest) = name.split_once('.').filter(|(family, _)| is_id(family))?;
        let (cluster, number) = rest.split_once('.').filter(|(cluster, _)| is_id(cluster))?;

        let parsed = Self {
            family: family.to_owned(),
            cluster: cluster.to_owned(),
            number: number.parse().ok()?,
        };
        parsed.path().ends_with(name).then_some(parsed)
    }

    /// Returns the file's path in its target.
    #[must_use]
    pub fn path(&self) -> String {
        format!("{ACCESS}/{}.{}.{:010}", self.family, self.cluster, self.number)
    }
}

impl<L: Serialize + DeserializeOwned> AccessFile<L> {
    /// Returns a line with the format and a checksum, followed by JSON.
    #[must_use]
    pub fn encode(&self, naming: Naming) -> Vec<u8> {
        let json = serde_json::to_vec(self).expect("a list has only strings and numbers");
        [format!("{HEADER}{}\n", ChunkId::of(&json, naming)).into_bytes(), json].concat()
    }

    /// Decodes a file, and verifies its checksum.
    pub fn decode(bytes: &[u8], naming: Naming) -> Result<Self, AccessFileError> {
        let rest = bytes.strip_prefix(HEADER.as_bytes()).ok_or(AccessFileError::Header)?;
        let end = rest.iter().position(|byte| *byte == b'\n').ok_or(AccessFileError::Header)?;

        let json = &rest[end + 1..];
        if rest[..end] != *ChunkId::of(json, naming).to_string().as_bytes() {
            return Err(AccessFileError::Checksum);
        }
        serde_json::from_slice(json).map_err(|error| AccessFileError::Malformed(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_changed_or_missing_byte_is_noticed() {
        let file = AccessFile { first_saved_ms: 1, saved_ms: 2, revision: 3, list: "a".to_owned() };
        let bytes = file.encode(Naming::PLAIN);
        let decode = |bytes: &[u8]| AccessFile::<String>::decode(bytes, Naming::PLAIN);
        assert_eq!(decode(&bytes).unwrap(), file);

        for index in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[index] ^= 1;
            assert!(decode(&changed).is_err() && decode(&bytes[..index]).is_err(), "{index}");
        }
    }

    #[test]
    fn only_the_exact_form_of_a_name_is_parsed() {
        let [first, second] = ["a", "b"].map(|digit| digit.repeat(36));
        let name = AccessName::new(&second, std::slice::from_ref(&first), 7);
        let text = format!("{first}.{second}.0000000007");

        assert_eq!(name.path(), format!("access/{text}"));
        assert_eq!(AccessName::parse(&text), Some(name));
        for other in [format!("{text}.bak"), format!("{first}.{second}.7"), "a.b.1".to_owned()] {
            assert_eq!(AccessName::parse(&other), None, "{other}");
        }
    }
}
