//! Scans with both bounds, a direction and a total limit.

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt, TryStreamExt};
use placement::PartitionId;

use super::{Client, ClientError, ListedKey, ScanOptions};
use crate::paths::encode_key64;
use crate::scan::{SCAN_PATH, ScanOrder};

/// A range of keys to list, and the current position in it. It supports everything in
/// [`ScanOptions`], and converts from that type.
///
/// ```
/// let newest_ten = kvapi::Scan::prefix("{ada}/order/").reverse(true).limit(10);
/// ```
///
/// The bounds mean the same in both directions: `after` < key < `before`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct Scan {
    options: ScanOptions,
    before: Option<Bytes>,
    reverse: bool,
    skipped: Vec<PartitionId>,
    ignore_stuck_locks: bool,
    /// How many more keys may be returned.
    limit: Option<u64>,
    is_finished: bool,
}

impl From<ScanOptions> for Scan {
    fn from(options: ScanOptions) -> Self {
        Self { options, ..Self::default() }
    }
}

impl Scan {
    /// All keys with this prefix, in ascending order, with their values.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        ScanOptions { prefix: prefix.into(), ..ScanOptions::default() }.into()
    }

    /// Sets the exclusive lower bound.
    pub fn after(mut self, key: impl Into<Bytes>) -> Self {
        self.options.after = Some(key.into());
        self
    }

    /// Sets the exclusive upper bound.
    pub fn before(mut self, key: impl Into<Bytes>) -> Self {
        self.before = Some(key.into());
        self
    }

    /// Lists the keys in descending order.
    pub fn reverse(mut self, reverse: bool) -> Self {
        self.reverse = reverse;
        self
    }

    /// Stops after this many keys in total. No request fetches more keys than remain.
    pub fn limit(mut self, keys: u64) -> Self {
        self.limit = Some(keys);
        self
    }

    /// Omits the values.
    pub fn keys_only(mut self, keys_only: bool) -> Self {
        self.options.keys_only = keys_only;
        self
    }

    /// Sets the scan order. With [`ScanOrder::Partition`] and a prefix without a tag, the bound at
    /// which the scan starts is a position among the partitions: set it only to a key that the same
    /// scan has returned.
    pub fn order(mut self, order: ScanOrder) -> Self {
        self.options.order = order;
        self
    }

    /// Sets the number of keys per request, from 1 to 1000 (default: 1000).
    pub fn page_keys(mut self, keys: u32) -> Self {
        self.options.page_keys = keys;
        self
    }

    /// Omits the keys of these partitions. Use it to list the rest while they are unavailable.
    pub fn skip_partitions(mut self, partitions: &[PartitionId]) -> Self {
        self.skipped = partitions.to_vec();
        self
    }

    /// Returns the old values of keys whose transactions cannot be decided, instead of failing with
    /// [`ProblemCode::Overloaded`](crate::ProblemCode::Overloaded). The scan can then miss committed
    /// writes to those keys.
    pub fn ignore_stuck_locks(mut self, ignore: bool) -> Self {
        self.ignore_stuck_locks = ignore;
        self
    }

    /// Returns whether [`Client::next_page`] has returned the last page.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.is_finished || self.limit == Some(0)
    }

    /// Returns the path and query of the next page.
    fn path(&self) -> String {
        let ScanOptions { prefix, after, keys_only, order, page_keys } = &self.options;
        let keys = self.limit.unwrap_or(u64::MAX).min(u64::from(*page_keys));
        let mut path = format!("{SCAN_PATH}?limit={keys}");
        let prefix = Some(prefix).filter(|prefix| !prefix.is_empty());
        for (name, key) in
            [("prefix", prefix), ("after", after.as_ref()), ("before", self.before.as_ref())]
        {
            path.extend(key.map(|key| format!("&{name}_b64={}", encode_key64(key))));
        }
        if self.reverse {
            path.push_str("&reverse=true");
        }
        if *keys_only {
            path.push_str("&keys_only=true");
        }
        if *order == ScanOrder::Partition {
            path.push_str("&order=partition");
        }
        if !self.skipped.is_empty() {
            let numbers: Vec<String> = self.skipped.iter().map(ToString::to_string).collect();
            path.push_str(&format!("&skip_partitions={}", numbers.join(",")));
        }
        if self.ignore_stuck_locks {
            path.push_str("&ignore_stuck_locks=true");
        }
        path
    }
}

impl Client {
    /// Lists the keys of a range, page by page. Keys that are not modified during the scan appear
    /// exactly once.
    pub fn scan_range(
        &self,
        scan: Scan,
    ) -> impl Stream<Item = Result<ListedKey, ClientError>> + Send + '_ {
        let pages = stream::try_unfold(scan, async move |mut scan: Scan| {
            let page = self.next_page(&mut scan).await?;
            Ok::<_, ClientError>(page.map(|keys| (stream::iter(keys).map(Ok), scan)))
        });
        pages.try_flatten()
    }

    /// Fetches one page and moves `scan` past it. Returns `None` after the last page. After an
    /// error, `scan` is unchanged, so you can retry.
    pub async fn next_page(&self, scan: &mut Scan) -> Result<Option<Vec<ListedKey>>, ClientError> {
        if scan.is_finished() {
            return Ok(None);
        }
        let (keys, next) = self.fetch_page(&scan.path()).await?;
        scan.limit = scan.limit.map(|limit| limit.saturating_sub(keys.len() as u64));
        scan.is_finished = next.is_none();
        match scan.reverse {
            false => scan.options.after = next,
            true => scan.before = next,
        }
        Ok(Some(keys))
    }
}
