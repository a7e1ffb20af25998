//! Scans: one page of keys, or all keys as a stream.

use bytes::Bytes;
use futures_util::stream::Stream;

use super::{Client, ClientError};
use crate::batch::decode_base64;
use crate::scan::{PAGE_KEYS_MAX, ScanItem, ScanOrder, ScanPage};

/// Which keys to list. [`Scan`] adds an upper bound, descending order and a total limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanOptions {
    /// Only keys with this prefix.
    pub prefix: Bytes,
    /// Only keys after this key, in scan order.
    pub after: Option<Bytes>,
    /// Omit the values.
    pub keys_only: bool,
    /// The scan order.
    pub order: ScanOrder,
    /// Number of keys to request per page.
    pub page_keys: u32,
}

impl Default for ScanOptions {
    fn default() -> Self {
        Self {
            prefix: Bytes::new(),
            after: None,
            keys_only: false,
            order: ScanOrder::default(),
            page_keys: PAGE_KEYS_MAX,
        }
    }
}

/// A key returned by a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedKey {
    /// The key.
    pub key: Bytes,
    /// The key's version.
    pub version: u64,
    /// The value; `None` if only keys were requested.
    pub value: Option<Bytes>,
    /// The value's media type, if one was stored.
    pub content_type: Option<String>,
    /// When the key expires, in Unix milliseconds; `None` if it does not expire.
    pub expires_at_ms: Option<u64>,
}

/// A page of keys, and the key after which the next page starts (`None` on the last page).
type Page = (Vec<ListedKey>, Option<Bytes>);

impl Client {
    /// Lists all keys in a range, page by page. Keys that are not modified during the scan appear
    /// exactly once.
    pub fn scan(
        &self,
        options: ScanOptions,
    ) -> impl Stream<Item = Result<ListedKey, ClientError>> + Send + '_ {
        self.scan_range(options.into())
    }

    pub(super) async fn fetch_page(&self, path: &str) -> Result<Page, ClientError> {
        let ScanPage { items, next, next_b64 } = self.ask(path).await?;
        let unreadable = || ClientError::Unexpected {
            node: "a node".to_owned(),
            reason: "a scan returned a key or value that is not valid base64".to_owned(),
        };
        let keys = items.into_iter().map(|item| listed(item).ok_or_else(unreadable));
        let next = match (&next, &next_b64) {
            (None, None) => None,
            _ => Some(bytes_of(next, next_b64).ok_or_else(unreadable)?),
        };
        Ok((keys.collect::<Result<_, _>>()?, next))
    }
}

fn listed(item: ScanItem) -> Option<ListedKey> {
    let ScanItem { key, key_b64, version, value, value_b64, content_type, expires_at_ms } = item;
    let value = match (&value, &value_b64) {
        (None, None) => None,
        _ => Some(bytes_of(value, value_b64)?),
    };
    let key = bytes_of(key, key_b64)?;
    Some(ListedKey { key, version, value, content_type, expires_at_ms })
}

pub(super) fn bytes_of(text: Option<String>, base64: Option<String>) -> Option<Bytes> {
    match (text, base64) {
        (Some(text), _) => Some(text.into()),
        (None, base64) => decode_base64(&base64?).map(Bytes::from),
    }
}
