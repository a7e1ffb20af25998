//! Reads a key's metadata without its value.

use http::{Method, StatusCode, header};

use super::operations::{meta_of, text_of, value_of};
use super::{AnswerMeta, Client, ClientError, GetOptions, Value};
use crate::headers::{Consistency, ReadCondition};

/// A key's metadata: everything that a read returns except the value.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyInfo {
    /// The length of the value in bytes.
    pub length: u64,
    /// Version, the key's `ETag`.
    pub version: u64,
    /// Content type stored with the value.
    pub content_type: String,
    /// When the key expires, in Unix milliseconds; `None` if it does not expire.
    pub expires_at_ms: Option<u64>,
    /// Response metadata.
    pub meta: AnswerMeta,
}

impl KeyInfo {
    fn of(value: Value, length: u64) -> Self {
        let Value { version, content_type, expires_at_ms, meta, bytes: _ } = value;
        Self { length, version, content_type, expires_at_ms, meta }
    }
}

impl Client {
    /// Reads a key's metadata with `HEAD`. Returns `None` if the key does not exist.
    ///
    /// An error response to `HEAD` has no problem document. The client then reads the key with
    /// `GET`, which finds the leader, retries, and reports the cause.
    pub async fn head(
        &self,
        key: &[u8],
        consistency: Consistency,
    ) -> Result<Option<KeyInfo>, ClientError> {
        let options = GetOptions { consistency, condition: ReadCondition::None };
        match self.call(&self.read_call(Method::HEAD, key, options)?).await {
            Ok(response) if response.status() == StatusCode::NOT_FOUND => {
                // A 404 without `KV-Partition` means an unknown route, not a missing key.
                if meta_of(response.headers()).partition.is_some() {
                    return Ok(None);
                }
            }
            Ok(response) => {
                let length = text_of(response.headers(), &header::CONTENT_LENGTH);
                if let Some(length) = length.and_then(|text| text.parse().ok()) {
                    return Ok(Some(KeyInfo::of(value_of(response)?, length)));
                }
            }
            Err(ClientError::Unexpected { .. }) => {}
            Err(error) => return Err(error),
        }
        let value = self.get(key, options).await?.into_value();
        Ok(value.map(|value| {
            let length = value.bytes.len() as u64;
            KeyInfo::of(value, length)
        }))
    }
}
