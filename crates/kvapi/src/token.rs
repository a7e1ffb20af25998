//! Access tokens: `rk_ID_SECRET`, both parts in hexadecimal. The cluster stores only a hash of the
//! secret.

use std::fmt;

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::access::PREFIX_BYTES_MAX;
use crate::schemas::Name;
use crate::words::printable;

/// Path of [`Tokens`] and [`CreateToken`].
pub const TOKENS_PATH: &str = "/v1/admin/tokens";
/// Path of [`RevokeToken`].
pub const REVOKE_TOKEN_PATH: &str = "/v1/admin/tokens/revoke";

const PREFIX: &str = "rk_";
/// Number of hexadecimal digits in an ID.
const ID_DIGITS: usize = 16;
/// Number of hexadecimal digits in a 256-bit secret.
const SECRET_DIGITS: usize = 64;
const NAME_BYTES_MAX: usize = 64;
/// The maximum number of read prefixes, and of write prefixes, per token.
const PREFIXES_MAX: usize = 16;

/// A token, including its secret. Only [`Token::reveal`] exposes the secret.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    /// The token's ID, which is not secret.
    pub id: u64,
    secret: [u8; 32],
}

impl Token {
    /// Creates a token from a random ID and secret.
    pub fn new(id: u64, secret: [u8; 32]) -> Self {
        Self { id, secret }
    }

    /// Parses a token in the format of [`Token::reveal`].
    pub fn parse(text: &str) -> Option<Self> {
        let (id, secret) = text.strip_prefix(PREFIX)?.split_once('_')?;
        if id.len() != ID_DIGITS || secret.len() != SECRET_DIGITS {
            return None;
        }
        let id = u64::from_str_radix(id, 16).ok()?;
        Some(Self { id, secret: hex::FromHex::from_hex(secret).ok()? })
    }

    /// Parses a token from a browser login: either its ID and secret as user name and password, or
    /// any user name and the whole token as password.
    pub fn parse_login(name: &str, password: &str) -> Option<Self> {
        Self::parse(&format!("{PREFIX}{name}_{password}")).or_else(|| Self::parse(password))
    }

    /// The token as clients send it.
    pub fn reveal(&self) -> String {
        format!("{PREFIX}{:016x}_{}", self.id, hex::encode(self.secret))
    }

    /// SHA-256 of the secret. The 256 random bits cannot be derived from the hash, so timing a
    /// comparison gains an attacker nothing.
    pub fn hash(&self) -> [u8; 32] {
        let hash = digest(&SHA256, &self.secret);
        hash.as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    /// The ID and the hash, safe to store in a file that a node's operator can read.
    pub fn fingerprint(&self) -> String {
        format_fingerprint(self.id, &self.hash())
    }
}

/// Formats an ID and a hash like [`Token::fingerprint`].
pub fn format_fingerprint(id: u64, hash: &[u8; 32]) -> String {
    format!("{id:016x} {}", hex::encode(hash))
}

/// Checks a token's name. The error says what a name may be.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Ok(());
    }
    Err(format!(
        "a token's `name` must be 1 to {NAME_BYTES_MAX} characters from A-Z, a-z, 0-9, `.`, `_`, `-`"
    ))
}

/// Parses the output of [`Token::fingerprint`] into an ID and a hash.
pub fn parse_fingerprint(text: &str) -> Option<(u64, [u8; 32])> {
    let (id, hash) = text.trim().split_once(' ')?;
    Some((u64::from_str_radix(id, 16).ok()?, hex::FromHex::from_hex(hash).ok()?))
}

impl fmt::Debug for Token {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Token({:016x})", self.id)
    }
}

/// The token's permissions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Scopes {
    /// Read access to keys with any of these prefixes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[serde(deserialize_with = "crate::bounded::list")]
    #[schema(max_items = 16)]
    pub read: Vec<String>,
    /// Write access to keys with any of these prefixes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[serde(deserialize_with = "crate::bounded::list")]
    #[schema(max_items = 16)]
    pub write: Vec<String>,
    /// Access to `/metrics`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub metrics: bool,
    /// Read-only access to the cluster state: `GET` under `/v1/admin`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub view: bool,
    /// Full access.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub admin: bool,
}

