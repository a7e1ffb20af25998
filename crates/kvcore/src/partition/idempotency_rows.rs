//! Finds, stores and removes the rows of idempotency records.
//!
//! A record is either one row in a [bucket](super::buckets), or *indexed*: a row of its own with another in
//! the expiry index. Records are indexed until the partition uses buckets, and afterwards only if no
//! bucket can take them. A request has at most one live record.

use std::cell::OnceCell;

use bytes::Bytes;
use placement::key_tag;
use ring::digest::{Digest, SHA256, SHA256_OUTPUT_LEN, digest};
use serde::{Deserialize, Serialize};

use super::buckets::Buckets;
use super::rows::Records;
use super::state::PartitionState;
use super::system::{
    BucketEntry, Expiration, ExpiryTarget, IdempotencyRecord, bucket_end_ms, bucket_rows,
    idempotency_row, idempotency_rows,
};
use super::write::{IdempotencyKey, StoredResult, Write};
use crate::level::Level;

/// Identifies the idempotency record that a request has stored, if an earlier attempt was executed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordLocation {
    /// The key of a single write, or the [scope](batch_scope) of a batch or a transaction. Below
    /// feature level 19, that is its tag.
    scope: Bytes,
    key: IdempotencyKey,
}

impl RecordLocation {
    /// Locates the record of a single write, also within a series.
    #[must_use]
    pub fn of_write(write: &Write) -> Option<Self> {
        Some(Self { scope: write.key.clone(), key: write.idempotency_key.clone()? })
    }

    /// Locates the record of an atomic batch by its lowest key, or of a transaction by the lowest key in
    /// its home.
    #[must_use]
    pub fn of_batch(key: &Bytes, idempotency_key: IdempotencyKey, level: Level) -> Self {
        let scope = if level >= Level::IDEMPOTENCY_BUCKETS { scope_of(key) } else { tag_of(key) };
        Self { scope, key: idempotency_key }
    }

    /// Returns the system rows that can hold the record.
    #[must_use]
    pub fn rows(&self, state: &PartitionState) -> Vec<Bytes> {
        let is_batch = self.key.position == IdempotencyKey::WHOLE_BATCH;
        RecordName::new(&self.key, self.scope.clone(), is_batch).rows(Layout::of(state))
    }
}

/// The part of a partition's metadata that decides which rows can hold a record.
#[derive(Clone, Copy, Debug)]
pub(super) struct Layout {
    buckets: Option<Buckets>,
    has_indexed_records: bool,
    clock_ms: u64,
}

impl Layout {
    pub fn of(state: &PartitionState) -> Self {
        Self {
            buckets: state.buckets,
            has_indexed_records: state.buckets.is_none() || state.indexed_weight() > 0,
            clock_ms: state.clock_ms,
        }
    }

    pub fn advance_clock(&mut self, clock_ms: u64) {
        self.clock_ms = self.clock_ms.max(clock_ms);
    }

    pub fn use_buckets(&mut self) {
        self.buckets.get_or_insert_default();
    }

    /// Predicts the layout after a record has been stored for this key.
    pub fn add_record(&mut self, key: &IdempotencyKey) {
        let Some(buckets) = &mut self.buckets else { return };

        let until_ms = key.record_until_ms(self.clock_ms);
        let end_ms = buckets.add(key.unquoted().as_bytes(), 1, until_ms, key.window_ms);
        self.has_indexed_records |= end_ms.is_none();
    }
}

/// What all attempts of a request have in common.
pub(super) struct RecordName<'a> {
    pub key: &'a IdempotencyKey,
    /// The key of a single write, or the [scope](batch_scope) of a batch or a transaction.
    scope: Bytes,
    is_batch: bool,
    scope_hash: OnceCell<Digest>,
}

/// A live record.
pub(super) struct Found {
    row: Bytes,
    pub record: IdempotencyRecord,
}

impl<'a> RecordName<'a> {
    pub fn of_write(write: &Write, key: &'a IdempotencyKey) -> Self {
        Self::new(key, write.key.clone(), false)
    }

    /// Names the record of an atomic batch, or of a transaction with these operations in its home.
    pub fn of_batch(writes: &[Write], tag: &Bytes, key: &'a IdempotencyKey) -> Self {
        Self::new(key, batch_scope(writes, tag), true)
    }

    fn new(key: &'a IdempotencyKey, scope: Bytes, is_batch: bool) -> Self {
        Self { key, scope, is_batch, scope_hash: OnceCell::new() }
    }

    /// Returns the rows that [`RecordName::find`] may read.
    pub fn rows(&self, layout: Layout) -> Vec<Bytes> {
        let mut rows = Vec::new();
        if layout.has_indexed_records {
            let (scope, former_scope) = self.indexed_scopes(layout.buckets.is_some());
            for scope in former_scope.into_iter().chain([scope]) {
                let (own, others) = possible_rows(scope, self.key);
                rows.push(own);
                rows.extend(others);
                rows.extend(self.is_batch.then(|| other_row_of_batch(scope, self.key)));
            }
        }
        rows.extend(self.candidate_rows(layout));
        rows
    }

