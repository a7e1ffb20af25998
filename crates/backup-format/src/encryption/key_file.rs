//! The key files of operators.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use thiserror::Error;

use super::{Cipher, DecryptError, KEY_BYTES, KEYS, derive, random};

const FILE_BYTES_MAX: usize = 4096;
/// Catches placeholders. Even 32 random hexadecimal digits have more.
const DISTINCT_BYTES_MIN: usize = 6;

/// The key in a key file. It encrypts only the master key.
#[derive(Clone, Debug)]
pub struct OperatorKey(Cipher);

#[derive(Debug, Error)]
#[error("cannot use the key file {}: {reason}", path.display())]
pub struct KeyFileError {
    path: PathBuf,
    reason: String,
}

impl OperatorKey {
    pub fn read(path: &Path) -> Result<Self, KeyFileError> {
        let mut bytes = Vec::new();
        File::open(path)
            .and_then(|it| it.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes))
            .map_err(|it| KeyFileError::new(path, it))?;
        Self::parse(&bytes).map_err(|it| KeyFileError::new(path, it))
    }

    /// Writes a private file with a random key, unless the file exists. Returns whether it was written.
    pub fn create_file(path: &Path) -> Result<bool, KeyFileError> {
        let create = || {
            let path = std::path::absolute(path)?;
            let directory = path.parent().ok_or(ErrorKind::IsADirectory)?;
            let opened = File::open(directory)?;
            let mut file = tempfile::NamedTempFile::new_in(directory)?;
            writeln!(file, "{}", hex::encode(random()))?;
            file.as_file().sync_all()?;
            file.persist_noclobber(&path)?;
            opened.sync_all()
        };
        match if path.exists() { Err(io::Error::from(ErrorKind::AlreadyExists)) } else { create() }
        {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
            Err(error) => Err(KeyFileError::new(path, error)),
        }
    }

    /// Ignores what editors and secret stores change in a text: whitespace, and a byte order mark.
    pub(super) fn parse(file: &[u8]) -> Result<Self, &'static str> {
        let text = str::from_utf8(file)
            .ok()
            .map(|it| it.replace(|it: char| it.is_whitespace() || it == '\u{feff}', ""));
        let text = text.filter(|it| it.bytes().all(|it| it.is_ascii_graphic()));
        let secret = text.as_ref().map_or(file, |it| it.as_bytes());
        if file.len() > FILE_BYTES_MAX {
            Err("it is larger than 4 KiB")
        } else if secret.len() < KEY_BYTES || BTreeSet::from_iter(secret).len() < DISTINCT_BYTES_MIN
        {
            Err("expected at least 32 random bytes or characters, as from `openssl rand -hex 32`")
        } else if matches!(
            file,
            [0xff, 0xfe, _, 0, _, 0, _, 0, ..] | [0xfe, 0xff, 0, _, 0, _, 0, ..]
        ) {
            Err("it is encoded as UTF-16: save it as UTF-8")
        } else {
            Ok(Self(Cipher(derive(secret, &[], "ringkv operator key"))))
        }
    }

    /// Identifies the key without revealing it.
    #[must_use]
    pub fn id(&self) -> String {
        hex::encode(self.0.id())
    }

    /// Returns the contents of this key's slot.
    #[must_use]
    pub fn seal(&self, master: &Cipher) -> Bytes {
        self.0.encrypt(&format!("{KEYS}/{}", self.id()), &master.0)
    }

    /// Returns the master key in this key's slot.
    pub fn open(&self, slot: Vec<u8>) -> Result<Cipher, DecryptError> {
        let plain = self.0.decrypt(&format!("{KEYS}/{}", self.id()), slot)?;
        plain[..].try_into().map(Cipher).map_err(|_| DecryptError::Authentication)
    }
}

impl KeyFileError {
    fn new(path: &Path, reason: impl ToString) -> Self {
        Self { path: path.to_owned(), reason: reason.to_string() }
    }
}
