//! `POST /v1/batch`: many operations in one request.

use std::fmt;

use base64::Engine;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, general_purpose::NO_PAD};
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use utoipa::ToSchema;

use crate::problem::{Outcome, Problem};
use crate::schemas::{Base64, TimeToLive, VersionTag};

/// Reads base64, with or without padding, of either alphabet. Where it stands in a query, a `+` may have become a blank.
#[must_use]
pub fn decode_base64(text: &str) -> Option<Vec<u8>> {
    let standard = text.replace(['-', ' '], "+").replace('_', "/");
    LENIENT.decode(standard).ok()
}

const LENIENT: GeneralPurpose =
    GeneralPurpose::new(&STANDARD, NO_PAD.with_decode_padding_mode(DecodePaddingMode::Indifferent));

/// Where batches are sent.
pub const BATCH_PATH: &str = "/v1/batch";
/// The most operations of a batch.
pub const BATCH_OPS_MAX: usize = 1000;
/// The longest batch, and the longest answer to one, in bytes.
pub const BATCH_BYTES_MAX: usize = 16 << 20;
/// The longest batch that takes effect as a whole, in bytes of its keys and values.
pub const ATOMIC_BYTES_MAX: usize = 4 << 20;

/// Operations to execute.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BatchRequest {
    /// The operations, 1000 at the most. Those on one key are executed in their order.
    #[serde(deserialize_with = "bounded")]
    #[schema(max_items = 1000)]
    pub ops: Vec<BatchOp>,
    /// All or none: the keys must share one tag, such as `{user7}`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub atomic: bool,
}

/// Reads no more operations than a batch may have: small ones take many times their length in memory.
fn bounded<'de, D: Deserializer<'de>>(ops: D) -> Result<Vec<BatchOp>, D::Error> {
    struct Ops;
    impl<'de> Visitor<'de> for Ops {
        type Value = Vec<BatchOp>;

        fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("a list of operations")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
            let mut ops = Vec::new();
            while let Some(op) = items.next_element()? {
                if ops.len() == BATCH_OPS_MAX {
                    let detail = format!("a batch has at most {BATCH_OPS_MAX} operations");
                    return Err(A::Error::custom(detail));
                }
                ops.push(op);
            }
            Ok(ops)
        }
    }
    ops.deserialize_seq(Ops)
}

/// What an operation does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum OpKind {
    /// Store a value.
    Put,
    /// Read a value.
    Get,
    /// Remove a key.
    Delete,
    /// Add `by` to a number.
    Incr,
    /// Add to the end of a value.
    Append,
    /// Change how long a value is kept.
    Touch,
}

/// Whether an operation with this status may still take effect, now or when the batch is sent again.
#[must_use]
pub fn is_for_now(status: u16) -> bool {
    status >= 500 || status == 429
}

/// One operation. Keys and values are text, or any bytes in base64.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BatchOp {
    /// What to do.
    pub op: OpKind,
    /// The key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(min_length = 1, max_length = 4096)]
    pub key: Option<String>,
    /// The key in base64, with or without padding.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Base64>)]
    pub key_b64: Option<String>,
    /// For `put` and `append`: the value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The value in base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Base64>)]
    pub value_b64: Option<String>,
    /// For `put` and `append`: the media type to store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(pattern = r"^([!-~]([\t -~]*[!-~])?)?$")]
    pub content_type: Option<String>,
    /// For `put`, `incr` and `touch`: seconds, `keep` or `none`, as in the calls on one key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<TtlField>,
    /// For `incr`: what to add, 1 by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<i64>,
    /// Only if the key has this version, or any (`*`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub if_match: Option<VersionField>,
    /// `*`: only if the key is absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(pattern = r"^\*$")]
    pub if_none_match: Option<String>,
}

impl BatchOp {
    /// An operation without any of what is optional.
    #[must_use]
    pub fn new(op: OpKind) -> Self {
        Self {
            op,
            key: None,
            key_b64: None,
            value: None,
            value_b64: None,
            content_type: None,
            ttl: None,
            by: None,
            if_match: None,
            if_none_match: None,
        }
    }

    /// The bytes of its key, if it has one.
    #[must_use]
    pub fn key_bytes(&self) -> Option<Vec<u8>> {
        let text = self.key.as_ref().map(|key| key.as_bytes().to_vec());
        text.or_else(|| decode_base64(self.key_b64.as_deref()?))
    }
}

/// A time to live: a number of seconds, or a word.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(untagged, expecting = "a time to live is a number of seconds, \"keep\" or \"none\"")]
pub enum TtlField {
    /// Seconds.
    Seconds(f64),
    /// `keep`, `none`, or seconds as text.
    #[schema(value_type = TimeToLive)]
    Text(String),
}

/// A version: its number, or text such as `"7"` with the quotes of an `ETag`, or `*`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(untagged, expecting = "a version is a number, an ETag or \"*\"")]
pub enum VersionField {
    /// The number.
    Number(u64),
    /// The text.
    #[schema(value_type = VersionTag)]
    Text(String),
}

/// The answer to a batch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BatchAnswer {
    /// One for each operation, in their order.
    pub results: Vec<OpResult>,
}

/// What became of one operation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct OpResult {
    /// The status that the call on this key alone would have had.
    pub status: u16,
    /// Whether it had an effect; `applied` for a read that was served.
    pub outcome: Outcome,
    /// The key's version after it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// The value that was read, or the new number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The value, if it is no text, in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value_b64: Option<String>,
    /// Media type of the value that was read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    /// When the value that was read expires, in unix milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
    /// Whether this is the answer to an earlier request with the same `Idempotency-Key`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub replayed: bool,
    /// Why it failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<Problem>,
}
