//! Sidecar files: small files next to the store that hold the node's identity state toward its
//! peers.
//!
//! They are kept outside RocksDB so that a write stall never delays a connection, and so that a
//! fenced directory can be rejected without opening the store. Each file holds a codec value
//! followed by its xxh3-64, and is replaced atomically.

use std::fs;
use std::io;
use std::io::ErrorKind::{NotADirectory, NotFound};
use std::path::Path;

use kvcore::codec;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use xxhash_rust::xxh3::xxh3_64;

use super::damage::is_io_damage;
use super::identity::{self, sync_directory};
use super::{legacy, small_files};

const CHECKSUM_BYTES: usize = 8;

/// Keeps the restoration of a copy from undoing a write.
static WRITING: Mutex<()> = Mutex::new(());

/// A sidecar file in the data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SidecarFile {
    /// The node's own incarnations, and its operator's decisions.
    Starts,
    /// The last admitted incarnation of each peer.
    Peers,
    /// The reason why the node must not run.
    Fenced,
    /// What tells the store from a copy of it.
    StoreId,
}

impl SidecarFile {
    /// The files that have a second copy. A damaged `FENCED` still fences the node.
    pub(super) const COPIED: [Self; 2] = [Self::Starts, Self::Peers];

    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Starts => "STARTS",
            Self::Peers => "PEERS",
            Self::Fenced => "FENCED",
            Self::StoreId => "STORE-ID",
        }
    }

    /// Reads the valid copies of the file, which differ if one is older. Returns none if the file does
    /// not exist.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] if it exists and no copy is valid, or the OS error.
    pub fn read_copies<T: DeserializeOwned>(self, directory: &Path) -> io::Result<Vec<T>> {
        let mut values = Vec::new();
        let mut exists = false;
        for path in small_files::both(directory, self.name()) {
            let copy = StoredCopy::read(&path)?;
            exists |= copy != StoredCopy::Missing;
            if let StoredCopy::Valid(bytes) = copy {
                values.extend(codec::decode(&bytes[..bytes.len() - CHECKSUM_BYTES]).ok());
            }
        }

        if exists && values.is_empty() {
            let message = format!("the file {} is damaged", self.name());
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        Ok(values)
    }

    /// Like [`SidecarFile::read_copies`], for the first valid copy.
    pub fn read<T: DeserializeOwned>(self, directory: &Path) -> io::Result<Option<T>> {
        Ok(self.read_copies(directory)?.into_iter().next())
    }

    /// Replaces the file durably. After an error, each copy has either its old or its new contents.
    pub fn write<T: Serialize>(self, directory: &Path, value: &T) -> io::Result<()> {
        let mut bytes = codec::encode(value);
        bytes.extend(xxh3_64(&bytes).to_le_bytes());

        let _guard = WRITING.lock();
        small_files::replace(directory, self.name(), &bytes)?;
        if Self::COPIED.contains(&self) && !legacy::is_below_floor(directory) {
            small_files::replace(directory, &small_files::copy_of(self.name()), &bytes)?;
        }
        Ok(())
    }

    /// Removes the file durably.
    pub fn remove(self, directory: &Path) -> io::Result<()> {
        let _guard = WRITING.lock();
        for path in small_files::both(directory, self.name()).iter().rev() {
            identity::remove_if_present(path)?;
        }
        sync_directory(directory)
    }

    /// If only one copy is valid, writes the other. Returns whether that repaired damage.
    pub(super) fn restore(self, directory: &Path) -> io::Result<bool> {
        let _guard = WRITING.lock();
        let [first, second] = small_files::both(directory, self.name());
        match (StoredCopy::read(&first)?, StoredCopy::read(&second)?) {
            (StoredCopy::Valid(bytes), second @ (StoredCopy::Missing | StoredCopy::Damaged)) => {
                small_files::replace(directory, &small_files::copy_of(self.name()), &bytes)?;
                Ok(second == StoredCopy::Damaged)
            }
            (StoredCopy::Missing | StoredCopy::Damaged, StoredCopy::Valid(bytes)) => {
                small_files::replace(directory, self.name(), &bytes)?;
                Ok(true)
            }
            (StoredCopy::Valid(_), StoredCopy::Valid(_))
            | (StoredCopy::Missing | StoredCopy::Damaged, _) => Ok(false),
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum StoredCopy {
    Missing,
    Damaged,
    /// The value and its checksum.
    Valid(Vec<u8>),
}

impl StoredCopy {
    fn read(path: &Path) -> io::Result<Self> {
        let bytes = match fs::read(path) {
            Ok(bytes) => bytes,
            Err(error) if matches!(error.kind(), NotFound | NotADirectory) => {
                return Ok(Self::Missing);
            }
            Err(error) if is_io_damage(&error) => return Ok(Self::Damaged),
            Err(error) => return Err(error),
        };

        let parts = bytes.split_last_chunk::<CHECKSUM_BYTES>();
        let is_valid = parts.is_some_and(|(value, sum)| xxh3_64(value).to_le_bytes() == *sum);
        Ok(if is_valid { Self::Valid(bytes) } else { Self::Damaged })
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
        fs::remove_file(directory.join("STARTS.copy")).unwrap();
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