    /// Returns the live record with this name. Removes an expired one, so that a new record can be stored.
    pub fn find<R: Records>(
        &self,
        state: &mut PartitionState,
        records: &mut R,
        fingerprint: u64,
    ) -> Result<Option<Found>, R::Error> {
        let layout = Layout::of(state);
        if layout.has_indexed_records {
            let (scope, former_scope) = self.indexed_scopes(layout.buckets.is_some());

            // Other tenants share the former scope, so only a record of the same request counts.
            if let Some(former_scope) = former_scope
                && let Some(found) = self.find_indexed(state, records, former_scope)?
                && found.record.fingerprint == fingerprint
            {
                return Ok(Some(found));
            }
            if let Some(found) = self.find_indexed(state, records, scope)? {
                return Ok(Some(found));
            }
        }

        for row in self.candidate_rows(layout) {
            if let Some(found) = live_record(state, records, row)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Stores a record, after [`RecordName::find`] has found none.
    pub fn insert<R: Records>(
        &self,
        state: &mut PartitionState,
        records: &mut R,
        record: &IdempotencyRecord,
    ) {
        let weight = record.weight();
        state.idempotency_records += weight;

        let text = self.key.unquoted().as_bytes();
        let add =
            |buckets: &mut Buckets| buckets.add(text, weight, record.until_ms, self.key.window_ms);
        if let Some(end_ms) = state.buckets.as_mut().and_then(add) {
            records.put_system(self.bucket_row(end_ms), record.encode());
        } else {
            let (scope, _) = self.indexed_scopes(state.buckets.is_some());
            let (row, _) = idempotency_rows(scope, self.key);
            put_indexed(records, row, record);
        }
    }

    /// Keeps a record until at least `until_ms`. A caller can repeat a write with a later stamp, whose
    /// other attempts may still be in flight after the replay.
    pub fn extend<R: Records>(
        &self,
        state: &mut PartitionState,
        records: &mut R,
        Found { row, record }: Found,
        until_ms: u64,
    ) -> IdempotencyRecord {
        if until_ms <= record.until_ms {
            return record;
        }

        if bucket_end_ms(&row).is_some() {
            remove(state, records, row, &record);
            let record = IdempotencyRecord { until_ms, ..record };
            self.insert(state, records, &record);
            return record;
        }

        records.delete_system(index_row(&row, record.until_ms));
        let record = IdempotencyRecord { until_ms, ..record };
        put_indexed(records, row, &record);
        record
    }

    /// Returns the scope of a new indexed record, and the former scope if that differs. A batch's scope
    /// is its tag until the partition uses buckets.
    fn indexed_scopes(&self, uses_buckets: bool) -> (&[u8], Option<&[u8]>) {
        let tag = key_tag(&self.scope).filter(|_| self.is_batch);
        match uses_buckets {
            true => (&self.scope[..], tag),
            false => (tag.unwrap_or(&self.scope), None),
        }
    }

    fn find_indexed<R: Records>(
        &self,
        state: &mut PartitionState,
        records: &mut R,
        scope: &[u8],
    ) -> Result<Option<Found>, R::Error> {
        let row = match self.is_batch {
            true => row_of_batch(state, records, scope, self.key)?,
            false => row(state, records, scope, self.key)?,
        };
        live_record(state, records, row)
    }

    fn candidate_rows(&self, layout: Layout) -> impl Iterator<Item = Bytes> {
        let text = self.key.unquoted().as_bytes();
        let ends_ms = layout.buckets.unwrap_or_default().candidates(text, layout.clock_ms);
        ends_ms.map(|end_ms| self.bucket_row(end_ms))
    }

    fn bucket_row(&self, end_ms: u64) -> Bytes {
        // Clients choose the keys, and a collision would let one client get another's writes rejected.
        let is_hashed = self.scope.len() > SHA256_OUTPUT_LEN;
        let scope = match is_hashed {
            true => self.scope_hash.get_or_init(|| digest(&SHA256, &self.scope)).as_ref(),
            false => &self.scope[..],
        };

        let position = if self.is_batch { IdempotencyKey::WHOLE_BATCH } else { self.key.position };
        BucketEntry { text: self.key.unquoted().as_bytes(), position, is_hashed, scope }.row(end_ms)
    }
}

/// Returns the scope of an atomic batch or a transaction: its lowest key with this tag, up to the end of
/// the tag. So tenants with different prefixes do not share idempotency keys, and the order of the
/// operations does not matter.
pub(crate) fn batch_scope(writes: &[Write], tag: &Bytes) -> Bytes {
    let keys = writes.iter().map(|write| &write.key);
    let lowest = keys.filter(|key| key_tag(key).unwrap_or(key) == &tag[..]).min();
    lowest.map_or_else(|| tag.clone(), scope_of)
}

/// Returns a key's tag, or the whole key if it has none.
pub(crate) fn tag_of(key: &Bytes) -> Bytes {
    key.slice_ref(key_tag(key).unwrap_or(key))
}

/// A key without a prefix before its tag has the tag alone as its scope.
fn scope_of(key: &Bytes) -> Bytes {
    let prefix_bytes = key.iter().position(|byte| *byte == b'{').unwrap_or(0);
    match key_tag(key) {
        Some(tag) if prefix_bytes > 0 => key.slice(..prefix_bytes + "{}".len() + tag.len()),
        Some(_) | None => tag_of(key),
    }
}

/// Removes an idempotency record, with its expiry index row if it has one.
pub(super) fn remove<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    row: Bytes,
    record: &IdempotencyRecord,
) {
    match bucket_end_ms(&row) {
        Some(end_ms) => subtract(state, end_ms, record.weight()),
        None => {
            state.idempotency_records = state.idempotency_records.saturating_sub(record.weight());
            records.delete_system(index_row(&row, record.until_ms));
        }
    }
    records.delete_system(row);
}

/// Removes a bucket that has ended, without reading its rows.
pub(super) fn remove_bucket<R: Records>(state: &mut PartitionState, records: &mut R, end_ms: u64) {
    subtract(state, end_ms, u64::MAX);
    records.delete_system_range(bucket_rows(end_ms));
}

fn subtract(state: &mut PartitionState, end_ms: u64, weight: u64) {
    let taken = state.buckets.as_mut().map_or(0, |buckets| buckets.subtract(end_ms, weight));
    state.idempotency_records = state.idempotency_records.saturating_sub(taken);
}

/// Returns the record in a row, or removes it if it has expired.
fn live_record<R: Records>(
    state: &mut PartitionState,
    records: &mut R,
    row: Bytes,
) -> Result<Option<Found>, R::Error> {
    let Some(record) = records.idempotency_record(&row)? else { return Ok(None) };
    if record.until_ms > state.clock_ms {
        return Ok(Some(Found { row, record }));
    }

    remove(state, records, row, &record);
    Ok(None)
}

fn put_indexed<R: Records>(records: &mut R, row: Bytes, record: &IdempotencyRecord) {
    records.put_system(index_row(&row, record.until_ms), Bytes::new());
    records.put_system(row, record.encode());
}

fn index_row(row: &Bytes, at_ms: u64) -> Bytes {
    Expiration { at_ms, target: ExpiryTarget::IdempotencyRecord(row.clone()) }.row()
}

/// Returns the row key of a write's indexed record, whether or not the record exists.
fn row<R: Records>(
    state: &PartitionState,
    records: &R,
    key: &[u8],
    idempotency_key: &IdempotencyKey,
) -> Result<Bytes, R::Error> {
    let has_record = |row: &Bytes| {
        Ok(records.idempotency_record(row)?.is_some_and(|record| record.until_ms > state.clock_ms))
    };

    let (own, others) = possible_rows(key, idempotency_key);
    for other in others {
        if has_record(&other)? && !has_record(&own)? {
            return Ok(other);
        }
    }
    Ok(own)
}

/// Returns the row key for a new record, and the others under which an earlier attempt may have
/// stored its record. The idempotency key as it was sent comes first, because below level 12 the two
/// spellings may have recorded different writes.
fn possible_rows(
    key: &[u8],
    idempotency_key: &IdempotencyKey,
) -> (Bytes, impl Iterator<Item = Bytes> + use<>) {
    let (own, other_form) = idempotency_rows(key, idempotency_key);

    let respelled = idempotency_key.other_spelling().map(|other| idempotency_rows(key, &other));
    let (respelled, respelled_other_form) = respelled.unzip();

    (own, [other_form, respelled, respelled_other_form.flatten()].into_iter().flatten())
}

/// Returns the row key of an atomic batch's indexed record, whether or not the record exists.
///
/// Nodes below feature level 4 use position 0 for a batch, so it shares a row with a single write
/// to the key that equals its tag. A retry may arrive through a node that uses the other position,
/// so both rows are checked.
fn row_of_batch<R: Records>(
    state: &PartitionState,
    records: &R,
    tag: &[u8],
    idempotency_key: &IdempotencyKey,
) -> Result<Bytes, R::Error> {
    let other_row = other_row_of_batch(tag, idempotency_key);
    let has_other_record = records.idempotency_record(&other_row)?.is_some_and(|record| {
        record.until_ms > state.clock_ms && !matches!(record.stored_result, StoredResult::Single(_))
    });
    if has_other_record { Ok(other_row) } else { row(state, records, tag, idempotency_key) }
}

/// Returns the batch's row key under the other position: 0 instead of `WHOLE_BATCH`, or the
/// reverse.
fn other_row_of_batch(tag: &[u8], idempotency_key: &IdempotencyKey) -> Bytes {
    let position = if idempotency_key.position == IdempotencyKey::WHOLE_BATCH {
        0
    } else {
        IdempotencyKey::WHOLE_BATCH
    };
    idempotency_row(tag, &IdempotencyKey { position, ..idempotency_key.clone() })
}
