//! The files of a node's credentials: `ca.crt`, `node.crt`, `node.key`, and the fingerprint of the operators' first
//! token. They are replaced while the node runs, one after the other.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use kvinput::text::{read_pem, read_small};
use placement::NodeName;
use thiserror::Error;

/// Longest file that is read.
const BYTES_MAX: u64 = 1 << 20;

/// What stands in the files.
#[derive(Clone, PartialEq, Eq)]
pub struct Contents {
    /// The authorities that are trusted, as PEM.
    pub authorities: Vec<u8>,
    /// The node's certificate, and those between it and the authority, as PEM.
    pub certificate: Vec<u8>,
    /// The certificate's key, as PEM.
    pub key: Vec<u8>,
    /// The fingerprint of the operators' first token, if there is one.
    pub first_token: Option<String>,
}

/// Why credentials cannot be used. None of them tells a secret.
#[derive(Debug, Error)]
pub enum CredentialsError {
    /// A file cannot be read.
    #[error("cannot read {}: {reason}", file.display())]
    File {
        /// The file.
        file: PathBuf,
        /// The system's word.
        reason: io::Error,
    },
    /// Everybody on this machine can read the key.
    #[error("{} is readable by all users: run `chmod o= {}`", file.display(), file.display())]
    OpenToAll {
        /// The file.
        file: PathBuf,
    },
    /// A file does not hold what it should.
    #[error("{}: {reason}", file.display())]
    Unusable {
        /// The file.
        file: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// No authority in it is one that the node trusts.
    #[error(
        "{} contains none of the CAs that this node trusts: check that it belongs to this cluster", file.display()
    )]
    OtherCluster {
        /// The file.
        file: PathBuf,
    },
    /// The certificate was made for another node.
    #[error("{} is the certificate of {found}, but this node is named {expected}", file.display())]
    OtherNode {
        /// The file.
        file: PathBuf,
        /// Whose it is.
        found: String,
        /// The node's name.
        expected: NodeName,
    },
}

/// Names of the files.
pub const AUTHORITIES: &str = "ca.crt";
/// The node's certificate.
pub const CERTIFICATE: &str = "node.crt";
/// The certificate's key.
pub const KEY: &str = "node.key";
/// The fingerprint of the operators' first token.
pub const FIRST_TOKEN: &str = "admin.token.sha256";

impl Contents {
    /// Reads the files in a directory.
    ///
    /// # Errors
    /// [`CredentialsError`]; also where the key is not kept secret.
    pub fn read(directory: &Path) -> Result<Self, CredentialsError> {
        let read = |name: &str, is_secret| read(directory.join(name), is_secret);
        let first_token = match read(FIRST_TOKEN, false) {
            Ok(text) => Some(String::from_utf8_lossy(&text).into_owned()),
            Err(CredentialsError::File { reason, .. })
                if reason.kind() == io::ErrorKind::NotFound =>
            {
                None
            }
            Err(error) => return Err(error),
        };
        Ok(Self {
            authorities: read(AUTHORITIES, false)?,
            certificate: read(CERTIFICATE, false)?,
            key: read(KEY, true)?,
            first_token,
        })
    }
}

fn read(file: PathBuf, is_secret: bool) -> Result<Vec<u8>, CredentialsError> {
    let opened = || {
        let found = fs::metadata(&file)?;
        let source = File::open(&file)?.take(BYTES_MAX);
        let text = if file.ends_with(FIRST_TOKEN) { read_small(source) } else { read_pem(source) };
        Ok((found.mode(), text?.into_bytes()))
    };
    match opened() {
        // A group may read it: so do Kubernetes' secrets reach a process that is not root.
        Ok((mode, _)) if is_secret && mode & 0o007 != 0 => {
            Err(CredentialsError::OpenToAll { file })
        }
        Ok((_, bytes)) => Ok(bytes),
        Err(reason) => Err(CredentialsError::File { file, reason }),
    }
}
