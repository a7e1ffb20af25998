//! Makes plans: from a backup, or from the plan of an earlier undo.

use std::cmp::Ordering;
use std::future::ready;

use backup_format::{Item, Sorted, Sorter};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt, TryStreamExt};
use kvapi::{Client, ClientError, ErrorKind, ScanOptions};

use super::change::{Change, Live, Record};
use super::plan::{Plan, PlanWriter, Status};
use super::preview::Preview;
use crate::create::reject_incomplete;
use crate::select::{Keys, Selection};
use crate::source::{SORTED_BYTES_MAX, temp_read_error, temp_write_error};
use crate::{Backup, Error, Observer};

/// Number of live keys that are read at a time.
pub(super) const READS_MAX: usize = 16;

/// What an undo does besides recreating missing keys.
#[derive(Clone, Copy, Debug)]
pub struct UndoOptions {
    /// Revert the keys that have changed.
    pub overwrite: bool,
    /// Delete the keys that the backup lacks.
    pub delete_new: bool,
    /// Revive expired records with this time to live.
    pub ttl_ms: Option<u64>,
}

/// Compares the selected keys of a backup with the live keys, and adds the changes to `plan`.
pub async fn compare(
    client: &Client,
    selection: Selection<'_>,
    options: UndoOptions,
    plan: &mut PlanWriter,
    observer: &dyn Observer,
) -> Result<Preview, Error> {
    if options.delete_new && (!is_complete(selection.backup) || selection.skip_damaged) {
        let message = "--delete-new needs a complete backup, because it deletes every key that the backup lacks";
        return Err(
            Error::invalid(message).with_hint("`kvctl backup ls` shows which backups are complete")
        );
    }
    reject_unfinished(client).await?;

    let (mut records, records_lost) = match sorted_by_key(selection, observer).await {
        Err(error) if options.delete_new => return Err(error.unskippable()),
        sorted => sorted?,
    };
    let mut preview = Preview { records_lost, ..Preview::default() };
    let clock = client.clock().await?;

    let mut next_record = || records.next().transpose().map_err(temp_read_error);
    let mut live_keys = live_keys(client, selection.keys);
    let mut record = next_record()?;
    let mut live = live_keys.try_next().await?;

    loop {
        // A long run of missing keys must not delay a cancellation.
        tokio::task::consume_budget().await;
        let (order, key) = match (&record, &live) {
            (None, None) => return Ok(preview),
            (Some(record), Some((key, _))) => (record.key().cmp(key), record.key().min(key)),
            (Some(record), None) => (Ordering::Less, record.key()),
            (None, Some((key, _))) => (Ordering::Greater, &key[..]),
        };
        let mut change =
            Change { id: 0, key: Bytes::copy_from_slice(key), before: None, after: None };
        if order.is_le() {
            change.after =
                std::mem::replace(&mut record, next_record()?).as_ref().and_then(Record::of);
        }
        if order.is_ge() {
            change.before =
                std::mem::replace(&mut live, live_keys.try_next().await?).map(|(_, it)| it);
        }
        options.select(change, clock.now_ms(), &mut preview).map_or(Ok(()), |it| plan.add(it))?;
    }
}

pub(super) fn is_complete(backup: &Backup) -> bool {
    backup.manifest.missing_partitions.is_empty() && backup.stale_partitions().is_empty()
}

pub(super) async fn reject_unfinished(client: &Client) -> Result<(), Error> {
    match reject_incomplete(client).await {
        // The token may be limited to the selected keys, and their partitions may be the only ones that work.
        Err(error) if matches!(error.kind, ErrorKind::Denied | ErrorKind::Unavailable) => Ok(()),
        checked => checked,
    }
}

/// Returns the selected records, and the number of records in damaged files.
pub(super) async fn sorted_by_key(
    selection: Selection<'_>,
    observer: &dyn Observer,
) -> Result<(Sorted, u64), Error> {
    let mut sorter = Sorter::new(SORTED_BYTES_MAX, std::env::temp_dir()).by_key(1);
    let take = async |records: Vec<Item>| {
        sorter.extend(Item::compacted(&records)).map_err(temp_write_error)
    };
    let lost = selection.read(observer, take).await?;
    Ok((sorter.finish().map_err(temp_read_error)?, lost))
}

/// Adds the opposite of an undo's changes to `plan`, except for the keys that were written since.
pub async fn reverse(
    client: &Client,
    undone: &Plan,
    plan: &mut PlanWriter,
) -> Result<Preview, Error> {
    let mut preview = Preview::default();
    let clock = client.clock().await?;
    let changes = stream::iter(undone.changes()?)
        .try_filter(|it| ready(matches!(undone.status(it), Status::Sent | Status::Applied(_))));
    let mut changes = changes
        .map_ok(async |it| Ok((Live::read(client, &it.key).await?, it)))
        .try_buffered(READS_MAX);

    while let Some((live, change)) = changes.try_next().await? {
        let is_other_version = match (undone.status(&change), &live) {
            (Status::Applied(Some(own)), Some(live)) => live.version != own,
            _ => false,
        };
        let is_untouched = change.is_reached(live.as_ref()) && !is_other_version;
        let opposite = Change { before: live, after: change.before.map(|it| it.record), ..change };

        if is_untouched || opposite.is_reached(opposite.before.as_ref()) {
            let all = UndoOptions { overwrite: true, delete_new: true, ttl_ms: None };
            // A replaced value that has expired since would be gone by now.
            let opposite = if opposite.is_expired(clock.now_ms()) {
                Change { after: None, ..opposite }
            } else {
                opposite
            };
            if let Some(change) = all.select(opposite, clock.now_ms(), &mut preview) {
                plan.add(change)?;
            }
        } else {
            preview.rewritten.add(&opposite.key);
        }
    }

    Ok(preview)
}

impl UndoOptions {
    /// Counts a change, and returns it if it is to be made.
    pub(super) fn select(
        self,
        mut change: Change,
        now_ms: u64,
        preview: &mut Preview,
    ) -> Option<Change> {
        if change.is_reached(change.before.as_ref()) {
            preview.unchanged += 1;
            return None;
        }
        if change.is_expired(now_ms) {
            let Some(ttl_ms) = self.ttl_ms else {
                preview.expired.add(&change.key);
                return None;
            };
            change.after.as_mut()?.expires_at_ms = Some(now_ms.saturating_add(ttl_ms));
        }
        preview.add(&change);
        let is_wanted = change.before.is_none()
            || if change.after.is_some() { self.overwrite } else { self.delete_new };
        is_wanted.then_some(change)
    }
}

/// Lists the live keys in key order.
pub(super) fn live_keys<'a>(
    client: &'a Client,
    keys: &'a Keys,
) -> BoxStream<'a, Result<(Bytes, Live), ClientError>> {
    let found = match keys {
        Keys::Prefix(prefix) => {
            let options = ScanOptions {
                prefix: prefix.clone(),
                order: kvapi::scan::ScanOrder::Key,
                ..ScanOptions::default()
            };
            client.scan(options).map_ok(Live::with_key).boxed()
        }
        Keys::One(key) => stream::once(Live::read(client, key))
            .try_filter_map(|live| ready(Ok(live.map(|it| (key.clone(), it)))))
            .boxed(),
    };
    found.try_filter(|(key, _)| ready(keys.contains(key))).boxed()
}
