//! The change of one key, and the conditional write that makes it.

use backup_format::Item;
use bytes::Bytes;
use kvapi::batch::{BatchOp, TtlField, VersionField};
use kvapi::headers::CONTENT_TYPE_DEFAULT;
use kvapi::{Client, ClientError, GetOptions, ListedKey, Ttl};
use serde::{Deserialize, Serialize};

/// `None` means that the key does not exist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Change {
    /// Numbers the changes of a plan, from 0.
    pub id: usize,
    #[serde(with = "text_or_base64")]
    pub key: Bytes,
    #[serde(deserialize_with = "Option::deserialize")]
    pub before: Option<Live>,
    #[serde(deserialize_with = "Option::deserialize")]
    pub after: Option<Record>,
}

/// A key as it was seen in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Live {
    pub version: u64,
    pub record: Record,
}

#[derive(Clone, Debug, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Record {
    #[serde(with = "text_or_base64")]
    pub value: Bytes,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
}

impl Change {
    /// A touch changes the expiry but not the version, so the write depends on both.
    pub(super) fn operation(&self) -> BatchOp {
        let write = match &self.after {
            None => BatchOp::delete(&self.key),
            Some(after) => BatchOp {
                content_type: after.content_type.clone(),
                ttl: after.ttl().map(|it| TtlField::Text(it.to_string())),
                ..BatchOp::put(&self.key, &after.value)
            },
        };
        match &self.before {
            None => BatchOp { if_none_match: Some("*".to_owned()), ..write },
            Some(Live { version, record }) => BatchOp {
                if_match: Some(VersionField::Number(*version)),
                if_expires_at_ms: Some(record.expires_at_ms.unwrap_or(0)),
                ..write
            },
        }
    }

    /// Returns whether the write's condition holds.
    pub(super) fn is_applicable(&self, live: Option<&Live>) -> bool {
        let condition = |it: &Live| (it.version, it.record.expires_at_ms);
        live.map(condition) == self.before.as_ref().map(condition)
    }

    /// Returns whether the key has the wanted state.
    pub(super) fn is_reached(&self, live: Option<&Live>) -> bool {
        live.map(|it| &it.record) == self.after.as_ref()
    }

    pub(super) fn is_expired(&self, now_ms: u64) -> bool {
        self.after.as_ref().and_then(|it| it.expires_at_ms).is_some_and(|at_ms| at_ms <= now_ms)
    }

    /// The size of the write.
    pub(super) fn bytes(&self) -> usize {
        self.key.len()
            + self
                .after
                .as_ref()
                .map_or(0, |it| it.value.len() + it.content_type.as_ref().map_or(0, String::len))
    }
}

impl Live {
    pub(super) async fn read(client: &Client, key: &[u8]) -> Result<Option<Self>, ClientError> {
        Ok(client.get(key, GetOptions::default()).await?.into_value().map(|it| {
            let content_type = Some(it.content_type).filter(|it| it != CONTENT_TYPE_DEFAULT);
            Self {
                version: it.version,
                record: Record { value: it.bytes, content_type, expires_at_ms: it.expires_at_ms },
            }
        }))
    }

    pub(super) fn with_key(
        ListedKey { key, version, value, content_type, expires_at_ms }: ListedKey,
    ) -> (Bytes, Self) {
        (
            key,
            Self {
                version,
                record: Record { value: value.unwrap_or_default(), content_type, expires_at_ms },
            },
        )
    }
}

impl Record {
    pub(super) fn of(item: &Item) -> Option<Self> {
        let content_type = item.content()?.content_type.map(str::to_owned);
        Some(Self {
            value: item.shared_value()?,
            content_type,
            expires_at_ms: item.expires_at_ms(),
        })
    }

    pub(super) fn ttl(&self) -> Option<Ttl> {
        self.expires_at_ms.map(Ttl::Until)
    }
}

/// A get does not distinguish a missing content type from the default.
impl PartialEq for Record {
    fn eq(&self, other: &Self) -> bool {
        let [one, other] = [self, other].map(|it| {
            (
                &it.value,
                it.content_type.as_deref().unwrap_or(CONTENT_TYPE_DEFAULT),
                it.expires_at_ms,
            )
        });
        one == other
    }
}

/// Bytes as a JSON string, or as `{"b64": ...}` if they are not UTF-8.
pub(super) mod text_or_base64 {
    use bytes::Bytes;
    use kvapi::batch::decode_base64;
    use kvapi::paths::encode_key64;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    #[derive(Serialize, Deserialize)]
    #[serde(untagged, expecting = "expected a string, or an object with `b64`")]
    enum Encoded<T> {
        Text(T),
        Binary { b64: String },
    }

    pub fn serialize<S: Serializer>(bytes: &Bytes, output: S) -> Result<S::Ok, S::Error> {
        str::from_utf8(bytes)
            .map_or_else(|_| Encoded::Binary { b64: encode_key64(bytes) }, Encoded::Text)
            .serialize(output)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Bytes, D::Error> {
        match Encoded::<String>::deserialize(input)? {
            Encoded::Text(text) => Ok(text.into()),
            Encoded::Binary { b64 } => decode_base64(&b64)
                .map(Bytes::from)
                .ok_or_else(|| D::Error::custom("invalid base64")),
        }
    }
}
