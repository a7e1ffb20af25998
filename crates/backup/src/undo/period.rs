//! Makes the plan that reverts the keys that changed between two times, and not since.

mod verdict;

use std::iter::Peekable;

use backup_format::{Item, Position, Sorted};
use bytes::Bytes;
use futures_util::TryStreamExt;
use kvapi::Client;
use kvapi::history::ClusterPin;

use self::verdict::{KeyHistory, Times, Verdict};
use super::change::{Change, Record};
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
    /// The last state that has no write from after the period.
    pub after: &'a Backup,
    pub remainder: Remainder<'a>,
    /// Revive expired records with this time to live.
    pub ttl_ms: Option<u64>,
}

/// Where the writes of the period are that [`Accident::after`] lacks. They cannot be told from later writes.
#[derive(Clone, Copy, Debug)]
pub enum Remainder<'a> {
    None,
    InPoint(&'a Backup),
    InCluster,
}

/// The saved states of the keys, and their later writes, in key order.
struct SavedStates {
    before: Peekable<Sorted>,
    after: Peekable<Sorted>,
    next: Option<Peekable<Sorted>>,
    later_writes: Peekable<Sorted>,
}

/// Adds the changes to `plan`. The source's client must be pinned.
pub async fn compare_period(
    source: &Source,
    accident: Accident<'_>,
    plan: &mut PlanWriter,
    observer: &dyn Observer,
) -> Result<Preview, Error> {
    let Accident { keys, after, remainder, ttl_ms, .. } = accident;
    let client = &source.client;
    reject_unfinished(client).await?;

    let mut saved = SavedStates::read(source, accident, observer).await?;
    let versions = is_of_cluster(after, client).then(|| after.versions());
    let next_versions = match remainder {
        Remainder::InPoint(next) => is_of_cluster(next, client).then(|| next.versions()),
        Remainder::None | Remainder::InCluster => None,
    };
    let end_ms = after.times_ms().1;
    let clock = client.clock().await?;

    let mut preview = Preview::default();
    let mut live_keys = live_keys(client, keys);
    let mut next_live = live_keys.try_next().await?;

    while let Some(key) = saved.next_key(next_live.as_ref().map(|(key, _)| &key[..]))? {
        // A long run of keys must not delay a cancellation.
        tokio::task::consume_budget().await;

        let mut history = saved.take(&key)?;
        let of_partition =
            |versions: &[u64]| versions[Position::of(&key).partition(versions.len())];
        history.version_at_end = versions.as_deref().map(of_partition);
        history.version_at_next = next_versions.as_deref().map(of_partition);
        if let Some((_, live)) = next_live.take_if(|(live_key, _)| *live_key == key) {
            history.live = Some(live);
            next_live = live_keys.try_next().await?;
        }

        let now_ms = clock.now_ms();
        let next_ms = match remainder {
            Remainder::None => end_ms,
            Remainder::InPoint(next) => next.times_ms().1,
            Remainder::InCluster => {
                history.at_next = history.live.as_ref().map(|live| live.record.clone());
                history.version_at_next = Some(u64::MAX);
                now_ms
            }
        };

        let verdict = history.verdict(Times { end_ms, next_ms, now_ms });
        let change = Change { id: 0, key, before: history.live, after: history.original };
        add(change, verdict, (now_ms, ttl_ms), plan, &mut preview)?;
    }
    Ok(preview)
}

fn add(
    change: Change,
    verdict: Verdict,
    (now_ms, ttl_ms): (u64, Option<u64>),
    plan: &mut PlanWriter,
    preview: &mut Preview,
) -> Result<(), Error> {
    match verdict {
        Verdict::Unrelated => {}
        Verdict::Unchanged => preview.unchanged += 1,
        Verdict::Undecided => {
            preview.undecided.add(&change.key);
            plan.add_undecided(change.key)?;
        }
        Verdict::Conflict => {
            preview.rewritten.add(&change.key);
            plan.add_conflict(change.key)?;
        }
        Verdict::Outlived if ttl_ms.is_none() => {
            preview.outlived.add(&change.key);
            plan.add(Change { after: None, ..change })?;
        }
        Verdict::Outlived | Verdict::Revert => {
            let options = UndoOptions { overwrite: true, delete_new: true, ttl_ms };
            if let Some(change) = options.select(change, now_ms, preview) {
                plan.add(change)?;
            }
        }
    }
    Ok(())
}

pub(super) fn is_of_cluster(backup: &Backup, client: &Client) -> bool {
    client.pinned().is_some_and(|pinned| {
        ClusterPin::new(pinned.cluster, None).to_string() == backup.manifest.cluster
    })
}

impl SavedStates {
    async fn read(
        source: &Source,
        accident: Accident<'_>,
        observer: &dyn Observer,
    ) -> Result<Self, Error> {
        let Accident { keys, before, after, remainder, .. } = accident;
        let read = async |backup| {
            assert!(is_complete(backup), "a missing key would count as deleted");
            let selection = Selection { backup, keys, part: Part::WHOLE, skip_damaged: false };
            let (records, _) =
                sorted_by_key(selection, observer).await.map_err(Error::unskippable)?;
            Ok::<_, Error>(records.peekable())
        };
        let changes = after.changes.as_deref().filter(|_| is_of_cluster(after, &source.client));

        Ok(Self {
            before: read(before).await?,
            after: read(after).await?,
            next: match remainder {
                Remainder::InPoint(next) => Some(read(next).await?),
                Remainder::None | Remainder::InCluster => None,
            },
            later_writes: Box::pin(later_writes(source, changes, keys, observer)).await?.peekable(),
        })
    }

    /// Returns the lowest key that is left in any state.
    fn next_key(&mut self, live: Option<&[u8]>) -> Result<Option<Bytes>, Error> {
        let in_next = self.next.as_mut().map(peek).transpose()?.flatten();
        let keys = [peek(&mut self.before)?, peek(&mut self.after)?, in_next, live];

        Ok(keys.into_iter().flatten().min().map(Bytes::copy_from_slice))
    }

    fn take(&mut self, key: &[u8]) -> Result<KeyHistory, Error> {
        let record = |items: &mut Peekable<Sorted>| {
            Ok::<_, Error>(take(items, key)?.as_ref().and_then(Record::of))
        };

        let original = record(&mut self.before)?;
        let at_end = record(&mut self.after)?;
        let at_next = self.next.as_mut().map_or_else(|| Ok(at_end.clone()), record)?;
        let mut history = KeyHistory { original, at_end, at_next, ..KeyHistory::default() };

        while let Some(write) = take(&mut self.later_writes, key)? {
            match write.expires_at_ms() {
                None => history.was_put = true,
                Some(by_ms) => {
                    history.removed_ms =
                        Some(history.removed_ms.map_or(by_ms, |earlier| earlier.min(by_ms)))
                }
            }
        }
        Ok(history)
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
