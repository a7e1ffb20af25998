//! Finds the generations whose values are in the damaged part of a blob file.

use std::collections::BTreeSet;
use std::fs::File;

use super::{GenerationId, unless_damaged};
use crate::blobs;
use crate::database::Database;
use crate::inspect::{self, DeletedRanges, KeyVersion};
use crate::internals::{EngineError, LiveFile};
use crate::keys::{self, KeyRange};

/// Which versions of a key count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Versions {
    Current,
    All,
}

impl Database {
    /// Returns the generations whose current values a faulty blob file cannot be trusted with.
    pub(crate) fn blob_dependents(
        &self,
        file: &LiveFile,
    ) -> Result<BTreeSet<GenerationId>, EngineError> {
        self.find_references(file, Versions::Current)
    }

    /// Like [`Database::blob_dependents`], but overwritten and deleted values count too.
    pub(crate) fn blob_referrers(
        &self,
        file: &LiveFile,
    ) -> Result<BTreeSet<GenerationId>, EngineError> {
        self.find_references(file, Versions::All)
    }

    fn find_references(
        &self,
        file: &LiveFile,
        versions: Versions,
    ) -> Result<BTreeSet<GenerationId>, EngineError> {
        let path = self.path_of(file);
        let suspect = blobs::unreadable_ranges(self, file)?;
        let mut dependents = BTreeSet::new();
        if suspect.is_empty() {
            // Only the checksum of the whole file is wrong, so any value may be.
            self.add_references((file, versions), &keys::everything(), None, &mut dependents)?;
        }

        let readable = unless_damaged(blobs::open_framed(&path, file.bytes))?;
        for range in suspect {
            self.add_references((file, versions), &range, readable.as_ref(), &mut dependents)?;
        }
        Ok(dependents)
    }

    /// Adds the generations with a value in the file, unless it is intact in `readable`.
    fn add_references(
        &self,
        (file, versions): (&LiveFile, Versions),
        range: &KeyRange,
        readable: Option<&File>,
        found: &mut BTreeSet<GenerationId>,
    ) -> Result<(), EngineError> {
        let mut previous_key = Vec::new();
        let mut failure = None;
        let mut visit = |version: KeyVersion<'_>| {
            if version.key >= &range.to[..] {
                return false;
            }

            let is_newest = version.key != previous_key;
            version.key.clone_into(&mut previous_key);
            if (is_newest || versions == Versions::All)
                && let Some((number, offset)) = version.blob_location()
                && number == file.name.number()
                && let Some((partition, generation, _)) = keys::parse_data(version.key)
            {
                let is_intact = readable.map_or(Ok(false), |file| {
                    blobs::is_value_intact(
                        self,
                        (file, number),
                        version.key,
                        offset,
                        version.blob_bytes,
                    )
                });
                match is_intact {
                    Ok(true) => {}
                    Ok(false) => found.extend([(partition, generation.without_system())]),
                    Err(error) => failure = Some(error),
                }
            }
            true
        };

        let deleted = match versions {
            Versions::Current => DeletedRanges::Skip,
            Versions::All => DeletedRanges::Visit,
        };
        match inspect::visit_versions(self, &range.from, deleted, &mut visit) {
            true => failure.map_or(Ok(()), |error| Err(error.into())),
            false => Err(EngineError("a table file is unreadable".to_owned())),
        }
    }
}
