//! Collects the changes for the next point. A draft outlives a failed point, because a busy partition soon drops those events.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use backup_format::changes::{Image, PartRef, PartitionProgress, RunBuffer};
use kvapi::changes::{ChangesHead, ChangesStatus};

use crate::Error;
use crate::chain::Chain;
use crate::source::{ChangeStream, Failures, ReadError, Source};

/// A change file has up to this much, before compression. The rest goes into parts.
const FILE_BYTES_MAX: usize = 16 << 20;
/// A longer run goes into parts of its own.
pub(super) const RUN_BYTES_MAX: usize = 8 << 20;

#[derive(Debug, Default)]
pub(super) struct Draft {
    pub number: u64,
    pub progress: Vec<PartitionProgress>,
    pub runs: RunBuffer,
    /// In the order of their runs. An entry is `None` while its file is written.
    pub parts: Vec<Option<PartRef>>,
    pub images: Vec<Image>,
    /// The partitions whose changes were lost.
    pub lost: BTreeSet<u32>,
    /// How far each partition that was read may advance until the next read.
    pub versions_max: BTreeMap<u32, u32>,
    pub needs_cut: bool,
    /// Whether the cluster has lost writes that were read earlier.
    pub has_diverged: bool,
}

struct Collector<'a> {
    chain: &'a Chain,
    number: u64,
    draft: RefCell<&'a mut Draft>,
}

impl Draft {
    pub fn new(number: u64, progress: Vec<PartitionProgress>) -> Self {
        Self { number, progress, ..Self::default() }
    }

    /// Adds the changes of some partitions.
    pub async fn read(
        &mut self,
        source: &Source,
        chain: &Chain,
        partitions: &[u32],
        failed_before: &Failures,
    ) -> Result<Failures, Error> {
        let cursors: Vec<_> =
            partitions.iter().map(|it| (*it, self.progress[*it as usize].cursor.clone())).collect();
        let collector = Collector { chain, number: self.number, draft: RefCell::new(self) };
        source
            .read_changes(cursors.into_iter(), failed_before, async |head, stream| {
                collector.add(head, stream).await
            })
            .await
    }

    /// Returns whether a part could not be written. The draft then lacks changes that its cursors have passed.
    pub fn has_gap(&self) -> bool {
        self.parts.iter().any(Option::is_none)
    }

    /// Returns to the progress of the last point. The images stay, because they may have taken hours to read.
    pub fn rewind(&mut self, saved: Vec<PartitionProgress>) {
        let Self { images, .. } = std::mem::replace(self, Self::new(self.number, saved));
        for image in images {
            self.add_image(image);
        }
    }

    /// Adds an image, unless changes were lost again after it was requested.
    pub fn add_image(&mut self, image: Image) {
        let progress = &mut self.progress[image.partition as usize];
        if progress.since == image.since && image.version >= image.since {
            progress.has_image = true;
            self.images.push(image);
        }
    }
}

impl Collector<'_> {
    /// Changes the draft only once the partition's response is complete.
    async fn add(&self, head: ChangesHead, stream: &mut ChangeStream) -> Result<(), ReadError> {
        let ChangesHead { partition, version, status, cursor, needs_cut, .. } = head;
        let mut items = Vec::new();
        let mut bytes = 0;
        let mut parts = Vec::new();
        while let Some(item) = stream.next().await? {
            bytes += item.as_bytes().len();
            items.push(item);
            if bytes >= RUN_BYTES_MAX {
                let mut run = RunBuffer::default();
                run.push(partition, version, &std::mem::take(&mut items));
                parts.push(Some(self.chain.write_part(self.number, run).await?));
                bytes = 0;
            }
        }

        // An older run of this partition must precede the new parts.
        self.flush_if(|runs| !parts.is_empty() && runs.has(partition)).await?;
        {
            let draft = &mut **self.draft.borrow_mut();
            draft.parts.extend(parts);
            draft.runs.push(partition, version, &items);
            draft.versions_max.insert(partition, head.versions_max.try_into().unwrap_or(u32::MAX));
            draft.needs_cut |= needs_cut;
            draft.has_diverged |= status == ChangesStatus::Diverged;

            let progress = &mut draft.progress[partition as usize];
            if status != ChangesStatus::Complete {
                draft.lost.extend(progress.cursor.as_ref().map(|_| partition));
                progress.since = version;
                progress.has_image = false;
            }
            progress.cursor = cursor;
            progress.version = version;
        }

        drop(items);
        Ok(self.flush_if(|runs| runs.bytes() >= FILE_BYTES_MAX).await?)
    }

    async fn flush_if(&self, is_due: impl Fn(&RunBuffer) -> bool) -> Result<(), Error> {
        let (index, runs) = {
            let draft = &mut **self.draft.borrow_mut();
            if !is_due(&draft.runs) {
                return Ok(());
            }
            draft.parts.push(None);
            (draft.parts.len() - 1, std::mem::take(&mut draft.runs))
        };
        let part = self.chain.write_part(self.number, runs).await?;
        self.draft.borrow_mut().parts[index] = Some(part);
        Ok(())
    }
}