impl Scopes {
    /// Checks that a token can have these scopes. The error names the violated limit.
    pub fn check(&self) -> Result<(), String> {
        if *self == Self::default() {
            return Err("`scopes` must grant at least one permission".to_owned());
        }

        for prefixes in [&self.read, &self.write] {
            if prefixes.len() > PREFIXES_MAX {
                return Err(format!("a token can have at most {PREFIXES_MAX} prefixes"));
            }
            if prefixes.iter().any(|prefix| prefix.len() > PREFIX_BYTES_MAX) {
                return Err(format!("a prefix must be at most {PREFIX_BYTES_MAX} bytes"));
            }
        }
        Ok(())
    }
}

/// Formats the scopes as a list, such as `read "a/", metrics`.
impl fmt::Display for Scopes {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut scopes = Vec::new();
        for (verb, prefixes) in [("read", &self.read), ("write", &self.write)] {
            let describe = |prefix: &String| format!("{verb} \"{}\"", printable(prefix.as_bytes()));
            scopes.extend(prefixes.iter().map(describe));
        }
        for (name, is_set) in
            [("metrics", self.metrics), ("view", self.view), ("admin", self.admin)]
        {
            scopes.extend(is_set.then(|| name.to_owned()));
        }
        formatter.write_str(&scopes.join(", "))
    }
}

/// The body of `POST /v1/admin/tokens`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateToken {
    /// The token's name, which must be unique.
    #[schema(value_type = Name)]
    pub name: String,
    /// The token's permissions.
    pub scopes: Scopes,
    /// The token's lifetime in milliseconds. If omitted, the token does not expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub valid_ms: Option<u64>,
}

/// The response to `POST /v1/admin/tokens`. The secret is returned only this once.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CreatedToken {
    /// The token that clients send.
    pub token: String,
    /// The token's metadata.
    pub info: TokenInfo,
}

/// The token's metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokenInfo {
    /// The token's name.
    pub name: String,
    /// The token's ID, in hexadecimal.
    pub id: String,
    /// The token's permissions.
    pub scopes: Scopes,
    /// When the token expires, in Unix milliseconds; absent if it does not expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
}

/// The response to `GET /v1/admin/tokens`. It succeeds [`Tokens`], which reads the same document.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct TokenList {
    /// The tokens, sorted by name.
    pub tokens: Vec<ListedToken>,
    /// How far back all uses are known: to the last restart of any node, or the last change of the ring.
    pub observed_ms: Option<u64>,
    /// The nodes that did not report the uses.
    #[serde(default)]
    pub silent: Vec<String>,
}

/// A token and its use.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ListedToken {
    /// The token's metadata.
    #[serde(flatten)]
    pub info: TokenInfo,
    /// The time since the last known use. An open watch is a use.
    pub idle_ms: Option<u64>,
    /// The rate in roughly the last minute, on the nodes that responded.
    pub requests_per_second: Option<f64>,
}

/// The tokens, without their use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Tokens {
    /// The tokens, sorted by name.
    pub tokens: Vec<TokenInfo>,
}

/// The body of `POST /v1/admin/tokens/revoke`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RevokeToken {
    /// Name of the token.
    pub name: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_round_trips_and_does_not_leak_its_secret() {
        let token = Token::new(0xabc, [7; 32]);
        let text = token.reveal();
        assert_eq!(text, format!("rk_0000000000000abc_{}", "07".repeat(32)));
        assert_eq!(Token::parse(&text), Some(token.clone()));
        assert_eq!(format!("{token:?}"), "Token(0000000000000abc)");
        let login = Token::parse_login("0000000000000abc", &"07".repeat(32));
        assert_eq!(login.as_ref(), Some(&token));
        assert_eq!(Token::parse_login("me", &text).as_ref(), Some(&token));
        assert_eq!(Token::parse_login("0000000000000abc", "07"), None);
        assert_eq!(parse_fingerprint(&token.fingerprint()), Some((0xabc, token.hash())));
        assert!(!token.fingerprint().contains(&"07".repeat(8)));
    }

    #[test]
    fn malformed_tokens_are_rejected() {
        let digits = "0".repeat(64);
        for text in [
            String::new(),
            "rk_".to_owned(),
            format!("rk_1_{digits}"),
            format!("rk_{}_{digits}0", "0".repeat(16)),
            format!("rk_{}_{}é", "0".repeat(16), "0".repeat(62)),
            format!("rk_{}_+{}", "0".repeat(16), "0".repeat(63)),
            format!("RK_{}_{digits}", "0".repeat(16)),
        ] {
            assert_eq!(Token::parse(&text), None, "{text}");
        }
    }
}
