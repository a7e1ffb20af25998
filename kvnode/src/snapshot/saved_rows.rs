//! Saves the records that a snapshot is about to destroy, if the replicas are known to differ.
//!
//! The majority or the operator may be wrong. The files have the format of `kvctl export`, and only an
//! operator deletes them.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kvapi::alarms::AlarmKind;
use kvcore::partition::{PartitionState, Record, RecordHead};
use kvcore::rebuild::{RowKey, RowQuery};
use kvcore::storage::SnapshotNeed;
use kvcore::{Generation, GroupId};
use placement::PartitionId;
use serde_json::{Map, Value};
use storage::{Database, DiskGuard, ReadRowsError};

use crate::observability::alarms::Alarms;

/// Relative to the data directory. Its parent outlasts a rejoin.
const DIRECTORY: &str = "damaged/rows";
const EXTENSION: &str = "jsonl";
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A complete snapshot that has not replaced the replica's data yet.
pub(super) struct Replacement {
    pub partition: PartitionId,
    pub generation: Generation,
    pub state: PartitionState,
}

impl Replacement {
    /// Saves the replica's records that differ from the snapshot's. Blocks on disk I/O.
    pub fn save_differing_rows(&self, database: &Database, disk: &DiskGuard) -> io::Result<()> {
        let replica = database.read_point().replica(GroupId::of_partition(self.partition));
        let Some((record, progress)) = replica.map_err(io::Error::other)? else { return Ok(()) };
        let is_untrusted = record.trust.needs_snapshot == Some(SnapshotNeed::Untrusted);
        if progress.applied.index.get() == 0 || !(is_untrusted || self.state.dispute.is_some()) {
            return Ok(());
        }

        let directory = database.path().join(DIRECTORY);
        fs::create_dir_all(&directory)?;
        let name = format!("partition-{}-at-{}", self.partition, progress.applied.index);
        let unfinished = directory.join(format!("partition-{}.unfinished", self.partition));
        let mut file = BufWriter::new(File::create(&unfinished)?);
        match self.write_rows(database, disk, &progress.state, &mut file) {
            Ok(1..) => {}
            nothing => return fs::remove_file(unfinished).and(nothing.map(drop)),
        }

        file.into_inner()?.sync_all()?;
        fs::rename(unfinished, directory.join(name).with_extension(EXTENSION))?;
        let mut parents = directory.ancestors().take(Path::new(DIRECTORY).iter().count() + 1);
        parents.try_for_each(|parent| File::open(parent.join("."))?.sync_all())
    }

    /// Returns the number of records. `old` is the metadata of the replica's own data.
    fn write_rows(
        &self,
        database: &Database,
        disk: &DiskGuard,
        old: &PartitionState,
        file: &mut impl Write,
    ) -> io::Result<u64> {
        let mut count = 0;
        let mut from = RowKey::START;
        while !from.is_system() {
            let page = match database.readable_rows(self.partition, &RowQuery::starting_at(from)) {
                Ok(source) => source.page,
                // A file fails its checksum, so its rows are not the right ones.
                Err(ReadRowsError::Untrusted | ReadRowsError::NoReplica) => break,
                Err(error) => return Err(io::Error::other(error)),
            };

            for (key, row) in page.rows {
                let Some(row) = row else { continue };
                let new = database.get(self.partition, self.generation, key.key());
                let new = new.map_err(io::Error::other)?;
                if let Some(record) = self.differing(row, new, old) {
                    if disk.space()?.available < disk.reserve() / 2 {
                        return Err(io::ErrorKind::StorageFull.into());
                    }
                    writeln!(file, "{}", line(key.key(), &old.offset.record_to_wall(record)))?;
                    count += 1;
                }
            }
            from = page.to;
        }
        Ok(count)
    }

    /// Returns an old record, unless the snapshot has it, or it was overwritten or has expired since.
    fn differing(&self, row: Bytes, new: Option<Bytes>, old: &PartitionState) -> Option<Record> {
        let new_head = new.as_deref().and_then(|new| RecordHead::decode(new).ok());
        if new.as_ref() == Some(&row) || new_head.is_some_and(|head| head.version > old.version) {
            return None;
        }
        Record::decode(row).ok().filter(|record| record.head().is_live(self.state.clock_ms))
    }
}

fn line(key: &[u8], record: &Record) -> Value {
    let mut line = Map::new();
    for (name, bytes) in [("key", key), ("value", &record.value[..])] {
        match str::from_utf8(bytes) {
            Ok(text) => line.insert(name.to_owned(), text.into()),
            Err(_) => line.insert(format!("{name}_b64"), STANDARD.encode(bytes).into()),
        };
    }
    line.extend(record.content_type.clone().map(|it| ("content_type".to_owned(), it.into())));
    line.extend(record.expires_at_ms.map(|at_ms| ("expires_at_ms".to_owned(), at_ms.into())));
    Value::Object(line)
}

/// Keeps an alarm on for as long as a data directory has saved rows.
pub(crate) async fn report_saved_rows(data_dir: PathBuf, alarms: Alarms) {
    loop {
        let directory = data_dir.join(DIRECTORY);
        let count = move || {
            let files = fs::read_dir(directory).into_iter().flatten().flatten();
            files.filter(|file| file.path().extension().is_some_and(|it| it == EXTENSION)).count()
        };
        let Ok(count) = tokio::task::spawn_blocking(count).await else { return };

        let detail =
            format!("{DIRECTORY} in the data directory has records that a repair has replaced");
        alarms.set_and_log(AlarmKind::RowsSaved, (count > 0).then_some(detail));
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
