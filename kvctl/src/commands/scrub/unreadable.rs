//! Shows the keys that no replica can read, and discards them.

use std::collections::BTreeSet;

use kvapi::Client;
use kvapi::scrub::{DiscardRequest, UNREADABLE_PATH, UnreadableData, UnreadablePartition};
use placement::PartitionId;

use super::POLL_INTERVAL;
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{self, Format, count};
use crate::progress::Progress;

/// Formats a partition's ranges, as in `partition 7: keys after "a" through "b"`.
pub fn describe(unreadable: &UnreadablePartition) -> String {
    format!("partition {}: {}", unreadable.partition, unreadable.ranges.join("; "))
}

/// Returns the unreadable partitions, or none if the cluster does not report them.
pub async fn fetch(client: &Client) -> Vec<UnreadablePartition> {
    client.ask::<UnreadableData>(UNREADABLE_PATH).await.unwrap_or_default().partitions
}

/// Tells the user once about each unreadable partition that a command waits for.
#[derive(Debug, Default)]
pub(super) struct WaitNotes {
    noted: BTreeSet<PartitionId>,
}

impl WaitNotes {
    pub async fn update(&mut self, client: &Client, is_awaited: impl Fn(&PartitionId) -> bool) {
        let partitions = fetch(client).await.into_iter().map(|it| it.partition);
        for partition in partitions.filter(is_awaited) {
            if self.noted.insert(partition) {
                output::note(&format!(
                    "waiting for partition {partition}: no running replica can read some of its keys"
                ));
            }
        }
    }
}

/// Fails if a scrub cannot compare a partition because it is unreadable.
pub(super) async fn check(client: &Client) -> Result<(), Failure> {
    let subject = match &fetch(client).await[..] {
        [] => return Ok(()),
        [only] => format!("partition {}", only.partition),
        several => count(u32::try_from(several.len()).unwrap_or(u32::MAX), "partition"),
    };
    let message = format!("{subject} not compared: no running replica can read some keys");
    Err(Failure::new(Exit::CheckFailed, message)
        .with_hint("`kvctl status` names the keys and the next step"))
}

/// Discards the unreadable keys of these partitions, and waits until that is done.
pub(super) async fn discard(globals: &Globals, numbers: &[u32], yes: bool) -> Result<(), Failure> {
    let client = globals.client();
    let is_selected = |it: &UnreadablePartition| numbers.contains(&it.partition.get());

    let found: UnreadableData = client.ask(UNREADABLE_PATH).await?;
    let mut ranges = Vec::new();
    for number in numbers {
        let Some(unreadable) = found.partitions.iter().find(|it| it.partition.get() == *number)
        else {
            let message = format!("partition {number} has no keys that are known to be unreadable");
            return Err(Failure::new(Exit::Usage, message).with_hint("kvctl status"));
        };
        ranges.push(describe(unreadable));
    }
    output::confirm(&format!("These keys will be lost for good:\n{}", ranges.join("\n")), yes)?;

    let mut discarded = UnreadableData::default();
    for number in numbers {
        let request = DiscardRequest::new(PartitionId::new(*number));
        let started: UnreadableData = client.order(UNREADABLE_PATH, &request).await?;
        discarded.partitions.extend(started.partitions);
    }

    let progress = Progress::new(numbers.len(), "partitions rebuilt");
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let left: UnreadableData = client.ask(UNREADABLE_PATH).await?;
        match left.partitions.iter().filter(|it| is_selected(it)).count() {
            0 => break,
            open => progress.set(numbers.len() - open),
        }
    }
    progress.end();

    match globals.output {
        Format::Json => output::json(&discarded),
        Format::Table => {
            let lines =
                discarded.partitions.iter().map(|it| format!("discarded {}\n", describe(it)));
            let total = count(u32::try_from(numbers.len()).unwrap_or(u32::MAX), "partition");
            output::text(&format!("{}{total} rebuilt\n", lines.collect::<String>()))
        }
    }
}
