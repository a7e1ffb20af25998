//! The results of a batch or a transaction, as its idempotency record keeps them from feature level
//! 16.
//!
//! They are a list of `Item`s in bincode with variable-width integers. A plain success takes one byte,
//! and a run of equal successes takes a few.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Limits, Record, RecordHead, WriteResult};
use crate::codec;
use crate::ids::Version;

/// The size of the records that the results keep: a value of 4 KiB and its metadata.
pub(crate) const KEPT_BYTES_MAX: usize = (4 << 10) + 128;

/// Results together with their encoding.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "Bytes", try_from = "Bytes")]
pub struct PackedResults {
    pub(super) results: Vec<WriteResult>,
    pub(super) bytes: Bytes,
}

/// Add new variants only at the end, because the variant index is stored.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Item {
    Other(WriteResult),
    /// This many more of the last item.
    Repeat(u16),
    Checked,
    /// A participant's put, whose version is missing.
    Put,
    Deleted,
    /// A put whose version follows the last version of a put or delete.
    NextPut,
    NextDeleted,
}

impl PackedResults {
    pub(super) fn new(results: Vec<WriteResult>) -> Self {
        let mut last = Version::MISSING;
        let item = |result: &WriteResult| {
            let item = match *result {
                WriteResult::Checked => Item::Checked,
                WriteResult::Put(Version::MISSING) => Item::Put,
                WriteResult::Deleted(Version::MISSING) => Item::Deleted,
                WriteResult::Put(version) if version == after(last) => Item::NextPut,
                WriteResult::Deleted(version) if version == after(last) => Item::NextDeleted,
                _ => Item::Other(result.clone()),
            };
            last = issued(result).unwrap_or(last);
            item
        };
        let (items, mut runs): (Vec<_>, _) = (results.iter().map(item).collect(), Vec::new());
        for run in items.chunk_by(Item::eq).flat_map(|run| run.chunks(Limits::BATCH_MAX)) {
            runs.push(run[0].clone());
            runs.extend((run.len() > 1).then(|| Item::Repeat(run.len() as u16 - 1)));
        }
        Self { results, bytes: codec::encode_compact(&runs).into() }
    }
}

impl From<PackedResults> for Bytes {
    fn from(packed: PackedResults) -> Self {
        packed.bytes
    }
}

impl TryFrom<Bytes> for PackedResults {
    type Error = &'static str;

    fn try_from(bytes: Bytes) -> Result<Self, &'static str> {
        const MALFORMED: &str = "malformed packed results";
        let runs: Vec<Item> = codec::decode_compact(&bytes).map_err(|_| MALFORMED)?;
        let mut results = Vec::new();
        let mut last = Version::MISSING;
        for (index, item) in runs.iter().enumerate() {
            let (item, count) = match item {
                Item::Repeat(count) if index > 0 => (&runs[index - 1], usize::from(*count)),
                item => (item, 1),
            };
            for _ in 0..count.min(Limits::BATCH_MAX) {
                let result = match item {
                    Item::Other(result) => result.clone(),
                    Item::Repeat(_) => return Err(MALFORMED),
                    Item::Checked => WriteResult::Checked,
                    Item::Put => WriteResult::Put(Version::MISSING),
                    Item::Deleted => WriteResult::Deleted(Version::MISSING),
                    Item::NextPut => WriteResult::Put(after(last)),
                    Item::NextDeleted => WriteResult::Deleted(after(last)),
                };
                last = issued(&result).unwrap_or(last);
                results.push(result);
            }
        }
        Ok(Self { results, bytes })
    }
}

/// Reduces the records that were read to their heads, as far as they exceed `bytes_max` in total.
pub(crate) fn omit_values<'a>(
    results: impl IntoIterator<Item = &'a mut WriteResult>,
    mut bytes_max: usize,
) {
    for result in results {
        let WriteResult::Read(Some(row)) = result else { continue };
        match bytes_max.checked_sub(row.len()) {
            Some(rest) => bytes_max = rest,
            None => {
                *result = RecordHead::decode(row)
                    .map_or(WriteResult::ReadSkipped, WriteResult::ReadOmitted)
            }
        }
    }
}

/// Takes an omitted value from a new read of its key, if the key still has the same version.
pub(crate) fn restore_value(result: &mut WriteResult, current: WriteResult) {
    if let WriteResult::ReadOmitted(RecordHead { version, expires_at_ms }) = *result
        && let WriteResult::Read(Some(row)) = current
        && let Some(record) = Record::decode(row).ok().filter(|it| it.version == version)
    {
        *result = WriteResult::Read(Some(Record { expires_at_ms, ..record }.encode()));
    }
}

/// Marks the reads as unknown in results that were not packed. Those store every read as absent.
pub(crate) fn mark_reads_unknown(results: &mut [WriteResult]) {
    let reads = results.iter_mut().filter(|it| **it == WriteResult::Read(None));
    reads.for_each(|read| *read = WriteResult::ReadSkipped);
}

fn issued(result: &WriteResult) -> Option<Version> {
    let (WriteResult::Put(version) | WriteResult::Deleted(version)) = *result else { return None };
    (version != Version::MISSING).then_some(version)
}

fn after(version: Version) -> Version {
    Version(version.get().wrapping_add(1))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn golden_bytes() {
        let mut results = vec![WriteResult::Put(Version::MISSING); 200];
        results.extend([7, 8].map(|it| WriteResult::Put(Version(it))));
        results.extend([0, 9].map(|it| WriteResult::Deleted(Version(it))));
        let head = RecordHead { version: Version(5), expires_at_ms: None };
        results.extend([WriteResult::Checked, WriteResult::ReadOmitted(head)]);
        let golden = [8, 3, 1, 199, 0, 0, 7, 5, 4, 6, 2, 0, 12, 5, 0];
        assert_eq!(PackedResults::new(results).bytes, golden[..]);
    }

    proptest! {
        #[test]
        fn results_survive_packing(drawn in prop::collection::vec((0..4, 0..4_u64), 0..40)) {
            let result = |(kind, version)| match kind {
                0 => WriteResult::Put(Version(version)),
                1 => WriteResult::Deleted(Version(version)),
                2 => WriteResult::Checked,
                _ => WriteResult::Read((version > 1).then(|| Bytes::from("row"))),
            };
            let packed = PackedResults::new(drawn.into_iter().map(result).collect());
            prop_assert_eq!(PackedResults::try_from(packed.bytes.clone()), Ok(packed));
        }
    }
}
