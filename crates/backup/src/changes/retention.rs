//! Finds the change files that a prune deletes. An archiver holds no lock, so its newest files are always kept.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use backup_format::changes::{PartName, Point};
use bytes::Bytes;

use crate::chain::{Chain, DAMAGED, Listing};
use crate::decisions::retention::{Span, Times, first_kept_span};
use crate::pins::are_changes_pinned;
use crate::{Error, Protection};

/// The plan for one cluster's change files.
#[derive(Debug)]
pub struct ChainPrune {
    listing: Listing,
    parts: BTreeMap<PartName, u64>,
    spans: Vec<PlannedSpan>,
    /// Whether a reader may need any file.
    is_pinned: bool,
}

#[derive(Debug)]
struct PlannedSpan {
    last: Point,
    is_kept: bool,
}

impl ChainPrune {
    /// Keeps what is needed to restore any time within `within_ms` of the newest backup or point.
    pub async fn plan(
        chain: &Chain,
        complete_backups: &[Times],
        within_ms: u64,
    ) -> Result<Self, Error> {
        let listing = chain.list().await?;
        let last_points = listing.spans().await?;

        let times =
            |number, cluster_ms| Times { cluster_ms, target_ms: listing.written_ms(number) };
        let span_of = |last: &Point| Span {
            first: times(last.span.number, last.span.ended_ms),
            last: times(last.number, last.ended_ms),
            is_complete: last.is_complete(),
        };
        let spans: Vec<_> = last_points.iter().map(span_of).collect();
        let first = first_kept_span(&spans, complete_backups, within_ms);

        let planned = |(index, last)| PlannedSpan { last, is_kept: index >= first };
        let spans = last_points.into_iter().enumerate().map(planned).collect();
        Ok(Self { listing, parts: chain.list_parts().await?, spans, is_pinned: false })
    }

    /// Returns the bases of the spans that are kept, or of the other spans.
    pub fn bases(&self, is_kept: bool) -> BTreeSet<String> {
        let spans = self.spans.iter().filter(|span| span.is_kept == is_kept);
        spans.filter_map(|span| Some(span.last.base.as_ref()?.name.clone())).collect()
    }

    /// Keeps the points that are pinned or build on protected backups, and protects the bases of all kept points.
    pub fn protect(&mut self, protected: &mut BTreeMap<String, Protection>) {
        self.is_pinned |= are_changes_pinned(protected, &self.listing.chain.cluster);
        if self.is_pinned {
            self.spans.iter_mut().for_each(|span| span.is_kept = true);
        }

        for name in self.bases(true) {
            protected.entry(name).or_insert(Protection::Base);
        }
        self.keep_if(|base| protected.contains_key(base));
    }

    /// Also keeps the points that build on some backups.
    pub fn keep_if(&mut self, is_wanted: impl Fn(&String) -> bool) {
        for PlannedSpan { last, is_kept } in &mut self.spans {
            *is_kept |= last.base.as_ref().is_some_and(|base| is_wanted(&base.name));
        }
    }

    /// Hides the other spans from readers, before any of their files is deleted.
    pub async fn mark(&mut self) -> Result<(), Error> {
        let Listing { chain, pruned, .. } = &mut self.listing;

        for PlannedSpan { last, .. } in self.spans.iter().filter(|span| !span.is_kept) {
            let mark = chain.pruned_path(last.span.number, last.number);
            chain.target.write(&mark, Bytes::new()).await?;
            pruned.insert(last.number, last.span.number);
        }
        Ok(())
    }

    /// Returns the paths and sizes of the files to delete.
    pub fn unneeded(&self) -> Vec<(String, u64)> {
        let Listing { chain, files, .. } = &self.listing;

        let files = files.iter().map(|(number, file)| (*number, (chain.path(*number), file.bytes)));
        let parts =
            self.parts.iter().map(|(part, bytes)| (part.number, (chain.part_path(*part), *bytes)));
        self.without_needed(files.chain(parts))
    }

    /// Returns the marks to delete after the files.
    pub fn unneeded_marks(&self) -> Vec<String> {
        let Listing { chain, damaged, pruned, .. } = &self.listing;

        let damaged = damaged.iter().map(|number| (*number, chain.path(*number) + DAMAGED));
        let pruned = pruned.iter().map(|(last, first)| (*last, chain.pruned_path(*first, *last)));
        self.without_needed(damaged.chain(pruned))
    }

    fn without_needed<T>(&self, numbered: impl Iterator<Item = (u64, T)>) -> Vec<T> {
        let needed = self.needed();
        let is_needed =
            |number: &u64| self.is_pinned || needed.iter().any(|range| range.contains(number));

        numbered.filter(|(number, _)| !is_needed(number)).map(|(_, file)| file).collect()
    }

    /// Unreadable files may return from cold storage, so only those before or between pruned spans are deleted.
    fn needed(&self) -> Vec<Range<u64>> {
        let pruned = &self.listing.pruned;
        let mut needed = Vec::new();

        for (index, PlannedSpan { last, .. }) in
            self.spans.iter().enumerate().filter(|(_, span)| span.is_kept)
        {
            let start = last.base.as_ref().map_or(last.span.number, |base| base.after);
            let next = self.spans.get(index + 1).map(|next| next.last.span.number);
            let end = next.filter(|next| pruned.range(last.number..*next).next().is_none());
            needed.push(start..end.unwrap_or(last.number + 1));
        }

        let newest =
            self.spans.last().map(|span| span.last.number).max(pruned.keys().last().copied());
        needed.push(newest.unwrap_or(0)..u64::MAX);
        needed
    }
}
