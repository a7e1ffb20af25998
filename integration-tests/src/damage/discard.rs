//! Damages the same keys on all nodes, and discards them as `kvctl status` advises. Only keys in the
//! range that the command names may be lost, and the mirror must keep them.

use std::ops::{Bound, RangeBounds};
use std::time::Duration;

use anyhow::{Context, bail, ensure};

use super::file_faults::Injector;
use super::sequence::Fault;
use super::supervisor::Supervisor;
use super::testbed::{ALL_NODES, Testbed};
use super::workload::Workload;
use crate::wait::wait_for;

const COMMAND: &str = "scrub --discard-unreadable";
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// A range in the middle of a partition's keys.
#[derive(Debug)]
pub struct KeyRange((Bound<String>, Bound<String>));

pub async fn lose_keys(
    testbed: &mut Testbed,
    workload: &mut Workload,
    fault: &Fault,
) -> anyhow::Result<()> {
    testbed.write(workload, 10).await?;
    testbed.compact(&ALL_NODES).await?;
    testbed.backups.wait_for_mirror(workload).await?;

    testbed.stop(&ALL_NODES, fault.is_killed).await?;
    Injector::new(testbed, fault)?.damage_files(workload)?;
    testbed.start_nodes(&ALL_NODES)?;

    Supervisor::new(testbed).during(Box::pin(follow_advice(testbed, workload))).await
}

async fn follow_advice(testbed: &Testbed, workload: &mut Workload) -> anyhow::Result<()> {
    let partition = wait_for("the advice to discard", testbed.heal_deadline, async || {
        find_unreadable_partition(testbed).await.map_err(|error| format!("{error:#}"))
    })
    .await?;
    let keys = discard(testbed, workload, partition).await?;

    // The oracle still has the discarded keys.
    testbed.backups.wait_for_stopped_mirror(workload).await?;

    let lost = wait_for("the discarded range", testbed.heal_deadline, async || {
        let losses = workload.accept_losses(testbed.cluster.node(0), &keys, READ_TIMEOUT).await;
        losses.map_err(|error| format!("{error:#}"))
    })
    .await?;
    ensure!(lost > 0, "the discard was advised, but no key is lost");
    testbed.note(format!("{lost} keys are lost"))?;

    testbed.backups.resume_mirror_after_loss(workload).await
}

/// Makes the nodes find their damage, and returns the partition that `kvctl status` names.
async fn find_unreadable_partition(testbed: &Testbed) -> anyhow::Result<u32> {
    let advice = testbed.next_step().await?;
    let Some((_, rest)) = advice.split_once(COMMAND) else {
        testbed.start_scrub().await;
        bail!("the next step is: {advice}");
    };
    let (partition, _) = rest.split_once('`').context("the command has no end")?;
    Ok(partition.trim().parse()?)
}

/// Runs the discard, and returns the keys that its output names.
async fn discard(
    testbed: &Testbed,
    workload: &Workload,
    partition: u32,
) -> anyhow::Result<Vec<String>> {
    let command = format!("{COMMAND} {partition} --yes");
    let output = testbed.kvctl(&command.split(' ').collect::<Vec<_>>()).await?;

    let prefix = format!("discarded partition {partition}: ");
    let named = output.lines().find_map(|line| line.strip_prefix(&prefix));
    let named = named.with_context(|| format!("the discard names no range: {output}"))?;
    testbed.note(format!("{prefix}{named}"))?;
    let ranges = named.split("; ").map(KeyRange::parse).collect::<anyhow::Result<Vec<_>>>()?;

    let mut keys = Vec::new();
    for key in workload.keys().filter(|key| ranges.iter().any(|range| range.contains(key))) {
        if testbed.cluster.locate(0, key.as_bytes()).await?.partition.get() == partition {
            keys.push(key.clone());
        }
    }
    Ok(keys)
}

impl KeyRange {
    /// Parses a range such as `keys after "a" through "b"`.
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        let words: Vec<&str> = text.split(' ').collect();
        let ["keys", start_word, start, end_word, end] = words[..] else {
            bail!("the discard is not limited to the damaged block: {text}");
        };
        Ok(Self((parse_bound(start_word, start)?, parse_bound(end_word, end)?)))
    }

    pub fn contains(&self, key: &str) -> bool {
        self.0.contains(&key.to_owned())
    }
}

fn parse_bound(word: &str, quoted_key: &str) -> anyhow::Result<Bound<String>> {
    let key = quoted_key.trim_matches('"').to_owned();
    match word {
        "from" | "through" => Ok(Bound::Included(key)),
        "after" | "before" => Ok(Bound::Excluded(key)),
        _ => bail!("{word} is not a bound of a range"),
    }
}
