//! What a client shows to be let in: `rk_ID_SECRET`, both in hexadecimal. The cluster keeps the secret's hash alone.

use std::fmt;

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::schemas::Name;

/// Path of [`Tokens`] and [`CreateToken`].
pub const TOKENS_PATH: &str = "/v1/admin/tokens";
/// Path of [`RevokeToken`].
pub const REVOKE_TOKEN_PATH: &str = "/v1/admin/tokens/revoke";

const PREFIX: &str = "rk_";
/// Digits of an id.
const ID_DIGITS: usize = 16;
/// Digits of a secret of 256 bits.
const SECRET_DIGITS: usize = 64;

/// A token with its secret. It shows neither by mistake.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    /// Names the token, and is no secret.
    pub id: u64,
    secret: [u8; 32],
}

impl Token {
    /// A token of these random bytes.
    pub fn new(id: u64, secret: [u8; 32]) -> Self {
        Self { id, secret }
    }

    /// Reads a token as [`Token::reveal`] writes it.
    pub fn parse(text: &str) -> Option<Self> {
        let (id, secret) = text.strip_prefix(PREFIX)?.split_once('_')?;
        if id.len() != ID_DIGITS || secret.len() != SECRET_DIGITS {
            return None;
        }
        let id = u64::from_str_radix(id, 16).ok()?;
        Some(Self { id, secret: bytes_of(secret)? })
    }

    /// Reads a token from what somebody types where a browser asks for a name and a password: its id and its secret, or
    /// anything and the whole token.
    pub fn parse_login(name: &str, password: &str) -> Option<Self> {
        Self::parse(&format!("{PREFIX}{name}_{password}")).or_else(|| Self::parse(password))
    }

    /// The token as clients send it.
    pub fn reveal(&self) -> String {
        format!("{PREFIX}{:016x}_{}", self.id, hexadecimal(&self.secret))
    }

    /// SHA-256 of the secret. Who knows the hash cannot guess 256 random bits from it, so that nothing is gained by
    /// measuring how long a comparison takes.
    pub fn hash(&self) -> [u8; 32] {
        let hash = digest(&SHA256, &self.secret);
        hash.as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    /// The id and the hash, for a file that may be read by whoever runs a node.
    pub fn fingerprint(&self) -> String {
        format!("{:016x} {}", self.id, hexadecimal(&self.hash()))
    }
}

/// Reads what [`Token::fingerprint`] wrote: an id and a hash.
pub fn parse_fingerprint(text: &str) -> Option<(u64, [u8; 32])> {
    let (id, hash) = text.trim().split_once(' ')?;
    Some((u64::from_str_radix(id, 16).ok()?, bytes_of(hash)?))
}

impl fmt::Debug for Token {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Token({:016x})", self.id)
    }
}

fn hexadecimal(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn bytes_of(digits: &str) -> Option<[u8; 32]> {
    let mut bytes = [0; 32];
    if digits.len() != SECRET_DIGITS || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    for (place, byte) in bytes.iter_mut().enumerate() {
        *byte = u8::from_str_radix(&digits[2 * place..2 * place + 2], 16).ok()?;
    }
    Some(bytes)
}

/// What a token allows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Scopes {
    /// Reading keys that begin with one of these.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 16)]
    pub read: Vec<String>,
    /// Writing keys that begin with one of these.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 16)]
    pub write: Vec<String>,
    /// `/metrics`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub metrics: bool,
    /// Looking at the cluster: `GET` under `/v1/admin`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub view: bool,
    /// Everything.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub admin: bool,
}

/// The body of `POST /v1/admin/tokens`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateToken {
    /// Its name, unique among the tokens.
    #[schema(value_type = Name)]
    pub name: String,
    /// What it allows.
    pub scopes: Scopes,
    /// Milliseconds for which it is valid; for ever if left out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub valid_ms: Option<u64>,
}

/// The answer to it: the only time that the secret is told.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CreatedToken {
    /// What clients send.
    pub token: String,
    /// What is kept of it.
    pub info: TokenInfo,
}

/// What is known of a token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokenInfo {
    /// Its name.
    pub name: String,
    /// Its id, in hexadecimal.
    pub id: String,
    /// What it allows.
    pub scopes: Scopes,
    /// When it expires, in unix milliseconds; never, if not said.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
}

/// The answer of `GET /v1/admin/tokens`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Tokens {
    /// The tokens, by name.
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
    fn a_token_is_read_as_it_was_written_and_tells_no_secret() {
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
    fn other_texts_are_no_tokens() {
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
