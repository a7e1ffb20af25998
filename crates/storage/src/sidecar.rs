//! Sidecar files: small files next to the store that hold the node's identity state toward its
//! peers.
//!
//! They are kept outside RocksDB so that a write stall never delays a connection, and so that a
//! fenced directory can be rejected without opening the store. Each file holds a codec value
//! followed by its xxh3-64, and is replaced atomically.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use kvcore::codec;
use serde::Serialize;
use serde::de::DeserializeOwned;
use xxhash_rust::xxh3::xxh3_64;

use super::identity::sync_directory;

/// A sidecar file in the data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SidecarFile {
    /// The node's own incarnations, and its operator's decisions.
    Starts,
    /// The last admitted incarnation of each peer.
    Peers,
    /// The reason why the node must not run.
    Fenced,
}

impl SidecarFile {
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Starts => "STARTS",
            Self::Peers => "PEERS",
            Self::Fenced => "FENCED",
        }
    }

    /// Reads the file from a data directory; `None` if it does not exist.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] if the file is corrupt, or the OS error.
    pub fn read<T: DeserializeOwned>(self, directory: &Path) -> io::Result<Option<T>> {
        let bytes = match fs::read(directory.join(self.name())) {
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
                ) =>
            {
                return Ok(None);
            }
            bytes => bytes?,
        };
        let checked =
            bytes.split_last_chunk().filter(|(value, sum)| xxh3_64(value).to_le_bytes() == **sum);
        let value = checked.and_then(|(value, _)| codec::decode(value).ok());
        let damaged = || {
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("the file {} is damaged", self.name()),
            )
        };
        value.map(Some).ok_or_else(damaged)
    }

    /// Replaces the file durably. After an error, the file has either its old or its new contents.
    pub fn write<T: Serialize>(self, directory: &Path, value: &T) -> io::Result<()> {
        let mut bytes = codec::encode(value);
        bytes.extend(xxh3_64(&bytes).to_le_bytes());
        let path = directory.join(self.name());
        let unfinished = path.with_extension("tmp");
        let mut file = File::create(&unfinished)?;
        file.write_all(&bytes)?;
        file.sync_all()?;
        fs::rename(unfinished, path)?;
        sync_directory(directory)
    }

    /// Removes the file durably.
    pub fn remove(self, directory: &Path) -> io::Result<()> {
        match fs::remove_file(directory.join(self.name())) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| sync_directory(directory)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sidecar_file_round_trips_and_any_corruption_is_detected() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let sidecar = SidecarFile::Starts;
        assert_eq!(sidecar.read::<u16>(directory).unwrap(), None);
        sidecar.write(directory, &258_u16).unwrap();
        assert_eq!(sidecar.read::<u16>(directory).unwrap(), Some(258));
        let bytes = fs::read(directory.join("STARTS")).unwrap();
        assert_eq!(bytes[..3], [1, 2, 1]);
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 1;
            for damaged in [&flipped[..], &bytes[..at]] {
                fs::write(directory.join("STARTS"), damaged).unwrap();
                assert_eq!(
                    sidecar.read::<u16>(directory).unwrap_err().kind(),
                    io::ErrorKind::InvalidData
                );
            }
        }
        sidecar.remove(directory).unwrap();
        assert_eq!(sidecar.read::<u16>(directory).unwrap(), None);
    }
}
