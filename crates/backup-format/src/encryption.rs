//! Encrypted targets. `docs/data-layout.md` describes the format.
//!
//! A random master key encrypts all files. The target stores it once under each operator's key, in a *key slot*. Every file
//! has its own key, which is derived from a random salt, so a fixed nonce is safe.

mod key_file;
#[cfg(test)]
mod tests;

use std::fmt;

use bytes::Bytes;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, UnboundKey};
use ring::{hkdf, hmac};
use thiserror::Error;

pub use key_file::{KeyFileError, OperatorKey};

/// The directory that has all files of an encrypted target. Other paths are relative to it.
pub const ROOT: &str = "ringkv-encrypted";
/// The directory of the key slots.
pub const KEYS: &str = "keys";
/// The path and contents of a lock outside [`ROOT`]. It never expires for earlier releases, which would write plaintext.
pub const LEGACY_LOCK: (&str, &str) = (
    "running/encrypted-target-needs-a-newer-kvctl",
    r#"{"work":"prune","began_ms":0,"seen_ms":253402300799000}"#,
);
/// How much longer a file is than its plaintext.
pub const OVERHEAD_BYTES: usize = HEADER_BYTES + MAX_TAG_LEN;

const MAGIC: &[u8] = b"ringkv encrypted 1\n";
const KEY_BYTES: usize = 32;
const ID_BYTES: usize = 8;
const HEADER_BYTES: usize = MAGIC.len() + ID_BYTES + KEY_BYTES;

/// A key that encrypts files.
#[derive(Clone, PartialEq, Eq)]
pub struct Cipher([u8; KEY_BYTES]);

/// How a file's name follows from its contents. A plain hash would let anyone confirm guessed contents.
#[derive(Clone, Copy)]
pub struct Naming(Option<[u8; KEY_BYTES]>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum DecryptError {
    #[error("the file is not encrypted, or its header is damaged")]
    Header,
    #[error("the file belongs to another encrypted target, or its header is damaged")]
    OtherKey,
    #[error("authentication failed: the file was changed, truncated or renamed")]
    Authentication,
}

impl Cipher {
    /// Creates a master key.
    #[must_use]
    pub fn generate() -> Self {
        Self(random())
    }

    #[must_use]
    pub fn naming(&self) -> Naming {
        Naming(Some(derive(&self.0, &[], "ringkv names")))
    }

    /// Encrypts the file at `path`.
    #[must_use]
    pub fn encrypt(&self, path: &str, plain: &[u8]) -> Bytes {
        let salt = random();
        let mut file = Vec::with_capacity(plain.len() + OVERHEAD_BYTES);
        [MAGIC, &self.id(), &salt, plain].iter().for_each(|it| file.extend_from_slice(it));
        let tag = self
            .file_key(&salt)
            .seal_in_place_separate_tag(nonce(), Aad::from(path), &mut file[HEADER_BYTES..])
            .expect("files are far below the limit of AES-GCM");
        file.extend_from_slice(tag.as_ref());
        file.into()
    }

    pub fn decrypt(&self, path: &str, mut file: Vec<u8>) -> Result<Bytes, DecryptError> {
        let (header, body) = file.split_at_mut_checked(HEADER_BYTES).ok_or(DecryptError::Header)?;
        let header = header.strip_prefix(MAGIC).ok_or(DecryptError::Header)?;
        let salt = header.strip_prefix(&self.id()).ok_or(DecryptError::OtherKey)?;
        let opened = self.file_key(salt).open_in_place(nonce(), Aad::from(path), body);
        let length = opened.map_err(|_| DecryptError::Authentication)?.len();
        Ok(Bytes::from(file).slice(HEADER_BYTES..HEADER_BYTES + length))
    }

    fn id(&self) -> [u8; ID_BYTES] {
        let derived = derive(&self.0, &[], "ringkv key id");
        std::array::from_fn(|index| derived[index])
    }

    fn file_key(&self, salt: &[u8]) -> LessSafeKey {
        let key = UnboundKey::new(&AES_256_GCM, &derive(&self.0, salt, "ringkv file"));
        LessSafeKey::new(key.expect("the key has 256 bits"))
    }
}

impl Naming {
    /// The naming of a target without encryption.
    pub const PLAIN: Self = Self(None);

    pub(crate) fn hash(self, file: &[u8]) -> [u8; 32] {
        let hash = match self.0 {
            None => ring::digest::digest(&ring::digest::SHA256, file).as_ref().try_into(),
            Some(key) => {
                hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), file).as_ref().try_into()
            }
        };
        hash.expect("a SHA-256 digest has 32 bytes")
    }
}

/// Omits the key.
impl fmt::Debug for Cipher {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Cipher({})", hex::encode(self.id()))
    }
}

/// Returns the path of a key slot, relative to the target.
#[must_use]
pub fn slot_path(key_id: &str) -> String {
    format!("{ROOT}/{KEYS}/{key_id}")
}

#[must_use]
pub fn is_key_id(text: &str) -> bool {
    crate::layout::is_hex(text, 2 * ID_BYTES)
}

fn derive(secret: &[u8], salt: &[u8], info: &str) -> [u8; KEY_BYTES] {
    let mut key = [0; KEY_BYTES];
    hkdf::Salt::new(hkdf::HKDF_SHA256, salt)
        .extract(secret)
        .expand(&[info.as_bytes()], hkdf::HKDF_SHA256)
        .and_then(|it| it.fill(&mut key))
        .expect("the key has the length of the hash");
    key
}

fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

fn random() -> [u8; KEY_BYTES] {
    ring::rand::generate(&ring::rand::SystemRandom::new())
        .expect("the kernel provides random numbers")
        .expose()
}
