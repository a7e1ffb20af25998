//! Reads from the manifest how much of the WAL each column family has flushed.
//!
//! Column families are flushed independently. The table files of a family hold exactly its writes
//! in the WAL files before its first log.

use crate::keys::Family;
use crate::wal;

/// The flush state of all column families.
#[derive(Clone, Copy, Debug)]
pub(super) struct Flushed {
    families: [FlushedFamily; Family::ALL.len()],
}

#[derive(Clone, Copy, Debug)]
struct FlushedFamily {
    family: Family,
    /// The number that stands for the family in the WAL and the manifest.
    id: Option<u32>,
    first_log: u64,
}

#[derive(Default)]
#[repr(C)]
struct RawEdit {
    first_log: u64,
    first_log_of_all: u64,
    family: u32,
    adds_named_family: bool,
}

impl Flushed {
    /// Parses a manifest, up to its first damaged record.
    pub fn parse(manifest: &[u8]) -> Self {
        let records = wal::records(manifest);
        Self { families: Family::ALL.map(|family| FlushedFamily::parse(family, &records)) }
    }

    /// Returns the number of the first WAL file whose writes to `family` are not in table files.
    pub fn first_log(&self, family: Family) -> u64 {
        let found = self.families.iter().find(|it| it.family == family);
        found.expect("every column family is listed").first_log
    }

    /// Returns the first logs of all families, in ascending order.
    pub fn first_logs(&self) -> [u64; Family::ALL.len()] {
        let mut logs = self.families.map(|it| it.first_log);
        logs.sort_unstable();
        logs
    }

    pub fn family_of(&self, id: u32) -> Option<Family> {
        self.families.iter().find(|it| it.id == Some(id)).map(|it| it.family)
    }
}

impl FlushedFamily {
    fn parse(family: Family, records: &[Vec<u8>]) -> Self {
        let mut id = None;
        let mut first_log = 0;
        for edit in records.iter().map_while(|record| decode(record, family)) {
            if edit.adds_named_family {
                id = Some(edit.family);
            }
            if id == Some(edit.family) {
                first_log = first_log.max(edit.first_log);
            }
            // A family without new writes passes a file without a record of its own.
            first_log = first_log.max(edit.first_log_of_all);
        }
        Self { family, id, first_log }
    }
}

#[expect(unsafe_code, reason = "the wrapper cannot decode the manifest")]
fn decode(record: &[u8], family: Family) -> Option<RawEdit> {
    unsafe extern "C" {
        fn ringkv_decode_edit(
            record: *const u8,
            record_bytes: usize,
            name: *const u8,
            name_bytes: usize,
            decoded: *mut RawEdit,
        ) -> bool;
    }

    let name = family.name();
    let mut edit = RawEdit::default();
    // SAFETY: both strings are passed with their lengths, and no pointer is kept after the call.
    let is_valid = unsafe {
        ringkv_decode_edit(record.as_ptr(), record.len(), name.as_ptr(), name.len(), &raw mut edit)
    };
    is_valid.then_some(edit)
}
