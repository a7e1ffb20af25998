//! Detects that an operator has discarded unreadable keys of the source. The destination may then have
//! their last copy, which the mirror must not delete.
//!
//! A discard ends the watch, so a new comparison checks all partitions first. A key can also vanish
//! before the watch has ended, so its partition is checked between the read and the delete.

use std::collections::{BTreeMap, BTreeSet};

use backup_format::Position;
use kvapi::events::{ClusterEvent, ClusterEvents, EVENTS_PATH};
use kvapi::{Client, ErrorKind};
use placement::PartitionId;
use serde::{Deserialize, Serialize};

use super::copy::with_retries;
use super::marker::Marker;
use super::{Mirror, Side};
use crate::Error;

/// The discards in some partitions of a cluster. Partitions without any are left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Discards {
    /// The number of discards in each partition.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    counts: BTreeMap<u32, u32>,
    /// For nodes that report no count: the time of each partition's last discard in the event journal.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    times_ms: BTreeMap<u32, u64>,
}

impl Discards {
    pub async fn of_all(side: &Side) -> Result<Self, Error> {
        Self::of(side, side.source.partitions().await?).await
    }

    async fn of(side: &Side, partitions: Vec<PartitionId>) -> Result<Self, Error> {
        let counts = side.source.snapshots_of(partitions.clone(), 0, |it| it.discards).await?;

        let mut discards = Self::default();
        let mut uncounted = BTreeSet::new();
        for (partition, count) in partitions.into_iter().zip(counts) {
            match count {
                Some(0) => {}
                Some(count) => discards.counts.extend([(partition.get(), count)]),
                None => uncounted.extend([partition.get()]),
            }
        }

        if !uncounted.is_empty() {
            discards.times_ms = times_in_journal(side.client()).await?;
            discards.times_ms.retain(|partition, _| uncounted.contains(partition));
        }
        Ok(discards)
    }

    /// Returns the partitions with a discard that `earlier` lacks.
    pub fn partitions_since(&self, earlier: &Self) -> BTreeSet<u32> {
        differing(&self.counts, &earlier.counts)
            .chain(differing(&self.times_ms, &earlier.times_ms))
            .collect()
    }
}

impl Mirror {
    /// Returns the source's discards. Fails if the destination may have keys that one of them has lost.
    pub(super) async fn discards_before_comparison(
        &self,
        marker: &Marker,
    ) -> Result<Discards, Error> {
        let found = Discards::of_all(&self.from).await?;
        if !marker.is_new() {
            self.require_accepted(&found)?;
        }

        self.accepted_discards.lock().clone_from(&found);
        Ok(found)
    }

    /// Fails if the keys at these positions may be missing because of a discard. Call it after they were
    /// found missing.
    pub(super) async fn check_discards(
        &self,
        positions: impl IntoIterator<Item = Position>,
    ) -> Result<(), Error> {
        let partition_of =
            |it: Position| PartitionId::new(it.partition(self.from.partitions) as u32);
        let partitions: BTreeSet<_> = positions.into_iter().map(partition_of).collect();

        let read = || Discards::of(&self.from, partitions.iter().copied().collect());
        let found = with_retries(&self.from, self.observer.as_ref(), read).await?;
        self.require_accepted(&found)
    }

    fn require_accepted(&self, found: &Discards) -> Result<(), Error> {
        let partitions = found.partitions_since(&self.accepted_discards.lock());
        let Some(first) = partitions.first() else { return Ok(()) };

        let which = match partitions.len() {
            1 => format!("partition {first}"),
            count => format!("{count} partitions"),
        };
        let message = format!(
            "{} has discarded unreadable keys of {which}, and {} may have their last copy",
            self.from.name, self.to.name
        );
        Err(Error::conflict(message).with_hint(
            "save the destination with `kvctl export`, and `kvctl import` the keys that the source \
             lacks; then pass --after-recovery to make the destination match the source",
        ))
    }
}

fn differing<'a, T: PartialEq>(
    now: &'a BTreeMap<u32, T>,
    earlier: &'a BTreeMap<u32, T>,
) -> impl Iterator<Item = u32> + 'a {
    now.keys().copied().filter(|partition| now.get(partition) != earlier.get(partition))
}

async fn times_in_journal(client: &Client) -> Result<BTreeMap<u32, u64>, Error> {
    let journal: ClusterEvents = match client.ask(EVENTS_PATH).await {
        Ok(journal) => journal,
        Err(error) if error.kind() == ErrorKind::Unavailable => return Err(error.into()),
        // The releases without a journal cannot discard keys.
        Err(_) => ClusterEvents::default(),
    };

    let discard = |event: &ClusterEvent| {
        let rest = event.message.strip_prefix("the unreadable keys of partition ")?;
        let partition = rest.strip_suffix(" are discarded")?.parse().ok()?;
        Some((partition, event.at_ms))
    };
    Ok(journal.events.iter().filter_map(discard).collect())
}
