//! The access that a command needs to its keys.

use bytes::Bytes;
use kvcore::cluster::Scopes;

/// How a call uses a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyUse<'a> {
    /// The stored key.
    pub key: &'a Bytes,
    /// Whether the caller needs read access. A script's key sets neither flag and needs either read
    /// or write access; each of the script's commands is checked when it runs.
    pub reads: bool,
    /// Whether the caller needs write access.
    pub writes: bool,
}

impl KeyUse<'_> {
    /// Whether a token with these scopes allows this use.
    #[must_use]
    pub fn is_allowed(&self, scopes: &Scopes) -> bool {
        match (self.reads, self.writes) {
            (false, false) => scopes.may_read(self.key) || scopes.may_write(self.key),
            (reads, writes) => {
                (!reads || scopes.may_read(self.key)) && (!writes || scopes.may_write(self.key))
            }
        }
    }
}
