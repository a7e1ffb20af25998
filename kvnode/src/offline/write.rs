//! Writes records to a new backup directory.

use std::fs::File;
use std::io;

use backup_format::access::{AccessFile, AccessName};
use backup_format::layout::{FileSizes, chunk_path, manifest_path, name_and_bytes};
use backup_format::{
    ChunkFile, ContentDigest, Cutter, Item, Layer, Manifest, RangeContent, RangeEntry, Sorter,
};
use kvapi::moment::utc;
use kvcore::cluster::ClusterState;

use super::target::Target;
use crate::runtime::clock;

/// Memory budget for sorting. The excess spills to unnamed files in the backup directory.
const SORT_BUFFER_BYTES: usize = 256 << 20;

pub(super) struct Writer {
    target: Target,
    sorter: Sorter,
    cutter: Cutter,
    ranges: Vec<RangeEntry>,
}

impl Writer {
    pub fn create(target: Target) -> io::Result<Self> {
        target.create()?;
        let sorter = sorter(&target);
        let cutter = Cutter::new(FileSizes::DEFAULT.range_bytes);
        Ok(Self { target, sorter, cutter, ranges: Vec::new() })
    }

    /// Writes the cluster's tokens, rate limits and quotas.
    pub fn write_access(&self, state: &ClusterState, saved_ms: u64) -> io::Result<()> {
        let list = kvadmin::access::list_of(state);
        let name = AccessName::new(&list.cluster_id, &list.origins, 1);

        let revision = state.revision.get();
        let file = AccessFile { first_saved_ms: saved_ms, saved_ms, revision, list };
        self.target.write(&name.path(), &file.encode(self.target.naming()))
    }

    pub fn push(&mut self, item: Item) -> io::Result<()> {
        self.sorter.push(item)
    }

    /// Sorts and writes the pushed records. Later records must have higher ring positions.
    pub fn write_sorted(&mut self) -> io::Result<()> {
        for item in std::mem::replace(&mut self.sorter, sorter(&self.target)).finish()? {
            for range in self.cutter.push(item?) {
                self.ranges.push(write_range(&self.target, range)?);
            }
        }
        Ok(())
    }

    /// Writes the remaining records, and then the manifest once all chunks are durable. Returns the
    /// backup's name.
    pub fn finish(mut self, manifest: &mut Manifest) -> io::Result<String> {
        self.write_sorted()?;
        let Self { target, cutter, ranges, .. } = self;
        let last = cutter.finish().map(|range| write_range(&target, range)).transpose()?;
        let write_page = |page: Option<ChunkFile>| {
            page.map_or(Ok(()), |it| target.write(&chunk_path(it.id), &it.bytes))
        };
        for entry in ranges.into_iter().chain(last) {
            write_page(manifest.push(entry, FileSizes::DEFAULT, target.naming()))?;
        }
        write_page(manifest.finish(FileSizes::DEFAULT, target.naming()))?;
        manifest.ended_ms = clock::wall_ms();
        let sync = || Ok::<_, io::Error>(rustix::fs::syncfs(File::open(&target.directory)?)?);
        sync()?;
        // A truncated manifest does not match the checksum in its name.
        let (name, bytes) = name_and_bytes(manifest, &utc(manifest.began_ms), target.naming());
        target.write(&manifest_path(&name), &bytes)?;
        sync().map(|()| name)
    }
}

fn sorter(target: &Target) -> Sorter {
    Sorter::new(SORT_BUFFER_BYTES, target.directory.clone())
}

fn write_range(
    target: &Target,
    RangeContent { range, items }: RangeContent,
) -> io::Result<RangeEntry> {
    let mut content = ContentDigest::default();
    items.iter().for_each(|item| content.add(item.as_bytes()));
    let ChunkFile { id, bytes } = ChunkFile::pack(&items, target.naming());
    target.write(&chunk_path(id), &bytes)?;
    Ok(RangeEntry { range, content, chunks: vec![Layer { id, bytes: bytes.len() as u64 }] })
}
