//! Makes the plan that reverts the keys that changed between two times, and not since.

use std::iter::Peekable;

use backup_format::{Item, Position, Sorted};
use bytes::Bytes;
use futures_util::TryStreamExt;
use kvapi::history::History;

use super::change::{Change, Live, Record};
use super::compare::{UndoOptions, is_complete, live_keys, reject_unfinished, sorted_by_key};
use super::later_writes::later_writes;
use super::plan::PlanWriter;
use super::preview::Preview;
use crate::source::temp_read_error;
use crate::{Backup, Error, Keys, Observer, Part, Selection, Source};

#[derive(Clone, Copy, Debug)]
pub struct Accident<'a> {
    pub keys: &'a Keys,
    pub before: &'a Backup,
    pub after: &'a Backup,
    /// Revive expired records with this time to live.
    pub ttl_ms: Option<u64>,
}

/// What is known about a key since the end of the accident.
struct Aftermath<'a> {
    at_end: Option<&'a Record>,
    /// The partition's version at the end, if the live versions are comparable.
    version: Option<u64>,
    live: Option<&'a Live>,
    was_put: bool,
    /// A time by which the key was deleted or had expired.
    removed_ms: Option<u64>,
}

/// Adds the changes to `plan`. The source's client must be pinned.
pub async fn compare_period(
    source: &Source,
    accident: Accident<'_>,
    plan: &mut PlanWriter,
    observer: &dyn Observer,
) -> Result<Preview, Error> {
    let (Accident { keys, before, after, ttl_ms }, client) = (accident, &source.client);
    assert!(is_complete(before) && is_complete(after), "a missing key would count as deleted");
    reject_unfinished(client).await?;
    let read = async |backup| {
        let selection = Selection { backup, keys, part: Part::WHOLE, skip_damaged: false };
        Ok::<_, Error>(sorted_by_key(selection, observer).await?.0.peekable())
    };
    let (mut old, mut new) = (read(before).await?, read(after).await?);
    let is_same_cluster = client
        .pinned()
        .is_some_and(|it| History::new(it.cluster, None).to_string() == after.manifest.cluster);
    let changes = after.changes.as_deref().filter(|_| is_same_cluster);
    let mut later = Box::pin(later_writes(source, changes, keys, observer)).await?.peekable();
    let (versions, clock, mut preview) =
        (after.versions(), client.clock().await?, Preview::default());
    let mut live_keys = live_keys(client, keys);
    let mut next_live = live_keys.try_next().await?;
    while let Some(key) =
        [peek(&mut old)?, peek(&mut new)?].into_iter().flatten().min().map(Bytes::copy_from_slice)
    {
        // A long run of keys must not delay a cancellation.
        tokio::task::consume_budget().await;
        let [wanted, at_end] =
            [take(&mut old, &key)?, take(&mut new, &key)?].map(|it| Record::of(&it?));
        if wanted == at_end {
            preview.unchanged += 1;
            continue;
        }
        while next_live.as_ref().is_some_and(|it| it.0 < key) {
            next_live = live_keys.try_next().await?;
        }
        let live = next_live.as_ref().filter(|it| it.0 == key).map(|it| &it.1);
        let version =
            is_same_cluster.then(|| versions[Position::of(&key).partition(versions.len())]);
        let mut aftermath =
            Aftermath { at_end: at_end.as_ref(), version, live, was_put: false, removed_ms: None };
        while let Some(write) = take(&mut later, &key)? {
            aftermath.was_put |= write.expires_at_ms().is_none();
            aftermath.removed_ms =
                aftermath.removed_ms.into_iter().chain(write.expires_at_ms()).min();
        }
        let change = Change { id: 0, key, before: live.cloned(), after: wanted };
        let has_merely_expired = at_end.is_none() && change.is_expired(after.times_ms().1);
        if aftermath.is_untouched(clock.now_ms()) || change.is_reached(live) {
            let options = UndoOptions { overwrite: true, delete_new: true, ttl_ms };
            options
                .select(change, clock.now_ms(), &mut preview)
                .map_or(Ok(()), |it| plan.add(it))?;
        } else if has_merely_expired {
            preview.unchanged += 1;
        } else {
            preview.rewritten.add(&change.key);
            plan.add_conflict(change.key)?;
        }
    }
    Ok(preview)
}

impl Aftermath<'_> {
    fn is_untouched(&self, now_ms: u64) -> bool {
        !self.was_put
            && match (self.at_end, self.live) {
                (None, None) => self.removed_ms.is_none(),
                (None, Some(_)) => false,
                // The accident may have been to set a short time to live.
                (Some(at_end), None) => {
                    at_end.expires_at_ms.is_some_and(|it| it <= self.removed_ms.unwrap_or(now_ms))
                }
                (Some(at_end), Some(live)) => {
                    live.record == *at_end && self.version.is_none_or(|it| live.version <= it)
                }
            }
    }
}

fn peek(items: &mut Peekable<Sorted>) -> Result<Option<&[u8]>, Error> {
    items.next_if(Result::is_err).transpose().map_err(temp_read_error)?;
    Ok(items.peek().and_then(|it| it.as_ref().ok()).map(Item::key))
}

/// Skips the lower keys, and takes an item with this key.
fn take(items: &mut Peekable<Sorted>, key: &[u8]) -> Result<Option<Item>, Error> {
    while peek(items)?.is_some_and(|it| it < key) {
        items.next();
    }
    Ok(items.next_if(|it| it.as_ref().is_ok_and(|it| it.key() == key)).and_then(Result::ok))
}
