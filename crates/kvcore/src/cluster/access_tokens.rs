//! Client access tokens. They are part of every node's view, so a node authorizes requests locally.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::command::{ClusterOutcome, ClusterRejection};
use crate::codec::Since;

/// A token's ID. It is not secret.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Default,
)]
pub struct AccessTokenId(pub u64);

/// The stored record of a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessToken {
    /// Unique among the tokens.
    pub name: String,
    /// The SHA-256 hash of the token's secret.
    pub hash: [u8; 32],
    pub scopes: Scopes,
    /// The expiry time in Unix milliseconds, or `None` if the token never expires.
    pub expires_at_ms: Option<u64>,
}

/// A token's permissions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scopes {
    /// The key prefixes that the token may read.
    pub read: Vec<Bytes>,
    /// The key prefixes that the token may write.
    pub write: Vec<Bytes>,
    /// Allows scraping Prometheus metrics.
    pub metrics: bool,
    /// Allows read-only access to the cluster's status.
    pub view: bool,
    /// Allows everything.
    pub admin: bool,
}

/// The cluster's current tokens.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessTokens {
    /// Whether the cluster has imported the initial admin token, which was generated with the
    /// nodes' certificates. Until then, nodes use the token stored next to their certificates.
    pub is_set_up: bool,
    pub by_id: BTreeMap<AccessTokenId, AccessToken>,
    /// The IDs of the most recently revoked tokens, oldest first. They cannot be stored again.
    #[serde(with = "Since::<19>")]
    pub revoked: VecDeque<AccessTokenId>,
}

impl AccessToken {
    /// The maximum number of tokens. Every node stores all of them.
    pub const COUNT_MAX: usize = 1000;

    #[must_use]
    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_at_ms.is_some_and(|at_ms| at_ms <= now_ms)
    }
}

impl Scopes {
    /// Returns whether all keys with the prefix `keys` may be read.
    #[must_use]
    pub fn may_read(&self, keys: &[u8]) -> bool {
        self.admin || self.read.iter().any(|prefix| keys.starts_with(prefix))
    }

    /// Returns whether all keys with the prefix `keys` may be written.
    #[must_use]
    pub fn may_write(&self, keys: &[u8]) -> bool {
        self.admin || self.write.iter().any(|prefix| keys.starts_with(prefix))
    }
}

impl AccessTokens {
    /// The maximum number of revoked IDs on record. They add 80 kB to every node's view.
    pub const REVOKED_MAX: usize = 10_000;

    /// Returns the ID of the token with this name.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<AccessTokenId> {
        self.by_id.iter().find(|(_, token)| token.name == name).map(|(id, _)| *id)
    }

    /// Imports the initial admin token. Only the first call has an effect.
    pub(super) fn set_up(&mut self, id: AccessTokenId, token: AccessToken) -> ClusterOutcome {
        if !self.is_set_up {
            self.is_set_up = true;
            // A token created in the meantime may have taken the name.
            if self.named(&token.name).is_none() {
                self.by_id.insert(id, token);
            }
        }
        ClusterOutcome::Done
    }

    pub(super) fn create(
        &mut self,
        id: AccessTokenId,
        token: AccessToken,
    ) -> Result<ClusterOutcome, ClusterRejection> {
        if self.by_id.get(&id) == Some(&token) {
            return Ok(ClusterOutcome::Done);
        }
        if self.by_id.contains_key(&id) || self.named(&token.name).is_some() {
            return Err(ClusterRejection::TokenNameTaken { name: token.name });
        }
        if self.by_id.len() >= AccessToken::COUNT_MAX {
            return Err(ClusterRejection::TooManyTokens);
        }
        self.by_id.insert(id, token);
        Ok(ClusterOutcome::Done)
    }

    pub(super) fn revoke(&mut self, id: AccessTokenId) -> ClusterOutcome {
        self.by_id.remove(&id);
        ClusterOutcome::Done
    }

    /// Records an ID as revoked. If the record is full, the oldest ID is forgotten.
    pub(super) fn record_revocation(&mut self, id: AccessTokenId) {
        if self.revoked.contains(&id) {
            return;
        }
        if self.revoked.len() >= Self::REVOKED_MAX {
            self.revoked.pop_front();
        }
        self.revoked.push_back(id);
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn token(name: &str, scopes: Scopes) -> AccessToken {
        AccessToken { name: name.to_owned(), hash: [1; 32], scopes, expires_at_ms: Some(1000) }
    }

    #[test]
    fn a_scope_covers_exactly_the_keys_with_its_prefix() {
        let scopes = Scopes {
            read: vec![Bytes::from_static(b"app/"), Bytes::from_static(b"x")],
            write: vec![Bytes::from_static(b"app/w/")],
            ..Scopes::default()
        };
        let reads: [&[u8]; 5] = [b"app/", b"app/1", b"x", b"app", b""];
        assert_eq!(reads.map(|keys| scopes.may_read(keys)), [true, true, true, false, false]);
        let writes: [&[u8]; 3] = [b"app/w/1", b"app/1", b"x"];
        assert_eq!(writes.map(|keys| scopes.may_write(keys)), [true, false, false]);
        let all = Scopes { read: vec![Bytes::new()], ..Scopes::default() };
        assert!(all.may_read(b"") && !all.may_write(b"k"));
        let admin = Scopes { admin: true, ..Scopes::default() };
        assert!(admin.may_read(b"") && admin.may_write(b""));
    }

    #[test]
    fn the_initial_admin_token_is_imported_once_and_stays_revoked() {
        let mut tokens = AccessTokens::default();
        let admin = || token("admin", Scopes { admin: true, ..Scopes::default() });
        let _ = tokens.set_up(AccessTokenId(1), admin());
        let _ = tokens.revoke(AccessTokenId(1));
        let _ = tokens.set_up(AccessTokenId(1), admin());
        assert!(tokens.is_set_up && tokens.by_id.is_empty());
    }

    #[test]
    fn names_are_unique_and_creation_is_idempotent() {
        let mut tokens = AccessTokens::default();
        let create = |tokens: &mut AccessTokens, id| {
            tokens.create(AccessTokenId(id), token("app", Scopes::default()))
        };
        assert_eq!(create(&mut tokens, 1), Ok(ClusterOutcome::Done));
        assert_eq!(create(&mut tokens, 1), Ok(ClusterOutcome::Done));
        assert_matches!(create(&mut tokens, 2), Err(ClusterRejection::TokenNameTaken { .. }));
        assert_eq!(tokens.by_id.len(), 1);
    }

    #[test]
    fn a_token_expires_at_its_expiry_time() {
        let token = token("app", Scopes::default());
        assert_eq!([999, 1000, 1001].map(|now| token.is_expired(now)), [false, true, true]);
    }
}
