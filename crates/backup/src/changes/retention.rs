//! Decides which change files a prune keeps. A follower holds no lock, so its newest files are always kept.

use std::collections::BTreeSet;
use std::ops::Range;

use backup_format::changes::Point;
use bytes::Bytes;

use crate::Error;
use crate::chain::{Chain, DAMAGED, Listing};

/// The plan for one cluster's change files.
#[derive(Debug)]
pub struct ChainPrune {
    listing: Listing,
    parts: Vec<(u64, String, u64)>,
    /// The last point of each span, with whether the span is kept.
    spans: Vec<(Point, bool)>,
}

impl ChainPrune {
    /// Keeps what is needed to restore any time within `within_ms` of the newest backup or point.
    pub async fn plan(chain: &Chain, newest_backup_ms: u64, within_ms: u64) -> Result<Self, Error> {
        let listing = chain.list().await?;
        let mut spans = listing.spans().await?;
        // The cluster's clock may have been ahead.
        let written_ms = |number| {
            listing.files.range(number..).next().map_or(u64::MAX, |(_, it)| it.modified_ms)
        };
        for Point { number, ended_ms, span, .. } in &mut spans {
            (*ended_ms, span.ended_ms) =
                (written_ms(*number).min(*ended_ms), written_ms(span.number).min(span.ended_ms));
        }
        let first = first_kept(&spans, newest_backup_ms, within_ms);
        let spans = spans.into_iter().enumerate().map(|(index, it)| (it, index >= first)).collect();
        Ok(Self { listing, parts: chain.list_parts().await?, spans })
    }

    /// Returns the bases of the spans that are kept, or of the other spans.
    pub fn bases(&self, is_kept: bool) -> BTreeSet<String> {
        self.spans
            .iter()
            .filter(|it| it.1 == is_kept)
            .filter_map(|(it, _)| Some(it.base.as_ref()?.name.clone()))
            .collect()
    }

    /// Also keeps the points that build on some backups.
    pub fn keep_if(&mut self, is_wanted: impl Fn(&String) -> bool) {
        for (last, is_kept) in &mut self.spans {
            *is_kept |= last.base.as_ref().is_some_and(|it| is_wanted(&it.name));
        }
    }

    /// Hides the other spans from readers, before any of their files is deleted.
    pub async fn mark(&mut self) -> Result<(), Error> {
        let Listing { chain, pruned, .. } = &mut self.listing;
        for (last, _) in self.spans.iter().filter(|it| !it.1) {
            chain
                .target
                .write(&chain.pruned_path(last.span.number, last.number), Bytes::new())
                .await?;
            pruned.insert(last.number, last.span.number);
        }
        Ok(())
    }

    /// Returns the paths and sizes of the files to delete.
    pub fn unneeded(&self) -> Vec<(String, u64)> {
        let (Listing { chain, files, .. }, needed) = (&self.listing, self.needed());
        let files = files
            .iter()
            .map(|(number, file)| (*number, chain.path(*number), file.bytes))
            .chain(self.parts.iter().cloned());
        files
            .filter(|it| !needed.iter().any(|range| range.contains(&it.0)))
            .map(|it| (it.1, it.2))
            .collect()
    }

    /// Returns the marks to delete after the files.
    pub fn unneeded_marks(&self) -> Vec<String> {
        let (Listing { chain, damaged, pruned, .. }, needed) = (&self.listing, self.needed());
        let marks = damaged
            .iter()
            .map(|it| (it, chain.path(*it) + DAMAGED))
            .chain(pruned.iter().map(|(last, first)| (last, chain.pruned_path(*first, *last))));
        marks.filter(|it| !needed.iter().any(|range| range.contains(it.0))).map(|it| it.1).collect()
    }

    /// Unreadable files may return from cold storage, so only those before or between pruned spans are deleted.
    fn needed(&self) -> Vec<Range<u64>> {
        let newest =
            self.spans.last().map(|it| it.0.number).max(self.listing.pruned.keys().last().copied());
        let kept =
            self.spans.iter().enumerate().filter(|(_, it)| it.1).map(|(index, (last, _))| {
                let is_before_pruned =
                    |end: &u64| self.listing.pruned.range(last.number..*end).next().is_some();
                let next = self
                    .spans
                    .get(index + 1)
                    .map(|it| it.0.span.number)
                    .filter(|it| !is_before_pruned(it));
                last.base.as_ref().map_or(last.span.number, |it| it.after)
                    ..next.unwrap_or(last.number + 1)
            });
        kept.chain(std::iter::once(newest.unwrap_or(0)..u64::MAX)).collect()
    }
}

/// Returns the index of the first span to keep.
fn first_kept(spans: &[Point], newest_backup_ms: u64, within_ms: u64) -> usize {
    let newest_point_ms = spans.last().map_or(0, |it| it.ended_ms);
    let start_ms = newest_backup_ms.max(newest_point_ms).saturating_sub(within_ms);
    // After a clock step back, earlier spans can have later times.
    let Some(reaching) = spans.iter().position(|it| it.ended_ms >= start_ms) else {
        return spans.len();
    };
    spans[..=reaching]
        .iter()
        .rposition(|it| it.is_complete() && it.span.ended_ms <= start_ms)
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use backup_format::changes::{Base, SpanStart};

    use super::*;

    #[test]
    fn the_start_of_the_window_keeps_a_complete_point_before_it() {
        let spans = [(10, 20, false), (30, 40, false), (50, 60, false), (70, 80, true)].map(
            |(from_ms, ended_ms, is_split)| Point {
                span: SpanStart { ended_ms: from_ms, ..SpanStart::default() },
                ended_ms,
                base: Some(Base { name: String::new(), after: 0, records_total: 0 }),
                may_split_transactions: is_split,
                ..Point::default()
            },
        );
        assert_eq!(
            [0, 30, 35, 50, 55, 99].map(|within_ms| first_kept(&spans, 45, within_ms)),
            [2, 2, 1, 1, 0, 0]
        );
        assert_eq!([0, 20].map(|within_ms| first_kept(&spans, 100, within_ms)), [4, 2]);
    }
}
