//! Shows the keys that no replica can read, and discards them.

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
