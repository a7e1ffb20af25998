//! Checks that backups can be restored, by reading them in full, and records what it finds in the target.

use std::collections::HashSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use backup_format::layout::CHANGES;
use backup_format::{ChunkId, Manifest, RangeEntry};
use futures_util::TryStreamExt;

use crate::catalog::{load, manifests, not_found};
use crate::chain::Chain;
use crate::changes;
use crate::damage::{Loss, Marks, mark, unmark};
use crate::health::{Health, State, Verdict};
use crate::pins::Reader;
use crate::{Error, access, ranges};

/// Bounds the memory for the ranges that need not be read again, to about 300 MiB.
const KNOWN_RANGES_MAX: usize = 28_000_000;
/// So much damage has a common cause, such as cold storage.
const FINDINGS_MAX: usize = 10_000;

/// The result of verifying a backup.
#[derive(Debug)]
pub struct Verified {
    pub name: String,
    pub state: State,
    /// Describes the damage, if any.
    pub findings: Vec<String>,
    /// Whether this user may not read some chunks. Such a result is not recorded.
    pub is_denied: bool,
    health: Health,
}

struct Verifier<'a> {
    reader: &'a Reader,
    /// The marks at the start.
    marks: Marks,
    /// Hashes of the intact ranges, so that a range of several backups is read only once.
    intact: HashSet<u64>,
    /// Marked chunks that are intact.
    repaired: HashSet<ChunkId>,
    /// The corrupt or unreadable chunks.
    damaged: HashSet<ChunkId>,
}

/// Verifies the backup with this name, or all backups and change files. `on_open` is called before each backup is read.
pub async fn verify(
    reader: &Reader,
    name: Option<&str>,
    on_open: impl Fn(&str, &Manifest),
) -> Result<Vec<Verified>, Error> {
    let target = &reader.target;
    let (intact, repaired, damaged) = Default::default();
    let mut verifier =
        Verifier { reader, marks: Marks::of(target).await?, intact, repaired, damaged };

    let mut results = Vec::new();
    let names = manifests(target).await?.into_iter().map(|manifest| manifest.name);
    for name in names.filter(|found| name.is_none_or(|wanted| found == wanted)) {
        reader.pin(&name).await?;
        match load(target, &name).await? {
            None => reader.observer.note(&format!("skipped {name}, which has been pruned")),
            Some(Err(reason)) => results.push(unreadable(name, reason)),
            Some(Ok(manifest)) => {
                on_open(&name, &manifest);
                results.push(verifier.read(name, &manifest).await?);
            }
        }
    }

    if results.is_empty() {
        let error = not_found(target, name);
        let Some(name) = name else { return Err(error) };
        results.push(unreadable(name.to_owned(), error.message));
    }

    if let Err(error) = verifier.record(&results).await {
        reader
            .observer
            .note(&format!("warning: other commands will not know these results: {error}"));
    }

    for chain in Chain::all(target).await?.iter().filter(|_| name.is_none()) {
        let name = format!("{CHANGES}/{}", chain.cluster);
        let findings = changes::verify::verify(reader, chain).await?;
        let state = if findings.is_empty() { State::Complete } else { State::Damaged };
        results.push(Verified {
            name,
            state,
            findings,
            is_denied: false,
            health: Health::default(),
        });
    }

    for (name, damage) in access::verify(target, name).await? {
        results.push(unreadable(name, damage));
    }

    Ok(results)
}

impl Verifier<'_> {
    async fn read(&mut self, name: String, manifest: &Arc<Manifest>) -> Result<Verified, Error> {
        let target = &self.reader.target;
        let intact = std::cell::RefCell::new(&mut self.intact);
        let progress = self.reader.observer.start(manifest.range_count(), "ranges read");

        let check = async |entry: Result<RangeEntry, Loss>| match entry {
            Ok(entry) if !intact.borrow().contains(&hash(&entry)) => {
                Ok(ranges::records(target, &entry).await?.map(|_| entry))
            }
            known => Ok(known),
        };
        let mut checked = ranges::all_entries(target, manifest)
            .map_ok(check)
            .try_buffered(ranges::local_concurrency());

        let mut health = Health::default();
        let mut findings = Vec::new();
        let mut damaged = HashSet::new();
        let mut done = 0;
        let mut lost = 0;
        let mut is_denied = false;
        while let Some(result) = checked.try_next().await? {
            match result {
                Ok(entry) => {
                    done += 1;
                    self.repaired.extend(
                        entry.chunks.iter().map(|it| it.id).filter(|it| self.marks.0.contains(it)),
                    );
                    if intact.borrow().len() < KNOWN_RANGES_MAX {
                        intact.borrow_mut().insert(hash(&entry));
                    }
                }
                Err(Loss { damage, ranges, records }) => {
                    done += ranges;
                    lost += records;
                    health.add(&damage);
                    is_denied |= damage.is_denied;
                    self.damaged.extend(damage.needs_mark().then_some(damage.chunk));
                    if damaged.insert(damage.chunk) {
                        findings.push(damage.to_string());
                    }
                }
            }

            progress(done);
            if findings.len() == FINDINGS_MAX {
                findings.push("the rest of the backup was not read".to_owned());
                break;
            }
        }

        if lost > 0 {
            findings.insert(0, format!("{lost} records affected"));
        }
        if done == manifest.range_count() && !is_denied {
            self.repaired.extend(
                manifest.pages.iter().map(|it| it.chunk.id).filter(|it| self.marks.0.contains(it)),
            );
        }

        Ok(Verified { name, state: State::of(manifest, health), findings, is_denied, health })
    }

    async fn record(&self, results: &[Verified]) -> Result<(), Error> {
        let target = &self.reader.target;
        let Some(now_ms) = self.reader.now_ms() else {
            return if self.damaged.is_empty() {
                Ok(())
            } else {
                Err(Error::other("the target is read-only"))
            };
        };
        unmark(target, self.repaired.difference(&self.damaged).copied().collect()).await?;
        // The verdicts do not cover what other commands have found meanwhile.
        let mut marks = Marks::of(target).await?;
        marks.0.retain(|it| self.marks.0.contains(it) || self.damaged.contains(it));
        // Reads mark no pages, and ignore a failure to write a mark.
        for chunk in self.damaged.iter().filter(|it| marks.0.insert(**it)) {
            mark(target, *chunk).await?;
        }
        let existing: HashSet<_> = manifests(target).await?.into_iter().map(|it| it.name).collect();
        for result in results.iter().filter(|it| existing.contains(&it.name) && !it.is_denied) {
            Verdict::new(result.health, &marks, now_ms, Some(now_ms))
                .store(target, &result.name)
                .await;
        }
        Ok(())
    }
}

fn unreadable(name: String, reason: String) -> Verified {
    Verified {
        name,
        state: State::Damaged,
        findings: vec![reason],
        is_denied: false,
        health: Health { chunks_damaged: 1, ..Health::default() },
    }
}

fn hash(entry: &RangeEntry) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one((
        entry.range,
        entry.content.sum.0,
        &entry.chunks,
    ))
}
