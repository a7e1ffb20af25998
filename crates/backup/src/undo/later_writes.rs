//! Finds the keys that were written after a recovery point.
//!
//! A live key's version shows whether it was written. But a key that was created and deleted again leaves a trace only in the
//! later change files, and in the cluster's events.

use std::cell::{Cell, RefCell};

use backup_format::changes::{ChangeFile, Run};
use backup_format::{Content, Item, Sorted, Sorter};
use kvapi::changes::{ChangesStatus, RECORDING_PATH, Recording};

use crate::catalog::RecoveryPoint;
use crate::source::{Failures, SORTED_BYTES_MAX, temp_read_error, temp_write_error};
use crate::{Error, Keys, Observer, Source};

/// Returns the writes by key, without their values. A removal has an expiry: a time by which it had happened.
pub(super) async fn later_writes(
    source: &Source,
    after: Option<&RecoveryPoint>,
    keys: &Keys,
    observer: &dyn Observer,
) -> Result<Sorted, Error> {
    let sorter = RefCell::new(Sorter::new(SORTED_BYTES_MAX, std::env::temp_dir()).by_key(1));
    let add = |item: Item, by_ms: u64| {
        let empty = Some(Content {
            value: &[],
            content_type: None,
            expires_at_ms: (!item.is_present()).then_some(by_ms),
        });
        sorter
            .borrow_mut()
            .extend(keys.contains(item.key()).then(|| Item::new(item.key(), empty)))
            .map_err(temp_write_error)
    };
    let is_complete = match after {
        Some(after) => visit(source, after, &add, observer).await?,
        None => false,
    };
    if !is_complete {
        observer.note("warning: not all later writes are known, so a key that was deleted again since then may be recreated");
    }
    sorter.into_inner().finish().map_err(temp_read_error)
}

/// Returns true only if none of the keys has been written since a point.
pub(super) async fn are_unchanged(
    source: &Source,
    since: &RecoveryPoint,
    keys: &Keys,
    observer: &dyn Observer,
) -> Result<bool, Error> {
    let was_written = Cell::new(false);
    let check = |item: Item, _by_ms| {
        was_written.set(was_written.get() || keys.contains(item.key()));
        Ok(())
    };

    Ok(visit(source, since, &check, observer).await? && !was_written.get())
}

/// Returns whether all writes were visited.
async fn visit(
    source: &Source,
    RecoveryPoint { point, chain, progress, .. }: &RecoveryPoint,
    add: &impl Fn(Item, u64) -> Result<(), Error>,
    observer: &dyn Observer,
) -> Result<bool, Error> {
    let is_complete = Cell::new(true);
    let mut newest = None::<ChangeFile>;
    let add_runs = |runs: &[Run], by_ms| -> Result<(), Error> {
        for run in runs {
            for item in run.items().map_err(|error| Error::other(error.to_string()))? {
                add(item, by_ms)?;
            }
        }
        Ok(())
    };

    let numbers = point.number + 1..chain.list().await?.next_number();
    let counter = observer.start(numbers.clone().count(), "later change files read");
    for (done, number) in numbers.enumerate() {
        counter(done);
        let Ok(file) = chain.read(number).await? else {
            is_complete.set(false);
            continue;
        };

        add_runs(&file.runs, file.point.ended_ms)?;
        for part in &file.point.parts {
            match chain.read_part(part.clone()).await? {
                Ok(runs) => add_runs(&runs, file.point.ended_ms)?,
                Err(_) => is_complete.set(false),
            }
        }
        newest = Some(file);
    }

    // Reading the cluster's changes would start the recording again.
    if has_stopped_recording(source).await {
        return Ok(false);
    }

    let newest = newest.map_or_else(|| Ok(progress.clone()), |it| chain.progress(&it))?;
    let has_lost_none = newest.iter().map(|it| it.since).eq(progress.iter().map(|it| it.since));

    source.partitions().await?;
    let clock = source.client.clock().await?;
    let cursors = (0..).zip(newest.into_iter().map(|it| it.cursor));
    let failures = source
        .read_changes(cursors, &Failures::new(), async |head, stream| {
            is_complete.set(is_complete.get() && head.status == ChangesStatus::Complete);
            while let Some(item) = stream.next().await? {
                add(item, clock.now_ms())?;
            }
            Ok(())
        })
        .await;

    match failures {
        // The token may be limited to the selected keys.
        Err(error) if error.kind == kvapi::ErrorKind::Denied => Ok(false),
        failures => Ok(failures?.is_empty() && has_lost_none && is_complete.get()),
    }
}

/// Returns false if the token may not view the recording.
async fn has_stopped_recording(source: &Source) -> bool {
    let recording = source.client.ask::<Recording>(RECORDING_PATH).await;
    recording.is_ok_and(|recording| recording.partitions == 0)
}
